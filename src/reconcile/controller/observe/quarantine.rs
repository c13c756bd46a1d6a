//! Records the replicas in an agent's quarantine, so that goals can purge them later.

use trued_db::Database;
use trued_db::storage::quarantine;
use trued_model::grant::Endpoint;
use trued_model::id::FileserverId;
use trued_model::wire::query::QuarantineQuery;
use trued_model::wire::{calls, scope};
use trued_rpc::AgentClient;
use trued_runtime::telemetry::with_causes;

use super::inventory::CompareError;

/// Quarantine entries requested from the agent per page.
const QUARANTINE_PAGE_SIZE: usize = 5_000;

/// Records quarantined replicas. A failure can wait for the next hourly listing, because entries
/// are kept for a week by default.
pub(super) async fn sync(db: &Database, agents: &AgentClient, id: FileserverId, target: &Endpoint) {
    match record_all(db, agents, id, target).await {
        Ok(0) => {}
        Ok(new) => {
            tracing::info!(fileserver.name = target.name, new, "recorded quarantined replicas");
        }
        Err(error) => {
            tracing::warn!(
                fileserver.name = target.name,
                error = with_causes(&error),
                "failed to list the quarantine"
            );
        }
    }
}

/// Lists a fileserver's quarantine, records new entries, and returns their number.
/// After an error, the entries that were already written remain valid.
async fn record_all(
    db: &Database,
    agents: &AgentClient,
    id: FileserverId,
    endpoint: &Endpoint,
) -> Result<u64, CompareError> {
    let mut after = String::new();
    let mut new = 0;
    loop {
        let query = QuarantineQuery { after: after.clone(), limit: QUARANTINE_PAGE_SIZE };
        let page = agents.call(calls::ListQuarantine, endpoint, scope::Fileserver, &query).await?;
        new += quarantine::record(db, id, &page.entries).await?;
        if !page.more {
            return Ok(new);
        }
        match page.entries.last() {
            Some(last) if last.path > after => after.clone_from(&last.path),
            _ => return Err(CompareError::NoProgress),
        }
    }
}
