//! Tests of goal edits: prompt evaluation, rollback after timeouts, tolerance of a slow database,
//! and removal.

use super::{ALWAYS_MET_GOAL, ControllerFixture, fast_settings, goal_state, setup};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use trued_db::goals;
use trued_model::goal::{GoalState, GoalStatus};
use trued_testkit::on_each_engine;

/// A schedule that does not fire during a test.
const YEARLY: &str = "0 0 0 1 1 *";

/// A goal that never finishes once a repository exists.
const SLOW_GOAL: &str = "\
-- goal: nothing-is-wrong
-- summary: It has no end once there is a repository.
-- subject: key
-- schedule: * * * * * *
-- timeout: 1s

WITH RECURSIVE n (i) AS (SELECT 1 FROM repositories UNION ALL SELECT i + 1 - 1 FROM n)
SELECT 'x' AS key WHERE (SELECT count(*) FROM n) < 0
";

/// Goals that each receive the bad edit described by their name.
const EDITED: [&str; 5] = ["backed-up", "deleted", "half", "linked", "renamed"];

async fn statuses(fixture: &ControllerFixture) -> BTreeMap<String, GoalStatus> {
    goals::states(fixture.db())
        .await
        .unwrap()
        .into_iter()
        .map(|row| (row.goal.clone(), row))
        .collect()
}

async fn status(fixture: &ControllerFixture) -> GoalStatus {
    goals::states(fixture.db())
        .await
        .unwrap()
        .into_iter()
        .find(|row| row.goal == "nothing-is-wrong")
        .unwrap()
}

async fn met(fixture: &ControllerFixture) -> bool {
    goal_state(fixture, "nothing-is-wrong").await == Some(GoalState::Met)
}

