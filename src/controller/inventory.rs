//! Compares an agent's disk inventory with the replicas recorded in the database.
//!
//! After an agent starts, a full comparison merges both lists by repository ID, one page at a time.
//! Later comparisons cover only changes since a generation. Only differences are written. A replica
//! restored from a snapshot appears unchanged, because the agent's state was restored too; its
//! version reveals the rollback. Replicas that are being created, repaired or imported are skipped,
//! and the stored generation stays below theirs so that they are compared again.

use trued_db::{Database, DatabaseError, attempts, inventory, repositories};
use trued_rpc::{AgentClient, CallError};
use trued_model::fleet::ReplicaState;
use trued_model::grant::Endpoint;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::wire::InventoryEntry;
use std::collections::BTreeSet;

pub(super) mod quarantine;
mod window;

use window::InventoryWindow;

/// Page size for both the agent and the database.
const PAGE_SIZE: i64 = 1_000;
const MAX_ID: RepositoryId = RepositoryId(i64::MAX);

/// Error that aborted a comparison.
#[derive(Debug, thiserror::Error)]
pub(super) enum CompareError {
    /// The agent RPC failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// A database query failed.
    #[error(transparent)]
    Database(#[from] DatabaseError),
    /// The inventory belongs to a different start of the agent.
    #[error("the agent restarted during the comparison")]
    Restarted,
    /// A page did not advance the cursor.
    #[error("the agent returned a page that does not advance the cursor")]
    NoProgress,
}

/// Summary of an inventory comparison.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct InventorySummary {
    /// Start ID of the agent.
    pub(super) start_id: String,
    /// Generation up to which everything was compared.
    pub(super) generation: i64,
    /// Whether this was a full comparison.
    pub(super) is_full: bool,
    /// Replicas in the database but not on disk.
    pub(super) missing: usize,
    /// Replicas modified outside the agent.
    pub(super) changed: usize,
    /// Replicas on disk but not in the database.
    pub(super) untracked: usize,
    /// Replicas with a newer version than the database has.
    pub(super) ahead: usize,
    /// Rows written.
    pub(super) rows: u64,
}

/// Compares a fileserver's changes `since` a generation, or its full inventory.
///
/// # Errors
/// Fails if the agent or the database fails midway. Differences already written remain valid.
pub(super) async fn compare(
    db: &Database,
    agents: &AgentClient,
    id: FileserverId,
    endpoint: &Endpoint,
    start_id: &str,
    since: Option<i64>,
) -> Result<InventorySummary, CompareError> {
    let busy = busy(db, id).await?;
    let mut walk = InventoryWalk { db, id, busy, is_full: since.is_none(), lowest_skipped: i64::MAX, summary: empty_summary(start_id, since) };
    let (mut after, mut generation) = (RepositoryId(0), None);
    loop {
        let page = agents.inventory(endpoint, since.unwrap_or(-1), after, PAGE_SIZE).await?;
        if page.start_id != start_id {
            return Err(CompareError::Restarted);
        }
        // Keep the first page's generation, so that concurrent changes are read again next time.
        generation.get_or_insert(page.generation);
        let last = page.entries.last().map(|entry| entry.repository);
        let through =
            if page.more { last.filter(|last| *last > after).ok_or(CompareError::NoProgress)? } else { MAX_ID };
        if walk.is_full {
            walk.compare_range(after, through, &page.entries).await?;
        } else {
            walk.compare_changes(&page.entries).await?;
        }
        after = through;
        if !page.more {
            break;
        }
    }
    walk.summary.generation = generation.unwrap_or(0).min(walk.lowest_skipped.saturating_sub(1));
    inventory_compared(db, id, &walk.summary).await?;
    Ok(walk.summary)
}

async fn inventory_compared(db: &Database, id: FileserverId, summary: &InventorySummary) -> Result<(), CompareError> {
    use trued_db::fileservers::record_inventory_comparison;
    Ok(record_inventory_comparison(db, id, &summary.start_id, summary.generation).await?)
}

