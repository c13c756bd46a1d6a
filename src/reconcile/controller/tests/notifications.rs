//! Tests that dispatch starts a notification only if a webhook would get it.

use super::{fast_settings, setup};
use trued_db::reconcile::attempts;
use trued_db::webhook_events;
use trued_model::event::{FleetEventKind, GoalFilter};
use trued_model::goal::Severity;
use trued_testkit::on_each_engine;

const GOAL: &str = "\
-- summary: A test.
-- repair: notify
-- schedule: * * * * * *

SELECT id AS repository_id FROM repositories
";

async fn subscribe(db: &trued_db::Database, pattern: &str) {
    let filter = GoalFilter { goals: vec![pattern.parse().unwrap()], min_severity: Severity::Low };
    webhook_events::subscriptions::subscribe(db, "chat", &[FleetEventKind::Notification], &filter)
        .await
        .unwrap();
}

on_each_engine! {
    async fn finding_waits_until_a_webhook_matches(scratch) {
        let mut fixture = setup(scratch, 3).await;
        fixture.write_goal("team-sizes", GOAL);
        fixture.repository("a", 3, 3).await;
        subscribe(fixture.db(), "other-*").await;
        let stop = fixture.run(fast_settings()).await;
        let waiting = "SELECT count(*) FROM findings WHERE deferral->>'why' = 'no_webhook'";
        fixture.wait_until("a wait", async |fixture| fixture.query_i64(waiting).await == 1).await;
        assert!(attempts::live(fixture.db()).await.unwrap().is_empty());

        subscribe(fixture.db(), "team-*").await;
        fixture.execute("UPDATE findings SET next_at = 0").await;
        fixture
            .wait_until("an attempt", async |fixture| {
                !attempts::live(fixture.db()).await.unwrap().is_empty()
            })
            .await;
        stop.cancel();
    }
}
