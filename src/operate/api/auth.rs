//! Authentication and authorization by API token, signed token or session cookie, or by loopback
//! connection if `http.loopback` allows that.
//!
//! Every request passes through [`authenticate`], which rejects unauthenticated requests (except to
//! [`PUBLIC_PATHS`]) and cross-site mutations. Each operation declares its required role in
//! [`trued_api_types`]. Changes are audited under the [`Operator`]'s name.
//!
//! # Writing UI handlers
//! - Extract a [`UiUser`] for the user, their role and whether they have a session to log out of.
//!   Extract an [`Operator`] for the user alone.
//! - A mutating form is a plain `<form method="post">` with a hidden `form_token` field
//!   ([`csrf::FIELD`]) set to the visitor's CSRF token. [`authenticate`] rejects wrong tokens and
//!   cross-site requests, so handlers need no further checks. The body limit is 1 MiB.
//! - Pages require authentication by default: an unauthenticated browser is redirected to
//!   `/login?next=PATH`. That page posts `token` and `next`, without `form_token`, to `POST
//!   /login`, and is shown again with `?failed=1` if the token is invalid. Its assets are also
//!   listed in [`PUBLIC_PATHS`].
//! - To log out, post a form with its `form_token` to `POST /logout`.

mod body;
pub mod csrf;
pub(crate) mod input;
pub mod session;
mod single_sign_on;
mod webhook;

use super::assets;
use super::error::{ApiError, accepts_html};
use super::state::ApiState;
use axum::body::Body;
use axum::extract::{ConnectInfo, FromRequestParts, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use session::{LoginFailed, session_cookie};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use trued_admin::error::check_role;
use trued_db::access::{sessions, tokens};
use trued_model::operator::{Operator, OperatorRole};
use trued_model::token::TokenKind;
use trued_runtime::body::{into_stream, with_recheck};
use trued_runtime::listener::ClientAddress;
use trued_runtime::origin;
use trued_runtime::telemetry::LogLimit;

/// Paths that need no authentication.
pub const PUBLIC_PATHS: &[&str] =
    &["/livez", "/readyz", "/login", assets::STYLE, assets::SCRIPT, assets::ICON];

/// Headers added by proxies. A request that has one is never treated as local.
const PROXY_HEADERS: [&str; 4] = ["forwarded", "x-forwarded-for", "x-real-ip", "via"];

/// Characters of a request's path that are logged. The client chooses the path.
const MAX_LOGGED_PATH_CHARS: usize = 255;

/// The authenticated user of a web UI request.
#[derive(Debug, Clone)]
pub struct UiUser {
    /// The user's name and role.
    pub operator: Operator,
    /// CSRF token that the user's forms must send in [`csrf::FIELD`].
    pub form_token: String,
    /// Whether the user has a browser session and can therefore log out.
    pub logged_in: bool,
}

/// How a request was authenticated.
enum AuthMethod {
    Token,
    Cookie(String),
    SignedToken,
    Loopback,
}

impl AuthMethod {
    /// Returns the CSRF token that the user's forms must send.
    fn form_token(&self, api: &ApiState, operator: &Operator) -> String {
        let fleet_key = &api.admin.checksum_key.secret[..];
        match self {
            Self::Cookie(cookie) => csrf::derive_token(cookie.as_bytes()),
            Self::SignedToken => {
                csrf::derive_token(&[fleet_key, operator.name.as_bytes()].concat())
            }
            // There is no session secret, so derive the token from the fleet key. Another site
            // cannot read the page that contains it.
            Self::Token | Self::Loopback => csrf::derive_token(fleet_key),
        }
    }
}

/// Middleware that authenticates a request and attaches its [`Operator`], or rejects it.
pub async fn authenticate(State(api): State<ApiState>, request: Request, next: Next) -> Response {
    let path = request.uri().path();
    let is_mutation = !matches!(*request.method(), Method::GET | Method::HEAD);
    if is_mutation && origin::is_cross_site(&request) {
        return ApiError::forbidden("cross-site request rejected; nothing was changed")
            .into_response();
    }

    if PUBLIC_PATHS.contains(&path) {
        return match input::check_public(request).await {
            Ok((request, _memory)) => next.run(request).await,
            Err(problem) => problem.into_response(),
        };
    }

    let address = request.extensions().get::<ClientAddress>();
    let address = address.map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), |address| address.0);
    if let Some(name) = webhook::mirror_name(&request) {
        let has_token = request.headers().contains_key(header::AUTHORIZATION);
        if has_token && let Err(problem) = identify(&api, request.headers(), address, false).await {
            return problem.into_response();
        }
        return webhook::receive(&api, name, has_token, request).await.into_response();
    }
    let identified = identify(&api, request.headers(), address, is_local(&request)).await;
    let (operator, auth_method) = match identified {
        Ok(Some(identity)) => identity,
        Ok(None) if is_local_probe(&request) => return next.run(request).await,
        Ok(None) => return unauthenticated_response(&request),
        Err(problem) => return problem.into_response(),
    };
    let request = if is_mutation && !matches!(auth_method, AuthMethod::Loopback) {
        guard_body(&api, request, &operator, address)
    } else {
        request
    };

    let form_token = auth_method.form_token(&api, &operator);
    let logged_in = matches!(auth_method, AuthMethod::Cookie(_));
    let user = UiUser { operator, form_token, logged_in };
    let mut response = match input::check_user(request, &user.operator, &user.form_token).await {
        Ok((mut request, _memory)) => {
            request.extensions_mut().insert(user.operator.clone());
            request.extensions_mut().insert(user.clone());
            next.run(request).await
        }
        Err(problem) => problem.into_response(),
    };
    // For the page that shows an error.
    response.extensions_mut().insert(user);
    response
}

