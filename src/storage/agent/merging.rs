//! Starts the merges of small packs: after a push, and when the scan finds a replica idle.

use std::sync::Arc;

use tokio::sync::{Mutex, mpsc};
use tokio_util::sync::CancellationToken;
use trued_model::id::RepositoryId;
use trued_model::wire::RpcErrorCode;

use crate::replica_store::OperationContext;
use crate::state::AgentState;
use crate::storage;

/// Idle replicas that wait for a merge. The scan reports any others again.
const MAX_QUEUED: usize = 1_000;

pub(crate) async fn after_push(agent: &AgentState, id: RepositoryId, cancel: &CancellationToken) {
    if storage::has_too_many_packs(&agent.store, id).await == Ok(true) {
        merge(agent, id, cancel).await;
    }
}

/// Returns a queue of idle replicas, which are merged one at a time.
pub(crate) fn spawn_for_idle(agent: &Arc<AgentState>) -> mpsc::Sender<RepositoryId> {
    let (sender, queue) = mpsc::channel(MAX_QUEUED);
    let queue = Arc::new(Mutex::new(queue));
    let state = Arc::clone(agent);
    agent.tasks.spawn("idle-merges", move |stop| {
        let agent = Arc::clone(&state);
        let queue = Arc::clone(&queue);
        async move {
            let mut queue = queue.lock().await;
            while let Some(Some(id)) = stop.run_until_cancelled(queue.recv()).await {
                agent.client_load.background().pause().await;
                merge(&agent, id, &stop).await;
            }
        }
    });
    sender
}

/// Does nothing if a repair or another merge is running, or a verification is due.
async fn merge(agent: &AgentState, id: RepositoryId, cancel: &CancellationToken) {
    if agent.store.inventory.is_flagged(id) {
        return;
    }
    let Some(writer) = agent.epochs.try_write_background(id, cancel) else { return };
    let work = OperationContext::new(writer.cancel.clone(), Arc::new(drop));
    if let Err(error) = storage::merge_small_packs(&agent.store, id, &work).await
        && error.code != RpcErrorCode::Cancelled
    {
        tracing::warn!(repository.id = id.0, %error, "failed to merge small packs");
    }
}
