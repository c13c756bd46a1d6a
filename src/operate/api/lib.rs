//! The HTTP API, the health and metrics endpoints, and the web UI.
//!
//! [`trued_api_types`] declares the operations of the API, and the functions of [`trued_admin`]
//! handle them. The [`auth`] middleware authenticates and authorizes each request first.

mod assets;
pub mod auth;
mod dispatch;
mod endpoint;
pub mod error;
pub mod health;
pub mod join;
pub mod listen;
pub mod local_admin;
pub mod openapi;
pub mod probes;
mod retry;
pub mod settings;
pub mod starting;
pub mod state;
pub mod ui;

pub use listen::{ListenError, bind_anywhere, serve};
pub use state::ApiState;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::middleware::{from_fn, from_fn_with_state, map_response};
use axum::routing::{get, post};
use trued_api_types::operation::BASE_PATH;

/// Maximum request body size in bytes. Fits a goal file.
const MAX_BODY_BYTES: usize = 1 << 20;

/// Builds the router with all routes and middleware.
pub fn router(api: ApiState) -> Router {
    let v1 = endpoint::router(dispatch::endpoints())
        .fallback(error::path_not_found)
        .layer(map_response(error::normalize_rejection));

    // The last layer runs first. A retry therefore repeats authentication, which also uses the
    // database.
    Router::new()
        .route("/livez", get(health::livez))
        .route("/readyz", get(health::readyz))
        .route("/healthz", get(health::healthz))
        .route("/metrics", get(health::metrics))
        .route("/login", post(auth::session::log_in))
        .route("/logout", post(auth::session::log_out))
        .route("/api/openapi.json", get(openapi::show))
        .nest(BASE_PATH, v1)
        .merge(ui::routes())
        .fallback(error::path_not_found)
        .layer(from_fn_with_state(api.clone(), auth::authenticate))
        .layer(from_fn(auth::log_denials))
        .layer(from_fn(retry::retry_reads))
        .layer(from_fn(ui::typed_form::keep))
        .layer(from_fn(ui::security_headers::apply))
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .with_state(api)
}

#[cfg(test)]
mod tests;
