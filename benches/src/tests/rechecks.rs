//! Tests that batched rechecks return the same results as individual ones.

use crate::synthetic_fleet::SyntheticFleet;
use futures::future::join_all;
use std::path::Path;
use std::sync::Arc;
use trued_db::reconcile::candidates;
use trued_db::testing::{postgres, scratch_databases};
use trued_goals::session::{GoalEvaluator, RecheckBatcher};
use trued_goals::{Goal, builtin};
use trued_model::finding::Subject;
use trued_model::goal::SubjectKind;
use trued_model::id::{FileserverId, RepositoryId};

const FAULTS: [&str; 2] = [
    "UPDATE fileservers SET counts_for_replication = FALSE, health = 'offline' WHERE name = 'fs-1'",
    r"UPDATE replicas
         SET verified_at = repository_id, scrubbed_at = repository_id
       WHERE repository_id % 2 = 0",
];

fn key_goal(source: &GoalEvaluator, rest: &str) -> Arc<Goal> {
    let text = format!("-- summary: X.\n{rest}\n");
    Arc::new(Goal::parse(Path::new("x.sql"), &text, source.engine()).unwrap())
}

fn key(text: &str) -> Subject {
    Subject::Key(text.to_owned())
}

/// Rechecks the subjects in a batch. Retries, because a query may time out on a busy machine.
async fn recheck_batch(
    rechecks: &RecheckBatcher,
    goal: &Arc<Goal>,
    subjects: &[Subject],
) -> Vec<bool> {
    for _ in 0..60 {
        let results =
            join_all(subjects.iter().map(|subject| rechecks.recheck_batched(goal, subject))).await;
        if let Some(all) = results.into_iter().collect() {
            return all;
        }
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    }
    panic!("{} does not support batched rechecks", goal.name);
}

#[tokio::test]
async fn batched_recheck_matches_evaluation_for_builtin_goals() {
    for scratch in scratch_databases().await {
        let db = scratch.database();
        let source = GoalEvaluator::new(scratch.url()).unwrap();
        let fleet = SyntheticFleet {
            repositories: 12,
            fileservers: 6,
            racks: 6,
            zones: 0,
            replication_factor: 3,
            stale_per_million: 200_000,
            seed: 1,
        };
        fleet.create(db, |_| {}).await.unwrap();
        for text in FAULTS {
            trued_db::testing::query(db, text).execute().await.unwrap();
        }
        candidates::refresh(db).await.unwrap();
        let rechecks = RecheckBatcher::new(source.clone());
        let mut unmet = 0;
        for goal in builtin::builtin_goals(source.engine())
            .unwrap()
            .into_iter()
            .filter(|goal| goal.repair.is_some() && goal.has_recheck())
        {
            let ids = (1..=12).map(RepositoryId);
            let subjects: Vec<_> = match goal.subject {
                SubjectKind::Repository => ids.map(Subject::Repository).collect(),
                SubjectKind::Key => ids.map(|id| key(&id.to_string())).collect(),
                _ => ids
                    .flat_map(|id| [2, 3].map(|on| Subject::Replica(id, FileserverId(on))))
                    .collect(),
            };
            let (rows, _) = source.collect(&goal, 1_000).await.unwrap();
            let goal = Arc::new(goal);
            let returned: Vec<_> = subjects
                .iter()
                .map(|subject| rows.iter().any(|row| row.subject == *subject))
                .collect();
            assert_eq!(recheck_batch(&rechecks, &goal, &subjects).await, returned, "{}", goal.name);
            unmet += usize::from(returned.contains(&true) && returned.contains(&false));
        }
        assert!(unmet >= 4, "only {unmet} goals returned a proper subset of the subjects");
    }
}

#[tokio::test]
async fn recheck_uses_current_rows_and_given_version() {
    for scratch in scratch_databases().await {
        let source = GoalEvaluator::new(scratch.url()).unwrap();
        let rechecks = RecheckBatcher::new(source.clone());
        let keys = ["a", " $1 ", "c"].map(key);
        let goal = key_goal(&source, "SELECT name AS key FROM racks");
        assert_eq!(recheck_batch(&rechecks, &goal, &keys).await, [false; 3]);
        let add = "INSERT INTO racks (name) VALUES ('c')";
        trued_db::testing::query(scratch.database(), add).execute().await.unwrap();
        assert_eq!(recheck_batch(&rechecks, &goal, &keys).await, [false, false, true]);
        let edit = key_goal(&source, "SELECT 'a' AS key UNION ALL SELECT ' $1 '");
        assert_eq!(recheck_batch(&rechecks, &edit, &keys).await, [true, true, false]);
    }
}

#[tokio::test]
async fn failing_recheck_does_not_affect_its_batch() {
    let Some(scratch) = postgres().await else { return };
    let source = GoalEvaluator::new(scratch.url()).unwrap();
    // The filter on the subject applies before the grouping, so only one subject fails.
    let goal = key_goal(
        &source,
        r"SELECT name AS key
            FROM (VALUES ('1'), ('no number'), ('2')) AS keys (name)
           GROUP BY name
          HAVING CAST(min(name) AS INTEGER) > 1",
    );
    let rechecks = RecheckBatcher::new(source);
    let keys = ["1", "no number", "2"].map(key);
    let results = join_all(keys.iter().map(|subject| rechecks.is_violated(&goal, subject))).await;
    assert_eq!(results[0], Ok(false));
    assert_eq!(results[2], Ok(true));
    assert!(
        results[1].as_ref().is_err_and(|problem| problem.message.contains("22P02")),
        "{results:?}"
    );
}

#[tokio::test]
async fn rechecks_share_one_session_and_reconnect() {
    let Some(scratch) = postgres().await else { return };
    let source = GoalEvaluator::new(scratch.url()).unwrap();
    let goal = key_goal(&source, "SELECT 'a' AS key");
    let rechecks = RecheckBatcher::new(source);
    let end = r"
        SELECT count(pg_terminate_backend(pid, 5000))
          FROM pg_stat_activity
         WHERE datname = current_database()
           AND application_name = 'trued goal'
           AND query LIKE '/* goal.end_batch */%'";
    let mut terminated: i64 = 0;
    // Retry, because the session closes as idle if the test stalls for a few seconds.
    for _ in 0..5 {
        assert_eq!(recheck_batch(&rechecks, &goal, &vec![key("a"); 100]).await, [true; 100]);
        terminated = trued_db::testing::query(scratch.database(), end).scalar().await.unwrap();
        if terminated > 0 {
            break;
        }
    }
    assert_eq!(terminated, 1);
    assert_eq!(rechecks.is_violated(&goal, &key("a")).await, Ok(true));
}

#[tokio::test]
async fn batches_of_different_sizes_share_one_plan() {
    let Some(scratch) = postgres().await else { return };
    let source = GoalEvaluator::new(scratch.url()).unwrap();
    let sql = "SELECT 'a' AS key FROM pg_prepared_statements WHERE generic_plans > 1";
    let goal = key_goal(&source, sql);
    let rechecks = RecheckBatcher::new(source);
    let mut was_reused = false;
    for size in 1..=4 {
        was_reused |= recheck_batch(&rechecks, &goal, &vec![key("a"); size]).await[0];
    }
    assert!(was_reused);
}
