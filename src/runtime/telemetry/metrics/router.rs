//! Router metrics for reads. See [`PushMetrics`] for pushes. Label values are fixed and never name
//! a repository or client.

use super::PushMetrics;
use super::ssh::SshMetrics;
use super::{Metrics, OutcomeLabels, register};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use std::time::Duration;

/// Time-to-first-byte buckets in seconds. An advertisement takes milliseconds and a failover takes
/// seconds.
const FIRST_BYTE_BUCKETS: [f64; 11] =
    [0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 2.5, 5.0, 15.0];

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct SourceLabels {
    source: String,
}

/// Metrics of a router.
#[derive(Debug)]
pub struct RouterMetrics {
    reads: Family<OutcomeLabels, Counter>,
    attempts: Family<OutcomeLabels, Counter>,
    failovers: Counter,
    hedges: Family<OutcomeLabels, Counter>,
    demotions: Counter,
    bytes: Counter,
    first_byte: Histogram,
    running: Gauge,
    offline: Gauge,
    database_down: Gauge,
    route_lookups: Family<SourceLabels, Counter>,
    pushes: PushMetrics,
    ssh: SshMetrics,
}

impl RouterMetrics {
    fn new(registry: &mut Registry) -> Self {
        Self {
            reads: register("router_reads", "Completed reads by outcome", registry, <_>::default()),
            attempts: register(
                "router_read_tries",
                "Read attempts on individual replicas by outcome",
                registry,
                <_>::default(),
            ),
            failovers: register(
                "router_read_failovers",
                "Reads served by another replica after the first one failed",
                registry,
                <_>::default(),
            ),
            hedges: register(
                "router_read_hedges",
                "Backup requests for slow ref listings by outcome",
                registry,
                <_>::default(),
            ),
            demotions: register(
                "router_fileserver_demotions",
                "Times that a fileserver was demoted for losing to backup requests",
                registry,
                <_>::default(),
            ),
            bytes: register(
                "router_read_bytes",
                "Bytes sent to clients for reads",
                registry,
                <_>::default(),
            ),
            first_byte: register(
                "router_read_first_byte_seconds",
                "Time from a request to the first byte of its response",
                registry,
                Histogram::new(FIRST_BYTE_BUCKETS),
            ),
            running: register(
                "router_reads_running",
                "Reads in progress",
                registry,
                <_>::default(),
            ),
            offline: register(
                "router_fileservers_offline",
                "Fileservers that this router considers offline or on probation",
                registry,
                <_>::default(),
            ),
            database_down: register(
                "router_route_cache_stale",
                "1 while reads use cached routes because the database is down",
                registry,
                <_>::default(),
            ),
            route_lookups: register(
                "router_route_lookups",
                "Lookups of a repository's route by source",
                registry,
                <_>::default(),
            ),
            pushes: PushMetrics::new(registry),
            ssh: SshMetrics::new(registry),
        }
    }

    /// Returns the push metrics.
    #[must_use]
    pub fn pushes(&self) -> PushMetrics {
        self.pushes.clone()
    }

    /// Returns the SSH metrics.
    #[must_use]
    pub fn ssh(&self) -> SshMetrics {
        self.ssh.clone()
    }

    /// Counts a completed read.
    pub fn count_read(&self, outcome: &'static str) {
        self.reads.get_or_create(&OutcomeLabels { outcome: outcome.into() }).inc();
    }

    /// Counts a read attempt on one replica.
    pub fn count_read_attempt(&self, outcome: &'static str) {
        self.attempts.get_or_create(&OutcomeLabels { outcome: outcome.into() }).inc();
    }

    /// Counts a read that failed over to another replica.
    pub fn count_failover(&self) {
        self.failovers.inc();
    }

    /// Counts a backup request for a ref listing.
    pub fn count_hedge(&self, outcome: &'static str) {
        self.hedges.get_or_create(&OutcomeLabels { outcome: outcome.into() }).inc();
    }

    /// Counts the demotion of a fileserver that lost to backup requests.
    pub fn count_demotion(&self) {
        self.demotions.inc();
    }

    /// Counts bytes sent to clients.
    pub fn count_bytes_sent(&self, count: usize) {
        self.bytes.inc_by(count as u64);
    }

    /// Records the time to first byte.
    pub fn observe_first_byte(&self, after: Duration) {
        self.first_byte.observe(after.as_secs_f64());
    }

    /// Adjusts the number of reads in progress.
    pub fn adjust_running_reads(&self, change: i64) {
        self.running.inc_by(change);
    }

    /// Sets the number of fileservers that this router considers offline.
    pub fn set_offline_count(&self, count: usize) {
        self.offline.set(i64::try_from(count).unwrap_or(i64::MAX));
    }

    /// Counts a route lookup in `memory`, `redis` or `sql`.
    pub fn count_route_lookup(&self, source: &'static str) {
        self.route_lookups.get_or_create(&SourceLabels { source: source.into() }).inc();
    }

    /// Sets whether reads are served without the database.
    pub fn set_database_down(&self, is_down: bool) {
        self.database_down.set(i64::from(is_down));
    }
}

impl Metrics {
    /// Creates the metrics of a process that runs a router, and that router's metrics.
    #[must_use]
    pub fn with_router() -> (Self, RouterMetrics) {
        let mut metrics = Self::default();
        let router = RouterMetrics::new(&mut metrics.registry);
        (metrics, router)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn router_metrics_are_exported() {
        let (metrics, router) = Metrics::with_router();
        router.count_read("served");
        router.count_read_attempt("started");
        router.count_bytes_sent(10);
        router.adjust_running_reads(1);
        router.observe_first_byte(Duration::from_millis(3));
        let text = metrics.text().unwrap();
        for line in [
            "trued_router_reads_total{outcome=\"served\"} 1",
            "trued_router_read_bytes_total 10",
            "trued_router_reads_running 1",
            "trued_router_read_first_byte_seconds_bucket{le=\"0.005\"} 1",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
    }
}
