//! Remembers each replica's last commit, so that a read can tell a later push from damage.

use crate::ref_cache::{RefCache, RefSource, Reread};
use hashlink::LruCache;
use parking_lot::Mutex;
use std::sync::Arc;
use trued_git::refs::RefView;
use trued_model::checksum::Checksum;
use trued_model::id::RepositoryId;
use trued_model::wire::RpcError;
use trued_model::wire::read::RefState;

/// Maximum number of remembered commits, at about 150 bytes each.
const MAX_COMMITS: usize = 20_000;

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
pub(crate) struct Commit {
    pub(crate) before: RefState,
    pub(crate) after: Checksum,
    pub(crate) phase: CommitPhase,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CommitPhase {
    /// The refs may be any mixture of the old and the new ones.
    UpdatingRefs,
    Syncing,
    Complete,
}

/// Tracks a commit. Dropping this without [`CommitProgress::complete`] forgets the commit.
#[derive(Debug)]
pub(crate) struct CommitProgress {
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
    pub(crate) fn begin_commit(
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

    pub(crate) fn last_commit(&self, id: RepositoryId) -> Option<Commit> {
        self.commits.lock().peek(&id).copied()
    }
}

impl CommitProgress {
    /// Records that all refs have their new values.
    pub(crate) fn refs_updated(&self) {
        self.enter(CommitPhase::Syncing);
    }

    /// Records that the refs and the version are on disk.
    pub(crate) fn complete(self) {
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
