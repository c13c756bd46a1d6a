//! Metrics of a router's reads, routes and SSH server. `trued_replication::metrics` has those of
//! pushes and of individual replicas.

use std::time::Duration;

use trued_model::request_counts::{RequestKind, RequestOutcome};
use trued_replication::request_tally::{Circumstances, RequestTally};
use trued_runtime::telemetry::metrics::{MetricSet, Registry};

/// In seconds. An advertisement takes milliseconds and a failover takes seconds.
const FIRST_BYTE_BUCKETS: [f64; 11] =
    [0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 2.5, 5.0, 15.0];

trued_runtime::metrics! {
    struct RouterSeries {
        #[metric(
            "router_reads",
            "Reads: served, refused (client error), unavailable, overloaded, broken or abandoned",
        )]
        reads: Counter[outcome],
        #[metric(
            "router_read_failovers",
            "Reads served by another replica after the first one failed",
        )]
        failovers: Counter,
        #[metric("router_read_relays", "Requests for a mirror that were relayed to its upstream")]
        relays: Counter,
        #[metric("router_read_bytes", "Bytes sent to clients for reads")]
        bytes: Counter,
        #[metric(
            "router_read_first_byte_seconds",
            "Time from a request to the first byte of its response",
            buckets = FIRST_BYTE_BUCKETS,
        )]
        first_byte: Histogram,
        #[metric("router_reads_running", "Reads in progress")]
        running: Gauge,
        #[metric(
            "router_route_cache_stale",
            "1 while reads use cached routes because the database is down",
        )]
        database_down: Gauge,
        #[metric("router_route_lookups", "Lookups of a repository's route by source")]
        route_lookups: Counter[source],
    }
}

#[derive(Debug, Clone, Default)]
pub struct RouterMetrics {
    series: RouterSeries,
    /// Feeds health and the web UI's charts, which need no Prometheus.
    pub tally: RequestTally,
}

impl MetricSet for RouterMetrics {
    fn add_to(&self, registry: &Registry) {
        self.series.add_to(registry);
    }
}

impl RouterMetrics {
    /// Counts the reads in the tally of the router's pushes.
    pub fn sharing(self, tally: RequestTally) -> Self {
        Self { tally, ..self }
    }

    pub fn count_read(&self, outcome: RequestOutcome, circumstances: Circumstances<'_>) {
        self.series.reads.with([outcome.as_str()]).inc();
        self.tally.count(RequestKind::Read, outcome, circumstances);
    }

    pub fn count_failover(&self) {
        self.series.failovers.inc();
    }

    pub fn count_relay(&self) {
        self.series.relays.inc();
    }

    pub fn count_bytes_sent(&self, count: usize) {
        self.series.bytes.inc_by(count as u64);
    }

    pub fn observe_first_byte(&self, after: Duration) {
        self.series.first_byte.observe(after.as_secs_f64());
        self.tally.add_latency(RequestKind::Read, after);
    }

    pub fn adjust_running_reads(&self, change: i64) {
        self.series.running.inc_by(change);
    }

    /// The source is `memory`, `redis` or `sql`.
    pub fn count_route_lookup(&self, source: &'static str) {
        self.series.route_lookups.with([source]).inc();
    }

    pub fn set_database_down(&self, is_down: bool) {
        self.series.database_down.set(i64::from(is_down));
    }
}

trued_runtime::metrics! {
    /// Reads and pushes over SSH are counted with those over HTTP, not here.
    pub struct SshMetrics {
        #[metric("router_ssh_connections", "Open SSH connections")]
        connections: Gauge,
        #[metric("router_ssh_logins", "SSH logins: key, certificate, anonymous or failed")]
        logins: Counter[outcome],
        #[metric("router_ssh_commands", "SSH commands: succeeded, failed or refused")]
        commands: Counter[outcome],
    }
}

impl SshMetrics {
    pub fn adjust_connections(&self, change: i64) {
        self.connections.inc_by(change);
    }

    /// Counts a connection that authenticated, or that closed before it did.
    pub fn count_login(&self, outcome: &'static str) {
        self.logins.with([outcome]).inc();
    }

    /// Counts a completed or refused command.
    pub fn count_command(&self, outcome: &'static str) {
        self.commands.with([outcome]).inc();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn router_metrics_are_exported() {
        let registry = Registry::default();
        let router: RouterMetrics = registry.register();
        router.count_read(RequestOutcome::Served, Circumstances::default());
        router.count_bytes_sent(10);
        router.adjust_running_reads(1);
        router.observe_first_byte(Duration::from_millis(3));
        let text = registry.text();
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