/// Makes a request's body fail once its token or session is no longer valid. Otherwise a client
/// could open a request, send it slowly, and make its change after a revocation.
fn guard_body(api: &ApiState, request: Request, operator: &Operator, address: IpAddr) -> Request {
    let api = api.clone();
    let operator = operator.clone();
    let headers = Arc::new(request.headers().clone());
    let check = move || {
        let api = api.clone();
        let operator = operator.clone();
        let headers = Arc::clone(&headers);
        async move {
            // A local request must not fall back to loopback access once its session has ended.
            match identify(&api, &headers, address, false).await {
                Ok(Some((current, _))) if current == operator => Ok(()),
                Ok(Some(_)) => Err(io::Error::other("the user or role has changed")),
                Ok(None) => Err(io::Error::other("the session has ended")),
                Err(problem) => Err(io::Error::other(problem.body.message)),
            }
        }
    };
    request.map(|body| Body::from_stream(with_recheck(into_stream(body), check)))
}

/// Middleware that logs each request that is refused for its credentials or role, at a bounded
/// rate.
pub async fn log_denials(request: Request, next: Next) -> Response {
    static DENIALS: LogLimit = LogLimit::new();
    let client = request.extensions().get::<ClientAddress>().copied();
    let path: String = request.uri().path().chars().take(MAX_LOGGED_PATH_CHARS).collect();
    let response = next.run(request).await;

    let message = match response.status() {
        _ if response.extensions().get::<LoginFailed>().is_some() => "web login failed",
        StatusCode::UNAUTHORIZED => "API request denied: no valid token",
        StatusCode::FORBIDDEN => "API request denied: not permitted",
        _ => return response,
    };
    if let Some(ClientAddress(client)) = client
        && let Some(suppressed) = DENIALS.allow(client)
    {
        tracing::warn!(%client, path, suppressed, "{message}");
    }
    response
}

/// Middleware that rejects users whose role is below the route's required role.
pub async fn require_role(
    State(required): State<OperatorRole>,
    Authenticated(operator): Authenticated,
    request: Request,
    next: Next,
) -> Response {
    match check_role(&operator, required) {
        Ok(()) => next.run(request).await,
        Err(error) => ApiError::from(error).into_response(),
    }
}

/// Identifies the user by bearer token, session cookie, a proxy's signed token or loopback
/// connection, in that order.
async fn identify(
    api: &ApiState,
    headers: &HeaderMap,
    address: IpAddr,
    local: bool,
) -> Result<Option<(Operator, AuthMethod)>, ApiError> {
    if let Some(authorization) = headers.get(header::AUTHORIZATION) {
        if bearer_token(authorization).is_some_and(|token| api.local_admin.has_token(token)) {
            return Ok(Some((Operator::local(), AuthMethod::Token)));
        }
        if let Some(token) = bearer_token(authorization)
            && let Some(operator) = single_sign_on::verify(&api.issuers, token, address).await?
        {
            return Ok(Some((operator, AuthMethod::SignedToken)));
        }
        let identity = match bearer_token(authorization).and_then(|text| TokenKind::Api.hash(text))
        {
            Some(hash) => tokens::authenticate_operator(&api.admin.db, &hash).await?,
            None => None,
        };
        let invalid_token = || ApiError::unauthorized("the token is invalid, expired or revoked");
        return Ok(Some((identity.ok_or_else(invalid_token)?, AuthMethod::Token)));
    }

    if let Some(cookie) = session_cookie(headers)
        && api.local_admin.has_session(cookie)
    {
        return Ok(Some((Operator::local(), AuthMethod::Cookie(cookie.to_owned()))));
    }
    // Browsers send a host's cookies to all its ports. An unknown cookie may belong to another
    // fleet, so it is not an error.
    if let Some(cookie) = session_cookie(headers)
        && let Some(hash) = TokenKind::Api.hash(cookie)
        && let Some(identity) = sessions::authenticate(&api.admin.db, &hash).await?
    {
        return Ok(Some((identity, AuthMethod::Cookie(cookie.to_owned()))));
    }

    if let Some(operator) = single_sign_on::from_proxy(&api.issuers, headers, address).await? {
        return Ok(Some((operator, AuthMethod::SignedToken)));
    }

    let trusted = api.auth.trusts_loopback && local;
    Ok(trusted.then(|| (Operator::local(), AuthMethod::Loopback)))
}

