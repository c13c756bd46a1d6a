//! The dependencies that a component can run without: the LFS store, the backup store and Redis.

use trued_db::components::DependencyErrors;
use trued_object_store::Store;
use trued_queue::{Outbox, TransportStatus};
use trued_runtime::shutdown::Shutdown;

/// What one component uses. Its heartbeats report their state.
#[derive(Debug, Clone)]
pub(crate) struct Dependencies {
    pub lfs_store: Option<Store>,
    pub backup_store: Option<Store>,
    pub redis: Option<Outbox>,
}

impl Dependencies {
    pub(crate) fn errors(&self, component: &str) -> DependencyErrors {
        let redis = self.redis.as_ref().and_then(|outbox| match outbox.transport_status() {
            TransportStatus::Down { reason, .. } => Some(reason),
            TransportStatus::Unknown | TransportStatus::Up => None,
        });
        DependencyErrors {
            component: component.to_owned(),
            lfs_store: self.lfs_store.as_ref().and_then(Store::problem),
            backup_store: self.backup_store.as_ref().and_then(Store::problem),
            redis,
        }
    }
}

/// Probes a store until shutdown.
pub(crate) fn monitor_store(store: Option<&Store>, shutdown: &Shutdown) {
    let Some(store) = store.cloned() else { return };
    shutdown.spawn("store", move |stop| {
        let store = store.clone();
        async move {
            stop.run_until_cancelled(store.monitor()).await;
        }
    });
}
