//! Makes a router's writes to one ref take turns. Otherwise all would build on the same commit, and
//! all but one would have to start again. Correctness does not depend on it.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use trued_model::id::RepositoryId;
use trued_model::wire::push::RefName;

type Key = (RepositoryId, RefName);

/// Has an entry only while a request holds or awaits its lock, so the limit on requests bounds it.
#[derive(Debug, Default)]
pub(crate) struct RefLocks(Mutex<HashMap<Key, Queue>>);

#[derive(Debug, Default)]
struct Queue {
    lock: Arc<AsyncMutex<()>>,
    requests: usize,
}

/// A place in a queue, and then the lock.
pub(super) struct Turn<'a> {
    locks: &'a RefLocks,
    key: Key,
    held: Option<OwnedMutexGuard<()>>,
}

impl RefLocks {
    /// Waits for the requests that came earlier.
    pub(super) async fn acquire(&self, repository: RepositoryId, name: &RefName) -> Turn<'_> {
        let key = (repository, name.clone());
        let lock = {
            let mut queues = self.0.lock();
            let queue = queues.entry(key.clone()).or_default();
            queue.requests += 1;
            Arc::clone(&queue.lock)
        };
        let mut turn = Turn { locks: self, key, held: None };
        turn.held = Some(lock.lock_owned().await);
        turn
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        drop(self.held.take());
        let mut queues = self.locks.0.lock();
        let Some(queue) = queues.get_mut(&self.key) else { return };
        queue.requests -= 1;
        if queue.requests == 0 {
            queues.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[tokio::test]
    async fn only_writes_to_one_ref_wait_and_no_entry_remains() {
        let locks = RefLocks::default();
        let main = RefName(b"refs/heads/main".to_vec());
        let other = RefName(b"refs/heads/other".to_vec());
        let first = locks.acquire(RepositoryId(1), &main).await;
        assert!(locks.acquire(RepositoryId(1), &main).now_or_never().is_none());
        assert!(locks.acquire(RepositoryId(1), &other).now_or_never().is_some());
        assert!(locks.acquire(RepositoryId(2), &main).now_or_never().is_some());
        drop(first);
        assert!(locks.acquire(RepositoryId(1), &main).now_or_never().is_some());
        assert!(locks.0.lock().is_empty());
    }
}
