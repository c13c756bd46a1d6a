//! Tests of when the operator's goals run, and that they hold up no other goal.

use super::{ALWAYS_MET_GOAL, ControllerFixture, fast_settings, goal_state, setup};
use trued_db::Engine;
use trued_db::reconcile::goals;
use trued_db::testing::throttle;
use trued_model::goal::{GoalEvent, GoalState};
use trued_testkit::on_each_engine;

const ENDLESS_GOAL: &str = "\
WITH RECURSIVE endless (i) AS (
  SELECT 1
   UNION ALL
  SELECT i + 1
    FROM endless
   WHERE i < 10000
)
SELECT 'x' AS key
  FROM endless a, endless b, endless c
 WHERE a.i + b.i + c.i = 0;
";

fn write_own(fixture: &mut ControllerFixture, name: &str, text: &str) {
    fixture.operator.insert(format!("goals/{name}.sql"), text.to_owned());
}

async fn evaluations(fixture: &ControllerFixture, goal: &str) -> usize {
    goals::evaluation_history(fixture.db(), goal, i64::MAX, 1_000).await.unwrap().len()
}

async fn wait_for_evaluations(fixture: &ControllerFixture, goal: &str, count: usize) {
    fixture.wait_until(goal, async |fixture| evaluations(fixture, goal).await >= count).await;
}

on_each_engine! {
    #[ignore = "slow"]
    async fn endless_goals_hold_up_neither_other_goals_nor_their_own_fixes(scratch) {
        let mut fixture = setup(scratch, 0).await;
        let endless = ["a", "b", "c", "d"];
        for name in endless {
            write_own(&mut fixture, name, ENDLESS_GOAL);
        }
        write_own(&mut fixture, "cheap", ALWAYS_MET_GOAL);
        fixture.write_goal("built-in", ALWAYS_MET_GOAL);
        let mut settings = fast_settings();
        settings.goals.concurrency = 1;
        let stop = fixture.run(settings).await;
        wait_for_evaluations(&fixture, "built-in", 2).await;
        wait_for_evaluations(&fixture, "cheap", 2).await;

        for name in endless {
            assert_eq!(evaluations(&fixture, name).await, 0);
            write_own(&mut fixture, name, ALWAYS_MET_GOAL);
        }
        fixture.apply().await;
        for name in endless {
            wait_for_evaluations(&fixture, name, 1).await;
            assert_eq!(goal_state(&fixture, name).await, Some(GoalState::Met));
        }
        if fixture.db().engine() == Engine::Postgres {
            let running = r"
                SELECT count(*)
                  FROM pg_stat_activity
                 WHERE datname = current_database()
                   AND state = 'active'
                   AND query ~ 'RECURSIVE e[n]dless'";
            let ended = async |fixture: &ControllerFixture| fixture.query_i64(running).await == 0;
            fixture.wait_until("the cancelled queries end", ended).await;
        }
        stop.cancel();
    }

    #[ignore = "slow"]
    async fn evaluations_resume_when_backpressure_ends(scratch) {
        let mut fixture = setup(scratch, 0).await;
        let header = "-- timeout: 4s\n-- schedule: * * * * * *\n";
        fixture.write_goal("slow", &format!("{header}{ENDLESS_GOAL}"));
        let mut settings = fast_settings();
        settings.goals.concurrency = 1;
        // At this rate the evaluation is followed by a rest of two minutes, longer than the wait.
        throttle(fixture.db(), 3, 100);
        let stop = fixture.run(settings).await;
        wait_for_evaluations(&fixture, "slow", 1).await;
        throttle(fixture.db(), 100, 100);
        wait_for_evaluations(&fixture, "slow", 2).await;
        stop.cancel();
    }

    async fn goal_rests_after_a_timeout_until_it_is_requested_or_edited(scratch) {
        let mut fixture = setup(scratch, 0).await;
        fixture.write_goal("replaced", ENDLESS_GOAL);
        for name in ["requested", "edited", "replaced"] {
            write_own(&mut fixture, name, ALWAYS_MET_GOAL);
        }
        fixture.apply().await;
        let timed_out = r"
            UPDATE goal_states
               SET evaluated_at = (SELECT now FROM clock) - 600000,
                   duration_ms = 600000,
                   failures = 1";
        fixture.execute(timed_out).await;
        let stops = [fixture.run(fast_settings()).await, fixture.run(fast_settings()).await];
        wait_for_evaluations(&fixture, "replaced", 3).await;
        assert_eq!(evaluations(&fixture, "requested").await, 0);
        assert_eq!(evaluations(&fixture, "edited").await, 0);

        fixture.trigger.evaluate(Some("requested"));
        wait_for_evaluations(&fixture, "requested", 1).await;
        write_own(&mut fixture, "edited", &ALWAYS_MET_GOAL.replace("1 = 0", "2 = 0"));
        fixture.apply().await;
        wait_for_evaluations(&fixture, "edited", 1).await;
        for stop in stops {
            stop.cancel();
        }
    }

    async fn new_repository_triggers_a_goal_without_judging_a_late_effect(scratch) {
        let mut fixture = setup(scratch, 3).await;
        let text = "-- repair: notify
SELECT id AS repository_id
  FROM repositories
 WHERE removed_at IS NULL;
";
        write_own(&mut fixture, "late", text);
        let triggers = fixture.apply().await.current().goals["late"].triggers.clone();
        assert_eq!(triggers, [GoalEvent::RepositoryChanged]);
        fixture.repository("a", 3, 3).await;
        let mut settings = fast_settings();
        settings.goals.schedule = Some("0 0 0 1 1 *".parse().unwrap());
        let stop = fixture.run(settings).await;
        wait_for_evaluations(&fixture, "late", 1).await;

        fixture.execute("UPDATE findings SET repaired_at = (SELECT now FROM clock)").await;
        fixture.repository("b", 3, 3).await;
        let open = "SELECT count(*) FROM findings";
        fixture.wait_until("both", async |fixture| fixture.query_i64(open).await == 2).await;
        assert_eq!(fixture.query_i64("SELECT count(repaired_at) FROM findings").await, 1);
        stop.cancel();
    }
}
