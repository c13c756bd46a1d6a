//! The HTTP API, the health and metrics endpoints, and the web UI.
//!
//! Handlers extract their arguments and call [`trued_admin`], which contains the rules. The
//! [`auth`] middleware authenticates and authorizes each request before its handler runs.

pub mod auth;
pub mod error;
pub mod handler_schema;
mod handlers;
pub mod health;
pub mod join;
pub mod listen;
pub mod openapi;
pub mod probes;
mod retry;
pub mod routes;
pub mod starting;
pub mod state;
pub mod ui;
pub mod v1;

pub use listen::{ListenError, bind_anywhere, serve};
pub use state::ApiState;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::middleware::{from_fn, from_fn_with_state, map_response};
use axum::routing::{get, post};

/// Maximum request body size in bytes. Fits a goal file or the receipts of a few hundred agents.
const MAX_BODY_BYTES: usize = 1 << 20;

/// Builds the router with all routes and middleware.
pub fn router(api: ApiState) -> Router {
    let v1 = v1::routes()
        .router()
        .fallback(error::path_not_found)
        .layer(map_response(error::normalize_rejection));
    Router::new()
        .route("/livez", get(health::livez))
        .route("/readyz", get(health::readyz))
        .route("/healthz", get(health::healthz))
        .route("/metrics", get(health::metrics))
        .route("/login", post(auth::log_in))
        .route("/logout", post(auth::log_out))
        .route("/api/openapi.json", get(openapi::show))
        .nest("/api/v1", v1)
        .merge(ui::routes())
        .fallback(error::path_not_found)
        .layer(from_fn_with_state(api.clone(), auth::authenticate))
        .layer(from_fn(auth::log_denials))
        .layer(from_fn(retry::retry_reads))
        .layer(from_fn(ui::security_headers::apply))
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .with_state(api)
}

#[cfg(test)]
mod tests;
