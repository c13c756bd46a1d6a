//! Tests what a placement rule sees of a repository that does not exist yet, on both engines.

use std::collections::BTreeSet;
use std::path::Path;
use trued_db::scratch::ScratchDatabase;
use trued_db::testing::{query, scratch_databases};
use trued_goals::session::{GoalError, GoalEvaluator};
use trued_goals::{Goal, library};
use trued_model::ByteSize;
use trued_model::fleet::ObjectFormat;
use trued_model::labels::LabelChange;
use trued_model::placement::NewRepository;
use trued_model::recovery_hold::Location;
use trued_revisions::Definitions;

/// Returns databases with fileserver 1 in the zone `eu` and fileserver 2 in `us`.
async fn fleets() -> Vec<ScratchDatabase> {
    let databases = scratch_databases().await;
    for scratch in &databases {
        for statement in [
            "INSERT INTO racks (id, name, zone) VALUES (1, 'a', 'eu'), (2, 'b', 'us')",
            r"INSERT INTO fileservers (id, name, rack_id, url, health_since)
              VALUES (1, 'fs-1', 1, 'https://a.invalid', 1),
                     (2, 'fs-2', 2, 'https://b.invalid', 1)",
        ] {
            query(scratch.database(), statement).execute().await.unwrap();
        }
    }
    databases
}

fn new_repository(name: &str) -> NewRepository {
    NewRepository {
        name: name.to_owned(),
        object_format: ObjectFormat::Sha256,
        replication_factor: 2,
        bytes: ByteSize::new(7),
        labels: LabelChange::parse(&["home=eu", "secret"]).unwrap().set,
        parent_id: None,
        preferred: BTreeSet::new(),
        shared_bytes: ByteSize::ZERO,
    }
}

/// Returns the fileservers that a rule forbids, if it keeps what matches `condition` in the EU.
async fn forbidden(
    scratch: &ScratchDatabase,
    name: &str,
    condition: &str,
) -> Result<Vec<i64>, GoalError> {
    let evaluator = GoalEvaluator::new(scratch.url()).unwrap();
    let text = format!(
        "-- summary: X.\n-- kind: placement\n\
         -- param: home = eu\n--\n\
         SELECT repository_id, fileserver_id FROM placements p\n\
         WHERE zone <> :home AND {condition};\n"
    );
    let rule = Goal::parse(Path::new("goals/x.sql"), &text, evaluator.engine()).unwrap();
    let repository = new_repository(name);
    let found = evaluator.forbidden_for_new_repository(&rule, &repository).await?;
    Ok(found.into_iter().map(|id| id.0).collect())
}

#[tokio::test]
async fn rule_sees_the_new_repository_with_its_labels() {
    for scratch in fleets().await {
        for condition in [
            "repository LIKE 'eu/%' AND bytes = 7 AND replication_factor = 2",
            "owner = 'eu' AND repository_id IN (SELECT id FROM repositories WHERE owner = 'eu')",
            "created_at = :now AND last_used_at = :now AND last_read_at IS NULL",
            "repository_id IN (SELECT repository_id FROM repository_labels
                                WHERE key = 'home' AND value = 'eu')",
            "EXISTS (SELECT 1 FROM repositories r
                       JOIN repository_labels l ON l.repository_id = r.id
                      WHERE r.id = p.repository_id AND r.name = 'eu/a' AND l.key = 'secret'
                        AND r.object_format = 'sha256' AND r.removed_at IS NULL)",
        ] {
            assert_eq!(forbidden(&scratch, "eu/a", condition).await, Ok(vec![2]), "{condition}");
        }
        assert_eq!(forbidden(&scratch, "us/a", "repository LIKE 'eu/%'").await, Ok(Vec::new()));
    }
}

#[tokio::test]
async fn name_of_the_new_repository_is_never_sql() {
    for scratch in fleets().await {
        let found = forbidden(&scratch, "eu/') --$1 :now", "repository LIKE 'eu/%:now'").await;
        assert_eq!(found, Ok(vec![2]));
    }
}

#[tokio::test]
async fn failing_rule_is_an_error_and_not_a_permission() {
    for scratch in fleets().await {
        assert!(forbidden(&scratch, "eu/a", "no_such_column = 1").await.is_err());
    }
}

/// Fails when a column is added to `placements` but not to the row of a new repository.
#[tokio::test]
async fn new_repository_has_every_column_of_placements() {
    let databases = fleets().await;
    let sqlite = &databases[0];
    let columns = "SELECT string_agg(name, ' || ') FROM pragma_table_info('placements')";
    let columns: String = query(sqlite.database(), columns).scalar().await.unwrap();
    let found = forbidden(sqlite, "eu/a", &format!("COALESCE({columns}, '') = ''")).await;
    assert_eq!(found, Ok(vec![2]));
}

#[tokio::test]
async fn strict_rule_may_read_only_columns_that_a_new_repository_has() {
    let databases = fleets().await;
    let columns = "SELECT name FROM pragma_table_xinfo('repositories')";
    let columns: Vec<String> = query(databases[0].database(), columns).scalars().await.unwrap();
    for scratch in &databases {
        let evaluator = GoalEvaluator::new(scratch.url()).unwrap();
        let repairs = Definitions::builtin(evaluator.engine()).repairs.subjects();
        let mut accepted = BTreeSet::new();
        for column in &columns {
            let condition = format!(
                "repository_id IN (SELECT id FROM repositories r WHERE r.{column} IS NULL)"
            );
            let text = format!(
                r"-- kind: strict-placement
                  SELECT repository_id, fileserver_id
                    FROM placements
                   WHERE {condition};"
            );
            let checked = library::check(Path::new("x.sql"), &text, &evaluator, &repairs).await;
            if let Err(error) = checked {
                assert!(error.message.contains("only these columns"), "{}", error.message);
            } else {
                forbidden(scratch, "eu/a", &condition).await.expect(column);
                accepted.insert(column.as_str());
            }
        }
        assert!(accepted.contains("parent_id") && !accepted.contains("lfs_bytes"), "{accepted:?}");
    }
}

#[tokio::test]
async fn assumed_location_fills_in_only_missing_labels_and_zones() {
    for scratch in fleets().await {
        for statement in [
            "UPDATE racks SET zone = NULL WHERE id = 2",
            "INSERT INTO fileserver_labels (fileserver_id, key, value) VALUES (1, 'region', 'eu')",
        ] {
            query(scratch.database(), statement).execute().await.unwrap();
        }
        let evaluator = GoalEvaluator::new(scratch.url()).unwrap();
        let labels = LabelChange::parse(&["region=us"]).unwrap().set;
        let location = Location { zone: Some("us".to_owned()), labels };
        for condition in [
            "zone = 'us'",
            "fileserver_id IN (SELECT fileserver_id FROM fileserver_labels WHERE value = 'us')",
        ] {
            let text = format!(
                "-- kind: strict-placement\n\
                 SELECT repository_id, fileserver_id FROM placements WHERE {condition};"
            );
            let rule = Goal::parse(Path::new("goals/x.sql"), &text, evaluator.engine()).unwrap();
            let repository = new_repository("a");
            let found = evaluator.forbidden_in_location(&rule, &repository, &location).await;
            assert_eq!(found.unwrap().iter().map(|id| id.0).collect::<Vec<_>>(), [2]);
        }
    }
}
