//! Tests of maintenance windows.

use super::{ControllerFixture, fast_settings, setup};
use trued_db::reconcile::attempts;
use trued_db::testing::exceptions;
use trued_model::finding::Deferral;
use trued_testkit::on_each_engine;

fn goal_with_window(window: &str) -> String {
    format!(
        "-- summary: Repositories have three replicas.\n\
         -- repair: re-replicate\n-- schedule: * * * * * *\n-- window: {window}\n--\n\
         SELECT id AS repository_id FROM repositories WHERE replica_count < 3\n"
    )
}

async fn wait_until_held(fixture: &ControllerFixture, sql: &'static str) {
    let is_held = async |fixture: &ControllerFixture| fixture.query_i64(sql).await == 1;
    fixture.wait_until("a held finding", is_held).await;
}

const OUTSIDE_WINDOW: &str =
    "SELECT count(*) FROM findings WHERE state = 'held' AND deferral->>'why' = 'outside_window'";
const PAUSED: &str =
    "SELECT count(*) FROM findings WHERE state = 'held' AND deferral->>'why' = 'paused'";

on_each_engine! {
    // Runs in CI.
    async fn findings_wait_for_the_window_and_start_when_it_changes(scratch) {
        let mut fixture = setup(scratch, 3).await;
        let now = fixture.db().now().await.unwrap();
        let hour = (now.as_secs() / 3_600 + 12) % 24;
        fixture.write_goal("nightly", &goal_with_window(&format!("{hour:02}:00-{hour:02}:30 UTC")));
        let repository = fixture.repository("a", 3, 2).await;
        let stop = fixture.run(fast_settings()).await;
        wait_until_held(&fixture, OUTSIDE_WINDOW).await;
        let finding = trued_db::testing::findings_of(fixture.db(), repository).await.unwrap().remove(0);
        let Some(Deferral::OutsideWindow { opens_at, .. }) = finding.deferral else {
            panic!("{finding:?}");
        };
        assert_eq!(opens_at.as_secs(), (now.as_secs() / 3_600 + 12) * 3_600);

        // The end of a pause does not open the window.
        exceptions::pause(fixture.db(), "nightly").await;
        wait_until_held(&fixture, PAUSED).await;
        exceptions::end(fixture.db(), "nightly").await;
        wait_until_held(&fixture, OUTSIDE_WINDOW).await;
        assert!(attempts::live(fixture.db()).await.unwrap().is_empty());

        fixture.write_goal("nightly", &goal_with_window("00:00-24:00 UTC"));
        fixture.apply().await;
        fixture
            .wait_until("an attempt", async |fixture| {
                !attempts::live(fixture.db()).await.unwrap().is_empty()
            })
            .await;
        stop.cancel();
    }
}
