//! Metrics of a worker. The counts of attempts come from the database, through `admin`.

use std::time::Duration;

use trued_runtime::telemetry::traces;

/// In seconds, ranging from a checksum to copying a terabyte repository.
const ATTEMPT_BUCKETS: [f64; 9] = [0.1, 0.5, 2.0, 10.0, 30.0, 120.0, 600.0, 3_600.0, 21_600.0];

trued_runtime::metrics! {
    pub struct WorkerMetrics {
        #[metric(
            "attempt_duration_seconds",
            "Duration of successful attempts",
            buckets = ATTEMPT_BUCKETS,
        )]
        durations: ExemplarHistogram[repair],
    }
}

impl WorkerMetrics {
    /// Call this inside the attempt's span. The exemplar has the attempt ID and, if the trace is
    /// sampled, the trace ID, so that a chart links to a slow attempt.
    pub fn succeeded(&self, repair: &str, attempt: i64, elapsed: Duration) {
        let trace = traces::current()
            .filter(|context| context.sampled)
            .map(|context| ("trace_id", context.trace_id()));
        let exemplar = [("attempt", attempt.to_string())].into_iter().chain(trace).collect();
        self.durations.with([repair]).observe(elapsed.as_secs_f64(), Some(exemplar), None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_runtime::telemetry::metrics::Registry;

    #[test]
    fn attempt_id_is_exported_as_exemplar() {
        let registry = Registry::default();
        registry.register::<WorkerMetrics>().succeeded("resync", 815, Duration::from_secs(7));
        let text = registry.text();
        let line = "trued_attempt_duration_seconds_bucket{le=\"10.0\",repair=\"resync\"} 1 # \
                    {attempt=\"815\"} 7.0";
        assert!(text.contains(line), "{line} is not in\n{text}");
    }
}
