//! Answers the HTTP requests of a process that has not finished starting. It has no keys and no
//! database yet, so it authenticates nobody and serves nothing but probes.

use super::error::ApiError;
use super::health;
use axum::Router;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::IntoResponse as _;
use axum::routing::get;
use tokio::sync::watch;
use trued_admin::monitoring::metrics::DependencyMetrics;
use trued_runtime::process_metrics;

/// Makes the client's next request use a new connection, which the started process may accept.
const RETRY_HEADERS: [(header::HeaderName, &str); 2] =
    [(header::RETRY_AFTER, "5"), (header::CONNECTION, "close")];

/// Returns the routes for the API's address. `reason` says what the process is waiting for.
pub fn api_routes(reason: watch::Receiver<String>) -> Router {
    let unavailable = move || {
        let error = ApiError::unavailable(reason.borrow().clone());
        std::future::ready((RETRY_HEADERS, error).into_response())
    };
    Router::new().route("/livez", get(health::livez)).fallback(unavailable)
}

/// Returns the routes for a `metrics_listen` address.
pub fn probe_routes(reason: watch::Receiver<String>) -> Router {
    let readyz = move || {
        let text = format!("{}\n", *reason.borrow());
        std::future::ready((StatusCode::SERVICE_UNAVAILABLE, RETRY_HEADERS, text))
    };
    let metrics = |headers: HeaderMap| {
        let registry = process_metrics::registry();
        registry.register::<DependencyMetrics>().set_database_status(false, None);
        std::future::ready(health::metrics_response(&headers, registry.text()))
    };
    Router::new()
        .route("/livez", get(health::livez))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
}

/// Returns the routes for a router's Git address. Its clients are not told the database's address.
pub fn git_routes() -> Router {
    const MESSAGE: &str = "the server is starting and waits for its database; try again later\n";
    let unavailable =
        || std::future::ready((StatusCode::SERVICE_UNAVAILABLE, RETRY_HEADERS, MESSAGE));
    Router::new().fallback(unavailable)
}
