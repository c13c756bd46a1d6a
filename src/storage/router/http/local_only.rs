//! Protects a loopback router that allows anonymous access from web pages. Such a router relies on
//! being unreachable from other machines, but a local browser can reach it.

use super::{cors, responses};
use crate::RouterSettings;
use crate::web_origin::WebOrigin;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::{Method, Uri};
use axum::middleware::{self, Next};
use axum::response::Response;
use std::sync::Arc;
use tokio::net::TcpListener;
use trued_runtime::origin;

/// What the configuration allows besides loopback.
struct Allowed {
    public_url: Uri,
    origins: Vec<WebOrigin>,
}

/// Adds the `Host` and `Origin` checks if the router needs them.
pub(super) fn protect(routes: Router, settings: &RouterSettings, listener: &TcpListener) -> Router {
    let is_public =
        listener.local_addr().is_ok_and(|address| !address.ip().to_canonical().is_loopback());
    if is_public || settings.anonymous_access().is_none() {
        return routes;
    }
    let public_url = settings.url.parse::<Uri>().unwrap_or_default();
    let allowed = Allowed { public_url, origins: settings.cors_origins.clone() };
    routes.layer(middleware::from_fn_with_state(Arc::new(allowed), check))
}

async fn check(State(allowed): State<Arc<Allowed>>, request: Request, next: Next) -> Response {
    if !origin::has_local_host(&request, allowed.public_url.host()) {
        return responses::forbidden(
            "unknown Host: this router allows anonymous access on loopback, so use a loopback \
             name or set router.url to the URL of your proxy",
        );
    }
    if request.method() == Method::POST && cors::forbids_write(&request, &allowed.origins) {
        return responses::forbidden("cross-site request rejected");
    }
    next.run(request).await
}
