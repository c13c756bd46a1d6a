//! Remembers when each file that forks share was last found intact.

use crate::replica::inventory::FileIdentity;
use hashlink::LruCache;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use trued_model::id::RepositoryId;

/// A read is recent for this long, or for as long as it took if that is longer.
const RECENT: Duration = Duration::from_mins(1);

/// Files whose last read is remembered. Others are read again.
const MAX_REMEMBERED: usize = 100_000;

/// Which earlier read of a file makes another unnecessary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reuse {
    Never,
    /// A recent one for another replica, if even the file's change time is the same.
    Untouched,
    /// A recent one. New links, which alter the change time, do not matter.
    Recent,
    /// Any one.
    Any,
    /// One that began within this time.
    Period(Duration),
    /// One that began after this instant. Those who wait for their turn share the next read.
    Since(Instant),
}

/// The last clean reads of a fileserver's shared files.
#[derive(Debug)]
pub(crate) struct SharedReads(Mutex<LruCache<FileIdentity, Arc<FileReads>>>);

impl Default for SharedReads {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(MAX_REMEMBERED)))
    }
}

impl SharedReads {
    pub(crate) fn of(&self, file: FileIdentity) -> Arc<FileReads> {
        let mut files = self.0.lock();
        let reads = files.get(&file).cloned().unwrap_or_default();
        files.insert(file, Arc::clone(&reads));
        reads
    }
}

#[derive(Debug, Default)]
pub(crate) struct FileReads {
    pub(crate) last: Mutex<Option<CleanRead>>,
    /// When a scrub last began to verify the objects of this pack. It holds the lock meanwhile.
    pub(crate) verified: tokio::sync::Mutex<Option<Instant>>,
    /// Throttled readers take turns among themselves, so that no repair waits for one.
    pub(crate) throttled: tokio::sync::Mutex<()>,
    pub(crate) urgent: tokio::sync::Mutex<()>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct CleanRead {
    pub(crate) reader: RepositoryId,
    /// The file's change time in seconds and nanoseconds.
    pub(crate) changed: [i64; 2],
    pub(crate) started: Instant,
    pub(crate) finished: Instant,
}

impl CleanRead {
    pub(crate) fn satisfies(&self, reuse: Reuse, reader: RepositoryId, changed: [i64; 2]) -> bool {
        let took = self.finished - self.started;
        let is_recent = self.finished.elapsed() < took.max(RECENT);
        match reuse {
            Reuse::Never => false,
            Reuse::Untouched => is_recent && self.reader != reader && self.changed == changed,
            Reuse::Recent => is_recent,
            Reuse::Any => true,
            Reuse::Period(period) => self.started.elapsed() < period,
            Reuse::Since(instant) => self.started > instant,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_routine_checks_rely_on_an_old_read() {
        let sibling = RepositoryId(2);
        let now = Instant::now();
        let read =
            CleanRead { reader: RepositoryId(1), changed: [1, 0], started: now, finished: now };
        assert!(read.satisfies(Reuse::Untouched, sibling, read.changed));
        assert!(!read.satisfies(Reuse::Untouched, read.reader, read.changed));
        assert!(!read.satisfies(Reuse::Untouched, sibling, [2, 0]));
        assert!(read.satisfies(Reuse::Recent, sibling, [2, 0]));
        assert!(!read.satisfies(Reuse::Never, sibling, read.changed));

        tokio::time::advance(RECENT).await;
        for reuse in [Reuse::Untouched, Reuse::Recent, Reuse::Since(now), Reuse::Period(RECENT)] {
            assert!(!read.satisfies(reuse, sibling, read.changed), "{reuse:?}");
        }
        assert!(read.satisfies(Reuse::Period(2 * RECENT), sibling, [2, 0]));
    }
}
