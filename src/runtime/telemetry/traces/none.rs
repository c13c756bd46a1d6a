//! No-op implementation for builds without the `otlp` feature.

use super::{ExportLayer, TraceParent};
use crate::http::TrustedRoots;
use tracing::Span;
use trued_model::finding::Finding;
use trued_model::id::AttemptId;

/// Reports that trace export is unavailable.
///
/// # Errors
/// Always fails.
pub fn layer(_: &str, _: &TrustedRoots, _: &str) -> anyhow::Result<ExportLayer> {
    anyhow::bail!("this binary was built without tracing support")
}

/// Returns the current exported span, which is always `None`.
#[must_use]
pub const fn current() -> Option<TraceParent> {
    None
}

/// Does nothing. With `otlp`, sets the remote parent of a span.
pub const fn set_parent(_: &Span, _: TraceParent) {}

/// Does nothing. With `otlp`, emits the root span of an attempt's trace.
pub const fn emit_attempt_root(_: &str, _: AttemptId, _: &Finding) {}

/// Does nothing. With `otlp`, marks the current span as failed.
pub const fn mark_failed(_: &str) {}

/// Does nothing. With `otlp`, exports the remaining spans.
pub const fn flush() {}