on_each_engine! {
    async fn edit_is_evaluated_immediately(scratch) {
        let mut fixture = setup(scratch, 1).await;
        let yearly = ALWAYS_MET_GOAL.replace("* * * * * *", YEARLY);
        fixture.write_goal("nothing-is-wrong", &yearly);
        let stop = fixture.run(fast_settings()).await;
        fixture.wait_until("met", met).await;
        fixture.write_goal("nothing-is-wrong", &yearly.replace("WHERE 1 = 0", ""));
        fixture
            .wait_until("unmet", async |fixture| {
                goal_state(fixture, "nothing-is-wrong").await == Some(GoalState::Unmet)
            })
            .await;
        assert_eq!(fixture.query_i64("SELECT count(*) FROM findings").await, 1);
        let count = fixture.query_i64("SELECT count(*) FROM evaluations").await;
        let rounds = fixture.rounds();
        fixture.wait_until("further rounds", async |fixture| fixture.rounds() > rounds + 20).await;
        assert_eq!(
            fixture.query_i64("SELECT count(*) FROM evaluations").await,
            count,
            "the edit is evaluated only once"
        );
        stop.cancel();
    }

    async fn bad_edits_are_reported_and_previous_versions_keep_running(scratch) {
        let is_postgres = !scratch.url().starts_with("sqlite:");
        let mut fixture = setup(scratch, 1).await;
        for name in EDITED {
            fixture.write_goal(name, &ALWAYS_MET_GOAL.replace("nothing-is-wrong", name));
        }
        // Poll as slowly as a deployment might.
        let mut settings = fast_settings();
        settings.goals.poll_interval = Duration::from_secs(10);
        let stop = fixture.run(settings).await;
        fixture
            .wait_until("all met", async |fixture| {
                let all = statuses(fixture).await;
                all.len() == EDITED.len() && all.values().all(|row| row.state == GoalState::Met)
            })
            .await;
        let before = statuses(&fixture).await;
        let edited = Instant::now();
        std::fs::write(fixture.goal_dir_path("backed-up.sql~"), "nonsense").unwrap();
        fixture.remove_goal("deleted");
        fixture.write_goal(
            "half",
            "-- goal: half\n-- summary: Half.\n-- subject: key\n\nSELECT name AS key FROM racks r \
         WHERE r.",
        );
        let target = tempfile::tempdir().unwrap();
        let linked = "-- goal: linked\n-- summary: Linked.\n-- subject: key\n\nSELECT nmae AS key \
             FROM racks\n";
        std::fs::write(target.path().join("linked.sql"), linked).unwrap();
        std::os::unix::fs::symlink(target.path().join("linked.sql"), fixture.goal_dir_path(".new"))
            .unwrap();
        std::fs::rename(fixture.goal_dir_path(".new"), fixture.goal_dir_path("linked.sql"))
            .unwrap();
        std::fs::rename(fixture.goal_dir_path("renamed.sql"), fixture.goal_dir_path("other.sql"))
            .unwrap();
        let column = if is_postgres {
            "linked.sql:5:8: column \"nmae\" does not exist (42703); did you mean \"name\"?"
        } else {
            "linked.sql:5:8: no such column: nmae (42703); did you mean \"name\"?"
        };
        let expected_errors = [
            (
                "deleted",
                "deleted.sql:1:1: the file is missing (58P01); the goal will be removed after 10 \
             minutes",
            ),
            (
                "half",
                "half.sql:5:41: the file ends in the middle of a line and may be truncated \
                 (42601); end it",
            ),
            ("linked", column),
            (
                "renamed",
                "renamed.sql:1:1: the file is missing (58P01); the goal will be removed after 10 \
             minutes",
            ),
            ("other", "other.sql:1:10: goal \"renamed\" must have the name of its file"),
        ];
        fixture
            .wait_until("all errors reported", async |fixture| {
                let all = statuses(fixture).await;
                let error = |goal: &str| {
                    all.get(goal).and_then(|row| row.file_error.clone()).unwrap_or_default()
                };
                expected_errors.iter().all(|(goal, expected)| error(goal).contains(expected))
            })
            .await;
        assert!(edited.elapsed() < Duration::from_secs(30), "{:?}", edited.elapsed());
        let since = fixture.db().now().await.unwrap();
        fixture
            .wait_until("further evaluations of the previous versions", async |fixture| {
                let all = statuses(fixture).await;
                EDITED.iter().all(|goal| {
                    let now = &all[*goal];
                    now.digest == before[*goal].digest
                        && now.state == GoalState::Met
                        && now.evaluated_at > Some(since)
                })
            })
            .await;
        let all = statuses(&fixture).await;
        assert_eq!(
            (all.len(), &all["backed-up"].file_error),
            (EDITED.len() + 1, &None),
            "a backup file is not a goal"
        );
        stop.cancel();
    }

    async fn endless_edit_is_rolled_back_immediately(scratch) {
        let mut fixture = setup(scratch, 1).await;
        fixture.write_goal("nothing-is-wrong", &ALWAYS_MET_GOAL.replace("* * * * * *", YEARLY));
        fixture.repository("a/b", 1, 1).await;
        // A rollback decided by one controller also applies to the other.
        let stops = [fixture.run(fast_settings()).await, fixture.run(fast_settings()).await];
        fixture.wait_until("met", met).await;
        let before = status(&fixture).await.digest;
        fixture.write_goal("nothing-is-wrong", &SLOW_GOAL.replace("* * * * * *", YEARLY));
        fixture
            .wait_until("tried", async |fixture| {
                goal_state(fixture, "nothing-is-wrong").await != Some(GoalState::Met)
            })
            .await;
        fixture
            .wait_until("the rollback", async |fixture| {
                // Retrigger, because load from other tests can look like a slow database.
                fixture.trigger.evaluate(Some("nothing-is-wrong"));
                status(fixture).await.rolled_back_digest.is_some()
            })
            .await;
        fixture.wait_until("met by the previous version", met).await;
        let now = status(&fixture).await;
        assert_eq!(&now.digest, &before);
        assert_eq!(&now.completed_digest, &before);
        assert!(now.rolled_back_digest != before && now.rolled_back_at.is_some());
        let message = now.file_error.unwrap();
        assert!(
            message.contains("nothing-is-wrong.sql:7:1: timed out after 1s (57014); "),
            "{message}"
        );
        assert!(message.ends_with("; this version never completed an evaluation"), "{message}");
        fixture
            .write_goal("nothing-is-wrong", &ALWAYS_MET_GOAL.replace("* * * * * *", "0 0 0 2 1 *"));
        fixture
            .wait_until("the next edit", async |fixture| {
                let now = status(fixture).await;
                now.rolled_back_digest.is_none()
                    && now.rolled_back_at.is_none()
                    && now.file_error.is_none()
                    && now.completed_digest != before
            })
            .await;
        stops.iter().for_each(tokio_util::sync::CancellationToken::cancel);
    }

    async fn edit_is_kept_if_previous_version_also_times_out(scratch) {
        let mut fixture = setup(scratch, 1).await;
        fixture.write_goal("nothing-is-wrong", SLOW_GOAL);
        let stop = fixture.run(fast_settings()).await;
        fixture.wait_until("met", met).await;
        let before = status(&fixture).await.digest;
        // Simulate a slow database, on which both versions time out.
        fixture.repository("a/b", 1, 1).await;
        fixture
            .wait_until("late", async |fixture| {
                goal_state(fixture, "nothing-is-wrong").await == Some(GoalState::Unknown)
            })
            .await;
        fixture.write_goal("nothing-is-wrong", &SLOW_GOAL.replace("It has", "The edit has"));
        fixture.wait_until("loaded", async |fixture| status(fixture).await.digest != before).await;
        let failures = status(&fixture).await.failures;
        fixture
            .wait_until("repeated timeouts", async |fixture| {
                status(fixture).await.failures >= failures + 3
            })
            .await;
        let now = status(&fixture).await;
        assert_eq!(now.rolled_back_digest, None);
        assert_eq!(now.file_error, None);
        assert_ne!(now.digest, before);
        fixture.execute("DELETE FROM replicas").await;
        fixture.execute("DELETE FROM repositories").await;
        fixture
            .wait_until("met by the edit", async |fixture| {
                status(fixture).await.completed_digest != before
            })
            .await;
        stop.cancel();
    }

    async fn startup_with_invalid_file_uses_previous_version(scratch) {
        let mut fixture = setup(scratch, 1).await;
        fixture.write_goal("nothing-is-wrong", ALWAYS_MET_GOAL);
        let stop = fixture.run(fast_settings()).await;
        fixture.wait_until("met", met).await;
        let before = status(&fixture).await;
        stop.cancel();
        fixture.write_goal("nothing-is-wrong", "SELECT FROM WHERE");
        let stop = fixture.run(fast_settings()).await;
        fixture
            .wait_until("the file error", async |fixture| {
                status(fixture).await.file_error.is_some()
            })
            .await;
        let reported_at = fixture.db().now().await.unwrap();
        fixture
            .wait_until("a later evaluation", async |fixture| {
                let now = status(fixture).await;
                now.state == GoalState::Met && now.evaluated_at > Some(reported_at)
            })
            .await;
        let now = status(&fixture).await;
        assert_eq!(&now.digest, &before.digest);
        assert_eq!(&now.completed_digest, &before.digest);
        stop.cancel();
    }

    async fn startup_without_goal_file_keeps_findings(scratch) {
        let mut fixture = setup(scratch, 1).await;
        fixture.write_goal("nothing-is-wrong", &ALWAYS_MET_GOAL.replace("WHERE 1 = 0", ""));
        let stop = fixture.run(fast_settings()).await;
        fixture
            .wait_until("unmet", async |fixture| {
                goal_state(fixture, "nothing-is-wrong").await == Some(GoalState::Unmet)
            })
            .await;
        stop.cancel();
        fixture.remove_goal("nothing-is-wrong");
        let since = fixture.db().now().await.unwrap();
        let stop = fixture.run(fast_settings()).await;
        fixture
            .wait_until("a file error and a further evaluation", async |fixture| {
                let all = statuses(fixture).await;
                all.get("nothing-is-wrong")
                    .is_some_and(|row| row.file_error.is_some() && row.evaluated_at > Some(since))
            })
            .await;
        assert_eq!(fixture.query_i64("SELECT count(*) FROM findings").await, 1);
        assert_eq!(fixture.query_i64("SELECT count(*) FROM finding_history").await, 0);
        stop.cancel();
    }

    async fn only_never_completed_goal_is_removed_immediately(scratch) {
        let mut fixture = setup(scratch, 1).await;
        fixture.repository("a/b", 1, 1).await;
        fixture.write_goal(
            "never-ends",
            &SLOW_GOAL.replace("goal: nothing-is-wrong", "goal: never-ends"),
        );
        fixture.write_goal("nothing-is-wrong", ALWAYS_MET_GOAL);
        let stop = fixture.run(fast_settings()).await;
        fixture
            .wait_until("unknown and met", async |fixture| {
                let states = goals::states(fixture.db()).await.unwrap();
                let failures =
                    states.iter().find(|row| row.goal == "never-ends").map(|row| row.failures);
                met(fixture).await && failures >= Some(1)
            })
            .await;
        fixture.remove_goal("never-ends");
        fixture.remove_goal("nothing-is-wrong");
        fixture
            .wait_until("gone", async |fixture| goal_state(fixture, "never-ends").await.is_none())
            .await;
        let left = status(&fixture).await;
        assert!(
            left.file_error
                .unwrap()
                .contains("the file is missing (58P01); the goal will be removed after 10 minutes")
        );
        stop.cancel();
    }
}
