//! Tests that a quarantined replica is kept for a week after its repository is removed, even if no
//! other replica had to be removed first.

use crate::synthetic_fleet::SyntheticFleet;
use trued_db::scratch::ScratchDatabase;
use trued_db::testing::postgres;
use trued_goals::builtin;
use trued_goals::session::GoalEvaluator;

/// The repository's other replicas were on lost fileservers, so their rows are deleted as soon as
/// it is removed.
const INSERT_TOMBSTONE: &str = r"
    INSERT INTO tombstones (repository_id, name, removed_at)
    SELECT 900, 'gone', now - 3600000
      FROM clock";
const INSERT_QUARANTINED: &str = r"
    INSERT INTO quarantine (repository_id, fileserver_id, path, since, reason, bytes)
    SELECT 900, min(id), 'quarantine/900-1.git', 1, 'spare', 1
      FROM fileservers";
const AGE_TOMBSTONE: &str = "UPDATE tombstones SET removed_at = 1";

async fn assert_retained_for_a_week(scratch: ScratchDatabase) {
    let fleet = SyntheticFleet {
        repositories: 4,
        fileservers: 4,
        racks: 4,
        zones: 0,
        replication_factor: 3,
        stale_per_million: 0,
        seed: 1,
    };
    let db = scratch.database();
    fleet.create(db, |_| {}).await.unwrap();
    let source = GoalEvaluator::new(scratch.url()).unwrap();
    let goals = builtin::builtin_goals(source.engine()).unwrap();
    let goal = goals.iter().find(|goal| goal.name == "quarantine-purged").unwrap();
    for text in [INSERT_TOMBSTONE, INSERT_QUARANTINED] {
        trued_db::testing::query(db, text).execute().await.unwrap();
    }
    assert_eq!(source.collect(goal, 10).await.unwrap().0.len(), 0);
    trued_db::testing::query(db, AGE_TOMBSTONE).execute().await.unwrap();
    assert_eq!(source.collect(goal, 10).await.unwrap().0.len(), 1);
    scratch.close().await;
}

#[tokio::test]
async fn last_replica_is_retained_for_a_week_on_sqlite() {
    assert_retained_for_a_week(ScratchDatabase::sqlite().await.unwrap()).await;
}

#[tokio::test]
async fn last_replica_is_retained_for_a_week_on_postgres() {
    let Some(scratch) = postgres().await else { return };
    assert_retained_for_a_week(scratch).await;
}
