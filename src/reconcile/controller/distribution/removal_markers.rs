//! Delivers removal markers to agents, so that a database rebuilt from disks keeps removed
//! repositories removed.
//!
//! The API delivers them before it responds, and a controller loop retries the rest. Delivery is
//! idempotent and agents keep the newest marker, so no lease is needed.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio_util::sync::CancellationToken;
use trued_db::Database;
use trued_db::storage::removal_markers::{self, PendingMarker};
use trued_model::id::RepositoryId;
use trued_model::wire::calls;
use trued_rpc::AgentClient;
use trued_runtime::periodic::Ticker;

use crate::ControllerContext;

const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for delivering one marker. Short, because an API request waits for it.
const AGENT_TIMEOUT: Duration = Duration::from_secs(3);

/// Retries undelivered markers until stopped.
pub(crate) async fn run(
    shared: Arc<ControllerContext>,
    agents: AgentClient,
    stop: CancellationToken,
) {
    let deliver_all = async || {
        let mut first = RepositoryId(0);
        while let Some(last) =
            deliver(&shared.database, &agents, first..=RepositoryId(i64::MAX)).await
        {
            first = RepositoryId(last.0 + 1);
        }
    };
    let mut ticker = Ticker::delayed(&stop);
    while ticker.tick(shared.rng.jitter(RETRY_INTERVAL)).await {
        stop.run_until_cancelled(deliver_all()).await;
    }
}

/// Delivers one batch of pending markers of the repositories in `ids`, and returns the last
/// repository of the batch. Failures are logged, and their markers stay queued.
pub async fn deliver(
    db: &Database,
    agents: &AgentClient,
    ids: RangeInclusive<RepositoryId>,
) -> Option<RepositoryId> {
    let batch = removal_markers::pending(db, ids)
        .await
        .inspect_err(|error| {
            let error = error as &dyn std::error::Error;
            tracing::warn!(error, "cannot deliver removal markers; retrying");
        })
        .ok()?;
    let results = join_all(batch.iter().map(|pending| deliver_one(db, agents, pending))).await;
    for (pending, result) in batch.iter().zip(results) {
        if let Err(error) = result {
            let error: &(dyn std::error::Error + 'static) = &*error;
            tracing::warn!(
                repository.id = pending.repository.0,
                fileserver.name = pending.agent.name,
                error,
                "removal marker delivery failed; retrying"
            );
        }
    }
    batch.last().map(|pending| pending.repository)
}

async fn deliver_one(
    db: &Database,
    agents: &AgentClient,
    pending: &PendingMarker,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let call =
        agents.send(calls::PutRemovalMarker, &pending.agent, pending.repository, &pending.marker);
    tokio::time::timeout(AGENT_TIMEOUT, call).await??;
    Ok(removal_markers::acknowledge(db, pending).await?)
}
