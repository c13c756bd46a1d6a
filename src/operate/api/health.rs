//! Liveness, readiness, fleet health and metrics endpoints for probes and scrapers.

use super::error::ApiError;
use super::state::ApiState;
use axum::extract::{RawQuery, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use std::fmt::Write as _;
use trued_api_types::{FleetStatus, HealthLevel};
use trued_db::engine::schema::SchemaState;
use trued_runtime::telemetry::metrics::classic;

/// Liveness probe. Always succeeds.
pub async fn livez() -> &'static str {
    "ok\n"
}

/// Readiness probe.
pub async fn readyz(State(api): State<ApiState>) -> Result<&'static str, ApiError> {
    if api.shutdown_requested.is_cancelled() {
        return Err(ApiError::unavailable("the process is shutting down"));
    }
    if let Some(error) = api.admin.db.health().problem() {
        return Err(ApiError::unavailable(error));
    }
    match api.admin.db.schema().await? {
        SchemaState::Current | SchemaState::Ahead { .. } => Ok("ok\n"),
        SchemaState::Behind(count) => {
            let migrations = if count == 1 { "migration is" } else { "migrations are" };
            Err(ApiError::unavailable(format!("{count} {migrations} pending")))
        }
        SchemaState::Incompatible { found, known } => Err(ApiError::unavailable(format!(
            "the schema is at version {found}, but this binary supports {known}"
        ))),
    }
}

/// Fleet health: 503 if data is at risk, otherwise 200. `?verbose` adds one line per code.
pub async fn healthz(
    State(api): State<ApiState>,
    RawQuery(query): RawQuery,
) -> Result<Response, ApiError> {
    let FleetStatus { health, .. } = trued_admin::monitoring::status::read(&api.admin).await?;
    let is_at_risk = health.level == HealthLevel::Error;
    let status = if is_at_risk { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };

    let query = query.unwrap_or_default();
    let is_verbose = query.split('&').any(|pair| pair.starts_with("verbose"));
    let mut text = format!("{}\n", health.level);
    if is_verbose {
        for raised in health.details {
            let _ = writeln!(text, "{}: {} ({})", raised.code, raised.message, raised.hint);
        }
        for mute in health.muted {
            let _ = writeln!(text, "{}: muted by {}: {}", mute.code, mute.by, mute.reason);
        }
    }
    Ok((status, text).into_response())
}

/// Returns all metrics in the OpenMetrics format if requested, otherwise in the Prometheus text
/// format.
pub async fn metrics(
    State(api): State<ApiState>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    Ok(metrics_response(&headers, api.sampler.text(&api.admin).await?))
}

/// Encodes metrics in the format selected by the `Accept` header.
pub fn metrics_response(headers: &HeaderMap, text: String) -> Response {
    let accept =
        headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if classic::accepts_openmetrics(accept) {
        return ([(header::CONTENT_TYPE, classic::OPENMETRICS_CONTENT_TYPE)], text).into_response();
    }
    ([(header::CONTENT_TYPE, classic::CLASSIC_CONTENT_TYPE)], classic::to_classic(&text))
        .into_response()
}
