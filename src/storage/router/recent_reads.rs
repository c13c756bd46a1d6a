//! Collects the repositories that clients read and records them in batches, so that no read waits
//! for a write to the database.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use trued_db::error::format_chain;
use trued_db::{Database, use_times};
use trued_model::id::RepositoryId;
use trued_runtime::periodic::Ticker;

const FLUSH_INTERVAL: Duration = Duration::from_secs(3);
/// Repositories per statement. A push to one of them waits until the statement ends.
const BATCH_SIZE: usize = 200;
/// About 10 MB. Only a long database outage can accumulate this many, and further repositories are
/// then recorded at their next read.
const MAX_PENDING: usize = 500_000;

/// The repositories that were read since the last flush.
#[derive(Debug, Default)]
pub(crate) struct RecentReads {
    pending: Mutex<BTreeSet<RepositoryId>>,
}

impl RecentReads {
    pub(crate) fn add(&self, id: RepositoryId) {
        let mut pending = self.pending.lock();
        if pending.len() < MAX_PENDING {
            pending.insert(id);
        }
    }

    /// Flushes periodically, and once more after `stop` is cancelled.
    pub(crate) async fn run(self: Arc<Self>, db: Database, stop: CancellationToken) {
        let mut ticker = Ticker::delayed(&stop);
        while ticker.tick(FLUSH_INTERVAL).await {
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
            self.add(id);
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
    fn memory_is_bounded() {
        let reads = RecentReads::default();
        for id in (1..).take(MAX_PENDING + 1) {
            reads.add(RepositoryId(id));
        }
        assert_eq!(reads.pending.lock().len(), MAX_PENDING);
    }
}
