//! Controller metrics. All values except the gauges increase monotonically.

use std::sync::atomic::{AtomicU64, Ordering};
use trued_runtime::telemetry::metrics::loops::LoopMetrics;
use trued_runtime::telemetry::metrics::traffic::TrafficMetrics;

/// Counters and gauges of this process's controller.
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
    /// Duration of the last round, in milliseconds.
    pub round_ms: AtomicU64,
    /// Attempts admitted.
    pub admitted: AtomicU64,
    /// Attempts reclaimed from workers whose lease expired.
    pub lost: AtomicU64,
    /// Attempts cancelled because they are obsolete or their destination is unreachable.
    pub cancelled: AtomicU64,
    /// 1 if a circuit breaker currently blocks all repairs, otherwise 0.
    pub all_repairs_blocked: AtomicU64,
    /// Circuit breakers currently tripped.
    pub tripped_breakers: AtomicU64,
    /// Findings held by circuit breakers in dispatch rounds.
    pub held: AtomicU64,
    /// Heartbeats sent.
    pub heartbeats: AtomicU64,
    /// Heartbeats that failed or reported a problem.
    pub heartbeats_missed: AtomicU64,
    /// Violations found only by the background scan, plus counters that it corrected.
    pub drift: AtomicU64,
    /// History rows pruned.
    pub pruned: AtomicU64,
    /// Inventory comparisons.
    pub comparisons: AtomicU64,
    /// Durations of evaluations and dispatch rounds.
    pub loops: LoopMetrics,
    /// The agents' traffic according to their latest heartbeat responses.
    pub traffic: TrafficMetrics,
}

/// Adds to a counter.
pub(super) fn add(counter: &AtomicU64, amount: u64) {
    counter.fetch_add(amount, Ordering::Relaxed);
}

/// Sets a gauge.
pub(super) fn set(gauge: &AtomicU64, value: u64) {
    gauge.store(value, Ordering::Relaxed);
}
