//! Remembers what sets of commits reach in a main pack.
//!
//! Git gives few branches a bitmap, so every clone would walk the others again, although pushes
//! only add commits outside that pack.

use hashlink::LruCache;

use crate::bitmap::Bits;

/// Each has one bit for each object of its pack.
const CACHED_WALKS: usize = 32;

/// Keyed by a hash of the bitmap file, the commits and the filter.
pub struct ReachCache(pub(super) LruCache<Vec<u8>, Bits>);

impl Default for ReachCache {
    fn default() -> Self {
        Self(LruCache::new(CACHED_WALKS))
    }
}
