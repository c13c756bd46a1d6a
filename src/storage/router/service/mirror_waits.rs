//! Lets the clients that wait for one mirror or one name share their queries.

use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use hashlink::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;
use trued_model::Timestamp;
use trued_model::id::RepositoryId;
use trued_model::mirror::PullState;

/// A database that takes longer counts as down, as for a route.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Mirrors or names that clients wait for at once. Beyond it, they merely share less.
const MAX_SHARED: usize = 10_000;
/// Takes about 15 MB. A reader who is forgotten needs one more pull.
const MAX_READERS: usize = 100_000;

/// What the clients of one router share while they wait.
#[derive(Debug)]
pub(crate) struct MirrorWaits {
    pub(super) pulls: Turns<RepositoryId, Watch>,
    /// When the database was last asked for the answer.
    pub(super) names: Turns<String, Option<Instant>>,
    /// The users of an upstream whom a pull has shown to be readers of the mirror's data.
    pub(super) readers: Mutex<LruCache<(RepositoryId, String), ()>>,
}

type Turns<Key, Value> = Mutex<LruCache<Key, Arc<tokio::sync::Mutex<Value>>>>;

#[derive(Debug, Default)]
pub(super) struct Watch {
    /// With the start of the query.
    pub(super) state: Option<(Instant, PullState)>,
    /// When this router last requested a pull.
    pub(super) requested_at: Option<Timestamp>,
}

impl Default for MirrorWaits {
    fn default() -> Self {
        Self {
            pulls: LruCache::new(MAX_SHARED).into(),
            names: LruCache::new(MAX_SHARED).into(),
            readers: LruCache::new(MAX_READERS).into(),
        }
    }
}

pub(super) fn shared<Key: Hash + Eq + Clone, Value: Default>(
    turns: &Turns<Key, Value>,
    key: &Key,
) -> Arc<tokio::sync::Mutex<Value>> {
    let mut turns = turns.lock();
    let value = turns.get(key).cloned().unwrap_or_default();
    turns.insert(key.clone(), Arc::clone(&value));
    value
}

impl Watch {
    /// Whether a request of this router will cause a pull that starts late enough.
    pub(super) fn covers(&self, needed: Timestamp, state: &PullState) -> bool {
        self.requested_at.is_some_and(|at| {
            at >= needed && state.pulled_at < Some(at) && at <= state.now + QUERY_TIMEOUT
        })
    }
}
