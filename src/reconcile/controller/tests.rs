//! Tests of the controller loops against a real database: evaluation, dispatch and health tracking.

use super::testing::{ControllerFixture, fast_settings, fast_settings_with_grace, setup};
use super::{ControllerSettings, HeartbeatSettings, RetentionSettings};
use std::sync::atomic::Ordering;
use std::time::Duration;
use trued_db::reconcile::{attempts, goals};
use trued_db::scratch::ScratchDatabase;
use trued_db::serving::pushes::{self, OpenOutcome, OpenPushRequest, PushEntry, PushHandle};
use trued_db::storage::repositories;
use trued_db::testing::exceptions;
use trued_db::testing::permit;
use trued_db::topology::fileservers;
use trued_model::ByteSize;
use trued_model::checksum::Checksum;
use trued_model::fleet::Health;
use trued_model::goal::GoalState;
use trued_model::id::RepositoryId;
use trued_model::write_gate::RefWrite;
use trued_runtime::telemetry::metrics::{MetricSet as _, Registry};
use trued_testkit::on_each_engine;

/// Starts a controller with one goal that only `event` can bring forward, and waits for its first
/// evaluation.
async fn run_triggered_goal(
    fixture: &mut ControllerFixture,
    event: &str,
) -> tokio_util::sync::CancellationToken {
    let yearly = format!("0 0 0 1 1 *\n-- triggers: {event}");
    fixture.write_goal("nothing-is-wrong", &ALWAYS_MET_GOAL.replace("* * * * * *", &yearly));
    let stop = fixture.run(fast_settings()).await;
    fixture
        .wait_until("met", async |fixture| {
            goal_state(fixture, "nothing-is-wrong").await == Some(GoalState::Met)
        })
        .await;
    stop
}

mod background_scan;
mod budgets;
mod edits;
mod escalation;
mod floods;
mod notifications;
mod pacing;
mod placement_rules;
mod replication_factor;
mod rule_shapes;
mod traffic;
mod windows;

const MISSING_REPLICAS_GOAL: &str = "\
-- summary: Every repository has its copies.
-- repair: re-replicate
-- schedule: * * * * * *
-- breaker: none

SELECT p.id AS repository_id, p.replication_factor
  FROM repositories p
 WHERE p.removed_at IS NULL
   AND (SELECT count(*) FROM replicas r WHERE r.repository_id = p.id) < p.replication_factor
";

const ALWAYS_MET_GOAL: &str = "\
-- summary: Nothing is wrong.
-- schedule: * * * * * *

SELECT 'x' AS key WHERE 1 = 0
";

async fn goal_state(fixture: &ControllerFixture, goal: &str) -> Option<GoalState> {
    let states = goals::states(fixture.db()).await.unwrap();
    states.into_iter().find(|row| row.goal == goal).map(|row| row.state)
}

