//! Checks a replica's refs before they are listed, and reports the version that they belong to.
//!
//! Git lists a broken ref as zeros and cannot notice a lost one, and in both cases it succeeds. The
//! router therefore sends the authoritative checksum with each read. Pushes can move the replica
//! beyond it at any time, so the agent also remembers the checksums of its last commit.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hashlink::LruCache;
use parking_lot::Mutex;
use trued_git::refs::RefView;
use trued_model::checksum::Checksum;
use trued_model::id::RepositoryId;
use trued_model::wire::read::RefState;
use trued_model::wire::{RpcError, RpcErrorCode};

use super::{disk, identity, replica_dir};
use crate::ref_cache::{RefCache, RefSource, Reread};
use crate::store::ReplicaStore;

/// Maximum number of remembered commits, at about 150 bytes each.
const MAX_COMMITS: usize = 20_000;
/// Maximum number of reads of the refs, if a push updates them each time.
const MAX_TRIES: u32 = 3;
/// Pause between those reads. A commit needs less to update a few refs.
const RETRY_PAUSE: Duration = Duration::from_millis(10);
/// Maximum number of `packed-refs` files that checks parse at the same time.
const PARSER_COUNT: usize = 16;

/// The state that the checks of all replicas share.
#[derive(Debug)]
pub(crate) struct RefChecks {
    commits: Mutex<LruCache<RepositoryId, Commit>>,
    /// Locks by repository ID. Without them, a burst of listings would each load a large file.
    parsers: [Mutex<()>; PARSER_COUNT],
}

/// The last push that this agent started to commit on a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Commit {
    before: RefState,
    after: Checksum,
    phase: CommitPhase,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CommitPhase {
    /// The refs may be any mixture of the old and the new ones.
    UpdatingRefs,
    Syncing,
    Complete,
}

/// Tracks a commit. Dropping this without [`CommitProgress::complete`] forgets the commit.
#[derive(Debug)]
pub(super) struct CommitProgress {
    checks: Arc<RefChecks>,
    id: RepositoryId,
}

impl Default for RefChecks {
    fn default() -> Self {
        Self { commits: Mutex::new(LruCache::new(MAX_COMMITS)), parsers: Default::default() }
    }
}

impl RefChecks {
    /// Records that a push is about to change the refs. The caller has exclusive access to them.
    pub(super) fn begin_commit(
        self: &Arc<Self>,
        id: RepositoryId,
        before: RefState,
        after: Checksum,
    ) -> CommitProgress {
        self.commits.lock().insert(id, Commit { before, after, phase: CommitPhase::UpdatingRefs });
        CommitProgress { checks: Arc::clone(self), id }
    }

    /// Forgets a completed commit, because a repair or an operator may have replaced its refs.
    pub(crate) fn forget(&self, id: RepositoryId) {
        self.remove_if(id, |phase| phase == CommitPhase::Complete);
    }

    /// Reads HEAD and every loose ref, and `packed-refs` if it has changed. Blocks.
    pub(crate) fn read_refs(
        &self,
        cache: &RefCache,
        source: &RefSource,
    ) -> Result<Arc<RefView>, RpcError> {
        // `load` would expire a valid entry, and make the next push read the loose refs too.
        if let Some(view) = cache.peek(source) {
            return view.refresh(&source.key);
        }
        let index = usize::try_from(source.id.0).unwrap_or(0) % PARSER_COUNT;
        let _parser = self.parsers[index].lock();
        cache.load(source, Reread::Always)
    }

    fn remove_if(&self, id: RepositoryId, condition: impl Fn(CommitPhase) -> bool) {
        let mut commits = self.commits.lock();
        if commits.peek(&id).is_some_and(|commit| condition(commit.phase)) {
            commits.remove(&id);
        }
    }

    fn last_commit(&self, id: RepositoryId) -> Option<Commit> {
        self.commits.lock().peek(&id).copied()
    }
}

impl CommitProgress {
    /// Records that all refs have their new values.
    pub(super) fn refs_updated(&self) {
        self.enter(CommitPhase::Syncing);
    }

    /// Records that the refs and the version are on disk.
    pub(super) fn complete(self) {
        self.enter(CommitPhase::Complete);
    }

    fn enter(&self, phase: CommitPhase) {
        if let Some(commit) = self.checks.commits.lock().get_mut(&self.id) {
            commit.phase = phase;
        }
    }
}

impl Drop for CommitProgress {
    fn drop(&mut self) {
        self.checks.remove_if(self.id, |phase| phase != CommitPhase::Complete);
    }
}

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
