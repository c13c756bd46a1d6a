//! Merges the small packs that pushes leave, because every git process opens the index of every
//! pack.
//!
//! Packs are merged until each is at least twice as large as all smaller ones together, so an
//! object is rewritten only a logarithmic number of times. No object is dropped and no ref is read.
//! The main pack is left to the repack. The merged commits are added to the commit-graph.
//! `git repack --geometric` is not used, because it deletes packs without waiting for readers.

use super::{Repacker, derived, disk, pack_moves, packs, replica_dir};
use crate::store::{OperationContext, ReplicaStore};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;
use trued_model::ByteSize;
use trued_model::id::RepositoryId;
use trued_model::wire::{RpcError, RpcErrorCode};

/// Number of packs above which a merge starts.
const MAX_PACKS: usize = 12;
/// Fewest packs that are worth a merge.
const MIN_MERGED_PACKS: usize = MAX_PACKS / 2;
/// Most packs in one merge.
const MAX_MERGED_PACKS: usize = 1_000;
/// Most bytes in one merge. Larger packs are left to the throttled repack.
const MAX_MERGED_BYTES: u64 = 256 << 20;
const MERGE_TIMEOUT: Duration = Duration::from_mins(5);

/// The packs to merge.
#[derive(Debug)]
struct MergePlan {
    merged: BTreeSet<String>,
    bytes: ByteSize,
    /// Packs that stay, and whose objects the new pack may therefore omit.
    kept: Vec<String>,
}

/// Whether [`merge_small_packs`] has work to do.
pub async fn has_too_many_packs(store: &ReplicaStore, id: RepositoryId) -> Result<bool, RpcError> {
    let directory = pack_moves::pack_directory(store, id);
    disk::blocking(move || Ok(plan(&directory)?.is_some())).await
}

/// Merges a replica's smallest packs. Pushes and reads continue, but the caller must exclude
/// repairs. Does nothing while too many merges are running. Flags the replica for verification if
/// git cannot read the packs.
pub async fn merge_small_packs(
    store: &ReplicaStore,
    id: RepositoryId,
    work: &OperationContext,
) -> Result<(), RpcError> {
    let replica = replica_dir::open(store, id).await?;
    let lock = store.layout.lock(id);
    let repacker = Repacker::new(store, id, &replica, &lock, work);

    let directory = repacker.pack_dir();
    let temp_dir = replica.path.join(pack_moves::REPACK_TMP_DIR);
    let leftovers = temp_dir.clone();
    let planned = disk::blocking(move || {
        disk::remove_tree(&leftovers)?;
        plan(&directory)
    });
    let Some(plan) = planned.await? else { return Ok(()) };

    let result = merge(&repacker, plan).await;
    if let Err(error) = &result {
        if error.code == RpcErrorCode::Corrupt {
            store.inventory.flag(id);
        }
        // On failure, the next merge removes the directory.
        let _ = disk::blocking(move || disk::remove_tree(&temp_dir)).await;
    }
    result
}

async fn merge(repacker: &Repacker<'_>, plan: MergePlan) -> Result<(), RpcError> {
    // The replica's next push tries again.
    let Ok(permit) = repacker.store.merge_permits.try_acquire() else { return Ok(()) };
    let _reservation = repacker.store.reserve(plan.bytes)?;

    let included = plan.merged.iter().map(|stem| format!("{stem}.pack\n"));
    let excluded = plan.kept.iter().map(|stem| format!("^{stem}.pack\n"));
    let input: String = included.chain(excluded).collect();
    let arguments = vec!["--stdin-packs".to_owned()];
    let written =
        repacker.pack_objects(arguments, &input, "merging packs", Some(MERGE_TIMEOUT)).await?;
    drop(permit);

    repacker.install().await?;
    repacker.redirect_readers().await?;
    // If readers remain, the old packs stay and are part of the next merge.
    if let Some(_deletion) = repacker.wait_for_readers().await? {
        // Packs are named by content, so the new pack may be one of the old ones.
        repacker.delete_packs(&plan.merged - &written).await?;
    }
    extend_commit_graph(repacker, &written).await
}