fn empty_summary(start_id: &str, since: Option<i64>) -> InventorySummary {
    let start_id = start_id.to_owned();
    InventorySummary {
        start_id,
        generation: 0,
        is_full: since.is_none(),
        missing: 0,
        changed: 0,
        untracked: 0,
        ahead: 0,
        rows: 0,
    }
}

/// Repositories that a live attempt is modifying on this fileserver.
async fn busy(db: &Database, id: FileserverId) -> Result<BTreeSet<RepositoryId>, CompareError> {
    Ok(attempts::repositories_under_repair(db, id).await?.into_iter().collect())
}

struct InventoryWalk<'a> {
    db: &'a Database,
    id: FileserverId,
    busy: BTreeSet<RepositoryId>,
    is_full: bool,
    /// Lowest generation that was skipped.
    lowest_skipped: i64,
    summary: InventorySummary,
}

impl InventoryWalk<'_> {
    /// Compares the range (`after`, `through`]: one agent page against as many database pages as
    /// needed, so that a nearly empty disk needs no more memory than a full one.
    async fn compare_range(
        &mut self,
        mut after: RepositoryId,
        through: RepositoryId,
        entries: &[InventoryEntry],
    ) -> Result<(), CompareError> {
        while after < through {
            let mut expected = inventory::expected(self.db, self.id, after, PAGE_SIZE).await?;
            let full = i64::try_from(expected.len()).unwrap_or(0) >= PAGE_SIZE;
            let end = expected.last().copied().filter(|_| full).map_or(through, |last| last.min(through));
            expected.retain(|id| *id <= end);
            let inside: Vec<_> = entries
                .iter()
                .filter(|entry| entry.repository > after && entry.repository <= end)
                .cloned()
                .collect();
            self.window(&inside, expected.into_iter().collect()).await?;
            after = end;
        }
        Ok(())
    }

    /// Compares changed entries only. Replicas absent from the page are ignored.
    async fn compare_changes(&mut self, entries: &[InventoryEntry]) -> Result<(), CompareError> {
        if entries.is_empty() {
            return Ok(());
        }
        let ids: Vec<_> = entries.iter().map(|entry| entry.repository).collect();
        let replicas = repositories::replicas_of(self.db, &ids).await?;
        let expected = replicas
            .iter()
            .filter(|replica| replica.fileserver_id == self.id)
            .filter(|replica| matches!(replica.state, ReplicaState::Live | ReplicaState::Leaving))
            .map(|replica| replica.repository_id)
            .collect();
        self.window(entries, expected).await
    }

    async fn window(
        &mut self,
        entries: &[InventoryEntry],
        expected: BTreeSet<RepositoryId>,
    ) -> Result<(), CompareError> {
        let unexpected: Vec<_> = entries
            .iter()
            .filter(|entry| entry.present && !expected.contains(&entry.repository))
            .map(|entry| entry.repository)
            .collect();
        let known = if unexpected.is_empty() {
            BTreeSet::new()
        } else {
            inventory::known(self.db, self.id, &unexpected).await?.into_iter().collect()
        };
        let window =
            InventoryWindow { entries, expected: &expected, known: &known, busy: &self.busy, is_full: self.is_full };
        let (mut differences, lowest_skipped) = window.differences();
        let journalled = window.journalled_versions();
        if !journalled.is_empty() {
            // The database must be queried after the agent; see the called function.
            differences.ahead = inventory::ahead_of_database(self.db, &journalled).await?;
            if self.is_full {
                let rolled_back = inventory::rolled_back(self.db, self.id, &journalled).await?;
                let rolled_back = entries.iter().filter(|entry| !entry.changed && rolled_back.contains(&entry.repository));
                differences.changed.extend(rolled_back.map(|entry| (entry.repository, entry.generation)));
            }
        }
        self.lowest_skipped = self.lowest_skipped.min(lowest_skipped.unwrap_or(i64::MAX));
        self.summary.ahead += differences.ahead.len();
        self.summary.missing += differences.missing.len();
        self.summary.changed += differences.changed.len();
        self.summary.untracked += differences.untracked.len();
        if differences != inventory::InventoryDiff::default() {
            self.summary.rows += inventory::record(self.db, self.id, &differences).await?;
        }
        Ok(())
    }
}
