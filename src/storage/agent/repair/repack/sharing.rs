//! Decides whether a repack keeps a fork's base and top-up, and ends the sharing if it does not.
//!
//! Removing the `.keep` file turns a base into an ordinary pack, which the repack then replaces
//! like any other. A crash at any point therefore leaves a complete replica.

use super::unreached::Unreached;
use super::{GitContext, ObjectListing, Repacker, derived, disk, expiry, pack_file, top_up};
use crate::replica::base::{LIST_UNREACHED, LinkedBase};
use crate::replica::git::{exit_error, range};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use trued_model::base::MAX_TIPS;
use trued_model::wire::{RpcError, RpcErrorCode};
use trued_model::{ByteSize, Timestamp};

/// Maximum number of a base's unreachable commits that are listed.
const MAX_UNREACHED: usize = 10_000;
/// Length of a SHA-256 object ID and a newline.
const MAX_LINE_BYTES: usize = 65;

/// What a repack does with the replica's shared packs.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Decision<'a> {
    /// The base, if it stays.
    pub(super) kept: Option<&'a LinkedBase>,
    /// The top-up, if it stays. It never stays without the base.
    pub(super) top_up: Option<&'a str>,
    /// The time from which the base's unreachable objects count as unreachable, if it has any.
    pub(super) unreached_since: Option<Timestamp>,
}

impl<'a> Decision<'a> {
    /// The names of the packs that stay.
    pub(super) fn kept_packs(self) -> impl Iterator<Item = &'a str> {
        self.kept.map(|base| base.pack.as_str()).into_iter().chain(self.top_up)
    }
}

/// Decides for the base, and keeps the top-up with it if the sorted `tips` reach all its objects.
pub(super) async fn decide<'a>(
    repacker: &Repacker<'_>,
    objects: &'a ObjectListing,
    tips: &[String],
    is_prune: bool,
) -> Result<Decision<'a>, RpcError> {
    let mut decision = decide_base(repacker, objects, tips, is_prune).await?;
    if decision.kept.is_some()
        && let Some(pack) = objects.top_up()
        && top_up::is_reached(repacker, pack, tips).await?
    {
        decision.top_up = Some(pack);
    }
    Ok(decision)
}

/// Keeps the base unless it has lost its bitmap or commit-graph, the fork has outgrown it, or
/// objects that the sorted `tips` do not reach must go: at once in a prune, else when they expire.
async fn decide_base<'a>(
    repacker: &Repacker<'_>,
    objects: &'a ObjectListing,
    tips: &[String],
    is_prune: bool,
) -> Result<Decision<'a>, RpcError> {
    let Some(base) = &objects.base else { return Ok(Decision::default()) };
    let useful = (objects.stats().indexed && !objects.has_outgrown_base()).then_some(base);
    let commits = list_unreached(repacker, base, tips).await?;
    if is_prune {
        return Ok(Decision { kept: useful.filter(|_| commits.is_empty()), ..Decision::default() });
    }

    let path = repacker.path();
    if commits.is_empty() {
        disk::blocking(move || Unreached::forget(&path)).await?;
        return Ok(Decision { kept: useful, ..Decision::default() });
    }
    let is_complete = commits.lines().count() < MAX_UNREACHED;
    let hash = is_complete.then(|| blake3::hash(commits.as_bytes()).to_string());
    let id = base.id;
    let now = expiry::start(repacker.expiry());
    let unreached = disk::blocking(move || Unreached::record(&path, id, hash, now)).await?;
    let kept = useful.filter(|_| !unreached.has_expired(expiry::cutoff(repacker.expiry())));
    Ok(Decision { kept, top_up: None, unreached_since: Some(unreached.latest()) })
}

/// Lists the tags and up to [`MAX_UNREACHED`] commits of the base that `tips` do not reach.
async fn list_unreached(
    repacker: &Repacker<'_>,
    base: &LinkedBase,
    tips: &[String],
) -> Result<String, RpcError> {
    if base.spec.tips.iter().all(|tip| tips.binary_search(tip).is_ok()) {
        return Ok(String::new());
    }

    let input = range(&base.spec.tips, tips);
    let on_progress = repacker.work.cpu_progress("checking the base");
    let context = GitContext { on_progress: Some(&on_progress), ..repacker.context };
    let limit = format!("--max-count={MAX_UNREACHED}");
    let arguments = [&LIST_UNREACHED[..], &[limit.as_str()]].concat();
    let max_output = (MAX_UNREACHED + 2 * MAX_TIPS) * MAX_LINE_BYTES;
    let output = context.output(&arguments, input.as_bytes(), max_output).await?;
    if !output.ok() {
        return Err(exit_error(RpcErrorCode::Corrupt, &output));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Makes the replica's base, if it has one, an ordinary pack.
pub(super) async fn end(repacker: &Repacker<'_>, objects: &ObjectListing) -> Result<(), RpcError> {
    let Some(base) = &objects.base else { return Ok(()) };
    let path = repacker.path();
    let keep = path.join(pack_file(&base.pack, "keep"));
    disk::blocking(move || {
        // This comes first: a merge of small packs would make it a layer, whose times git sets.
        derived::remove_commit_graph(&path)?;
        disk::remove_files(&[keep])?;
        Unreached::forget(&path)
    })
    .await
}

/// Replaces the link to every shared pack that does not stay with a copy, whose modification time
/// the replica may set. The sharing ends only if there is space for the copies.
pub(super) async fn unshare(
    repacker: &Repacker<'_>,
    objects: &ObjectListing,
    decision: Decision<'_>,
) -> Result<(), RpcError> {
    let kept = decision.kept;
    let mut shared = objects.linked.clone();
    // The cache or a new fork may link a base at any time.
    shared.extend(objects.base.iter().map(|base| base.pack.clone()));
    for stem in decision.kept_packs() {
        shared.remove(stem);
    }
    if shared.is_empty() {
        return Ok(());
    }

    let bytes: ByteSize = shared.iter().filter_map(|stem| objects.file_bytes(stem, "pack")).sum();
    let _reservation = repacker.store.reserve(bytes)?;
    if kept.is_none() {
        end(repacker, objects).await?;
    }
    repacker.work.report("copying shared packs");
    let path = repacker.path();
    let bases = Arc::clone(&repacker.store.bases);
    let ended = objects.base.as_ref().filter(|_| kept.is_none()).map(|base| base.id);
    disk::blocking(move || {
        shared.iter().try_for_each(|stem| copy_in_place(&path.join(pack_file(stem, "pack"))))?;
        // A later purge of the replica cannot know which base it had.
        let Some(id) = ended else {
            bases.require_sweep();
            return Ok(());
        };
        bases.release(id)
    })
    .await
}

fn copy_in_place(pack: &Path) -> Result<(), RpcError> {
    let copy = pack.with_file_name("tmp_copy");
    fs::copy(pack, &copy).map_err(|error| disk::io_error("cannot copy", pack, &error))?;
    disk::sync(&copy)?;
    fs::rename(&copy, pack).map_err(|error| disk::io_error("cannot replace", pack, &error))
}
