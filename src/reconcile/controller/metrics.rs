//! Controller metrics. All values except the gauges increase monotonically.

mod traffic;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use trued_runtime::telemetry::metrics::{MetricSet, Registry};

pub use traffic::TrafficMetrics;

/// In seconds. An evaluation takes from milliseconds on a small fleet up to its timeout.
const EVALUATION_BUCKETS: [f64; 9] = [0.005, 0.02, 0.1, 0.5, 2.0, 5.0, 10.0, 30.0, 120.0];
/// In seconds. By default, a round runs every second. It takes 20 to 100 ms with a deep backlog.
const DISPATCH_BUCKETS: [f64; 9] = [0.005, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 3.0, 10.0];

trued_runtime::metrics! {
    pub struct DurationMetrics {
        #[metric(
            "evaluation_duration_seconds",
            "Duration of goal evaluations",
            buckets = EVALUATION_BUCKETS,
        )]
        evaluations: Histogram[goal],
        #[metric(
            "dispatch_duration_seconds",
            "Duration of dispatch rounds",
            buckets = DISPATCH_BUCKETS,
        )]
        rounds: Histogram,
    }
}

impl DurationMetrics {
    /// Records an evaluation, regardless of its outcome.
    pub fn evaluated(&self, goal: &str, elapsed: Duration) {
        self.evaluations.with([goal]).observe(elapsed.as_secs_f64());
    }

    pub fn dispatched(&self, elapsed: Duration) {
        self.rounds.observe(elapsed.as_secs_f64());
    }
}

/// Metrics of this process's controller. Only `durations` and `traffic` are exported; tests and
/// benchmarks read the rest.
#[derive(Debug, Default)]
pub struct ControllerMetrics {
    /// Completed evaluations.
    pub evaluations: AtomicU64,
    /// Failed evaluations.
    pub evaluation_failures: AtomicU64,
    /// Scheduled evaluations skipped because the previous one was still running.
    pub evaluations_skipped: AtomicU64,
    /// Dispatch rounds.
    pub rounds: AtomicU64,
    /// Attempts created.
    pub enqueued: AtomicU64,
    /// Attempts reclaimed from workers whose lease expired.
    pub lost: AtomicU64,
    /// Attempts cancelled because they are obsolete or their destination is unreachable.
    pub cancelled: AtomicU64,
    /// 1 if a circuit breaker currently blocks all repairs, otherwise 0.
    pub all_repairs_blocked: AtomicU64,
    pub tripped_breakers: AtomicU64,
    /// Findings held by circuit breakers in dispatch rounds.
    pub held: AtomicU64,
    pub heartbeats: AtomicU64,
    /// Heartbeats that failed or reported a problem.
    pub heartbeats_missed: AtomicU64,
    /// Violations found only by the background scan, plus counters that it corrected.
    pub drift: AtomicU64,
    /// History rows deleted because of their age.
    pub expired: AtomicU64,
    /// Finished inventory comparisons, including failed ones.
    pub comparisons: AtomicU64,
    /// Durations of evaluations and dispatch rounds.
    pub durations: DurationMetrics,
    /// The agents' traffic according to their latest heartbeat responses.
    pub traffic: TrafficMetrics,
}

impl MetricSet for ControllerMetrics {
    fn add_to(&self, registry: &Registry) {
        self.durations.add_to(registry);
        self.traffic.add_to(registry);
    }
}

/// Adds to a counter.
pub(super) fn add(counter: &AtomicU64, amount: u64) {
    counter.fetch_add(amount, Ordering::Relaxed);
}

/// Sets a gauge.
pub(super) fn set(gauge: &AtomicU64, value: u64) {
    gauge.store(value, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_exported() {
        let registry = Registry::default();
        let metrics: ControllerMetrics = registry.register();
        metrics.durations.evaluated("replicas-match", Duration::from_millis(30));
        metrics.durations.dispatched(Duration::from_millis(30));
        let text = registry.text();
        for line in [
            "trued_evaluation_duration_seconds_bucket{le=\"0.1\",goal=\"replicas-match\"} 1",
            "trued_dispatch_duration_seconds_bucket{le=\"0.05\"} 1",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
    }
}
