//! Tests the goal headers that change how a query runs: `batch` and `kind`.

use crate::synthetic_fleet::SyntheticFleet;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use trued_db::Database;
use trued_db::reconcile::candidates;
use trued_db::testing::scratch_databases;
use trued_goals::session::GoalEvaluator;
use trued_goals::{Goal, builtin};
use trued_model::finding::{Subject, Violation};
use trued_model::id::{FileserverId, RepositoryId};

pub(super) async fn create_fleet(db: &Database) -> GoalEvaluator {
    let fleet = SyntheticFleet {
        repositories: 30,
        fileservers: 6,
        racks: 6,
        zones: 0,
        replication_factor: 3,
        stale_per_million: 0,
        seed: 1,
    };
    fleet.create(db, |_| {}).await.unwrap();
    GoalEvaluator::new(db.url()).unwrap()
}

pub(super) async fn write(db: &Database, text: &'static str) {
    trued_db::testing::query(db, text).execute().await.unwrap();
}

pub(super) fn goal(source: &GoalEvaluator, rest: &str) -> Goal {
    let text = format!("-- summary: X.\n{rest}\n");
    Goal::parse(Path::new("x.sql"), &text, source.engine()).unwrap()
}

/// Returns a built-in goal under another name, with one edit.
fn edited(source: &GoalEvaluator, name: &str, from: &str, to: &str) -> Goal {
    let (_, text) = builtin::FILES.iter().find(|(file, _)| *file == format!("{name}.sql")).unwrap();
    assert!(text.contains(from));
    let text = text.replace(from, to);
    Goal::parse(Path::new("copy.sql"), &text, source.engine()).unwrap()
}

pub(super) async fn rows(source: &GoalEvaluator, goal: &Goal) -> Vec<Violation> {
    source.check(goal).await.unwrap();
    source.collect(goal, 1_000).await.unwrap().0
}

#[tokio::test]
async fn batch_limits_the_evaluation_but_not_the_recheck() {
    for scratch in scratch_databases().await {
        let source = create_fleet(scratch.database()).await;
        let goal = goal(
            &source,
            r"-- batch: 2 order by repository_id desc
              SELECT id AS repository_id, CAST(id AS TEXT) || ' of ' || :goal AS reason
                FROM repositories
               WHERE id > 10",
        );
        let reasons: Vec<_> =
            rows(&source, &goal).await.into_iter().map(|row| row.reason).collect();
        assert_eq!(reasons, [Some("30 of x".to_owned()), Some("29 of x".to_owned())]);
        for (id, expected) in [(11, true), (10, false)] {
            let subject = Subject::Repository(RepositoryId(id));
            assert_eq!(source.recheck(&goal, &subject).await, Ok(expected));
        }
    }
}

#[tokio::test]
async fn header_must_name_columns_of_the_query() {
    for scratch in scratch_databases().await {
        let source = GoalEvaluator::new(scratch.url()).unwrap();
        for (header, column) in
            [("-- batch: 2 order by age", "age"), ("-- kind: balance", "overfull")]
        {
            let query = "SELECT repository_id, fileserver_id FROM replicas";
            let goal = goal(&source, &format!("{header}\n{query}"));
            let message = source.check(&goal).await.unwrap_err().message;
            assert!(message.starts_with("x.sql:2:") && message.contains(column), "{message}");
        }
    }
}

#[tokio::test]
async fn recheck_does_not_depend_on_stale_candidates() {
    for scratch in scratch_databases().await {
        let db = scratch.database();
        let source = create_fleet(db).await;
        write(db, "UPDATE fileservers SET counts_for_replication = FALSE WHERE id = 1").await;
        candidates::refresh(db).await.unwrap();
        let goal = edited(&source, "replicas-suffice", "", "");
        let subject = rows(&source, &goal).await.remove(0).subject;
        write(db, "UPDATE repositories SET replication_factor = 2").await;
        assert!(!rows(&source, &goal).await.is_empty(), "the candidates should be stale");
        assert_eq!(source.recheck(&goal, &subject).await, Ok(false));
    }
}

const RULE: &str = "-- kind: placement\n\
    SELECT repository_id, fileserver_id FROM placements WHERE fileserver_id = 5";

#[tokio::test]
async fn placement_rule_forbids_placements_that_do_not_exist_yet() {
    for scratch in scratch_databases().await {
        let db = scratch.database();
        let source = create_fleet(db).await;
        write(db, "UPDATE repositories SET name = 'archive/' || id WHERE id IN (1, 3)").await;
        write(db, "UPDATE repositories SET name = 'Archive/2' WHERE id = 2").await;
        let rule =
            RULE.replace("fileserver_id = 5", "fileserver_id > 1 AND repository LIKE 'archive/%'");
        let forbidden =
            source.forbidden_placements(&goal(&source, &rule), &[1, 2].map(RepositoryId)).await;
        assert_eq!(forbidden, Ok([(RepositoryId(1), (2..=6).map(FileserverId).collect())].into()));
    }
}

#[tokio::test]
async fn moves_stay_within_the_pool_and_the_placement_rules() {
    for scratch in scratch_databases().await {
        let db = scratch.database();
        let source = create_fleet(db).await;
        write(db, "UPDATE repositories SET bytes = 1").await;
        write(
            db,
            r"
            UPDATE fileservers
               SET capacity = 1000, disk_used = CASE WHEN id > 3 THEN 100 ELSE 800 END",
        )
        .await;
        let destinations = async |source: &GoalEvaluator, goal: &Goal| -> BTreeSet<i64> {
            let rows = rows(source, goal).await;
            rows.iter().flat_map(|row| &row.hints.destination_ids).map(|id| id.0).collect()
        };
        let balance =
            |filter: &str| edited(&source, "disks-balance", "WHERE accepts_replicas", filter);
        assert_eq!(
            destinations(&source, &balance("WHERE accepts_replicas")).await,
            [4, 5, 6].into()
        );
        let without_one = balance("WHERE fileserver_id <> 4");
        assert_eq!(destinations(&source, &without_one).await, [5, 6].into());
        let with_rule = source.clone().with_placement_rules(vec![Arc::new(goal(&source, RULE))]);
        assert_eq!(destinations(&with_rule, &without_one).await, [6].into());
    }
}
