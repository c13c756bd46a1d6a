//! No-op implementation for builds without the `otlp` feature.

use super::{Place, Sender};
use trued_model::finding::Finding;
use trued_model::id::AttemptId;
use tracing::Span;

/// Reports that trace export is unavailable.
///
/// # Errors
/// Always fails.
pub fn layer(_: &str, _: &str) -> anyhow::Result<Sender> {
    anyhow::bail!("this binary was built without tracing support")
}

/// Returns the current exported span, which is always `None`.
#[must_use]
pub const fn here() -> Option<Place> {
    None
}

/// Would set a span's remote parent.
pub const fn continues(_: &Span, _: Place) {}

/// Would emit the root span of an attempt's trace.
pub const fn begins(_: &str, _: AttemptId, _: &Finding) {}

/// Would mark the current span as failed.
pub const fn failed(_: &str) {}

/// Would export the remaining spans.
pub const fn flush() {}
