//! Tests of the collection of traffic totals.

use super::{ControllerFixture, ScratchDatabase, fast_settings, setup};

async fn wait_for_total(fixture: &ControllerFixture, total: i64) {
    let sql = "SELECT coalesce(sum(requests), 0) FROM traffic";
    fixture.wait_until("the total", async |fixture| fixture.query_i64(sql).await == total).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn collects_only_new_traffic_despite_failures_and_restarts() {
    let mut fixture = setup(ScratchDatabase::sqlite().await.unwrap(), 2).await;
    fixture.set_traffic("fs-1", "start-1", 7, true);
    let stop = fixture.run(fast_settings()).await;
    fixture.wait_until("retries", async |fixture| fixture.traffic_requests("fs-1") > 3).await;
    let online = "SELECT count(*) FROM fileservers WHERE health = 'online'";
    assert_eq!(fixture.query_i64(online).await, 2);

    fixture.set_traffic("fs-1", "start-1", 7, false);
    wait_for_total(&fixture, 7).await;
    let requests = fixture.traffic_requests("fs-1");
    let heartbeats = fixture.heartbeats();
    fixture.wait_until("heartbeats", async |fixture| fixture.heartbeats() > heartbeats + 6).await;
    assert_eq!(["fs-1", "fs-2"].map(|name| fixture.traffic_requests(name)), [requests, 0]);

    fixture.set_traffic("fs-1", "start-2", 2, false);
    wait_for_total(&fixture, 9).await;

    let sampled = "SELECT count(DISTINCT fileserver_id) FROM fileserver_minutes";
    fixture.wait_until("samples", async |fixture| fixture.query_i64(sampled).await == 2).await;
    stop.cancel();
}
