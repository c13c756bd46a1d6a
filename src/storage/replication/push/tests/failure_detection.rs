//! Tests that pushes update and use the router's failure detector.

use super::*;
use crate::failure_detector::{CallOutcome, FAILURE_THRESHOLD, LocalHealth};
use crate::health_tracker::HealthTracker;
use crate::metrics::ReplicaMetrics;
use tokio::time::Instant;

fn health_tracker(fleet: &TestFleet) -> Arc<HealthTracker> {
    let health_tracker =
        Arc::new(HealthTracker::new(fleet.coordinator.agents.clone(), ReplicaMetrics::default()));
    fleet.coordinator.health_tracker.set(Arc::clone(&health_tracker)).unwrap();
    health_tracker
}

on_each_engine! {
    async fn three_missed_pushes_mark_fileserver_offline(scratch) {
        let fleet = fleet(scratch, 3).await;
        let health_tracker = health_tracker(&fleet);
        let health = || health_tracker.snapshot(fleet.ids[1], Instant::now()).health;
        for (n, fault) in ["unacknowledged", "silent", "unacknowledged"].into_iter().enumerate() {
            assert_eq!(health(), LocalHealth::Online);
            fleet.inject_fault(&format!("fs-2 ingest {fault}"));
            let name = format!("refs/heads/{n}");
            assert_eq!(push(&fleet, &[create(&name)]).await[1], format!("ok {name}"));
            heal(&fleet).await;
        }
        assert_eq!(health(), LocalHealth::Offline);
        // The offline fileserver is now needed for a quorum.
        fleet.inject_fault("fs-1 ingest refused");
        assert_eq!(push(&fleet, &[create("refs/heads/x")]).await[1], "ok refs/heads/x");
        assert_eq!(health(), LocalHealth::Online);
    }

    async fn push_does_not_wait_for_offline_fileserver(scratch) {
        let mut fleet = fleet(scratch, 3).await;
        let settings = &mut Arc::get_mut(&mut fleet.coordinator).unwrap().settings;
        settings.rpc_timeout = Duration::from_mins(5);
        settings.straggler_timeout = Duration::from_mins(5);
        let health_tracker = health_tracker(&fleet);
        let replica = pushes::replicas(fleet.db(), fleet.repository.id).await.unwrap().remove(0);
        for _ in 0..FAILURE_THRESHOLD {
            health_tracker.begin(replica.id, &replica.endpoint).end(CallOutcome::Failure);
        }
        fleet.inject_fault(&format!("{} ingest silent", replica.endpoint.name));
        let output =
            tokio::time::timeout(Duration::from_secs(30), push(&fleet, &[create("refs/heads/x")]))
                .await;
        assert_eq!(output.unwrap()[1], "ok refs/heads/x");
    }
}
