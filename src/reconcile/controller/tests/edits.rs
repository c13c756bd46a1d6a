//! Tests of how a running controller follows revisions.

use super::{ALWAYS_MET_GOAL, ControllerFixture, fast_settings, goal_state, setup};
use std::time::Duration;
use trued_model::goal::GoalState;
use trued_testkit::on_each_engine;

/// A schedule that does not fire during a test.
const YEARLY: &str = "0 0 0 1 1 *";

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
        fixture.apply().await;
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

    async fn new_goal_is_evaluated_without_waiting_for_the_poll(scratch) {
        let mut fixture = setup(scratch, 1).await;
        let mut settings = fast_settings();
        settings.goals.poll_interval = Duration::from_hours(1);
        let stop = fixture.run(settings).await;
        fixture.write_goal("nothing-is-wrong", &ALWAYS_MET_GOAL.replace("* * * * * *", YEARLY));
        fixture.apply().await;
        fixture.wait_until("met", met).await;
        stop.cancel();
    }

    async fn removed_goal_stays_removed(scratch) {
        let mut fixture = setup(scratch, 1).await;
        fixture.write_goal("nothing-is-wrong", &ALWAYS_MET_GOAL.replace("WHERE 1 = 0", ""));
        let stop = fixture.run(fast_settings()).await;
        let open = "SELECT count(*) FROM findings";
        fixture.wait_until("a finding", async |fixture| fixture.query_i64(open).await == 1).await;
        fixture.remove_goal("nothing-is-wrong");
        fixture.apply().await;
        let rounds = fixture.rounds();
        fixture.wait_until("further rounds", async |fixture| fixture.rounds() > rounds + 30).await;
        assert_eq!(goal_state(&fixture, "nothing-is-wrong").await, None);
        assert_eq!(fixture.query_i64(open).await, 0);
        stop.cancel();
    }
}
