//! Stores the outcomes and latencies of requests, for the web UI's charts and for the status. An
//! idle router writes nothing.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_db::Database;
use trued_db::error::format_chain;
use trued_db::serving::request_minutes;
use trued_model::request_counts::{RequestCounts, RequestKind};
use trued_replication::request_tally::RequestTally;
use trued_runtime::periodic::Ticker;

use crate::failure_report::FailureReporter;

const FLUSH_INTERVAL: Duration = Duration::from_secs(5);
/// Batches that wait for the database, which covers an outage of an hour. Older ones are dropped.
const MAX_PENDING: usize = 1_440;

#[derive(Debug)]
struct Batch {
    kind: RequestKind,
    counts: RequestCounts,
    taken_at: Instant,
}

#[derive(Debug)]
pub(crate) struct RequestHistory {
    tally: RequestTally,
    /// Oldest first.
    pending: VecDeque<Batch>,
}

impl RequestHistory {
    pub(crate) const fn new(tally: RequestTally) -> Self {
        Self { tally, pending: VecDeque::new() }
    }

    /// Flushes periodically, and once more after `stop` is cancelled.
    pub(crate) async fn run(
        mut self,
        db: Database,
        failures: FailureReporter,
        stop: CancellationToken,
    ) {
        let mut ticker = Ticker::delayed(&stop);
        while ticker.tick(FLUSH_INTERVAL).await {
            if let Err(error) = failures.report(&db).await {
                tracing::debug!(error = %format_chain(&error), "cannot report failing requests");
            }
            self.flush(&db).await;
        }
        self.flush(&db).await;
    }

    /// A batch is counted twice if its commit succeeds without an answer. A chart tolerates that
    /// better than losing the failures during a database outage.
    async fn flush(&mut self, db: &Database) {
        for &kind in RequestKind::ALL {
            let counts = self.tally.take(kind);
            if counts != RequestCounts::default() {
                self.pending.push_back(Batch { kind, counts, taken_at: Instant::now() });
            }
        }
        while self.pending.len() > MAX_PENDING {
            self.pending.pop_front();
        }

        while let Some(Batch { kind, counts, taken_at }) = self.pending.front() {
            if let Err(error) = request_minutes::add(db, *kind, counts, taken_at.elapsed()).await {
                tracing::debug!(error = %format_chain(&error), "cannot record requests");
                return;
            }
            self.pending.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::RouterMetrics;
    use trued_db::scratch::ScratchDatabase;
    use trued_db::testing::query;
    use trued_model::request_counts::RequestOutcome::{
        Abandoned, Aborted, Broken, Committed, Overloaded, Refused, Served, Unavailable,
    };
    use trued_model::{ByteSize, Millis, Timestamp};
    use trued_replication::metrics::PushMetrics;

    #[tokio::test]
    async fn failures_during_a_database_outage_are_stored_afterwards() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let db = scratch.database();
        let pushes = PushMetrics::default();
        let reads = RouterMetrics::default().sharing(pushes.tally.clone());
        let mut history = RequestHistory::new(pushes.tally.clone());
        let unknown = trued_replication::request_tally::Circumstances::default();
        for outcome in [Served, Refused, Abandoned, Overloaded, Broken] {
            reads.count_read(outcome, unknown);
        }
        reads.observe_first_byte(Duration::from_millis(4));
        pushes.completed(Committed, unknown, ByteSize::ZERO, Duration::from_millis(90));
        pushes.completed(Aborted, unknown, ByteSize::ZERO, Duration::from_millis(1));
        pushes.rejected_early(Unavailable, unknown);

        query(db, "ALTER TABLE request_minutes RENAME TO away").execute().await.unwrap();
        history.flush(db).await;
        query(db, "ALTER TABLE away RENAME TO request_minutes").execute().await.unwrap();
        history.flush(db).await;

        let mut stored = [RequestCounts::default(), RequestCounts::default()];
        let rows = request_minutes::by_step(db, Timestamp::EPOCH, FLUSH_INTERVAL).await.unwrap();
        for (_, kind, counts) in rows {
            stored[usize::from(kind == RequestKind::Push)].merge(&counts);
        }
        assert_eq!(
            stored,
            [
                RequestCounts { requests: 5, failed: 1, latencies: [(Millis(5), 1)].into() },
                RequestCounts { requests: 3, failed: 2, latencies: [(Millis(100), 1)].into() },
            ]
        );
        scratch.close().await;
    }
}
