//! Tests that a worker checks the goal's window before it starts a queued attempt.

use std::path::Path;
use std::sync::Arc;

use trued_goals::{Goal, SqlEngine};
use trued_model::step::Step;
use trued_revisions::{ActiveDefinitions, Definitions};
use trued_testkit::on_each_engine;

use crate::testing::{RecordedOutcome, WorkerTestFleet, fast_settings, fleet};

/// Runs an attempt that was queued for a goal with this window.
async fn replicate_in(fleet: &mut WorkerTestFleet, window: &str) -> RecordedOutcome {
    let text = format!(
        "-- summary: A goal.\n-- repair: re-replicate\n\
         -- window: {window}\n--\nSELECT id AS repository_id FROM repositories\n"
    );
    let goal = Goal::parse(Path::new("a-goal.sql"), &text, SqlEngine::Sqlite).unwrap();
    let mut worker = fleet.worker(fast_settings());
    let mut definitions = Definitions::clone(&worker.definitions.current());
    definitions.goals.insert(goal.name.clone(), Arc::new(goal));
    worker.definitions = ActiveDefinitions::fixed(definitions);

    fleet.enqueue(Step::Replicate, Some(1), 3).await;
    fleet.start(worker);
    fleet.wait_until_idle().await;
    fleet.last_result().await
}

on_each_engine! {
    async fn queued_attempt_does_not_start_after_the_window_closes(scratch) {
        let mut fleet = fleet(scratch, 3, 2).await;
        let hour = (fleet.db().now().await.unwrap().as_secs() / 3_600 + 12) % 24;
        let ended = replicate_in(&mut fleet, &format!("{hour:02}:00-{hour:02}:30 UTC")).await;
        assert_eq!(ended.outcome, "stale");
        assert!(ended.message.starts_with("waiting for the window"), "{ended:?}");
        assert!(fleet.calls().is_empty());
    }

    async fn queued_attempt_does_not_start_during_a_pause(scratch) {
        let mut fleet = fleet(scratch, 3, 2).await;
        trued_db::testing::exceptions::pause(fleet.db(), "a-goal").await;
        let ended = replicate_in(&mut fleet, "00:00-24:00 UTC").await;
        assert_eq!(ended.outcome, "stale");
        assert!(ended.message.starts_with("paused by anna"), "{ended:?}");
        assert!(fleet.calls().is_empty());
    }

    async fn queued_attempt_starts_inside_the_window(scratch) {
        let mut fleet = fleet(scratch, 3, 2).await;
        assert_eq!(replicate_in(&mut fleet, "00:00-24:00 UTC").await.outcome, "succeeded");
    }
}
