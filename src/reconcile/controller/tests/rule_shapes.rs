//! Compares what trued predicts of generated placement rules with what their queries return.

use std::collections::BTreeSet;
use std::path::Path;

use trued_goals::file::RuleShape;
use trued_goals::session::{GoalEvaluator, Trial};
use trued_goals::{Goal, SqlEngine};
use trued_model::ByteSize;
use trued_model::finding::Subject;
use trued_model::fleet::ObjectFormat;
use trued_model::id::FileserverId;
use trued_model::labels::Labels;
use trued_model::placement::{NewRepository, Shift};
use trued_testkit::on_each_engine;

use super::setup;

/// Queries over the relation `$`, which can be `placements` or another of these queries.
const ROW_FORMS: [&str; 5] = [
    r"SELECT DISTINCT repository_id, fileserver_id
        FROM $ p
       WHERE fileserver_id > (SELECT min(id) FROM fileservers)",
    r"SELECT r.id AS repository_id, p.fileserver_id
        FROM repositories r
        JOIN $ AS p ON p.repository_id = r.id
       WHERE r.name <> 'b'",
    r"SELECT p.*
        FROM $ p
        LEFT JOIN fileserver_labels l ON l.fileserver_id = p.fileserver_id
       WHERE l.key IS NULL",
    r"WITH candidates AS (SELECT * FROM $ p)
      SELECT repository_id, fileserver_id
        FROM candidates
       WHERE fileserver_id <> 3",
    r"SELECT repository_id, fileserver_id
        FROM $ p
       WHERE fileserver_id = 1
       UNION
      SELECT repository_id, fileserver_id
        FROM $ p
       WHERE repository_id = 2",
];

const RELATIONAL_FORMS: [&str; 7] = [
    r"SELECT repository_id, max(fileserver_id) AS fileserver_id
        FROM $ p
       GROUP BY repository_id",
    r"SELECT repository_id, fileserver_id
        FROM (SELECT *, rank() OVER (PARTITION BY fileserver_id ORDER BY repository_id) AS place
                FROM $ p) AS ranked
       WHERE place > 1",
    r"WITH replicas AS (SELECT * FROM $ p)
      SELECT a.repository_id, a.fileserver_id
        FROM replicas a, replicas b
       WHERE a.fileserver_id = b.fileserver_id AND a.repository_id <> b.repository_id",
    r"SELECT repository_id, fileserver_id
        FROM $ p
       ORDER BY 2 DESC, 1
       LIMIT 2",
    r"SELECT r.id AS repository_id, p.fileserver_id
        FROM repositories r
        JOIN $ p ON p.repository_id = r.id OR p.fileserver_id = 1",
    r"SELECT r.id AS repository_id, 1 AS fileserver_id
        FROM repositories r
        LEFT JOIN $ p ON p.repository_id = r.id AND p.fileserver_id = 4
       WHERE p.fileserver_id IS NULL",
    r"SELECT id AS repository_id, 1 AS fileserver_id
        FROM repositories
       WHERE NOT EXISTS (SELECT 1 FROM $ p WHERE repository_id = id AND fileserver_id = 4)",
];

fn parse(kind: &str, sql: &str, engine: SqlEngine) -> Result<Goal, String> {
    let text = format!("-- kind: {kind}\n{sql};");
    Goal::parse(Path::new("rule.sql"), &text, engine).map_err(|error| error.to_string())
}

/// Nests each form in each form. Only two row forms make a row rule.
fn generated(engine: SqlEngine) -> Vec<Goal> {
    let forms = || ROW_FORMS.iter().chain(&RELATIONAL_FORMS);
    let mut rules = Vec::new();
    for outer in forms() {
        for inner in forms() {
            let nested = inner.replace('$', "placements").replace("candidates", "chosen");
            let sql = outer.replace('$', &format!("({})", nested.replace("replicas", "copies")));
            let rule = parse("placement", &sql, engine).expect(&sql);
            let is_row = ROW_FORMS.contains(outer) && ROW_FORMS.contains(inner);
            assert_eq!(rule.is_relational(), !is_row, "{sql}");
            assert_eq!(parse("strict-placement", &sql, engine).is_ok(), is_row, "{sql}");
            rules.push(rule);
        }
    }
    rules
}

#[test]
fn rule_that_would_be_misread_is_refused_with_the_reason() {
    let too_deep = format!("SELECT * FROM placements WHERE {}1{}", "(".repeat(99), ")".repeat(99));
    for (sql, reason) in [
        ("SELECT * FROM main.placements", "remove `main.`"),
        ("WITH placements AS (SELECT 1) SELECT * FROM placements", "cannot redefine"),
        ("SELECT * FROM placements, repository_redundancy", "such as repository_redundancy"),
        ("SELECT * FROM placements JOIN 'replicas'", "such as replicas"),
        ("WITH replicas AS (SELECT * FROM replicas) SELECT * FROM placements", "such as replicas"),
        ("SELECT repository_id FROM placements WHERE zone = 'us'", "return fileserver_id"),
        ("SELECT repository_id, fileserver_id, max(bytes) FROM placements", "groups"),
        ("SELECT p.* FROM placements p, 'placements' q", "more than once"),
        ("SELECT p.* FROM placements p, racks \"order\", replicas", "keyword `order`"),
        ("SELECT p.* FROM placements p JOIN mirrors USING (repository_id)", "mirrors has no row"),
        ("SELECT p.* FROM placements p JOIN owner_usage USING (owner)", "owner_usage has no row"),
        (&too_deep, "nested too deeply"),
    ] {
        let error = parse("strict-placement", sql, SqlEngine::Sqlite).expect_err(sql);
        assert!(error.contains(reason), "{sql}: {error}");
    }
}

