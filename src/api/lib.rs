//! The HTTP API, the health and metrics endpoints, and the web UI.
//!
//! Handlers read from the database and write requested changes to it; they never call an agent.
//! Everything else (signing a grant, waking a controller, resolving a path on an agent) is injected
//! as [`ApiHooks`]. The [`auth`] middleware authenticates and authorizes each request before its
//! handler runs.

pub mod auth;
pub mod adopt;
mod retry;
mod backlog;
pub mod circuit_breakers;
pub mod health_checks;
pub mod compare;
pub mod handler_schema;
pub mod drains;
pub mod fileservers;
pub mod forecasts;
pub mod goals;
pub mod health;
pub mod imports;
pub mod limits;
pub mod listen;
pub mod mutes;
mod names;
pub mod openapi;
pub mod ui;
pub mod probes;
pub mod components;
pub mod history;
pub mod populate;
pub mod error;
pub mod refs;
pub mod removals;
pub mod repositories;
pub mod routes;
pub mod sampler;
pub mod types;
pub mod state;
pub mod status;
pub mod overrides;
pub mod maintenance_leases;
pub mod tokens;
pub mod dry_run;
pub mod v1;
pub mod why;
pub mod work;

pub use listen::{ListenError, bind, bind_anywhere, serve};
pub use state::{ApiState, ApiHooks, ConfiguredLimits};

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::middleware::{from_fn, from_fn_with_state, map_response};
use axum::routing::{get, post};

/// Maximum request body size in bytes. Fits a goal file or the receipts of a few hundred agents.
const MAX_BODY_BYTES: usize = 1 << 20;

/// Builds the router with all routes and middleware.
pub fn router(api: ApiState) -> Router {
    let v1 = v1::routes().router().fallback(error::path_not_found).layer(map_response(error::normalize_rejection));
    Router::new()
        .route("/livez", get(health::livez))
        .route("/readyz", get(health::readyz))
        .route("/healthz", get(health::healthz))
        .route("/metrics", get(health::metrics))
        .route("/login", post(auth::login::log_in))
        .route("/logout", post(auth::login::log_out))
        .route("/api/openapi.json", get(openapi::show))
        .nest("/api/v1", v1)
        .merge(ui::routes())
        .fallback(error::path_not_found)
        .layer(from_fn_with_state(api.clone(), auth::authenticate))
        .layer(from_fn(retry::retry_reads))
        .layer(from_fn(ui::security_headers::apply))
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .with_state(api)
}

#[cfg(test)]
mod tests;
