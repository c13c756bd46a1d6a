//! Authentication and authorization by API token, session cookie or loopback connection.
//!
//! Every request passes through [`authenticate`], which rejects unauthenticated requests (except to
//! [`PUBLIC_PATHS`]) and cross-site mutations. Each route declares its required role in
//! [`RouteTable`](super::routes::RouteTable). Changes are audited under the [`Operator`]'s name.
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
//!
//! # Request bodies
//! Small request bodies are buffered and validated before the handler runs. This stops a client
//! from holding a connection with headers alone, and stops a change from succeeding while its audit
//! entry is rejected for invalid text.
//!
//! Binary bodies pass through unread: they may be streams, which enforce their own limits.
//!
//! # Sessions
//! At browser login, a token is exchanged for a session cookie, so the browser never stores the
//! token.

pub mod confirm;
pub mod csrf;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::extract::{ConnectInfo, FromRequestParts, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use axum::{Extension, Form};
use bytes::BytesMut;
use serde::Deserialize;
use trued_admin::secret;
use trued_db::tokens;
use trued_model::DurationMs;
use trued_model::client::Client;
use trued_model::operator::{Operator, OperatorRole};
use trued_runtime::body::{BodyDeadline, into_stream, with_recheck};
use trued_runtime::listener::ClientAddress;
use trued_runtime::memory::{Account, Reservation};
use trued_runtime::origin;
use trued_runtime::telemetry::LogLimit;

use super::error::ApiError;
use super::state::ApiState;
use super::ui::security_headers;
use crate::MAX_BODY_BYTES;

/// Paths that need no authentication.
pub const PUBLIC_PATHS: &[&str] = &[
    "/livez",
    "/readyz",
    "/login",
    security_headers::STYLE,
    security_headers::SCRIPT,
    security_headers::ICON,
];

/// Headers added by proxies. A request that has one is never treated as local.
const PROXY_HEADERS: [&str; 4] = ["forwarded", "x-forwarded-for", "x-real-ip", "via"];

/// Bytes of memory per byte of a buffered body, for the parsed copies that handlers make.
const BODY_OVERHEAD: usize = 4;

/// Characters of a request's path that are logged. The client chooses the path.
const MAX_LOGGED_PATH_CHARS: usize = 255;

/// Response extension that marks the redirect after a failed login.
#[derive(Debug, Clone, Copy)]
struct LoginFailed;

/// Authentication settings of the API listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AuthConfig {
    /// Whether a local request without a token gets the admin role.
    pub trusts_loopback: bool,
    /// Whether browsers connect over TLS, directly or through a proxy. Marks cookies `Secure`.
    pub secure: bool,
}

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
    Loopback,
}

/// Middleware that authenticates a request and attaches its [`Operator`], or rejects it.
pub async fn authenticate(State(api): State<ApiState>, request: Request, next: Next) -> Response {
    let path = request.uri().path();
    let is_mutation = !matches!(*request.method(), Method::GET | Method::HEAD);
    if is_mutation && origin::is_cross_site(&request) {
        return ApiError::forbidden("cross-site request rejected; nothing was changed")
            .into_response();
    }
    let connection = request.extensions().get::<Account>().cloned().unwrap_or_default();
    let mut memory = connection.empty();
    if PUBLIC_PATHS.contains(&path) {
        return match buffer_and_validate(request, BodyDeadline::default(), &mut memory).await {
            Ok(request) => next.run(request).await,
            Err(problem) => problem.into_response(),
        };
    }
    let (operator, auth_method) = match identify(&api, request.headers(), is_local(&request)).await
    {
        Ok(Some(identity)) => identity,
        Ok(None) => return unauthenticated_response(&request),
        Err(problem) => return problem.into_response(),
    };
    let request = match auth_method {
        AuthMethod::Token | AuthMethod::Cookie(_) if is_mutation => guard_body(&api, request),
        _ => request,
    };
    if let Some(address) = request.extensions().get::<ClientAddress>()
        && let Err(error) = connection.assign(&Client::new(&operator.name, address.network()))
    {
        return ApiError::from(error).into_response();
    }
    let logged_in = matches!(auth_method, AuthMethod::Cookie(_));
    let form_token = match &auth_method {
        AuthMethod::Cookie(cookie) => csrf::derive_token(cookie.as_bytes()),
        // There is no session secret, so derive the token from the fleet key. Another site cannot
        // read the page that contains it.
        AuthMethod::Token | AuthMethod::Loopback => {
            csrf::derive_token(&api.admin.checksum_key.secret)
        }
    };
    let checked = match buffer_and_validate(request, BodyDeadline::default(), &mut memory).await {
        Ok(request) => csrf::verify(request, &form_token).await,
        Err(problem) => Err(problem),
    };
    let mut request = match checked {
        Ok(request) => {
            let secret = &api.admin.checksum_key.secret;
            match confirm::verify(request, &operator.name, secret, &mut memory).await {
                Ok(request) => request,
                Err(response) => return response,
            }
        }
        Err(problem) => return problem.into_response(),
    };
    request.extensions_mut().insert(operator.clone());
    request.extensions_mut().insert(UiUser { operator, form_token, logged_in });
    next.run(request).await
}

