//! Counts a router's requests of one kind until it stores them in the database, and notices the
//! repositories for which they keep failing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use trued_model::id::RepositoryId;
use trued_model::request_counts::RequestCounts;

/// The `outcome` labels of reads and pushes that failed through no fault of the client, as in the
/// `TruedRoutersFailing` alert. One client at its limit can cause any number of `overloaded`, which
/// the health code `SATURATED` reports instead.
const FAILURES: [&str; 4] = ["unavailable", "broken", "aborted", "unknown"];
/// A repository is failing once its failures span this long, which a failover or a retry does not.
const FAILING_AFTER: Duration = Duration::from_secs(15);
/// Time without a failure after which a repository has recovered. A success does not show that:
/// a clone that fails begins with requests that succeed.
const RECOVERED_AFTER: Duration = Duration::from_secs(30);
/// Maximum number of repositories whose failures are tracked.
const MAX_TRACKED: usize = 10_000;

#[derive(Debug, Clone, Copy)]
struct FailurePeriod {
    first: Instant,
    last: Instant,
}

/// Clones share their counts.
#[derive(Debug, Clone, Default)]
pub struct RequestTally {
    counts: Arc<Mutex<RequestCounts>>,
    failures: Arc<Mutex<BTreeMap<RepositoryId, FailurePeriod>>>,
}

impl RequestTally {
    pub fn count(&self, outcome: &str) {
        let mut counts = self.counts.lock();
        counts.requests += 1;
        counts.failed += i64::from(FAILURES.contains(&outcome));
    }

    /// Attributes an outcome to its repository, in addition to [`Self::count`].
    pub fn attribute(&self, id: RepositoryId, outcome: &str) {
        if FAILURES.contains(&outcome) {
            self.record_failure(id);
        }
    }

    /// Records that the repository has failed a client, or keeps one waiting for too long.
    pub fn record_failure(&self, id: RepositoryId) {
        let now = Instant::now();
        let mut failures = self.failures.lock();
        if failures.len() < MAX_TRACKED || failures.contains_key(&id) {
            failures.entry(id).or_insert(FailurePeriod { first: now, last: now }).last = now;
        }
    }

    /// Returns the repositories that keep failing, and forgets those that have recovered.
    pub fn failing_repositories(&self) -> Vec<RepositoryId> {
        let mut failures = self.failures.lock();
        failures.retain(|_, period| period.last.elapsed() < RECOVERED_AFTER);
        let failing =
            failures.iter().filter(|(_, period)| period.last - period.first >= FAILING_AFTER);
        failing.map(|(id, _)| *id).collect()
    }

    pub fn add_latency(&self, latency: Duration) {
        self.counts.lock().add_latency(latency);
    }

    /// Returns the counts since the last call.
    pub fn take(&self) -> RequestCounts {
        std::mem::take(&mut *self.counts.lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_lasting_failures_that_are_not_refusals_mark_a_repository() {
        let tally = RequestTally::default();
        tally.attribute(RepositoryId(3), "broken");
        for _ in 0..2 {
            assert_eq!(tally.failing_repositories(), []);
            for (id, outcome) in [(1, "broken"), (1, "served"), (2, "refused"), (2, "overloaded")] {
                tally.attribute(RepositoryId(id), outcome);
            }
            tokio::time::advance(FAILING_AFTER).await;
        }
        assert_eq!(tally.failing_repositories(), [RepositoryId(1)]);
        tokio::time::advance(RECOVERED_AFTER).await;
        assert_eq!(tally.failing_repositories(), []);
    }
}
