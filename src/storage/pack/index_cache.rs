//! Keeps the small pack indexes that were read, because a busy repository needs them for each push.
//!
//! A pack is named by the hash of its content, so an intact index cannot become wrong. It only
//! rules packs out: the store reads the index again before it takes an object from that pack.

use std::ffi::OsString;
use std::path::PathBuf;
use std::rc::Rc;

use hashlink::LruCache;

use crate::checksum::has_valid_checksum;
use crate::index::Index;
use crate::{Declined, HashKind};

/// Holds the indexes of about a hundred repositories that are being pushed to. With more of them,
/// each is pushed to too rarely for its indexes to matter.
const MAX_BYTES: usize = 16 << 20;
/// What an entry costs besides its file. Measured with glibc: an allocation that outlives its
/// request keeps about this much of the heap from being reused.
const ENTRY_BYTES: usize = 12 << 10;

/// The most recently used indexes of any repositories. It keeps no file open.
pub struct IndexCache {
    entries: LruCache<OsString, Rc<Index<'static>>>,
    bytes: usize,
}

impl Default for IndexCache {
    fn default() -> Self {
        Self { entries: LruCache::new_unbounded(), bytes: 0 }
    }
}

impl IndexCache {
    /// Estimates the memory that it holds.
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns an index that its directory has just listed.
    pub(crate) fn open(
        &mut self,
        path: PathBuf,
        hash: HashKind,
    ) -> Result<Rc<Index<'static>>, Declined> {
        let key = path.into_os_string();
        if let Some(index) = self.entries.get(&key) {
            return Ok(Rc::clone(index));
        }
        let index = Rc::new(Index::open(key.as_ref(), hash)?);
        // A repair may replace a damaged file under the same name.
        if index.whole().is_some_and(|bytes| has_valid_checksum(bytes, hash)) {
            self.bytes += ENTRY_BYTES + index.file_len();
            self.entries.insert(key, Rc::clone(&index));
        }
        while self.bytes > MAX_BYTES
            && let Some((_, evicted)) = self.entries.remove_lru()
        {
            self.bytes -= ENTRY_BYTES + evicted.file_len();
        }
        Ok(index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encode::PackWriter;

    #[test]
    fn reads_each_intact_file_once_and_stays_bounded() {
        let directory = tempfile::tempdir().unwrap();
        let intact = PackWriter::new(HashKind::Sha1).finish().unwrap().index;
        let capacity = MAX_BYTES / (ENTRY_BYTES + intact.len());
        let mut cache = IndexCache::default();
        let mut open = |number: usize, content: &[u8]| {
            let path = directory.path().join(number.to_string());
            std::fs::write(&path, content).unwrap();
            cache.open(path, HashKind::Sha1).unwrap()
        };
        let mut damaged = intact.clone();
        damaged[intact.len() - 30] ^= 1;
        assert!(!Rc::ptr_eq(&open(0, &damaged), &open(0, &intact)));

        let [busy, idle] = [0, 1].map(|number| open(number, &intact));
        for number in 2..2 * capacity {
            open(number, &intact);
            assert!(Rc::ptr_eq(&open(0, &intact), &busy));
        }
        assert!(!Rc::ptr_eq(&open(1, &intact), &idle));
        assert_eq!(cache.entries.len(), capacity);
    }
}
