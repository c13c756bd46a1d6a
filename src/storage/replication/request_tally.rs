//! Counts a router's requests of one kind until it stores them in the database.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use trued_model::trend::RequestCounts;

/// The `outcome` labels of reads and pushes that failed through no fault of the client, as in the
/// `TruedRoutersFailing` alert. One client at its limit can cause any number of `overloaded`, which
/// the health code `SATURATED` reports instead.
const FAILURES: [&str; 4] = ["unavailable", "broken", "aborted", "unknown"];

/// Clones share their counts.
#[derive(Debug, Clone, Default)]
pub struct RequestTally(Arc<Mutex<RequestCounts>>);

impl RequestTally {
    pub fn count(&self, outcome: &str) {
        let mut counts = self.0.lock();
        counts.requests += 1;
        counts.failed += i64::from(FAILURES.contains(&outcome));
    }

    pub fn add_latency(&self, latency: Duration) {
        self.0.lock().add_latency(latency);
    }

    /// Returns the counts since the last call.
    pub fn take(&self) -> RequestCounts {
        std::mem::take(&mut *self.0.lock())
    }
}
