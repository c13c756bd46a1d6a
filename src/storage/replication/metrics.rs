//! Metrics of reads from replicas and of pushes. They are separate, so that read volume cannot hide
//! a failing write path.

use std::time::Duration;

use trued_model::ByteSize;
use trued_rpc::CallError;
use trued_runtime::telemetry::metrics::{MetricSet, Registry, gauge_value};

use crate::request_tally::{Circumstances, RequestTally};
use trued_model::request_counts::{RequestKind, RequestOutcome};

/// In seconds, from 10 ms to about 11 minutes.
const PUSH_DURATION_BUCKETS: [f64; 9] =
    [0.01, 0.04, 0.16, 0.64, 2.56, 10.24, 40.96, 163.84, 655.36];
/// The largest batch has 64 pushes.
const BATCH_SIZE_BUCKETS: [f64; 7] = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0];

/// How a read ended on one replica.
#[derive(Debug, Clone, Copy)]
pub enum ReadTryLabel<'a> {
    /// The replica has served the read, or is streaming it.
    Started,
    /// The agent has shed the read.
    Overloaded,
    GitFailed,
    GitTimedOut,
    /// A debug rule kept the request from being sent.
    Injected,
    CallFailed(&'a CallError),
}

impl ReadTryLabel<'_> {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Started => "started",
            Self::Overloaded => "overloaded",
            Self::GitFailed => "git-failed",
            Self::GitTimedOut => "git-timed-out",
            Self::Injected => "injected",
            Self::CallFailed(error) => error.metric_label(),
        }
    }
}

/// Whether a backup request was faster than the request that it raced.
#[derive(Debug, Clone, Copy)]
pub enum HedgeLabel {
    Won,
    Lost,
}

impl HedgeLabel {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Won => "won",
            Self::Lost => "lost",
        }
    }
}

trued_runtime::metrics! {
    /// How the replicas and their fileservers respond to one router's reads.
    pub struct ReplicaMetrics {
        #[metric("router_read_tries", "Read attempts on individual replicas by outcome")]
        tries: Counter[outcome],
        #[metric("router_read_hedges", "Backup requests for slow ref listings by outcome")]
        hedges: Counter[outcome],
        #[metric(
            "router_fileserver_demotions",
            "Times that a fileserver was moved last for reads, because other replicas answered first",
        )]
        demotions: Counter,
        #[metric(
            "router_fileservers_offline",
            "Fileservers that this router considers offline or on probation",
        )]
        offline: Gauge,
    }
}

impl ReplicaMetrics {
    pub fn count_read_attempt(&self, outcome: ReadTryLabel<'_>) {
        self.tries.with([outcome.as_str()]).inc();
    }

    pub fn count_hedge(&self, outcome: HedgeLabel) {
        self.hedges.with([outcome.as_str()]).inc();
    }

    pub fn count_demotion(&self) {
        self.demotions.inc();
    }

    pub fn set_offline_count(&self, count: usize) {
        self.offline.set(gauge_value(count));
    }
}

/// How the upload of a pack to one replica ended.
#[derive(Debug, Clone, Copy)]
pub enum UploadLabel<'a> {
    Ready,
    /// The push did not wait any longer for the replica.
    Late,
    CallFailed(&'a CallError),
}

impl UploadLabel<'_> {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Late => "late",
            Self::CallFailed(error) => error.metric_label(),
        }
    }
}

/// What became of one replica's vote.
#[derive(Debug, Clone, Copy)]
pub enum VoteLabel {
    Counted,
    /// The replica does not have the authoritative checksum.
    Diverged,
    /// The replica did not respond.
    Lost,
}

impl VoteLabel {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Counted => "counted",
            Self::Diverged => "diverged",
            Self::Lost => "lost",
        }
    }
}

trued_runtime::metrics! {
    struct PushSeries {
        #[metric(
            "pushes",
            "Pushes: committed, refused (client error), unavailable, overloaded, aborted (no \
             quorum) or unknown",
        )]
        completed: Counter[outcome],
        #[metric("push_tries", "Pack uploads to individual replicas by outcome")]
        uploads: Counter[outcome],
        #[metric("push_votes", "Replica votes on pushes: counted, diverged or lost")]
        votes: Counter[vote],
        #[metric(
            "push_quorum_misses",
            "Pushes that missed the quorum during upload, vote or commit",
        )]
        quorum_missed: Counter,
        #[metric("push_bytes", "Bytes of pushed packs")]
        bytes: Counter,
        #[metric(
            "push_duration_seconds",
            "Push duration from the first byte to the status report",
            buckets = PUSH_DURATION_BUCKETS,
        )]
        duration: Histogram,
        #[metric(
            "push_batch_size",
            "Pushes that share one vote and one commit",
            buckets = BATCH_SIZE_BUCKETS,
        )]
        batch_size: Histogram,
    }
}

#[derive(Debug, Clone, Default)]
pub struct PushMetrics {
    series: PushSeries,
    /// Feeds health and the web UI's charts, which need no Prometheus. Reads share it.
    pub tally: RequestTally,
}

impl MetricSet for PushMetrics {
    fn add_to(&self, registry: &Registry) {
        self.series.add_to(registry);
    }
}

impl PushMetrics {
    pub fn batch_opened(&self, pushes: usize) {
        self.series.batch_size.observe(f64::from(u32::try_from(pushes).unwrap_or(u32::MAX)));
    }

    pub fn completed(
        &self,
        outcome: RequestOutcome,
        circumstances: Circumstances<'_>,
        pack_size: ByteSize,
        elapsed: Duration,
    ) {
        self.series.completed.with([outcome.as_str()]).inc();
        self.tally.count(RequestKind::Push, outcome, circumstances);
        self.series.bytes.inc_by(pack_size.as_u64());
        self.series.duration.observe(elapsed.as_secs_f64());
        if outcome == RequestOutcome::Committed {
            self.tally.add_latency(RequestKind::Push, elapsed);
        }
    }

    /// Counts a push that was rejected before it started, and therefore has no duration.
    pub fn rejected_early(&self, outcome: RequestOutcome, circumstances: Circumstances<'_>) {
        self.series.completed.with([outcome.as_str()]).inc();
        self.tally.count(RequestKind::Push, outcome, circumstances);
    }

    /// Counts a pack upload to one replica.
    pub fn uploaded(&self, outcome: UploadLabel<'_>) {
        self.series.uploads.with([outcome.as_str()]).inc();
    }

    pub fn count_votes(&self, vote: VoteLabel, count: usize) {
        self.series.votes.with([vote.as_str()]).inc_by(count as u64);
    }

    pub fn quorum_missed(&self) {
        self.series.quorum_missed.inc();
    }
}