on_each_engine! {
    async fn queued_comparisons_run_without_another_heartbeat(scratch) {
        let mut fixture = setup(scratch, 9).await;
        let heartbeat =
            HeartbeatSettings { interval: Duration::from_hours(1), ..fast_settings().heartbeat };
        let stop = fixture.run(ControllerSettings { heartbeat, ..fast_settings() }).await;
        fixture
            .wait_until("all inventories compared", async |fixture| {
                let all = fileservers::all(fixture.db()).await.unwrap();
                all.iter().all(|row| row.compared_start_id.is_some())
            })
            .await;
        stop.cancel();
    }

    async fn violation_becomes_attempt_and_clean_goal_is_met(scratch) {
        let mut fixture = setup(scratch, 4).await;
        fixture.write_goal("copies-suffice", MISSING_REPLICAS_GOAL);
        fixture.write_goal("nothing-is-wrong", ALWAYS_MET_GOAL);
        fixture.repository("a/b", 3, 2).await;
        let stop = fixture.run(fast_settings()).await;
        fixture
            .wait_until("an attempt", async |fixture| {
                !attempts::live(fixture.db()).await.unwrap().is_empty()
            })
            .await;
        let attempt = attempts::live(fixture.db()).await.unwrap().remove(0);
        assert_eq!(attempt.goal.as_str(), "copies-suffice");
        assert_eq!(attempt.repair.as_str(), "re-replicate");
        assert!(
            attempt.assignment.destination_id.is_some_and(|id| fixture.ids[2..].contains(&id)),
            "the destination must be in an unused rack"
        );
        fixture
            .wait_until("both goals evaluated", async |fixture| {
                goal_state(fixture, "copies-suffice").await == Some(GoalState::Unmet)
                    && goal_state(fixture, "nothing-is-wrong").await == Some(GoalState::Met)
            })
            .await;
        stop.cancel();
    }

    async fn paused_goal_starts_no_attempts_until_resumed(scratch) {
        let mut fixture = setup(scratch, 4).await;
        fixture.write_goal("copies-suffice", MISSING_REPLICAS_GOAL);
        fixture.repository("a/b", 3, 2).await;
        exceptions::pause(fixture.db(), "copies-suffice").await;
        let stop = fixture.run(fast_settings()).await;
        let held = "SELECT count(*) FROM findings WHERE state = 'held'";
        fixture.wait_until("held", async |fixture| fixture.query_i64(held).await == 1).await;
        let evaluated = fixture.query_i64("SELECT count(*) FROM evaluations").await;
        fixture
            .wait_until("further evaluations and rounds", async |fixture| {
                fixture.query_i64("SELECT count(*) FROM evaluations").await > evaluated
                    && fixture.rounds() > 20
            })
            .await;
        assert!(attempts::live(fixture.db()).await.unwrap().is_empty());
        let deferral = trued_db::testing::findings_of(fixture.db(), RepositoryId(1))
            .await
            .unwrap()
            .remove(0)
            .deferral
            .unwrap();
        assert_eq!(deferral.to_string(), "paused by anna: a rack moves");
        exceptions::end(fixture.db(), "copies-suffice").await;
        fixture
            .wait_until("an attempt", async |fixture| {
                !attempts::live(fixture.db()).await.unwrap().is_empty()
            })
            .await;
        stop.cancel();
    }

    async fn goal_repairs_once_its_mode_is_set(scratch) {
        let mut fixture = setup(scratch, 4).await;
        let observing = MISSING_REPLICAS_GOAL.replace("-- repair:", "-- mode: observe\n-- repair:");
        fixture.write_goal("copies-suffice", &observing);
        fixture.repository("a/b", 3, 2).await;
        let stop = fixture.run(fast_settings()).await;
        let listed = "SELECT count(*) FROM findings WHERE repair IS NULL";
        fixture
            .wait_until("a finding without a repair", async |fixture| {
                fixture.query_i64(listed).await == 1
            })
            .await;
        assert!(attempts::live(fixture.db()).await.unwrap().is_empty());
        let values = [("goals.copies-suffice.mode", "repair")];
        trued_revisions::testing::set(fixture.db(), &values).await;
        fixture
            .wait_until("an attempt", async |fixture| {
                !attempts::live(fixture.db()).await.unwrap().is_empty()
            })
            .await;
        stop.cancel();
    }

    async fn trigger_evaluates_goal_early(scratch) {
        let mut fixture = setup(scratch, 1).await;
        fixture
            .write_goal("nothing-is-wrong", &ALWAYS_MET_GOAL.replace("* * * * * *", "0 0 0 1 1 *"));
        let stop = fixture.run(fast_settings()).await;
        fixture
            .wait_until("met", async |fixture| {
                goal_state(fixture, "nothing-is-wrong").await == Some(GoalState::Met)
            })
            .await;
        let first = goals::states(fixture.db()).await.unwrap()[0].evaluated_at;
        fixture
            .wait_until("evaluated again", async |fixture| {
                fixture.trigger.evaluate(Some("nothing-is-wrong"));
                goals::states(fixture.db()).await.unwrap()[0].evaluated_at > first
            })
            .await;
        stop.cancel();
    }

    async fn partial_push_triggers_early_evaluation(scratch) {
        let mut fixture = setup(scratch, 3).await;
        let id = fixture.repository("a/b", 3, 3).await;
        let stop = run_triggered_goal(&mut fixture, "replica-stale").await;
        let evaluations = "SELECT count(*) FROM evaluations";
        // The first push reaches all replicas.
        for (round, in_sync) in [(1, 3), (2, 2)] {
            assert_eq!(fixture.query_i64(evaluations).await, 1);
            let base_version = repositories::by_ids(fixture.db(), &[id]).await.unwrap()[0].version;
            let new = Checksum { key: 1, sum: [1 + round; 32] };
            let ready = &fixture.ids;
            let commands = &[];
            let opening = OpenPushRequest {
                permit: permit(RefWrite::Grow, id),
                router: "r",
                base_version,
                push: PushEntry { pusher: "", origin: None, key: None, commands },
                batched: &[],
                new,
                ready,
                lease: Duration::from_mins(1),
                min_epoch: 0,
            };
            let OpenOutcome::Open(open) = pushes::open(fixture.db(), &opening).await.unwrap()
            else {
                panic!("the push did not open")
            };
            let matching = &fixture.ids[..in_sync];
            let closing =
                PushHandle { repository: id, id: open.id, epoch: open.epoch, base_version };
            assert!(
                pushes::commit(fixture.db(), closing, &new, matching, ByteSize::ZERO)
                    .await
                    .unwrap()
            );
            if in_sync == 3 {
                tokio::time::sleep(Duration::from_secs(3)).await;
            }
        }
        fixture
            .wait_until("evaluated again", async |fixture| fixture.query_i64(evaluations).await > 1)
            .await;
        stop.cancel();
    }

    async fn new_under_replicated_repository_triggers_early_evaluation(scratch) {
        let mut fixture = setup(scratch, 3).await;
        let stop = run_triggered_goal(&mut fixture, "replication-changed").await;
        fixture.repository("a/b", 3, 2).await;
        let evaluations = "SELECT count(*) FROM evaluations";
        fixture
            .wait_until("evaluated again", async |fixture| fixture.query_i64(evaluations).await > 1)
            .await;
        stop.cancel();
    }

    async fn traffic_metrics_cover_the_fileservers_that_respond(scratch) {
        let mut fixture = setup(scratch, 2).await;
        let metrics = Registry::default();
        fixture.metrics.add_to(&metrics);
        let exported = || ["fs-1", "fs-2"].map(|name| metrics.text().contains(name));
        let stop = fixture.run(fast_settings()).await;
        fixture.wait_until("both are exported", async |_| exported() == [true, true]).await;
        fixture.kill("fs-2");
        fixture.wait_until("fs-2 is removed", async |_| exported() == [true, false]).await;
        stop.cancel();
    }

    async fn lost_heartbeats_trigger_evaluation(scratch) {
        let mut fixture = setup(scratch, 3).await;
        let stop = run_triggered_goal(&mut fixture, "fileserver-changed").await;
        fixture.wait_until("heartbeats", async |fixture| {
            let counted = "SELECT count(*) FROM fileservers WHERE seen_at IS NOT NULL";
            fixture.query_i64(counted).await == 3
        }).await;
        fixture.kill("fs-2");
        let seen = r"
            SELECT count(*)
              FROM evaluations e, fileservers f
             WHERE f.health = 'offline' AND e.started_at > f.health_since";
        fixture.wait_until("evaluated", async |fixture| fixture.query_i64(seen).await > 0).await;
        stop.cancel();
    }

    // Runs in CI.
    async fn two_controllers_evaluate_due_goal_once(scratch) {
        let mut fixture = setup(scratch, 1).await;
        fixture
            .write_goal("nothing-is-wrong", &ALWAYS_MET_GOAL.replace("* * * * * *", "0 0 0 1 1 *"));
        let stops = [fixture.run(fast_settings()).await, fixture.run(fast_settings()).await];
        fixture
            .wait_until("met", async |fixture| {
                goal_state(fixture, "nothing-is-wrong").await == Some(GoalState::Met)
            })
            .await;
        // The goal was due on both controllers. The second soon gets the lease and skips the run.
        fixture.wait_until("four dispatch rounds", async |fixture| fixture.rounds() >= 4).await;
        assert_eq!(fixture.query_i64("SELECT count(*) FROM evaluations").await, 1);
        stops.iter().for_each(tokio_util::sync::CancellationToken::cancel);
    }

    async fn offline_fileserver_counts_during_grace_period(scratch) {
        let mut fixture = setup(scratch, 4).await;
        // The grace period is long enough to observe the offline state within it.
        let stop = fixture
            .run(fast_settings_with_grace(Duration::from_secs(5)))
            .await;
        let health = async |fixture: &ControllerFixture| {
            fileservers::all(fixture.db()).await.unwrap().remove(1)
        };
        fixture
            .wait_until("a heartbeat", async |fixture| health(fixture).await.seen_at.is_some())
            .await;
        fixture.kill("fs-2");
        fixture
            .wait_until("offline", async |fixture| health(fixture).await.health == Health::Offline)
            .await;
        assert!(
            health(&fixture).await.counts_for_replication,
            "the fileserver counts during its grace period"
        );
        fixture
            .wait_until("the end of the grace period", async |fixture| {
                !health(fixture).await.counts_for_replication
            })
            .await;
        fixture.revive("fs-2");
        fixture
            .wait_until("online", async |fixture| health(fixture).await.health == Health::Online)
            .await;
        fixture
            .wait_until("counting again after the comparison", async |fixture| {
                health(fixture).await.counts_for_replication
            })
            .await;
        stop.cancel();
    }

    async fn missing_replica_is_flagged_unless_root_changed(scratch) {
        let mut fixture = setup(scratch, 3).await;
        let id = fixture.repository("a/b", 3, 3).await;
        let stop = fixture.run(fast_settings()).await;
        fixture
            .wait_until("compared", async |fixture| {
                fileservers::all(fixture.db())
                    .await
                    .unwrap()
                    .iter()
                    .all(|row| row.compared_start_id.is_some())
            })
            .await;
        assert_eq!(fixture.query_i64("SELECT count(*) FROM inventory_drift").await, 0);
        fixture.remove_replica("fs-1", id);
        let flagged =
            "SELECT count(*) FROM inventory_drift WHERE found = 'missing' AND fileserver_id = 1";
        fixture.wait_until("flagged", async |fixture| fixture.query_i64(flagged).await == 1).await;
        let unsynced = "SELECT count(*) FROM replicas WHERE NOT in_sync AND checksum IS NULL";
        assert_eq!(fixture.query_i64(unsynced).await, 1);
        // A second fileserver loses its disk. Its root changes, so no replica is flagged as
        // missing.
        fixture.replace_root("fs-2");
        fixture
            .wait_until("empty", async |fixture| {
                let two = fileservers::all(fixture.db()).await.unwrap().remove(1);
                two.empty_since.is_some()
                    && !two.counts_for_replication
                    && two.health == Health::Online
            })
            .await;
        let heartbeats_before = fixture.heartbeats();
        fixture
            .wait_until("further heartbeats", async |fixture| {
                fixture.heartbeats() > heartbeats_before + 15
            })
            .await;
        assert_eq!(
            fixture.query_i64("SELECT count(*) FROM inventory_drift WHERE fileserver_id = 2").await,
            0
        );
        stop.cancel();
    }

    async fn disk_that_returns_to_a_snapshot_under_the_same_start_is_compared_again(scratch) {
        let mut fixture = setup(scratch, 3).await;
        let id = fixture.repository("a/b", 3, 3).await;
        for agent in fixture.agents.values() {
            agent.state().generation = 50;
        }
        let compared = "SELECT count(*) FROM fileservers WHERE inventory_generation = 50";
        let missing = "SELECT count(*) FROM inventory_drift WHERE found = 'missing'";
        let stop = fixture.run(fast_settings()).await;
        fixture.wait_until("compared", async |fixture| fixture.query_i64(compared).await == 3).await;

        fixture.agents["fs-1"].state().entries.remove(&id);
        fixture.agents["fs-1"].state().generation = 7;
        fixture.wait_until("flagged", async |fixture| fixture.query_i64(missing).await == 1).await;
        stop.cancel();

        // This one has made as many changes again. A new controller begins with the hourly count.
        fixture.agents["fs-2"].state().entries.remove(&id);
        let stop = fixture.run(fast_settings()).await;
        fixture.wait_until("counted", async |fixture| fixture.query_i64(missing).await == 2).await;
        stop.cancel();
    }

    // Runs in CI.
    async fn replica_restored_from_snapshot_is_flagged(scratch) {
        let mut fixture = setup(scratch, 3).await;
        let id = fixture.repository("a/b", 3, 3).await;
        fixture.execute("UPDATE repositories SET version = 5").await;
        fixture.execute("UPDATE replicas SET version = 5").await;
        for (agent, version) in [("fs-1", 5), ("fs-2", 4), ("fs-3", 5)] {
            fixture.set_version(agent, id, version);
        }
        let stop = fixture.run(fast_settings()).await;
        let flagged =
            "SELECT count(*) FROM inventory_drift WHERE found = 'changed' AND fileserver_id = 2";
        fixture.wait_until("flagged", async |fixture| fixture.query_i64(flagged).await == 1).await;
        fixture
            .wait_until("compared", async |fixture| {
                fileservers::all(fixture.db())
                    .await
                    .unwrap()
                    .iter()
                    .all(|row| row.compared_start_id.is_some())
            })
            .await;
        assert_eq!(
            fixture.query_i64("SELECT count(*) FROM inventory_drift").await,
            1,
            "the other replicas are not flagged"
        );
        stop.cancel();
    }

    async fn finding_count_is_exact_beyond_max_rows(scratch) {
        let mut fixture = setup(scratch, 1).await;
        fixture.max_rows = Some(3);
        fixture.write_goal(
            "nothing-is-wrong",
            &ALWAYS_MET_GOAL.replace(
                "SELECT 'x' AS key WHERE 1 = 0",
                r"WITH RECURSIVE n (i) AS (
                    SELECT 1
                     UNION ALL
                    SELECT i + 1
                      FROM n
                     WHERE i < 1234
                  )
                  SELECT 'k' || CAST(i AS TEXT) AS key
                    FROM n",
            ),
        );
        let stop = fixture.run(fast_settings()).await;
        fixture
            .wait_until("unmet", async |fixture| {
                goal_state(fixture, "nothing-is-wrong").await == Some(GoalState::Unmet)
            })
            .await;
        let status = goals::states(fixture.db()).await.unwrap().remove(0);
        assert_eq!(status.findings, 1_234);
        assert!(!status.is_lower_bound);
        assert_eq!(fixture.query_i64("SELECT count(*) FROM findings").await, 3);
        stop.cancel();
    }

    // Runs in CI.
    async fn failure_mid_stream_leaves_findings_unchanged(scratch) {
        let mut fixture = setup(scratch, 1).await;
        let rows = |last: &str| {
            ALWAYS_MET_GOAL.replace(
                "SELECT 'x' AS key WHERE 1 = 0",
                &format!(
                r"WITH RECURSIVE n (i) AS (
                    SELECT 1
                     UNION ALL
                    SELECT i + 1
                      FROM n
                     WHERE i < 1000
                  )
                  SELECT 'k' || CAST(i AS TEXT) AS key, {last} AS length
                    FROM n
                   WHERE i <= {}",
                if last == "1" { 700 } else { 1_000 },
            ),
            )
        };
        fixture.write_goal("nothing-is-wrong", &rows("1"));
        let stop = fixture.run(fast_settings()).await;
        let open = "SELECT count(*) FROM findings";
        fixture
            .wait_until("700 findings", async |fixture| fixture.query_i64(open).await == 700)
            .await;
        // Row 600 overflows on both engines.
        fixture.write_goal(
            "nothing-is-wrong",
            &rows("abs(CASE i WHEN 600 THEN -9223372036854775807 - 1 ELSE i END)"),
        );
        fixture.apply().await;
        fixture
            .wait_until("unknown", async |fixture| {
                goal_state(fixture, "nothing-is-wrong").await == Some(GoalState::Unknown)
            })
            .await;
        assert_eq!(fixture.query_i64(open).await, 700);
        assert_eq!(fixture.query_i64("SELECT count(*) FROM finding_history").await, 0);
        stop.cancel();
    }

    async fn history_expires_by_age(scratch) {
        let mut fixture = setup(scratch, 1).await;
        fixture.write_goal("nothing-is-wrong", ALWAYS_MET_GOAL);
        fixture
            .execute(
                r"INSERT INTO finding_history
                         (id, goal, subject, repair, priority, evidence, opened_at, closed_at,
                          tries, ineffective)
                  SELECT n.id, 'x', 'key:x', n.repair, 1, '{}', 1,
                         CASE n.id WHEN 1 THEN 2 ELSE now - n.days * 86400000 END,
                         0, 0
                    FROM clock,
                         (SELECT 1 AS id, 'resync' AS repair, 0 AS days
                           UNION ALL
                          SELECT 2, 'verify', 1
                           UNION ALL
                          SELECT 3, 'resync', 4
                           UNION ALL
                          SELECT 4, 'verify', 4) AS n",
            )
            .await;
        // Attempts that finished one and four days ago.
        fixture
            .execute(
                r"INSERT INTO attempt_history
                         (id, finding_id, goal, subject, repair, step, number, outcome, plan,
                          bytes, epoch, queued_at, finished_at, message)
                  SELECT n.id, n.id, 'x', 'key:x', 'verify', 'verify', 1, 'succeeded', '{}', 0,
                         0, 1,
                         now - n.id * 86400000,
                         ''
                    FROM clock, (SELECT 1 AS id UNION ALL SELECT 4) AS n",
            )
            .await;
        let retention = RetentionSettings {
            expiry_interval: Duration::from_millis(100),
            ..RetentionSettings::default()
        };
        let stop = fixture.run(ControllerSettings { retention, ..fast_settings() }).await;
        fixture
            .wait_until("expired", async |fixture| {
                fixture.query_i64("SELECT count(*) FROM finding_history").await == 2
            })
            .await;
        fixture
            .wait_until("the expired counter", async |fixture| {
                fixture.metrics.expired.load(Ordering::Relaxed) == 3
            })
            .await;
        assert_eq!(fixture.query_i64("SELECT max(id) FROM finding_history").await, 3);
        assert_eq!(fixture.query_i64("SELECT max(id) FROM attempt_history").await, 1);
        assert!(fixture.query_i64("SELECT count(*) FROM leases WHERE name = 'expiry'").await <= 1);
        stop.cancel();
    }

    async fn goal_is_off_without_the_feature_that_it_requires(scratch) {
        let mut fixture = setup(scratch, 1).await;
        let goal = format!("-- requires: lfs\n{ALWAYS_MET_GOAL}");
        fixture.write_goal("nothing-is-wrong", &goal.replace("1 = 0", "1 = 1"));
        let stop = fixture.run(fast_settings()).await;
        for (change, expected) in [
            ("UPDATE fleet_settings SET lfs_store = NULL", GoalState::Off),
            ("UPDATE fleet_settings SET lfs_store = 'a'", GoalState::Unmet),
            ("UPDATE fleet_settings SET lfs_store = NULL", GoalState::Off),
        ] {
            fixture.execute(change).await;
            fixture
                .wait_until(change, async |fixture| {
                    goal_state(fixture, "nothing-is-wrong").await == Some(expected)
                })
                .await;
        }
        stop.cancel();
    }

    async fn population_may_drop_to_zero_with_the_last_repository(scratch) {
        let mut fixture = setup(scratch, 1).await;
        let goal = ALWAYS_MET_GOAL.replace("'x' AS key", "1 AS repository_id, 1 AS fileserver_id");
        fixture.write_goal("nothing-is-wrong", &goal);
        fixture.repository("a/b", 1, 1).await;
        let stop = fixture.run(fast_settings()).await;
        for count in [1, 0] {
            fixture
                .wait_until("the stored population", async |fixture| {
                    goals::population(fixture.db(), "nothing-is-wrong").await.unwrap()
                        == Some(count)
                })
                .await;
            fixture.execute("UPDATE repositories SET removed_at = 1").await;
            fixture.execute("DELETE FROM replicas").await;
        }
        stop.cancel();
    }

    // Runs in CI.
    async fn goal_with_emptied_population_is_unknown(scratch) {
        let mut fixture = setup(scratch, 1).await;
        fixture.write_goal(
            "nothing-is-wrong",
            &ALWAYS_MET_GOAL.replace("'x' AS key", "1 AS repository_id"),
        );
        fixture.repository("a/b", 1, 1).await;
        let stop = fixture.run(fast_settings()).await;
        fixture
            .wait_until("met", async |fixture| {
                goal_state(fixture, "nothing-is-wrong").await == Some(GoalState::Met)
            })
            .await;
        fixture
            .wait_until("the stored population", async |fixture| {
                goals::population(fixture.db(), "nothing-is-wrong").await.unwrap() == Some(1)
            })
            .await;
        fixture.execute("DELETE FROM replicas").await;
        fixture.execute("DELETE FROM repositories").await;
        let count = "UPDATE counters SET value = 0 WHERE name = 'repositories' RETURNING value";
        assert_eq!(fixture.query_i64(count).await, 0);
        fixture
            .wait_until("repeated failures", async |fixture| {
                let row = goals::states(fixture.db()).await.unwrap().remove(0);
                row.failures >= 3
                    && row.error.is_some_and(|error| error.starts_with("GOAL_NO_DATA: "))
            })
            .await;
        // An operator confirms that the population is empty.
        goals::record_population(fixture.db(), "nothing-is-wrong", None).await.unwrap();
        fixture
            .wait_until("met", async |fixture| {
                goal_state(fixture, "nothing-is-wrong").await == Some(GoalState::Met)
            })
            .await;
        fixture
            .wait_until("the new stored population", async |fixture| {
                goals::population(fixture.db(), "nothing-is-wrong").await.unwrap() == Some(0)
            })
            .await;
        stop.cancel();
    }
}
