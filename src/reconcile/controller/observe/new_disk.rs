//! Accepts a new disk for which the fileserver has redeemed a join token.

use std::sync::Arc;

use trued_db::disk_replacement::{self, Acceptance};
use trued_model::id::FileserverId;

use super::{GoalEvent, HeartbeatMonitor};
use crate::ControllerContext;

impl HeartbeatMonitor {
    /// Call this after each heartbeat that reports a changed root, so that a failure is retried.
    pub(super) fn start_acceptance(&mut self, id: FileserverId) {
        let Some(monitored) = self.monitored.get_mut(&id) else { return };
        if monitored.accepting.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        let task = accept(Arc::clone(&self.shared), id, monitored.row.name.clone());
        monitored.accepting = Some(self.agent_updates.spawn(task));
    }
}

async fn accept(shared: Arc<ControllerContext>, id: FileserverId, name: String) {
    match Box::pin(disk_replacement::accept(&shared.database, id)).await {
        Ok(Acceptance::NotRequested) => {}
        Ok(Acceptance::Refused(last_replicas)) => tracing::warn!(
            fileserver.name = name,
            last_replicas,
            "new disk not accepted, because the previous one has the last healthy replica of a \
             repository; mount it, or run `trued fileserver accept-empty`"
        ),
        Ok(Acceptance::Accepted(replicas)) => {
            tracing::info!(fileserver.name = name, replicas, "new disk accepted");
            shared.trigger.raise(GoalEvent::ReplicaStale);
        }
        Err(error) => {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(fileserver.name = name, error, "failed to accept a new disk");
        }
    }
}