#[test]
fn grouping_by_position_is_like_grouping_by_name() {
    for (key, shape) in [
        ("fileserver_id", RuleShape::PerFileserver),
        ("2", RuleShape::PerFileserver),
        ("2, owner", RuleShape::Relational),
    ] {
        let sql = format!(
            r"SELECT min(repository_id) AS repository_id, fileserver_id
                FROM placements
               GROUP BY {key}
              HAVING count(*) > 9"
        );
        assert_eq!(parse("placement", &sql, SqlEngine::Sqlite).unwrap().shape, shape, "{key}");
    }
}

on_each_engine! {
    #[ignore = "slow"]
    async fn generated_rules_report_after_a_move_what_was_predicted(scratch) {
        let fixture = setup(scratch, 4).await;
        fixture.repository("a", 3, 3).await;
        let repository = fixture.repository("b", 2, 2).await;
        let evaluator = GoalEvaluator::new(fixture.db().url()).unwrap().with_session_reuse();
        let shifts = [Shift { repository, from: Some(FileserverId(2)), to: Some(FileserverId(4)) }];
        let trial = Trial { repository, shifts: &shifts, counts_partners: false };
        let after = [1, 4].map(FileserverId);

        let mut predictions = Vec::new();
        for rule in generated(evaluator.engine()) {
            let misplaced = evaluator.misplaced(&rule, trial).await.expect(&rule.sql);
            let predicted = after.map(|id| misplaced.includes(Some(id)));
            if !rule.is_relational() {
                let found = evaluator.forbidden_placements(&rule, &[repository]).await.unwrap();
                let forbidden: BTreeSet<_> = found.into_values().flatten().collect();
                assert_eq!(after.map(|id| forbidden.contains(&id)), predicted, "{}", rule.sql);
            }
            predictions.push((rule, misplaced));
        }

        fixture.execute("DELETE FROM due_records").await;
        fixture.execute(r"
            UPDATE replicas
               SET fileserver_id = 4
             WHERE repository_id = 2 AND fileserver_id = 2").await;
        for (rule, predicted) in predictions {
            let (rows, _) = evaluator.collect(&rule, 100).await.expect(&rule.sql);
            for id in &fixture.ids {
                let subject = Subject::Replica(repository, *id);
                let is_returned = rows.iter().any(|row| row.subject == subject);
                assert_eq!(predicted.includes(Some(*id)), is_returned, "{}", rule.sql);
            }
            let repeated = evaluator.misplaced(&rule, trial).await.unwrap();
            assert_eq!(repeated, predicted, "a finished step counts once: {}", rule.sql);
        }
    }

    async fn partner_that_a_move_leaves_behind_can_count_against_it(scratch) {
        let fixture = setup(scratch, 2).await;
        let repository = fixture.repository("app", 1, 1).await;
        fixture.repository("docs", 1, 1).await;
        fixture.execute("UPDATE repositories SET parent_id = 1 WHERE id = 2").await;
        let evaluator = GoalEvaluator::new(fixture.db().url()).unwrap();
        let shifts = [Shift { repository, from: Some(FileserverId(1)), to: Some(FileserverId(2)) }];
        for pair in ["a.parent_id = b.repository_id", "a.repository = 'docs'"] {
            let sql = format!(
                r"SELECT a.repository_id, a.fileserver_id
                    FROM placements a
                    JOIN placements b ON b.fileserver_id <> a.fileserver_id
                   WHERE {pair}"
            );
            let rule = parse("placement", &sql, evaluator.engine()).unwrap();
            for counts_partners in [false, true] {
                let trial = Trial { repository, shifts: &[], counts_partners };
                let before = evaluator.misplaced(&rule, trial).await.unwrap();
                let after = evaluator.misplaced(&rule, Trial { shifts: &shifts, ..trial }).await;
                assert_eq!(after.unwrap().exceeds(&before), counts_partners, "{pair}");
            }
        }
    }

    async fn new_fork_is_compared_with_its_parent_but_not_with_itself(scratch) {
        let fixture = setup(scratch, 4).await;
        let parent = fixture.repository("a", 2, 2).await;
        let evaluator = GoalEvaluator::new(fixture.db().url()).unwrap();
        let fork = NewRepository {
            name: "fork".to_owned(),
            object_format: ObjectFormat::Sha1,
            replication_factor: 2,
            bytes: ByteSize::ZERO,
            labels: Labels::default(),
            parent_id: Some(parent),
            preferred: BTreeSet::new(),
            shared_bytes: ByteSize::ZERO,
        };
        let of = |id| format!("FROM placements WHERE repository_id = p.{id}");
        for (condition, expected) in [
            (format!("fileserver_id IN (SELECT fileserver_id {})", of("parent_id")), vec![1, 2]),
            (format!("fileserver_id > (SELECT min(fileserver_id) {})", of("repository_id")), vec![]),
            ("r.parent_id = p.parent_id AND fileserver_id = 3".to_owned(), vec![3]),
        ] {
            let sql = format!(
                r"SELECT repository_id, fileserver_id
                    FROM placements p
                    JOIN repositories r ON r.id = p.repository_id
                   WHERE {condition}"
            );
            let rule = parse("placement", &sql, evaluator.engine()).unwrap();
            let found = evaluator.forbidden_for_new_repository(&rule, &fork).await.expect(&sql);
            assert_eq!(found.into_iter().map(|id| id.0).collect::<Vec<_>>(), expected, "{sql}");
        }
    }
}
