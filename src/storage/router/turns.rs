//! Lets requests for the same thing take turns, and share what they learn.

use std::hash::Hash;
use std::sync::Arc;

use hashlink::LruCache;
use parking_lot::Mutex;

/// Keys in use at once. Beyond it, requests merely share less.
const CAPACITY: usize = 10_000;

#[derive(Debug)]
pub(crate) struct Turns<Key: Hash + Eq, Value>(
    Mutex<LruCache<Key, Arc<tokio::sync::Mutex<Value>>>>,
);

impl<Key: Hash + Eq, Value> Default for Turns<Key, Value> {
    fn default() -> Self {
        Self(LruCache::new(CAPACITY).into())
    }
}

impl<Key: Hash + Eq, Value: Default> Turns<Key, Value> {
    pub(crate) fn of(&self, key: Key) -> Arc<tokio::sync::Mutex<Value>> {
        let mut turns = self.0.lock();
        let value = turns.get(&key).cloned().unwrap_or_default();
        turns.insert(key, Arc::clone(&value));
        value
    }
}
