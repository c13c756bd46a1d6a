//! Lets web pages on the origins in `router.cors_origins` use the router.
//!
//! A page must supply its own credentials. No response has `Access-Control-Allow-Credentials`, so
//! a preflight fails if the browser would add cookies or a remembered password.

use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::{Method, header};
use tower_http::cors::{AllowHeaders, AllowOrigin, Any, CorsLayer};
use trued_runtime::origin;

use super::header_text;
use crate::web_origin::WebOrigin;

/// How long a browser may reuse the result of a preflight.
const PREFLIGHT_LIFETIME: Duration = Duration::from_mins(10);

/// Responds to preflights and adds CORS headers to all responses, unless `origins` is empty.
pub(super) fn allow(routes: Router, origins: &[WebOrigin]) -> Router {
    if origins.is_empty() {
        return routes;
    }
    let layer = CorsLayer::new()
        .allow_origin(AllowOrigin::list(origins.iter().map(|origin| origin.as_header().clone())))
        .allow_methods(Any)
        // A wildcard would not cover `Authorization`.
        .allow_headers(AllowHeaders::mirror_request())
        .expose_headers(Any)
        .max_age(PREFLIGHT_LIFETIME);
    routes.layer(layer)
}

/// Whether a write must be rejected because a page on another site made a browser send it.
pub(super) fn forbids_write(request: &Request, origins: &[WebOrigin]) -> bool {
    let sender = request.headers().get(header::ORIGIN);
    let is_listed = origins.iter().any(|origin| Some(origin.as_header()) == sender);
    origin::is_cross_site(request) && (!is_listed || may_use_remembered_password(request))
}

/// A POST that a form could send needs no preflight, so its password may come from the browser.
fn may_use_remembered_password(request: &Request) -> bool {
    let value =
        |name: &str| header_text(request.headers(), name).unwrap_or_default().to_ascii_lowercase();
    let content_type = value("content-type");
    let had_preflight = request.method() != Method::POST
        || (content_type.starts_with("application/") && !content_type.contains("urlencoded"));
    !had_preflight && value("authorization").starts_with("basic")
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::body::Body;

    #[test]
    fn a_listed_origin_cannot_write_with_a_remembered_password() {
        let origins: [WebOrigin; 1] = ["https://app.example".parse().unwrap()];
        for (authorization, content_type, is_forbidden) in [
            ("Bearer x", "text/plain", false),
            ("Basic x", "application/json", false),
            ("Basic x", "text/plain; application/json", true),
            ("Basic x", "application/x-www-form-URLencoded", true),
            ("Basic x", "", true),
        ] {
            let request = Request::builder()
                .method(Method::POST)
                .header("origin", "https://app.example")
                .header("authorization", authorization)
                .header("content-type", content_type)
                .body(Body::empty())
                .unwrap();
            assert_eq!(forbids_write(&request, &origins), is_forbidden, "{content_type}");
        }
    }
}
