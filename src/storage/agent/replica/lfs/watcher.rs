//! Measures the LFS objects of each replica, and flags a replica whose objects were modified or
//! deleted. It reads no content, so rot is left to downloads and scrubs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use trued_model::ByteSize;
use trued_model::id::RepositoryId;
use trued_model::wire::RpcError;
use trued_model::wire::lfs::CopyState;
use trued_runtime::blocking;
use trued_runtime::periodic::Ticker;

use super::{LfsCopies, describe, share_of, visit_files};
use crate::disk;
use crate::disk::durable::{self, Durability};

/// The pause for each file or directory, which gives a round the budget of the inventory scan.
const PAUSE_PER_FILE: Duration = Duration::from_millis(1);
const FIRST_ROUND_POLL: Duration = Duration::from_millis(200);

/// The number of intact copies that each replica had in the last round. It is stored, so that a
/// deletion is noticed even if the agent was stopped.
pub(super) type Counts = BTreeMap<RepositoryId, u32>;

/// What one round finds for a repository.
#[derive(Debug, Clone, Copy, Default)]
struct Summary {
    intact: u32,
    unverified: u32,
    bytes: ByteSize,
}

/// Watches until cancelled. The first round does not pause, because placement needs the sizes.
pub(crate) async fn run(copies: Arc<LfsCopies>, interval: Duration, cancel: CancellationToken) {
    let path = copies.layout.lfs_counts();
    let stored = tokio::fs::read(&path).await.unwrap_or_default();
    let mut counts: Counts = serde_json::from_slice(&stored).unwrap_or_default();
    let mut flagged = BTreeSet::new();
    let mut pause = Duration::ZERO;
    let mut ticker = Ticker::immediate(&cancel);
    while ticker.tick(if pause.is_zero() { interval.min(FIRST_ROUND_POLL) } else { interval }).await
    {
        // A flag has no effect before the inventory scan has found the replica.
        if !copies.inventory.progress().complete {
            continue;
        }
        let next = round(&copies, &counts, &mut flagged, pause);
        let Some(next) = cancel.run_until_cancelled(next).await else { return };
        pause = PAUSE_PER_FILE;
        match next {
            Ok(next) if next != counts => {
                let text = serde_json::to_vec(&next).unwrap_or_default();
                let path = path.clone();
                // Without the file, only the daily comparison finds such a deletion.
                let _ =
                    blocking::run(move || durable::write(&path, &text, Durability::Atomic)).await;
                counts = next;
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "cannot list the LFS objects"),
        }
    }
}

/// `flagged` has the replicas that were flagged for their unverified copies, which happens once.
pub(super) async fn round(
    copies: &Arc<LfsCopies>,
    before: &Counts,
    flagged: &mut BTreeSet<RepositoryId>,
    pause: Duration,
) -> Result<Counts, RpcError> {
    let root = copies.layout.lfs();
    let mut ids = disk::blocking(move || repositories(&root)).await?;
    ids.extend(before.keys());
    let mut counts = Counts::new();
    for id in ids {
        let watched = Arc::clone(copies);
        // An unreadable directory counts as empty, so a worker looks at it.
        let summary = disk::blocking(move || summarize(&watched, id)).await.unwrap_or_default();
        let has_lost = before.get(&id).is_some_and(|count| summary.intact < *count);
        if summary.unverified == 0 {
            flagged.remove(&id);
        }
        if has_lost || (summary.unverified > 0 && flagged.insert(id)) {
            copies.inventory.flag_changed(id);
        }
        copies.inventory.resize_lfs(id, |_| summary.bytes);
        if summary.intact > 0 {
            counts.insert(id, summary.intact);
        }
        if !pause.is_zero() {
            tokio::time::sleep(pause * (summary.intact + summary.unverified + 1)).await;
        }
    }
    Ok(counts)
}

fn repositories(root: &Path) -> Result<BTreeSet<RepositoryId>, RpcError> {
    let mut ids = BTreeSet::new();
    for group in disk::list_names_if_exists(root)? {
        let group = root.join(group);
        for shard in disk::list_names(&group).unwrap_or_default() {
            let names = disk::list_names(&group.join(shard)).unwrap_or_default();
            ids.extend(names.iter().filter_map(|name| name.parse().ok()).map(RepositoryId));
        }
    }
    Ok(ids)
}

/// The objects of a quarantined replica count as little as the replica does.
fn summarize(copies: &LfsCopies, id: RepositoryId) -> Result<Summary, RpcError> {
    let mut summary = Summary::default();
    if !copies.has_replica(id) {
        return Ok(summary);
    }
    let mut add = |path: &Path, metadata: &Metadata| {
        let state = describe(path, metadata).map(|copy| copy.state);
        summary.intact += u32::from(state == Some(CopyState::Intact));
        summary.unverified += u32::from(state == Some(CopyState::Unverified));
        summary.bytes += share_of(metadata);
    };
    let directory = copies.layout.lfs_objects(id);
    let visited = visit_files(&directory, &mut add);
    visited.map_err(|error| disk::io_error("cannot list", &directory, &error))?;
    Ok(summary)
}
