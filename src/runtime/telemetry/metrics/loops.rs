//! Duration histograms for evaluations, dispatch rounds and attempts.

use super::{GoalLabels, Metrics, register};
use crate::telemetry::traces;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::exemplar::HistogramWithExemplars;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use std::time::Duration;

/// Buckets in seconds. An evaluation takes from milliseconds on a small fleet up to its timeout.
const EVALUATION_BUCKETS: [f64; 9] = [0.005, 0.02, 0.1, 0.5, 2.0, 5.0, 10.0, 30.0, 120.0];
/// Buckets in seconds. A round runs every second and takes 20 to 100 ms with a deep backlog.
const DISPATCH_BUCKETS: [f64; 9] = [0.005, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 3.0, 10.0];
/// Buckets in seconds, ranging from a checksum to copying a terabyte repository.
const ATTEMPT_BUCKETS: [f64; 9] = [0.1, 0.5, 2.0, 10.0, 30.0, 120.0, 600.0, 3_600.0, 21_600.0];

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RepairLabels {
    repair: String,
}

/// Histogram whose exemplars carry the attempt ID and, if sampled, the trace ID, so that a chart
/// links to a slow attempt.
type AttemptHistogram = HistogramWithExemplars<Vec<(&'static str, String)>>;

/// Loop durations of one process. Clones share the histograms.
#[derive(Debug, Clone)]
pub struct LoopMetrics {
    evaluations: Family<GoalLabels, Histogram, fn() -> Histogram>,
    rounds: Histogram,
    attempts: Family<RepairLabels, AttemptHistogram, fn() -> AttemptHistogram>,
}

impl Default for LoopMetrics {
    /// Creates unregistered histograms.
    fn default() -> Self {
        Self {
            evaluations: Family::new_with_constructor(|| Histogram::new(EVALUATION_BUCKETS)),
            rounds: Histogram::new(DISPATCH_BUCKETS),
            attempts: Family::new_with_constructor(|| {
                AttemptHistogram::new(ATTEMPT_BUCKETS.into_iter())
            }),
        }
    }
}

impl LoopMetrics {
    /// Records the duration of an evaluation, regardless of its outcome.
    pub fn evaluated(&self, goal: &str, elapsed: Duration) {
        self.evaluations
            .get_or_create(&GoalLabels { goal: goal.into() })
            .observe(elapsed.as_secs_f64());
    }

    /// Records the duration of a dispatch round.
    pub fn dispatched(&self, elapsed: Duration) {
        self.rounds.observe(elapsed.as_secs_f64());
    }

    /// Records the duration of a successful attempt. Call this inside the attempt's span.
    pub fn succeeded(&self, repair: &str, attempt: i64, elapsed: Duration) {
        let histogram = self.attempts.get_or_create(&RepairLabels { repair: repair.into() });
        let trace = traces::current()
            .filter(|context| context.sampled)
            .map(|context| ("trace_id", context.trace_id()));
        let exemplar = [("attempt", attempt.to_string())].into_iter().chain(trace).collect();
        histogram.observe(elapsed.as_secs_f64(), Some(exemplar), None);
    }
}

impl Metrics {
    /// Registers the loop histograms.
    #[must_use]
    pub fn with_loops(mut self, loops: &LoopMetrics) -> Self {
        let registry = &mut self.registry;
        register(
            "evaluation_duration_seconds",
            "Duration of goal evaluations",
            registry,
            loops.evaluations.clone(),
        );
        register(
            "dispatch_duration_seconds",
            "Duration of dispatch rounds",
            registry,
            loops.rounds.clone(),
        );
        register(
            "attempt_duration_seconds",
            "Duration of successful attempts",
            registry,
            loops.attempts.clone(),
        );
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempt_id_is_exported_as_exemplar() {
        let loops = LoopMetrics::default();
        let metrics = Metrics::default().with_loops(&loops);
        loops.succeeded("resync", 815, Duration::from_secs(7));
        loops.evaluated("replicas-match", Duration::from_millis(30));
        loops.dispatched(Duration::from_millis(30));
        let text = metrics.text().unwrap();
        for line in [
            "trued_attempt_duration_seconds_bucket{le=\"10.0\",repair=\"resync\"} 1 # \
             {attempt=\"815\"} 7.0",
            "trued_evaluation_duration_seconds_bucket{le=\"0.1\",goal=\"replicas-match\"} 1",
            "trued_dispatch_duration_seconds_bucket{le=\"0.05\"} 1",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
    }
}
