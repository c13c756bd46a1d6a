//! The audit beside the goals: what it finds, what it mends, and that nobody waits for it.

use super::{MISSING_COPIES, Settings, quick, stage, state};
use crate::database::Engine;
use crate::database::scratch::Scratch;
use crate::database::transaction::{Tx, within};
use crate::model::goal::GoalState;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Its exceptions are not among the suspects.
const OUTSIDE: &str = "\
-- goal: names-are-short
-- summary: Names are short.
-- subject: repository
-- schedule: * * * * * *
-- scope: suspects

SELECT p.id AS repository_id FROM repositories p
 WHERE p.name <> 'x' AND p.id IN (SELECT repository_id FROM suspect)
";

on_each_engine! {
async fn the_audit_finds_what_is_outside_of_a_goals_scope(scratch) {
    let mut stage = stage(scratch, 3).await;
    stage.goal("names-are-short", OUTSIDE);
    stage.repository("a/b", 3, 3).await;
    let settings = Settings { audit_slice: 1, audit_period: Duration::from_millis(300), ..quick() };
    let stop = stage.run(settings).await;
    let drift = "SELECT value FROM counters WHERE name = 'audit_drift'";
    // The metric follows what is kept: a moment later.
    stage.until("drift", async |stage| stage.metrics.drift.load(Ordering::Relaxed) == 1).await;
    assert_eq!(stage.number(drift).await, 1);
    assert_eq!(stage.number("SELECT count(*) FROM suspect WHERE drift").await, 1);
    stop.cancel();
}

async fn a_count_that_went_wrong_is_mended_and_what_it_hid_is_found(scratch) {
    let mut stage = stage(scratch, 4).await;
    let hidden = MISSING_COPIES.replace("-- brake: none", "-- brake: none\n-- scope: suspects");
    let hidden = hidden.replace("p.removed_at IS NULL", "p.id IN (SELECT repository_id FROM suspect)");
    stage.goal("copies-suffice", &hidden);
    stage.repository("a/b", 3, 2).await;
    stage.write("UPDATE repositories SET replica_count = 3, rack_count = 3").await;
    let settings = Settings { audit_slice: 1, audit_period: Duration::from_millis(300), ..quick() };
    let stop = stage.run(settings).await;
    stage.until("a finding", async |stage| stage.number("SELECT count(*) FROM findings").await == 1).await;
    assert_eq!(stage.number("SELECT replica_count FROM repositories").await, 2);
    stage.until("drift", async |stage| stage.metrics.drift.load(Ordering::Relaxed) >= 1).await;
    stop.cancel();
}

async fn goals_over_suspects_do_not_wait_while_the_populations_are_counted(scratch) {
    let mut stage = stage(scratch, 3).await;
    if stage.db().engine() == Engine::Sqlite {
        return; // whoever writes there has the whole file
    }
    stage.goal("names-are-short", OUTSIDE);
    stage.repository("a/b", 3, 3).await;
    stage.write("UPDATE counters SET value = 9 WHERE name = 'replicas'").await;
    // As long as a large fleet takes: its mending waits for this.
    let mut slow = Tx::begin(stage.db()).await.unwrap();
    let lock = "SELECT 1 FROM counters WHERE name = 'replicas' FOR UPDATE";
    within!(&mut slow, c => sqlx::query(lock).execute(c).await.map(drop)).unwrap();
    let stop = stage.run(Settings { audit_period: Duration::from_hours(1), ..quick() }).await;
    stage.until("judged", async |stage| state(stage, "names-are-short").await == Some(GoalState::Unmet)).await;
    slow.commit().await.unwrap();
    let counted = "SELECT value FROM counters WHERE name = 'replicas'";
    stage.until("mended", async |stage| stage.number(counted).await == 3).await;
    stop.cancel();
}
}
