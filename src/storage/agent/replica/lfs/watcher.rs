//! Measures the LFS objects of each replica, and flags a replica whose objects were modified or
//! deleted. It reads no content, so rot is left to downloads and scrubs.

use std::collections::{BTreeSet, HashMap};
use std::fs::Metadata;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use trued_model::ByteSize;
use trued_model::id::RepositoryId;
use trued_model::wire::RpcError;
use trued_model::wire::lfs::CopyState;
use trued_runtime::periodic::Ticker;

use super::{LfsCopies, describe, share_of, visit_files};
use crate::disk;

/// The pause for each file or directory, which gives a round the budget of the inventory scan.
const PAUSE_PER_FILE: Duration = Duration::from_millis(1);

/// What one round found for a repository.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Summary {
    intact: u32,
    unverified: u32,
    bytes: ByteSize,
}

/// Watches until cancelled. The first round does not pause, because placement needs the sizes.
pub(crate) async fn run(copies: Arc<LfsCopies>, interval: Duration, cancel: CancellationToken) {
    let mut known = HashMap::new();
    let mut pause = Duration::ZERO;
    let mut ticker = Ticker::immediate(&cancel);
    while ticker.tick(interval).await {
        if let Some(Err(error)) =
            cancel.run_until_cancelled(round(&copies, &mut known, pause)).await
        {
            tracing::warn!(%error, "cannot list the LFS objects");
        }
        pause = PAUSE_PER_FILE;
    }
}

pub(super) async fn round(
    copies: &Arc<LfsCopies>,
    known: &mut HashMap<RepositoryId, Summary>,
    pause: Duration,
) -> Result<(), RpcError> {
    let root = copies.layout.lfs();
    let mut ids = disk::blocking(move || repositories(&root)).await?;
    ids.extend(known.keys());
    for id in ids {
        let watched = Arc::clone(copies);
        let summary = match disk::blocking(move || summarize(&watched, id)).await {
            Ok(summary) => summary,
            // One unreadable directory must not hide the others.
            Err(error) => {
                tracing::warn!(repository.id = id.0, %error, "cannot list the LFS objects");
                continue;
            }
        };
        let before = known.remove(&id).unwrap_or_default();
        if summary.intact < before.intact || summary.unverified > before.unverified {
            copies.inventory.flag_changed(id);
        }
        copies.inventory.resize_lfs(id, |_| summary.bytes);
        let files = summary.intact + summary.unverified;
        // A flag has no effect before the first scan has found the replica.
        if files > 0 && (summary.unverified == 0 || copies.inventory.progress().complete) {
            known.insert(id, summary);
        }
        if !pause.is_zero() {
            tokio::time::sleep(pause * (files + 1)).await;
        }
    }
    Ok(())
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
