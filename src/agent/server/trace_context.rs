//! Trace propagation for incoming requests.

use trued_runtime::telemetry::traces::{self, TraceParent};
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use tracing::Instrument as _;

/// Runs the request in a span of the caller's trace, if the request has a trace header.
pub(super) async fn propagate(request: Request, next: Next) -> Response {
    let header = request.headers().get(traces::HEADER).and_then(|header| header.to_str().ok());
    let Some(caller) = header.and_then(TraceParent::parse) else { return next.run(request).await };
    let span = tracing::info_span!(
        "agent.request", method = %request.method(), path = request.uri().path(),
        trace_id = tracing::field::Empty,
    );
    traces::continues(&span, caller);
    next.run(request).instrument(span).await
}
