//! Liveness, readiness and metrics endpoints for components that do not serve the API.

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use trued_db::Database;
use trued_queue::{Outbox, TransportStatus};
use trued_runtime::listener::{self, ListenerSettings, Transport};
use trued_runtime::shutdown::Shutdown;
use trued_runtime::telemetry::metrics::Metrics;

/// State of the probe endpoints.
#[derive(Clone)]
pub struct ProbeState {
    /// The fleet database.
    pub db: Database,
    /// Notification outbox, if configured.
    pub outbox: Option<Outbox>,
    /// Cancelled when shutdown is requested, while requests are still served.
    pub shutdown_requested: CancellationToken,
    /// The component's metrics.
    pub metrics: Arc<Metrics>,
    /// Decides readiness while the database is unavailable. If `None`, the component is then not
    /// ready.
    pub degraded_check: Option<Arc<ReadinessCheck>>,
}

/// Returns why the component cannot work, or `None` if it can.
pub type ReadinessCheck = dyn Fn() -> Option<String> + Send + Sync;

/// Serves the endpoints until shutdown.
pub async fn serve(socket: TcpListener, state: ProbeState, tasks: Shutdown) {
    let router = Router::new()
        .route("/livez", get(super::health::livez))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .with_state(state);
    listener::serve(socket, Transport::Plain, ListenerSettings::default(), router, tasks).await;
}

/// Readiness probe. Succeeds if the database is usable and shutdown has not been requested.
async fn readyz(State(state): State<ProbeState>) -> Response {
    let error = state.db.health().problem();
    let error = match &state.degraded_check {
        Some(check) if error.is_some() => check(),
        _ => error,
    };
    let stopping =
        state.shutdown_requested.is_cancelled().then(|| "the process is shutting down".to_owned());
    match stopping.or(error) {
        Some(cause) => (StatusCode::SERVICE_UNAVAILABLE, format!("{cause}\n")).into_response(),
        None => "ok\n".into_response(),
    }
}

async fn metrics(State(state): State<ProbeState>, headers: HeaderMap) -> Response {
    let db_health = state.db.health();
    state.metrics.set_database_status(db_health.problem().is_none(), db_health.round_trip);
    if let Some(outbox) = &state.outbox {
        state
            .metrics
            .set_redis_up(!matches!(outbox.transport_status(), TransportStatus::Down { .. }));
    }
    super::health::metrics_response(&headers, state.metrics.text().unwrap_or_default())
}
