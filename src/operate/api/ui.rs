//! The web UI.
//!
//! Pages and forms call admin operations as the logged-in user, so the UI has no SQL and no
//! features that the CLI could not have. All assets are embedded in the binary, and every page
//! works without JavaScript. Untrusted text (names, reasons, Git output) is truncated by
//! [`filters`] and escaped by the templates.

mod attempts;
mod audit;
mod backlog;
mod bulk;
mod causes;
mod chart;
mod components;
mod editor;
mod events;
mod exceptions;
mod fileserver;
mod filters;
mod finding;
mod fleet;
mod goal;
mod help;
mod highlight;
mod layout;
mod login;
mod outcome;
mod overview;
mod policy;
mod problem;
mod repositories;
mod revisions;
mod search;
pub mod security_headers;
mod traffic;
pub mod typed_form;

use super::state::ApiState;
use super::{assets, auth};
use axum::Router;
use axum::middleware::from_fn_with_state;
use axum::routing::{get, post};
use trued_model::operator::OperatorRole;

/// Returns the routes of all pages and form actions.
pub fn routes() -> Router<ApiState> {
    let read_routes = Router::new()
        .route("/", get(overview::show))
        .route("/traffic", get(traffic::show))
        .route("/fileservers", get(fleet::list))
        .route("/fileservers/{name}", get(fileserver::show))
        .route("/goals", get(goal::list))
        .route("/goals/{name}", get(goal::show))
        .route("/goals/{name}/explain", get(goal::explain))
        .route("/editor", get(editor::show))
        .route("/editor/download", post(editor::download))
        .route("/revisions", get(revisions::list))
        .route("/revisions/{number}", get(revisions::show))
        .route("/backlog", get(backlog::list))
        .route("/backlog/{id}", get(finding::show))
        .route("/repositories", get(repositories::list))
        .route("/repositories/{name}", get(repositories::show))
        .route("/search", get(search::show))
        .route("/policy", get(policy::show))
        .route("/events", get(events::list))
        .route("/audit", get(audit::list))
        .route("/help", get(help::index))
        .route("/help/{*page}", get(help::show))
        .route("/login", get(login::show))
        .route(assets::STYLE, get(assets::style))
        .route(assets::SCRIPT, get(assets::script))
        .route(assets::EDITOR_SCRIPT, get(assets::editor_script))
        .route(assets::ICON, get(assets::icon));
    let action_routes = Router::new()
        .route("/fileservers/{name}/intent", post(fileserver::set_intent))
        .route("/goals/{name}/pause", post(goal::pause))
        .route("/exceptions/end", post(exceptions::end))
        .route("/goals/{name}/approve", post(goal::approve))
        .route("/goals/{name}/evaluate", post(goal::evaluate))
        .route("/backlog/bulk", post(bulk::submit))
        .route("/policy", post(policy::set))
        .route_layer(from_fn_with_state(OperatorRole::Operator, auth::require_role));
    let plan_routes = Router::new()
        .route("/editor", post(editor::plan))
        .route_layer(from_fn_with_state(OperatorRole::Planner, auth::require_role));
    read_routes.merge(plan_routes).merge(action_routes)
}