fn bearer_token(authorization: &HeaderValue) -> Option<&str> {
    let (scheme, token) = authorization.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(token.trim())
}

/// Whether the request comes from this machine. The host check defeats DNS rebinding; the header
/// check excludes proxied requests.
fn is_local(request: &Request) -> bool {
    let peer = request.extensions().get::<ConnectInfo<SocketAddr>>();
    let is_loopback_peer =
        peer.is_some_and(|ConnectInfo(address)| address.ip().to_canonical().is_loopback());
    let proxied = PROXY_HEADERS.iter().any(|name| request.headers().contains_key(*name));
    is_loopback_peer && !proxied && origin::has_local_host(request, None)
}

/// Whether a probe or scraper on this machine asks for no more than `telemetry.metrics_listen`
/// serves to anyone. The details of `/healthz?verbose` name repositories.
fn is_local_probe(request: &Request) -> bool {
    let uri = request.uri();
    let is_probe = uri.path() == "/metrics" || (uri.path() == "/healthz" && uri.query().is_none());
    is_probe && matches!(*request.method(), Method::GET | Method::HEAD) && is_local(request)
}

/// Responds to an unauthenticated request: a login redirect for browsers, otherwise 401.
fn unauthenticated_response(request: &Request) -> Response {
    let uri = request.uri();
    if !uri.path().starts_with("/api/") && accepts_html(request.headers()) {
        if *request.method() != Method::GET {
            return ApiError::unauthorized("your session has ended; nothing was changed")
                .into_response();
        }
        let next = uri.path_and_query().map_or("/", |path| path.as_str());
        let next = percent_encoding::utf8_percent_encode(next, percent_encoding::NON_ALPHANUMERIC);
        return Redirect::to(&format!("/login?next={next}")).into_response();
    }
    ApiError::unauthorized("authentication required")
        .hint(
            "send `Authorization: Bearer …`, or use --token-file FILE or TRUED_TOKEN with the \
             CLI; `trued up` keeps a token in admin.token in its data directory, `trued init` \
             prints one, and `trued token create --database-url URL` creates one",
        )
        .into_response()
}

/// Extracts the authenticated [`Operator`] of a request.
#[derive(Debug, Clone)]
pub struct Authenticated(pub Operator);

impl<S: Sync> FromRequestParts<S> for Authenticated {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        parts
            .extensions
            .get()
            .cloned()
            .map(Self)
            .ok_or_else(|| ApiError::unauthorized("authentication required"))
    }
}

impl<S: Sync> FromRequestParts<S> for UiUser {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        parts
            .extensions
            .get()
            .cloned()
            .ok_or_else(|| ApiError::unauthorized("authentication required"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request_from(peer: &str, headers: &[(&str, &str)]) -> Request {
        let request = headers
            .iter()
            .fold(Request::builder(), |request, (name, value)| request.header(*name, *value));
        let peer: SocketAddr = peer.parse().unwrap();
        request.extension(ConnectInfo(peer)).body(Body::empty()).unwrap()
    }

    #[test]
    fn proxied_and_rebound_requests_are_not_local() {
        for host in ["127.0.0.1:7080", "localhost:7080", "[::1]:7080", "trued.localhost"] {
            assert!(is_local(&request_from("127.0.0.1:9", &[("host", host)])), "{host}");
        }
        assert!(is_local(&request_from("[::ffff:127.0.0.1]:9", &[])));
        assert!(!is_local(&request_from("10.0.0.9:9", &[("host", "localhost")])));
        assert!(!is_local(&request_from("127.0.0.1:9", &[("host", "evil.example:7080")])));
        assert!(!is_local(&request_from(
            "127.0.0.1:9",
            &[("host", "localhost"), ("x-forwarded-for", "10.0.0.9")]
        )));
    }
}
