//! Collects the repositories that clients read and records them in batches, so that no read waits
//! for a write to the database.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_db::Database;
use trued_db::error::format_chain;
use trued_db::serving::use_times;
use trued_model::id::RepositoryId;
use trued_runtime::periodic::Ticker;

const FLUSH_INTERVAL: Duration = Duration::from_secs(3);
/// Repositories per statement. A push to one of them waits until the statement ends.
const BATCH_SIZE: usize = 200;
/// Repositories per set, about 10 MB. Only a long database outage can leave this many pending, and
/// further repositories are then recorded at a later read.
const MAX_REPOSITORIES: usize = 500_000;

#[derive(Debug, Default)]
pub(crate) struct RecentReads {
    /// The repositories whose reads are not recorded yet.
    pending: Mutex<BTreeSet<RepositoryId>>,
    /// The repositories whose further reads are ignored, so that busy ones cost no statements.
    /// Cleared every [`use_times::READ_MEMORY`].
    seen: Mutex<BTreeSet<RepositoryId>>,
}

impl RecentReads {
    pub(crate) fn add(&self, id: RepositoryId) {
        let mut seen = self.seen.lock();
        if !seen.contains(&id) && self.enqueue(id) && seen.len() < MAX_REPOSITORIES {
            seen.insert(id);
        }
    }

    /// Returns whether there was room.
    fn enqueue(&self, id: RepositoryId) -> bool {
        let mut pending = self.pending.lock();
        let has_room = pending.len() < MAX_REPOSITORIES;
        if has_room {
            pending.insert(id);
        }
        has_room
    }

    fn forget_seen(&self) {
        // Freed after the lock is released, because reads wait for it.
        let seen = std::mem::take(&mut *self.seen.lock());
        drop(seen);
    }

    /// Flushes periodically, and once more after `stop` is cancelled.
    pub(crate) async fn run(self: Arc<Self>, db: Database, stop: CancellationToken) {
        let mut ticker = Ticker::delayed(&stop);
        let mut forgotten_at = Instant::now();
        while ticker.tick(FLUSH_INTERVAL).await {
            if forgotten_at.elapsed() + FLUSH_INTERVAL >= use_times::READ_MEMORY {
                self.forget_seen();
                forgotten_at = Instant::now();
            }
            self.flush(&db).await;
        }
        self.flush(&db).await;
    }

    /// Records the pending reads. Those that could not be recorded stay pending.
    async fn flush(&self, db: &Database) {
        let taken = std::mem::take(&mut *self.pending.lock());
        let ids: Vec<_> = taken.into_iter().collect();
        let mut retry = Vec::new();
        for (index, batch) in ids.chunks(BATCH_SIZE).enumerate() {
            match use_times::record_reads(db, batch).await {
                Ok(locked) => retry.extend(locked),
                Err(error) => {
                    tracing::debug!(error = %format_chain(&error), "cannot record reads");
                    retry.extend_from_slice(&ids[index * BATCH_SIZE..]);
                    break;
                }
            }
        }
        for id in retry {
            self.enqueue(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_db::scratch::ScratchDatabase;
    use trued_db::testing::query;

    #[tokio::test]
    async fn failed_batches_are_retried() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let db = scratch.database();
        let reads = RecentReads::default();
        for id in 1..=450 {
            reads.add(RepositoryId(id));
        }

        query(db, "ALTER TABLE repositories RENAME TO away").execute().await.unwrap();
        reads.flush(db).await;
        assert_eq!(reads.pending.lock().len(), 450);

        query(db, "ALTER TABLE away RENAME TO repositories").execute().await.unwrap();
        reads.flush(db).await;
        assert!(reads.pending.lock().is_empty());
        scratch.close().await;
    }

    #[test]
    fn repeated_reads_need_no_statement_until_they_are_forgotten() {
        let reads = RecentReads::default();
        reads.add(RepositoryId(1));
        reads.pending.lock().clear();
        reads.add(RepositoryId(1));
        assert!(reads.pending.lock().is_empty());

        reads.forget_seen();
        reads.add(RepositoryId(1));
        assert_eq!(reads.pending.lock().len(), 1);
    }

    #[test]
    #[ignore = "slow"]
    fn memory_is_bounded() {
        let reads = RecentReads::default();
        for id in (1..).take(MAX_REPOSITORIES + 1) {
            reads.add(RepositoryId(id));
        }
        assert_eq!(reads.pending.lock().len(), MAX_REPOSITORIES);

        reads.pending.lock().clear();
        reads.add(RepositoryId(0));
        assert_eq!(reads.pending.lock().len(), 1, "a read is recorded even if not remembered");
        assert_eq!(reads.seen.lock().len(), MAX_REPOSITORIES);
    }
}