/// Adds the commits of these packs and their ancestors as a layer of the commit-graph, if the
/// replica has one. Git merges layers of similar size.
async fn extend_commit_graph(
    repacker: &Repacker<'_>,
    written: &BTreeSet<String>,
) -> Result<(), RpcError> {
    if written.is_empty() {
        return Ok(());
    }
    let Ok(_permit) = repacker.store.merge_permits.try_acquire() else { return Ok(()) };
    let path = repacker.path();
    let format = repacker.format;
    let has_graph = disk::blocking(move || {
        // Git would copy a corrupt layer into one with a valid checksum.
        derived::remove_corrupt_graph(&path, format)?;
        Ok(packs::has_commit_graph(&path.join("objects")))
    });
    if !has_graph.await? {
        return Ok(());
    }

    let arguments = ["commit-graph", "write", "--split", "--stdin-packs", "--no-progress"];
    let arguments = arguments.map(OsString::from).to_vec();
    let names: Vec<String> = written.iter().map(|stem| format!("{stem}.idx\n")).collect();
    // A failure is no sign of corruption: a rejected ref update can leave a commit without parents.
    repacker.context.run_checked(arguments, names.concat().as_bytes(), RpcErrorCode::Failed).await
}

/// Returns `None` if there are few packs, or too few of them can be merged.
fn plan(directory: &Path) -> Result<Option<MergePlan>, RpcError> {
    let names = disk::list_names(directory)?;
    let packs_with = |extension| pack_moves::stems_with_extension(&names, extension);
    let mut packs = &packs_with("pack") & &packs_with("idx");
    if packs.len() <= MAX_PACKS {
        return Ok(None);
    }

    // The objects of these packs expire, or the packs are about to be deleted.
    for extension in ["mtimes", pack_moves::REPLACED, pack_moves::MOVING] {
        packs = &packs - &packs_with(extension);
    }

    let unmergeable = &packs_with("bitmap") | &packs_with("keep");
    let with_size = |stem: &String| {
        let metadata = std::fs::metadata(directory.join(format!("{stem}.pack"))).ok()?;
        Some((metadata.len(), stem.clone()))
    };
    let mut mergeable: Vec<_> = packs.difference(&unmergeable).filter_map(with_size).collect();
    mergeable.sort_unstable();
    // Without a bitmap, the largest pack is the main one.
    if packs.is_disjoint(&packs_with("bitmap")) {
        mergeable.pop();
    }

    let sizes: Vec<u64> = mergeable.iter().map(|(size, _)| *size).collect();
    let count = count_to_merge(&sizes);
    let merged: BTreeSet<_> = mergeable.into_iter().take(count).map(|(_, stem)| stem).collect();
    let kept = packs.difference(&merged).cloned().collect();
    let bytes = ByteSize::new(sizes[..count].iter().sum());
    Ok((count >= MIN_MERGED_PACKS).then_some(MergePlan { merged, bytes, kept }))
}

/// Returns how many of the smallest packs to merge, given their sizes in ascending order.
fn count_to_merge(sizes: &[u64]) -> usize {
    let mut count = 0;
    let mut smaller = 0;
    for (index, size) in sizes.iter().take(MAX_MERGED_PACKS).enumerate() {
        if smaller + size > MAX_MERGED_BYTES {
            break;
        }
        if *size < 2 * smaller {
            count = index + 1;
        }
        smaller += size;
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merges_until_sizes_are_geometric_within_limits() {
        let third = MAX_MERGED_BYTES / 3;
        let cases: [(&[u64], usize); 7] = [
            (&[], 0),
            (&[1, 2, 6, 18], 0),
            (&[1, 2, 5, 16], 3),
            (&[1, 1, 1, 100], 3),
            (&[1, 100, 100, 1_000], 3),
            (&[third; 5], 3),
            (&[1; MAX_MERGED_PACKS + 1], MAX_MERGED_PACKS),
        ];
        for (sizes, count) in cases {
            assert_eq!(count_to_merge(sizes), count, "{sizes:?}");
        }
    }
}
