//! The registry behind `/metrics`. Each subsystem declares its own metrics with
//! [`metrics!`](crate::metrics).
//!
//! Labels have bounded cardinality and never name a repository or a client.

pub mod classic;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::exemplar::HistogramWithExemplars;
use prometheus_client::metrics::{MetricType, TypedMetric, family};
use prometheus_client::registry::{self, Metric};

pub use prometheus_client::metrics::counter::Counter;
pub use prometheus_client::metrics::gauge::Gauge;
pub use prometheus_client::metrics::histogram::Histogram;

pub type FloatGauge = Gauge<f64, AtomicU64>;

/// A histogram whose buckets each keep the labels of their latest observation.
pub type ExemplarHistogram = HistogramWithExemplars<Vec<(&'static str, String)>>;

/// Declares a struct that implements [`MetricSet`], with one field for each metric.
///
/// ```text
/// metrics! {
///     pub struct CacheMetrics {
///         #[metric("cache_lookups", "Lookups by outcome")]
///         lookups: Counter[outcome],
///         #[metric("cache_fill_seconds", "Time to fill an entry", buckets = [0.1, 1.0])]
///         fills: Histogram,
///     }
/// }
/// ```
///
/// A field's type is one of this module's, and label names in brackets make it a [`Family`]. The
/// exposition adds `trued_` to each name, and `_total` to that of a counter.
#[macro_export]
macro_rules! metrics {
    (
        $(#[$attribute:meta])*
        $visibility:vis struct $set:ident {
            $(
                #[metric($name:literal, $help:literal $(, buckets = $buckets:expr)? $(,)?)]
                $field:ident: $kind:ident $([$($label:ident),*])?,
            )*
        }
    ) => {
        $(#[$attribute])*
        #[derive(Debug, Clone)]
        $visibility struct $set {
            $($field: $crate::metrics!(@type $kind $([$($label),*])?),)*
        }

        impl Default for $set {
            fn default() -> Self {
                Self {
                    $($field: $crate::metrics!(@new $kind ($($buckets)?) $([$($label),*])?),)*
                }
            }
        }

        impl $crate::telemetry::metrics::MetricSet for $set {
            fn add_to(&self, registry: &$crate::telemetry::metrics::Registry) {
                $(registry.add_metric($name, $help, self.$field.clone());)*
            }
        }
    };

    (@type $kind:ident) => { $crate::telemetry::metrics::$kind };
    (@type $kind:ident [$($label:ident),*]) => {
        $crate::telemetry::metrics::Family<
            $crate::telemetry::metrics::$kind,
            { <[&str]>::len(&[$(stringify!($label)),*]) },
        >
    };

    (@new $kind:ident ()) => { <$crate::telemetry::metrics::$kind>::default() };
    (@new $kind:ident ($buckets:expr)) => {
        <$crate::telemetry::metrics::$kind>::new(IntoIterator::into_iter($buckets))
    };
    (@new $kind:ident $buckets:tt [$($label:ident),*]) => {
        $crate::telemetry::metrics::Family::new(
            [$(stringify!($label)),*],
            || $crate::metrics!(@new $kind $buckets),
        )
    };
}

/// The metrics of one subsystem. Clones share their values, and no registry exports the default.
pub trait MetricSet: Default {
    fn add_to(&self, registry: &Registry);
}

/// The metrics that one process exports. Clones share the registry.
#[derive(Debug, Clone)]
pub struct Registry(Arc<Mutex<registry::Registry>>);

impl Default for Registry {
    /// Starts empty. A process starts with [`crate::process_metrics::registry`] instead.
    fn default() -> Self {
        Self(Arc::new(Mutex::new(registry::Registry::with_prefix("trued"))))
    }
}

impl Registry {
    /// Creates a set of metrics and exports it. A second set of one type would repeat its names.
    pub fn register<S: MetricSet>(&self) -> S {
        let set = S::default();
        set.add_to(self);
        set
    }

    /// Exports one metric of a [`MetricSet`].
    pub fn add_metric(&self, name: &str, help: &str, metric: impl Metric) {
        self.0.lock().register(name, help, metric);
    }

    /// Exports metrics whose values are computed during each scrape.
    pub fn add_collector(&self, collector: Box<dyn Collector>) {
        self.0.lock().register_collector(collector);
    }

    /// Encodes all metrics as OpenMetrics text.
    pub fn text(&self) -> String {
        let mut text = String::new();
        // Writing to a string cannot fail.
        let _ = encode(&mut text, &self.0.lock());
        text
    }
}

/// Pairs of label name and value.
type Labels = Vec<(&'static str, String)>;

/// A metric with one series for each combination of `N` label values. A series is absent until it
/// is first used, which is the purpose of a family without labels.
#[derive(Debug, Clone)]
pub struct Family<M, const N: usize> {
    label_names: [&'static str; N],
    series: family::Family<Labels, M>,
}

impl<M: Clone, const N: usize> Family<M, N> {
    pub fn new(label_names: [&'static str; N], new_series: fn() -> M) -> Self {
        Self { label_names, series: family::Family::new_with_constructor(new_series) }
    }

    /// Returns a series, creating it if necessary. `values` are in the order of the label names.
    pub fn with(&self, values: [&str; N]) -> M {
        self.series.get_or_create_owned(&self.labels(values))
    }

    pub fn remove(&self, values: [&str; N]) {
        self.series.remove(&self.labels(values));
    }

    pub fn clear(&self) {
        self.series.clear();
    }

    fn labels(&self, values: [&str; N]) -> Labels {
        self.label_names.into_iter().zip(values.map(str::to_owned)).collect()
    }
}

impl<M: EncodeMetric + TypedMetric, const N: usize> EncodeMetric for Family<M, N> {
    fn encode(&self, encoder: MetricEncoder) -> fmt::Result {
        self.series.encode(encoder)
    }

    fn metric_type(&self) -> MetricType {
        M::TYPE
    }

    fn is_empty(&self) -> bool {
        self.series.is_empty()
    }
}

/// Converts a count or size to the value of a [`Gauge`], saturating.
pub fn gauge_value(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    crate::metrics! {
        struct TestMetrics {
            #[metric("lookups", "Lookups by source and outcome")]
            lookups: Counter[source, outcome],
            #[metric("fill_seconds", "Time to fill", buckets = [0.5, 2.0])]
            fills: Histogram[source],
            #[metric("entries", "Entries")]
            entries: Gauge,
            #[metric("connected", "1 while connected")]
            connected: Gauge[],
        }
    }

    #[test]
    fn declared_metrics_are_exported() {
        let registry = Registry::default();
        let metrics: TestMetrics = registry.register();
        metrics.lookups.with(["disk", "hit"]).inc_by(2);
        metrics.fills.with(["disk"]).observe(1.0);
        metrics.entries.set(3);
        let text = registry.text();
        for line in [
            "# HELP trued_lookups Lookups by source and outcome.",
            "trued_lookups_total{source=\"disk\",outcome=\"hit\"} 2",
            "trued_fill_seconds_bucket{le=\"2.0\",source=\"disk\"} 1",
            "trued_entries 3",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
    }

    #[test]
    fn series_is_absent_until_used_and_after_removal() {
        let registry = Registry::default();
        let metrics: TestMetrics = registry.register();
        assert!(!registry.text().contains("trued_connected"));
        metrics.connected.with([]).set(1);
        assert!(registry.text().contains("\ntrued_connected 1\n"));
        metrics.connected.remove([]);
        assert!(!registry.text().contains("trued_connected"));
    }
}
