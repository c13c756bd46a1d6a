//! Confirms that each replica's own disk has the pushes that the database credits to it.
//!
//! A router takes a vote from whichever machine has the fileserver's address and key. If that was a
//! clone of its VM, the real disk lacks the push, and nothing on it has changed that a comparison
//! of the inventory would notice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use trued_db::Database;
use trued_db::storage::inventory::{self, InventoryDiff};
use trued_db::storage::repositories;
use trued_db::topology::fileservers;
use trued_model::Timestamp;
use trued_model::fleet::{Fileserver, Health};
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::wire::{calls, scope};
use trued_rpc::AgentClient;
use trued_runtime::periodic::Ticker;
use trued_runtime::telemetry::with_causes;

use super::inventory::CompareError;
use crate::ControllerContext;

const INTERVAL: Duration = Duration::from_secs(30);
/// A new controller checks the pushes of this time again, which its predecessor may have left.
const LOOKBACK: Duration = Duration::from_hours(1);
/// Pushes per query, and replicas per call.
const PAGE_SIZE: u16 = 1_000;

/// The replicas that are due for a check.
struct Check {
    /// The last push that was added to `due`.
    after: (Timestamp, i64),
    /// A fileserver that is offline takes no pushes, so its set stops growing.
    due: BTreeMap<FileserverId, BTreeSet<RepositoryId>>,
}

/// Checks until stopped. Each controller does, because a lease would cost more than an idle check.
pub(crate) async fn run(
    shared: Arc<ControllerContext>,
    agents: AgentClient,
    stop: CancellationToken,
) {
    let rounds = async {
        let after = (shared.query_now().await - LOOKBACK, 0);
        let mut check = Check { after, due: BTreeMap::new() };
        let mut ticker = Ticker::delayed(&stop);
        while ticker.tick(shared.rng.jitter(INTERVAL)).await {
            // The clock may have stepped back.
            check.after = check.after.min((shared.now(), 0));
            if let Err(error) = check.round(&shared, &agents).await {
                tracing::debug!(error = with_causes(&error), "cannot check the recent pushes");
            }
        }
    };
    stop.run_until_cancelled(rounds).await;
}

impl Check {
    async fn round(
        &mut self,
        shared: &ControllerContext,
        agents: &AgentClient,
    ) -> trued_db::Result<()> {
        let db = &shared.database;
        loop {
            let pushes = inventory::settled_pushes(db, self.after, PAGE_SIZE.into()).await?;
            let Some(last) = pushes.last() else { break };
            let ids: BTreeSet<_> = pushes.iter().map(|push| push.repository_id).collect();
            let replicas = repositories::replicas_of(db, &Vec::from_iter(ids)).await?;
            for replica in replicas.into_iter().filter(|replica| replica.in_sync) {
                self.due.entry(replica.fileserver_id).or_default().insert(replica.repository_id);
            }
            self.after = (last.closed_at, last.id);
            if pushes.len() < PAGE_SIZE.into() {
                break;
            }
        }
        if self.due.is_empty() {
            return Ok(());
        }

        let active = fileservers::active(db).await?;
        self.due.retain(|id, _| active.iter().any(|fileserver| fileserver.id == *id));
        for fileserver in active.iter().filter(|fileserver| fileserver.health == Health::Online) {
            let Some(due) = self.due.get(&fileserver.id) else { continue };
            match compare(db, agents, fileserver, &due.iter().copied().collect::<Vec<_>>()).await {
                Ok(()) => drop(self.due.remove(&fileserver.id)),
                Err(error) => tracing::debug!(
                    error = with_causes(&error),
                    fileserver.name,
                    "cannot check the recent pushes"
                ),
            }
        }
        Ok(())
    }
}

/// Flags the replicas whose disk is behind the database. Their verification takes them out of sync.
async fn compare(
    db: &Database,
    agents: &AgentClient,
    fileserver: &Fileserver,
    repositories: &[RepositoryId],
) -> Result<(), CompareError> {
    let agent = fileserver.endpoint();
    for page in repositories.chunks(PAGE_SIZE.into()) {
        let page = page.to_vec();
        let stored = agents.call(calls::ReadVersions, &agent, scope::Fileserver, &page).await?;
        let versions: Vec<_> = stored.iter().map(|one| (one.repository, one.version)).collect();
        let behind = inventory::rolled_back(db, fileserver.id, &versions).await?;
        let behind = stored.iter().filter(|one| behind.contains(&one.repository));
        let changed = behind.map(|one| (one.repository, one.generation)).collect();
        let differences = InventoryDiff { changed, ..InventoryDiff::default() };
        inventory::record(db, fileserver.id, &differences).await?;
    }
    Ok(())
}
