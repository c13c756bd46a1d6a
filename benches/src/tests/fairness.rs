//! Tests that verification and scrubbing continue on all fileservers when the most overdue replicas
//! are all on one.

use crate::synthetic_fleet::SyntheticFleet;
use std::collections::BTreeSet;
use trued_db::scratch::ScratchDatabase;
use trued_db::testing::postgres;
use trued_goals::builtin;
use trued_goals::session::GoalEvaluator;
use trued_model::id::FileserverId;

/// Makes all replicas due, with those on the first fileserver the most overdue.
const AGED: &str = r"
    UPDATE replicas
       SET verified_at = repository_id
             + CASE fileserver_id
                 WHEN (SELECT min(id) FROM fileservers) THEN 1000
                 ELSE 1000000
               END,
           scrubbed_at = repository_id
             + CASE fileserver_id
                 WHEN (SELECT min(id) FROM fileservers) THEN 1000
                 ELSE 1000000
               END";

const CAUGHT_UP: &str = r"
    UPDATE replicas
       SET verified_at = (SELECT now FROM clock), scrubbed_at = (SELECT now FROM clock)
     WHERE fileserver_id > (SELECT min(id) FROM fileservers)";

async fn assert_fair(scratch: ScratchDatabase) {
    let fleet = SyntheticFleet {
        repositories: 40,
        fileservers: 4,
        racks: 4,
        zones: 0,
        replication_factor: 3,
        stale_per_million: 0,
        seed: 1,
    };
    let db = scratch.database();
    fleet.create(db, |_| {}).await.unwrap();
    trued_db::testing::query(db, AGED).execute().await.unwrap();
    let source = GoalEvaluator::new(scratch.url()).unwrap();
    let checked_goals = ["replicas-verified", "replicas-scrubbed"];
    for mut goal in builtin::builtin_goals(source.engine()).unwrap() {
        if !checked_goals.contains(&goal.name.as_str()) {
            continue;
        }
        goal.batch.as_mut().unwrap().size = 4;
        let (rows, _) = source.collect(&goal, 100).await.unwrap();
        let on: BTreeSet<FileserverId> =
            rows.iter().filter_map(|row| row.subject.fileserver()).collect();
        assert_eq!(rows.len(), 4, "{}", goal.name);
        assert_eq!(on.len(), 4, "{}", goal.name);
        goal.batch.as_mut().unwrap().size = 1_000;
        let (rows, _) = source.collect(&goal, 1_000).await.unwrap();
        assert_eq!(rows.len(), 120, "{}: all are due", goal.name);
    }
    // Capacity that the other fileservers do not need goes to the overdue one.
    trued_db::testing::query(db, CAUGHT_UP).execute().await.unwrap();
    for mut goal in builtin::builtin_goals(source.engine()).unwrap() {
        if checked_goals.contains(&goal.name.as_str()) {
            goal.batch.as_mut().unwrap().size = 12;
            assert_eq!(source.collect(&goal, 100).await.unwrap().0.len(), 12, "{}", goal.name);
        }
    }
    scratch.close().await;
}

#[tokio::test]
async fn overdue_fileserver_does_not_starve_others_on_sqlite() {
    assert_fair(ScratchDatabase::sqlite().await.unwrap()).await;
}

#[tokio::test]
async fn overdue_fileserver_does_not_starve_others_on_postgres() {
    let Some(scratch) = postgres().await else { return };
    assert_fair(scratch).await;
}
