//! The `/livez`, `/readyz` and `/metrics` endpoints that every component serves on its
//! `metrics_listen` address. They have no authentication, change nothing and name no repository.

use super::health;
use super::state::ApiState;
use axum::Router;
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse as _;
use axum::routing::get;
use std::sync::Arc;
use tokio::net::TcpListener;
use trued_admin::monitoring::metrics::DependencyMetrics;
use trued_db::Database;
use trued_notify::{SendBuffer, TransportStatus};
use trued_runtime::listener::{self, ListenerSettings, Transport};
use trued_runtime::shutdown::Shutdown;
use trued_runtime::telemetry::metrics::Registry;

/// The readiness and metrics of a component that does not serve the API. Neither method may block.
pub trait Probe: Send + Sync + 'static {
    /// Returns why the component cannot work, or `None` if it is ready.
    fn problem(&self) -> Option<String>;

    /// Returns the metrics as OpenMetrics text.
    fn metrics(&self) -> String;
}

/// The [`Probe`] of a worker or router, which is ready if the database is usable.
pub struct ProbeState {
    pub db: Database,
    /// Notification send buffer, if configured.
    pub send_buffer: Option<SendBuffer>,
    pub registry: Registry,
    /// Must be registered in `registry`. Each scrape updates it.
    pub dependencies: DependencyMetrics,
    /// Decides readiness while the database is unavailable. If `None`, the component is then not
    /// ready.
    pub degraded_check: Option<Arc<ReadinessCheck>>,
}

/// Returns why the component cannot work, or `None` if it can.
pub type ReadinessCheck = dyn Fn() -> Option<String> + Send + Sync;

impl Probe for ProbeState {
    fn problem(&self) -> Option<String> {
        let error = self.db.health().problem();
        match &self.degraded_check {
            Some(check) if error.is_some() => check(),
            _ => error,
        }
    }

    fn metrics(&self) -> String {
        let db_health = self.db.health();
        self.dependencies
            .set_database_status(db_health.problem().is_none(), self.db.backpressure().latency);
        if let Some(send_buffer) = &self.send_buffer {
            let is_down = matches!(send_buffer.transport_status(), TransportStatus::Down { .. });
            self.dependencies.set_redis_up(!is_down);
        }
        self.registry.text()
    }
}

/// Serves the endpoints until shutdown. `/readyz` fails as soon as shutdown is requested.
pub async fn serve(socket: TcpListener, probe: impl Probe, tasks: Shutdown) {
    let probe = Arc::new(probe);
    let draining = tasks.draining();
    let source = Arc::clone(&probe);
    let metrics = move |headers: HeaderMap| {
        std::future::ready(health::metrics_response(&headers, source.metrics()))
    };
    let readyz = move || {
        let problem = if draining.is_cancelled() {
            Some("the process is shutting down".to_owned())
        } else {
            probe.problem()
        };
        std::future::ready(match problem {
            Some(cause) => (StatusCode::SERVICE_UNAVAILABLE, format!("{cause}\n")).into_response(),
            None => "ok\n".into_response(),
        })
    };

    let routes = Router::new().route("/readyz", get(readyz)).route("/metrics", get(metrics));
    serve_routes(socket, routes, tasks).await;
}

/// Serves a controller's endpoints, and no other part of the API, until shutdown.
pub async fn serve_controller(socket: TcpListener, api: ApiState, tasks: Shutdown) {
    let routes = Router::new()
        .route("/readyz", get(health::readyz))
        .route("/metrics", get(health::metrics))
        .with_state(api);
    serve_routes(socket, routes, tasks).await;
}

async fn serve_routes(socket: TcpListener, routes: Router, tasks: Shutdown) {
    let routes = routes.route("/livez", get(health::livez));
    listener::serve(socket, Transport::Plain, ListenerSettings::default(), routes, tasks).await;
}
