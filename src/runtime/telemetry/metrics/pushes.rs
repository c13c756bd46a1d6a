//! Push metrics. They are separate from read metrics so that read volume cannot hide a failing
//! write path.

use super::{OutcomeLabels, register};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use std::time::Duration;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct VoteLabels {
    vote: String,
}

/// Push metrics of a router. Clones share the counters.
#[derive(Debug, Clone)]
pub struct PushMetrics {
    completed: Family<OutcomeLabels, Counter>,
    uploads: Family<OutcomeLabels, Counter>,
    votes: Family<VoteLabels, Counter>,
    quorum_missed: Counter,
    bytes: Counter,
    duration: Histogram,
}

impl Default for PushMetrics {
    /// Creates metrics that are not exported.
    fn default() -> Self {
        Self::new(&mut Registry::default())
    }
}

impl PushMetrics {
    /// Creates the metrics and registers them.
    #[must_use]
    pub fn new(registry: &mut Registry) -> Self {
        Self {
            completed: register("pushes", "Completed pushes by outcome", registry, <_>::default()),
            uploads: register(
                "push_tries",
                "Pack uploads to individual replicas by outcome",
                registry,
                <_>::default(),
            ),
            votes: register("push_votes", "Replica votes on pushes", registry, <_>::default()),
            quorum_missed: register(
                "push_quorum_misses",
                "Pushes that missed the quorum during upload, vote or commit",
                registry,
                <_>::default(),
            ),
            bytes: register("push_bytes", "Bytes of pushed packs", registry, <_>::default()),
            // From 10 ms to about 11 minutes.
            duration: register(
                "push_duration_seconds",
                "Push duration from the first byte to the status report",
                registry,
                Histogram::new(exponential_buckets(0.01, 4.0, 9)),
            ),
        }
    }

    /// Records a completed push. The outcome is `committed`, `refused`, `unavailable`, `aborted` or
    /// `unknown`.
    pub fn completed(&self, outcome: &str, bytes: u64, elapsed: Duration) {
        self.completed.get_or_create(&OutcomeLabels { outcome: outcome.to_owned() }).inc();
        self.bytes.inc_by(bytes);
        self.duration.observe(elapsed.as_secs_f64());
    }

    /// Counts a push that was rejected before it started.
    pub fn rejected_early(&self, outcome: &str) {
        self.completed.get_or_create(&OutcomeLabels { outcome: outcome.to_owned() }).inc();
    }

    /// Counts a pack upload to one replica. The outcome is `ready`, `late` or the RPC error label.
    pub fn uploaded(&self, outcome: &str) {
        self.uploads.get_or_create(&OutcomeLabels { outcome: outcome.to_owned() }).inc();
    }

    /// Counts votes of one kind: `counted`, `strayed` (not the authoritative checksum) or `lost`
    /// (no response).
    pub fn votes(&self, vote: &str, count: usize) {
        self.votes.get_or_create(&VoteLabels { vote: vote.to_owned() }).inc_by(count as u64);
    }

    /// Counts a push that missed the quorum during upload, vote or commit.
    pub fn quorum_missed(&self) {
        self.quorum_missed.inc();
    }
}
