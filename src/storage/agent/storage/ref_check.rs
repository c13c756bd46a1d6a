//! Checks a replica's refs before they are listed, and reports the version that they belong to.
//!
//! Git lists a broken ref as zeros and cannot notice a lost one, and in both cases it succeeds. The
//! router therefore sends the authoritative checksum with each read. Pushes can move the replica
//! beyond it at any time, so the agent also remembers the checksums of its last commit.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use trued_git::refs::RefView;
use trued_model::checksum::Checksum;
use trued_model::id::RepositoryId;
use trued_model::wire::read::RefState;
use trued_model::wire::{RpcError, RpcErrorCode};

use super::replica_dir;
use crate::ref_cache::{RefSource, Reread};
use crate::replica_store::ReplicaStore;
use crate::replica_store::ref_checks::CommitPhase;
use crate::{disk, identity};

/// Maximum number of reads of the refs, if a push updates them each time.
const MAX_TRIES: u32 = 3;
/// Pause between those reads. A commit needs less to update a few refs.
const RETRY_PAUSE: Duration = Duration::from_millis(10);
/// Returns the refs on disk, if they are the `expected` ones or result from a later push. Otherwise
/// flags the replica for verification. Blocks.
///
/// # Errors
/// Returns `Corrupt` if the refs must not be listed. Also `Busy` and `Failed`.
pub(crate) fn check(
    store: &ReplicaStore,
    source: &RefSource,
    expected: RefState,
) -> Result<Arc<RefView>, RpcError> {
    let id = source.id;
    let mut tries = 1;
    let error = loop {
        let commit_at_start = store.ref_checks.last_commit(id);
        let found = store.ref_checks.read_refs(&store.refs, source);
        let commit = store.ref_checks.last_commit(id);

        let later = commit.filter(|commit| commit.before.version >= expected.version);
        let is_known = |view: &Arc<RefView>| {
            let found = view.checksum();
            found == expected.checksum
                || later.is_some_and(|push| found == push.before.checksum || found == push.after)
        };
        if found.as_ref().is_ok_and(is_known) {
            return found;
        }

        let overlaps_push = commit != commit_at_start
            || commit.is_some_and(|commit| commit.phase == CommitPhase::UpdatingRefs);
        match found {
            _ if overlaps_push && tries < MAX_TRIES => tries += 1,
            // A mixture has no known checksum, and continuous pushes must not starve reads. The
            // cache has the refs from just before or after the latest push.
            found if overlaps_push => {
                return found.map(|mixture| store.refs.peek(source).unwrap_or(mixture));
            }
            Err(error) => break error,
            // After a restart or a resync, the agent does not know the checksum of a later version.
            Ok(view)
                if later.is_none()
                    && read_version(&store.layout.identity(id))? > expected.version =>
            {
                return Ok(view);
            }
            Ok(_) => {
                let reason = "the refs do not match the authoritative checksum";
                break RpcError::new(RpcErrorCode::Corrupt, reason);
            }
        }
        std::thread::sleep(RETRY_PAUSE);
    };

    if error.code == RpcErrorCode::Corrupt && !store.inventory.is_being_written(id) {
        tracing::warn!(repository.id = id.0, %error, "refusing to list refs; replica flagged");
        store.inventory.flag(id);
    }
    Err(error)
}

/// Like [`check`], but reads no loose ref if the cache has the `expected` refs. They are then
/// correct whatever is on disk, so this suits only a caller that does not let git read refs.
pub(crate) fn check_cached(
    store: &ReplicaStore,
    source: &RefSource,
    expected: RefState,
) -> Result<Arc<RefView>, RpcError> {
    let is_expected = |view: &Arc<RefView>| view.checksum() == expected.checksum;
    let cached = store.refs.peek(source);
    let was_cached = cached.is_some();
    if let Some(view) = cached.filter(is_expected) {
        return Ok(view);
    }
    let view = check(store, source, expected)?;
    if was_cached && is_expected(&view) {
        // The entry predates a repair, and would otherwise stay until the next push. A failure
        // only makes the next call slow too.
        let _ = store.refs.load(source, Reread::IfExpired);
    }
    Ok(view)
}

/// Returns the last version that the replica has committed, and its checksum.
pub(crate) async fn committed_state(
    store: &ReplicaStore,
    id: RepositoryId,
) -> Result<RefState, RpcError> {
    let source = replica_dir::open(store, id).await?.ref_source(store, id);
    let identity_path = store.layout.identity(id);
    let version = disk::blocking(move || read_version(&identity_path)).await?;
    // The version is written after the refs, so those on disk may already belong to the next one.
    Ok(match store.ref_checks.last_commit(id) {
        Some(commit) if version == commit.before.version + 1 => {
            RefState { version, checksum: commit.after }
        }
        Some(commit) if version <= commit.before.version => commit.before,
        _ => RefState { version, checksum: read_checksum(store, source).await? },
    })
}

fn read_version(identity_path: &Path) -> Result<i64, RpcError> {
    let identity = identity::try_read(identity_path)?;
    identity.map(|identity| identity.version).ok_or_else(|| {
        RpcError::new(RpcErrorCode::Corrupt, "the identity file is missing or corrupt")
    })
}

async fn read_checksum(store: &ReplicaStore, source: RefSource) -> Result<Checksum, RpcError> {
    let cache = Arc::clone(&store.refs);
    let checks = Arc::clone(&store.ref_checks);
    disk::blocking(move || Ok(checks.read_refs(&cache, &source)?.checksum())).await
}
