//! The outcomes and latencies of clients' requests, as routers count them.

use crate::{Millis, keyword_enum};
use std::collections::BTreeMap;
use std::time::Duration;

/// The upper bounds of latency buckets, in milliseconds. The last one also takes longer requests.
const LATENCY_BOUNDS: [i64; 34] = [
    1, 2, 3, 5, 7, 10, 15, 20, 30, 50, 70, 100, 150, 200, 300, 500, 700, 1_000, 1_500, 2_000,
    3_000, 5_000, 7_000, 10_000, 15_000, 20_000, 30_000, 50_000, 70_000, 100_000, 150_000, 200_000,
    300_000, 600_000,
];

keyword_enum!(
    /// A kind of client request that routers count.
    RequestKind, "request kind" {
        /// Its latency is the time to the first byte of the response.
        Read = "read",
        /// Its latency is the time to the status report, if it was committed.
        Push = "push",
    }
);

keyword_enum!(
    /// How a client's request ended: the `outcome` label of metrics, and that field in the log.
    RequestOutcome, "request outcome" {
        /// A read succeeded.
        Served = "served",
        /// A push succeeded, for at least one ref.
        Committed = "committed",
        /// The client made an error or lacks access.
        Refused = "refused",
        /// A limit on load was reached.
        Overloaded = "overloaded",
        /// The client disconnected, or did not complete its request.
        Abandoned = "abandoned",
        /// Something failed before the response started, through no fault of the client.
        Unavailable = "unavailable",
        /// The transfer of the response failed.
        Broken = "broken",
        /// A push was opened and changed no ref.
        Aborted = "aborted",
        /// A write may or may not have been committed.
        Unknown = "unknown",
    }
);

/// How clients' requests ended at routers. Unlike the traffic totals of agents, these include the
/// requests that reached no fileserver, and count each push once.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RequestCounts {
    pub requests: i64,
    /// Requests that failed through no fault of the client.
    pub failed: i64,
    /// Number of requests by the upper bound of their latency. Rejected requests have none.
    pub latencies: BTreeMap<Millis, i64>,
}

impl RequestCounts {
    pub fn add_latency(&mut self, latency: Duration) {
        let below = LATENCY_BOUNDS.partition_point(|bound| Millis(*bound).to_duration() < latency);
        let bound = LATENCY_BOUNDS[below.min(LATENCY_BOUNDS.len() - 1)];
        *self.latencies.entry(Millis(bound)).or_default() += 1;
    }

    pub fn merge(&mut self, other: &Self) {
        self.requests += other.requests;
        self.failed += other.failed;
        for (bound, count) in &other.latencies {
            *self.latencies.entry(*bound).or_default() += count;
        }
    }

    /// Returns the lowest bound that `percent` of the latencies meet, or `None` if there are none.
    pub fn percentile(&self, percent: i64) -> Option<Millis> {
        let total: i64 = self.latencies.values().sum();
        let mut faster = 0;
        self.latencies.iter().find_map(|(bound, count)| {
            faster += count;
            (faster * 100 >= total * percent).then_some(*bound)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_round_up_to_a_bound() {
        let mut counts = RequestCounts::default();
        assert_eq!(counts.percentile(50), None);
        for _ in 0..98 {
            counts.add_latency(Duration::from_millis(10));
        }
        counts.add_latency(Duration::from_millis(101));
        counts.add_latency(Duration::MAX);
        assert_eq!(
            [50, 98, 99, 100].map(|percent| counts.percentile(percent)),
            [10, 10, 150, 600_000].map(|bound| Some(Millis(bound)))
        );
    }
}