/// Makes a request's body fail once its token or session is no longer valid. Otherwise a client
/// could open a request, send it slowly, and make its change after a revocation.
fn guard_body(api: &ApiState, request: Request) -> Request {
    let api = api.clone();
    let headers = Arc::new(request.headers().clone());
    let check = move || {
        let api = api.clone();
        let headers = Arc::clone(&headers);
        async move {
            match identify(&api, &headers, false).await {
                Ok(Some(_)) => Ok(()),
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
        && let Some(suppressed) = DENIALS.admit(client)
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
        Err(error) => error.into_response(),
    }
}

/// Rejects a user whose role is below `required`.
pub(crate) fn check_role(operator: &Operator, required: OperatorRole) -> Result<(), ApiError> {
    if operator.has_role(required) {
        return Ok(());
    }
    Err(ApiError::forbidden(format!(
        "{} has the role {}; this request requires {required}",
        operator.name, operator.role
    ))
    .hint("create a token with that role: `trued token create`"))
}

/// Identifies the user by bearer token, session cookie or loopback connection, in that order.
async fn identify(
    api: &ApiState,
    headers: &HeaderMap,
    local: bool,
) -> Result<Option<(Operator, AuthMethod)>, ApiError> {
    if let Some(authorization) = headers.get(header::AUTHORIZATION) {
        let authorization = authorization.to_str().ok().and_then(|text| text.split_once(' '));
        let token = authorization
            .filter(|(kind, _)| kind.eq_ignore_ascii_case("bearer"))
            .map(|(_, token)| token.trim());
        let identity = match token.and_then(secret::hash) {
            Some(hash) => tokens::authenticate(&api.admin.db, &hash).await?,
            None => None,
        };
        let invalid_token = || ApiError::unauthorized("the token is invalid, expired or revoked");
        return Ok(Some((identity.ok_or_else(invalid_token)?, AuthMethod::Token)));
    }
    // Browsers send a host's cookies to all its ports. An unknown cookie may belong to another
    // fleet, so it is not an error.
    if let Some(cookie) = session_cookie(headers)
        && let Some(hash) = secret::hash(cookie)
        && let Some(identity) = tokens::authenticate_session(&api.admin.db, &hash).await?
    {
        return Ok(Some((identity, AuthMethod::Cookie(cookie.to_owned()))));
    }
    let trusted = api.auth.trusts_loopback && local;
    Ok(trusted.then(|| (Operator::local(), AuthMethod::Loopback)))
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

/// Responds to an unauthenticated request: a login redirect for browsers, otherwise 401.
fn unauthenticated_response(request: &Request) -> Response {
    let uri = request.uri();
    if *request.method() == Method::GET
        && !uri.path().starts_with("/api/")
        && security_headers::accepts_html(request.headers())
    {
        let next = uri.path_and_query().map_or("/", |path| path.as_str());
        let next = percent_encoding::utf8_percent_encode(next, percent_encoding::NON_ALPHANUMERIC);
        return Redirect::to(&format!("/login?next={next}")).into_response();
    }
    ApiError::unauthorized("authentication required")
        .hint(
            "send `Authorization: Bearer …`, or use --token-file FILE or TRUED_TOKEN with the \
             CLI; create a token with `trued token create`",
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

/// Buffers a non-binary body and rejects it if it contains NUL.
async fn buffer_and_validate(
    request: Request,
    deadline: BodyDeadline,
    memory: &mut Reservation,
) -> Result<Request, ApiError> {
    let has_nul: fn(&[u8]) -> bool = match csrf::media_type(request.headers()) {
        "application/octet-stream" => return Ok(request),
        "application/json" => escapes_nul,
        _ => encodes_nul,
    };
    let (parts, body) = request.into_parts();
    let body = read_body(body, deadline, memory).await?;
    if has_nul(&body) {
        return Err(ApiError::bad_request(
            "the request body must not contain NUL characters; nothing was changed",
        ));
    }
    Ok(Request::from_parts(parts, Body::from(body)))
}

/// Reads a body within the size limit, the deadline and the memory budget.
async fn read_body(
    body: Body,
    mut deadline: BodyDeadline,
    memory: &mut Reservation,
) -> Result<Bytes, ApiError> {
    let (mut chunks, mut buffer) = (body.into_data_stream(), BytesMut::new());
    let timed_out = |_| ApiError::bad_request("timed out reading the request body");
    while let Some(chunk) = deadline.next(&mut chunks).await.map_err(timed_out)? {
        let chunk = chunk.map_err(|error| {
            ApiError::bad_request(format!("cannot read the request body: {error}"))
        })?;
        if buffer.len() + chunk.len() > MAX_BODY_BYTES {
            return Err(ApiError::bad_request(format!(
                "the request body exceeds {MAX_BODY_BYTES} bytes"
            )));
        }
        memory.grow_to((buffer.len() + chunk.len()) * BODY_OVERHEAD)?;
        buffer.extend_from_slice(&chunk);
    }
    Ok(buffer.freeze())
}

/// Whether a JSON string contains an escaped NUL, which PostgreSQL cannot store in text.
fn escapes_nul(json: &[u8]) -> bool {
    let mut rest = json;
    while let Some(at) = rest.iter().position(|byte| *byte == b'\\') {
        let escaped = rest.get(at + 1..).unwrap_or_default();
        if escaped.starts_with(b"u0000") {
            return true;
        }
        // Skip the escaped character, which may itself be a backslash.
        rest = escaped.get(1..).unwrap_or_default();
    }
    false
}

/// Whether a URL-encoded form contains a NUL.
fn encodes_nul(form: &[u8]) -> bool {
    form.contains(&0) || form.windows(3).any(|three| three == b"%00")
}

/// Name of the session cookie.
const COOKIE: &str = "trued_login";

/// Session lifetime: 12 hours.
const SESSION_TTL: DurationMs = 12 * 3_600_000;

/// Fields of the login form.
#[derive(Debug, Deserialize)]
pub struct LoginForm {
    token: String,
    /// Local path to redirect to after login.
    #[serde(default)]
    next: String,
}

/// Returns the value of the session cookie, if present.
fn session_cookie(headers: &HeaderMap) -> Option<&str> {
    let all = headers.get_all(header::COOKIE).iter().filter_map(|value| value.to_str().ok());
    all.flat_map(|line| line.split(';'))
        .find_map(|pair| pair.trim().strip_prefix(COOKIE)?.strip_prefix('='))
}

fn set_cookie_header(
    auth: AuthConfig,
    value: &str,
    max_age_seconds: i64,
) -> [(header::HeaderName, String); 1] {
    let secure = if auth.secure { "; Secure" } else { "" };
    let text = format!(
        "{COOKIE}={value}; Path=/; HttpOnly; SameSite=Strict; Max-Age={max_age_seconds}{secure}"
    );
    [(header::SET_COOKIE, text)]
}

/// Returns `next` if it is a local path, otherwise `/`. Prevents open redirects.
fn safe_redirect_target(next: &str) -> &str {
    let is_local = next.starts_with('/')
        && !next.starts_with("//")
        && !next.contains(['\\', '\r', '\n', '\t']);
    if is_local { next } else { "/" }
}

/// `POST /login`: takes a form with `token` and `next`. An invalid token redirects to the login
/// page.
///
/// # Errors
/// Fails on a database error.
pub async fn log_in(
    State(api): State<ApiState>,
    Form(form): Form<LoginForm>,
) -> Result<Response, ApiError> {
    let next = safe_redirect_target(&form.next);
    let holder = match secret::hash(form.token.trim()) {
        Some(hash) => tokens::authenticate(&api.admin.db, &hash).await?,
        None => None,
    };
    let Some(holder) = holder else {
        let next = percent_encoding::utf8_percent_encode(next, percent_encoding::NON_ALPHANUMERIC);
        let retry = Redirect::to(&format!("/login?failed=1&next={next}"));
        return Ok((Extension(LoginFailed), retry).into_response());
    };
    let cookie = secret::generate()?;
    let hash = secret::hash(&cookie)
        .ok_or_else(|| ApiError::failed("generated session cookie is malformed"))?;
    tokens::create_session(&api.admin.db, &holder.name, &hash, SESSION_TTL).await?;
    Ok((set_cookie_header(api.auth, &cookie, SESSION_TTL / 1_000), Redirect::to(next))
        .into_response())
}

/// `POST /logout`: ends the session. Takes a form with its `form_token`.
///
/// # Errors
/// Fails on a database error.
pub async fn log_out(
    State(api): State<ApiState>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    if let Some(hash) = session_cookie(&headers).and_then(secret::hash) {
        tokens::delete_session(&api.admin.db, &hash).await?;
    }
    Ok((set_cookie_header(api.auth, "", 0), Redirect::to("/login")).into_response())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::body::Body;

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

    fn post_with_body(content_type: &str, body: Body) -> Request {
        Request::builder()
            .method("POST")
            .uri("/login")
            .header("content-type", content_type)
            .body(body)
            .unwrap()
    }

    #[tokio::test]
    async fn times_out_on_missing_body() {
        for content_type in
            ["application/json", "application/x-www-form-urlencoded; charset=utf-8", "nonsense"]
        {
            let never = Body::from_stream(futures::stream::pending::<std::io::Result<Bytes>>());
            let result = buffer_and_validate(
                post_with_body(content_type, never),
                BodyDeadline::new(Duration::from_millis(20)),
                &mut Account::default().empty(),
            )
            .await;
            assert_eq!(
                result.unwrap_err().body.message,
                "timed out reading the request body",
                "{content_type}"
            );
        }
        let stream = Body::from_stream(futures::stream::pending::<std::io::Result<Bytes>>());
        assert!(
            buffer_and_validate(
                post_with_body("application/octet-stream", stream),
                BodyDeadline::default(),
                &mut Account::default().empty(),
            )
            .await
            .is_ok()
        );
    }

    #[tokio::test]
    async fn body_beyond_the_share_of_memory_can_be_retried() {
        let budget = trued_runtime::memory::MemoryBudget::new(8 << 20);
        let mut reservations = [(); 2].map(|()| budget.account(&Client::default()).empty());
        let mut statuses = Vec::new();
        for memory in &mut reservations {
            let request = post_with_body("application/json", vec![b' '; MAX_BODY_BYTES].into());
            let result = buffer_and_validate(request, BodyDeadline::default(), memory).await;
            statuses.push(result.err().map(|error| error.into_response().status()));
        }
        assert_eq!(statuses, [None, Some(StatusCode::SERVICE_UNAVAILABLE)]);
    }

    #[test]
    fn detects_nul_in_any_encoding() {
        for json in [r#"{"reason":"x\u0000"}"#, r#"{"a":"\\\u0000"}"#, r#"["\n\u0000"]"#] {
            assert!(escapes_nul(json.as_bytes()), "{json}");
        }
        for json in [r#"{"reason":"x"}"#, r#"{"a":"\\u0000"}"#, r#"["\u0001", "u0000"]"#, "\\"] {
            assert!(!escapes_nul(json.as_bytes()), "{json}");
        }
        assert!(encodes_nul(b"reason=x%00") && encodes_nul(b"reason=x\0"));
        assert!(!encodes_nul(b"reason=100%2500"));
    }

    #[test]
    fn never_redirects_off_site() {
        assert_eq!(safe_redirect_target("/backlog?goal=x"), "/backlog?goal=x");
        for other in
            ["", "https://evil.example", "//evil.example", "/\\evil.example", "/x\r\nset-cookie: a"]
        {
            assert_eq!(safe_redirect_target(other), "/", "{other:?}");
        }
    }

    #[test]
    fn finds_session_cookie_among_others() {
        let mut headers = HeaderMap::new();
        headers.insert(header::COOKIE, "a=b; trued_login=xyz; c=d".parse().unwrap());
        assert_eq!(session_cookie(&headers), Some("xyz"));
    }
}
