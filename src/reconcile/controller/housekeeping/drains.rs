//! Records the progress of drains and deletes the replica rows of lost fileservers.
//!
//! Goals and repairs move and remove the replicas; this loop calls no agent. It counts rows so that
//! a stalled drain is detected. It deletes rows for disks that will never return, in bounded
//! batches and only while enough healthy replicas exist elsewhere.
//!
//! The same poll updates the usage of owners, which is also counted every second by one controller.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use trued_db::storage::owners;
use trued_db::topology::drains;
use trued_model::goal::GoalEvent;
use trued_model::humanize::format_count;
use trued_model::id::RepositoryId;
use trued_runtime::periodic::Ticker;
use trued_runtime::telemetry::with_causes;

use crate::ControllerContext;
use crate::lease::LeaderLease;

/// Time after which another controller takes over from a dead one.
const LEASE_TTL: Duration = Duration::from_secs(15);

/// Polls whenever the change probes show work, until stopped.
pub(crate) async fn run(shared: Arc<ControllerContext>, stop: CancellationToken) {
    let mut lease = LeaderLease::new(&shared.database, "drains", &shared.holder, LEASE_TTL);
    let mut after = RepositoryId(0);
    let mut ticker = Ticker::delayed(&stop);
    while ticker.tick_on(shared.counting_due.notified()).await {
        if !lease.ensure_held().await {
            continue;
        }
        let Some(result) = stop.run_until_cancelled(poll(&shared, after)).await else { break };
        match result {
            Ok(next) => after = next,
            Err(error) => {
                tracing::warn!(
                    error = with_causes(&error),
                    "failed to update drain progress or the usage of owners"
                );
            }
        }
    }
    lease.release().await;
}

/// Runs one poll and returns the cursor for the next batch of lost replicas.
async fn poll(shared: &ControllerContext, after: RepositoryId) -> trued_db::Result<RepositoryId> {
    let (deleted, next) = drains::delete_lost_replicas(&shared.database, after).await?;
    if deleted > 0 {
        tracing::info!(
            target: "trued::event", kind = "replicas.forgotten", replicas = deleted,
            "deleted the records of {} on lost fileservers; their repositories are fully \
             replicated elsewhere, or were removed and cannot be copied",
            format_count(deleted, "replica"),
        );
    }
    drains::record_progress(&shared.database).await?;
    if owners::fold_changes(&shared.database).await? {
        shared.trigger.raise(GoalEvent::UsageChanged);
    }
    Ok(next.unwrap_or(RepositoryId(0)))
}
