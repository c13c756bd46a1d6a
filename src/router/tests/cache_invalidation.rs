//! Tests that pushes invalidate the route cache.

use crate::route_cache::{GitRequestTarget, RouteCache};
use std::sync::Arc;
use tokio::time::Instant;
use trued_db::fileservers::{HealthAssessment, record_assessments};
use trued_db::scratch::ScratchDatabase;
use trued_model::fleet::Health;
use trued_replication::on_each_engine;
use trued_replication::push::testing::client::{change, create, push};
use trued_replication::push::testing::{TestFleet, fleet};
use trued_runtime::telemetry::metrics::Metrics;

/// Attaches a warm route cache to the fleet's push coordinator. Returns it with the repository's
/// request target.
async fn route_cache(fleet: &TestFleet) -> (Arc<RouteCache>, GitRequestTarget) {
    let (_, metrics) = Metrics::with_router();
    let route_cache =
        RouteCache::new(fleet.db().clone(), &crate::tests::settings(), Arc::new(metrics));
    let (route_cache, target) =
        (Arc::new(route_cache), GitRequestTarget::parse("/a/b.git/git-upload-pack", None).unwrap());
    fleet.coordinator.route_cache.set(Arc::<RouteCache>::clone(&route_cache)).unwrap();
    assert!(route_cache.resolve(&target).await.unwrap().is_some());
    (route_cache, target)
}

on_each_engine! {
    async fn invalidates_when_replica_misses_push(scratch) {
        let fleet = fleet(scratch, 3).await;
        let (route_cache, target) = route_cache(&fleet).await;
        assert_eq!(push(&fleet, &[create("refs/heads/x")]).await[1], "ok refs/heads/x");
        assert!(route_cache.cached(&target, Instant::now()).is_ok(), "all replicas have the push");
        fleet.inject_fault("fs-2 finish refused");
        assert_eq!(push(&fleet, &[create("refs/heads/y")]).await[1], "ok refs/heads/y");
        assert!(route_cache.cached(&target, Instant::now()).is_err());
        assert_eq!(route_cache.resolve(&target).await.unwrap().unwrap().replicas.len(), 2);
    }

    async fn invalidates_when_offline_replica_misses_push(scratch) {
        let fleet = fleet(scratch, 3).await;
        let (route_cache, target) = route_cache(&fleet).await;
        let (id, health) = (fleet.ids[1], Health::Offline);
        let offline = HealthAssessment {
            id,
            health,
            health_since: 1,
            offline_ms: 0,
            counts: true,
            empty_since: None,
        };
        record_assessments(fleet.db(), &[offline]).await.unwrap();
        assert_eq!(push(&fleet, &[create("refs/heads/x")]).await[1], "ok refs/heads/x");
        assert_eq!(fleet.in_sync().await, [true, false, true]);
        assert!(route_cache.cached(&target, Instant::now()).is_err());
    }

    async fn invalidates_after_recovering_another_routers_push(scratch) {
        let fleet = fleet(scratch, 3).await;
        let (route_cache, target) = route_cache(&fleet).await;
        fleet.abandon_push(&change('a', 'b'), true).await;
        fleet.commit_on(3, &change('a', 'b'));
        fleet.inject_fault("fs-1 fence refused");
        fleet.recover_pending_push().await;
        assert_eq!(fleet.in_sync().await, [false, true, true]);
        assert!(route_cache.cached(&target, Instant::now()).is_err());
    }

    async fn invalidates_when_outcome_is_unknown(scratch) {
        let fleet = fleet(scratch, 3).await;
        let (route_cache, target) = route_cache(&fleet).await;
        let faults = ["finish refused", "fence refused"]
            .map(|fault| [1, 2].map(|at| format!("fs-{at} {fault}")));
        fleet.disks.lock().unwrap().faults = faults.into_iter().flatten().collect();
        let output = push(&fleet, &[create("refs/heads/x")]).await;
        assert_eq!(output.last().unwrap(), "ng refs/heads/x push outcome unknown", "{output:?}");
        assert_eq!(fleet.ref_on_replicas("refs/heads/x"), [None, None, Some('b')]);
        assert!(route_cache.cached(&target, Instant::now()).is_err());
    }
}
