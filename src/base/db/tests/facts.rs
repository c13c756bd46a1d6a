//! Tests of the views of tokens, branch rules and refs.

use trued_model::branch_rules::BranchRule;
use trued_model::labels::Labels;

use super::{execute, fileservers, on_each_engine, query_i64, repository};
use crate::policy::branch_rules;
use crate::storage::ref_counts;

const NAMES: [&str; 8] = ["a", "a/b", "a/b/c", "a/c/b/c", "ab/c", "a.b", "axb", "b/a/b"];

on_each_engine! {
    async fn view_and_pushes_agree_on_the_repositories_of_a_rule(db) {
        let on = fileservers(db, 1).await;
        for name in NAMES {
            repository(db, name, 1, &on).await;
        }
        execute(db, "INSERT INTO repository_labels SELECT id, 'k', 'v' FROM repositories WHERE owner = 'a'").await;
        let labelled = Labels([("k".to_owned(), "v".to_owned())].into());
        let parts = ["a", "*", "**", "/b", "/*", "/**", "c", ".b", "?b", "[a]", "\\", ""];
        let pairs = parts[..3].iter().flat_map(|a| parts.map(|b| format!("{a}{b}")));
        let patterns = pairs.flat_map(|start| ["", "/c", "/**"].map(|end| vec![format!("{start}{end}")]));
        let mut expected = Vec::new();
        for (index, repositories) in patterns.chain([vec![], vec!["a".into(), "b/**".into()]]).enumerate() {
            let rule = BranchRule {
                name: index.to_string(),
                repositories,
                labels: if index % 5 == 0 { labelled.clone() } else { Labels::default() },
                refs: vec!["refs/heads/main".to_owned()],
                ..BranchRule::default()
            };
            branch_rules::set(db, &rule).await.unwrap();
            for name in NAMES {
                let is_labelled = name.split('/').next() == Some("a");
                if rule.applies_to(name, &if is_labelled { labelled.clone() } else { Labels::default() }) {
                    expected.push(format!("{index} {name}"));
                }
            }
        }
        let sql = "SELECT rule || ' ' || repository FROM protected_repositories";
        let mut found: Vec<String> = db.read(sql).scalars().await.unwrap();
        found.sort();
        expected.sort();
        assert_eq!(found, expected);
        let sql = "SELECT count(*) FROM branch_rule_details WHERE user_patterns IS NULL AND NOT allow_deletion";
        assert_eq!(query_i64(db, sql).await, 110);
    }

    async fn token_details_follow_the_tokens(db) {
        let total = "SELECT count(*) + count(revoked_at) FROM token_details";
        let insert = r"
            INSERT INTO tokens (kind, name, hash, scope, created_at, created_by)
            VALUES ('git', 'ci', 'hash', '{}', 1, 'ann')";
        for (sql, expected) in [(insert, 1), ("UPDATE tokens SET revoked_at = 2", 2), ("DELETE FROM tokens", 0)] {
            execute(db, sql).await;
            assert_eq!(query_i64(db, total).await, expected, "{sql}");
        }
    }

    async fn ref_count_includes_the_pushes_since_it_was_taken(db) {
        let created = repository(db, "r", 1, &fileservers(db, 1).await).await;
        ref_counts::record(db, created.id, created.version, 5).await.unwrap();
        ref_counts::record(db, created.id, created.version + 1, 99).await.unwrap();
        let pushes = r#"
            INSERT INTO pushes (repository_id, state, base_version, epoch, router, commands, voters,
                                opened_at, lease_until)
            SELECT p.id, u.column1, p.version + u.column2, 0, '',
                   '[{"old":null,"new":"a"},{"old":null,"new":"a"},{"old":"a","new":null},{"old":"a","new":"b"}]',
                   '[]', 0, 0
              FROM repositories p,
                   (VALUES ('committed', -1), ('committed', 0), ('aborted', 1), ('committed', 1)) u"#;
        execute(db, pushes).await;
        execute(db, "UPDATE repositories SET version = version + 2").await;
        assert_eq!(query_i64(db, "SELECT refs FROM ref_counts").await, 7);
        execute(db, "UPDATE repositories SET version = version + 1").await;
        assert_eq!(query_i64(db, "SELECT count(refs) FROM ref_counts").await, 0);
    }
}
