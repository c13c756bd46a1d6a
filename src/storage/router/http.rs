//! Git smart HTTP: converts requests for the [`GitService`], and its results to responses.
//!
//! If a request fails after its response has started, the connection is aborted instead of ending
//! the body, so git reports that the remote end hung up.

mod api;
mod cors;
mod lfs;
mod local_only;
pub mod responses;
mod warnings;

use std::io;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Extension, Request, State};
use axum::http::{HeaderMap, Method, header};
use axum::response::Response;
use futures::{StreamExt as _, stream};
use tokio::net::TcpListener;
use tower::ServiceExt as _;
use trued_db::Database;
use trued_model::request_counts::RequestOutcome;
use trued_model::wire::read::ReadService;
use trued_runtime::body::{ByteStream, into_stream};
use trued_runtime::listener::{self, ClientAddress, ListenerSettings};
use trued_runtime::memory::Account;
use trued_runtime::shutdown::Shutdown;
use trued_runtime::tls::ServerCertificate;

use super::RouterSettings;
use super::authorize::{Access, ClientCredentials};
use super::lfs::LfsContext;
use super::service::{
    GitCall, GitError, GitRequest, GitService, RejectionCounter, log_denial, requested_protocol,
};
use super::target::{GitEndpoint, GitProgram, GitRequestTarget};

/// Connections allowed per concurrent request. Most connections are idle or about to be rejected.
const CONNECTIONS_PER_REQUEST: usize = 4;
/// The request header that carries a signed routing override.
const ROUTE_HEADER: &str = "trued-route";
/// Maximum length of a host name and port. A response may repeat them in many URLs.
const MAX_HOST_BYTES: usize = 261;
/// The logged reason for an unusable `Authorization` header.
const MALFORMED_CREDENTIALS: &str = "the Authorization header is malformed";

/// State shared by all HTTP requests.
#[derive(Debug)]
pub(crate) struct HttpFrontend {
    pub(crate) settings: Arc<RouterSettings>,
    pub(crate) service: GitService,
    pub(crate) lister: Arc<crate::service::RepositoryLister>,
    /// Counts requests that are too malformed to reach the service.
    pub(crate) rejections: Arc<RejectionCounter>,
    pub(crate) lfs: Option<Arc<LfsContext>>,
    pub(crate) database: Database,
    /// The result of [`has_public_url`].
    pub(crate) has_public_url: bool,
    pub(crate) has_tls: bool,
}

/// Whether `router.url` names more than the listen address, which is the default of `trued up`.
/// That address may be `0.0.0.0`, so the `Host` header is more reliable.
pub(crate) fn has_public_url(settings: &RouterSettings, listener: &TcpListener) -> bool {
    let is_own = |address| settings.url.ends_with(&format!("://{address}"));
    !settings.url.is_empty() && !listener.local_addr().is_ok_and(is_own)
}

/// Serves requests until shutdown, using TLS if a certificate is given.
pub(crate) async fn serve(
    listener: TcpListener,
    certificate: Option<Arc<ServerCertificate>>,
    frontend: HttpFrontend,
    tasks: Shutdown,
) {
    let frontend = Arc::new(frontend);
    let settings = ListenerSettings {
        connections: frontend.settings.max_concurrent_requests * CONNECTIONS_PER_REQUEST,
        send_timeout: Some(frontend.settings.send_timeout),
        trusted_proxies: frontend.settings.trusted_proxies.clone(),
        memory: frontend.settings.memory.clone(),
        ..ListenerSettings::default()
    };
    let routes = Router::new().fallback(handle).with_state(Arc::clone(&frontend));
    let routes = local_only::protect(routes, &frontend.settings, &listener);
    let routes = cors::allow(routes, &frontend.settings.cors_origins);
    listener::serve(listener, certificate.into(), settings, routes, tasks).await;
}

async fn handle(
    State(frontend): State<Arc<HttpFrontend>>,
    Extension(address): Extension<ClientAddress>,
    Extension(connection): Extension<Account>,
    request: Request,
) -> Response {
    let (parts, body) = request.into_parts();
    let uri = &parts.uri;
    let headers = &parts.headers;
    // A proxy could disagree about where such a body ends, which allows request smuggling.
    if headers.contains_key(header::TRANSFER_ENCODING)
        && headers.contains_key(header::CONTENT_LENGTH)
    {
        return responses::bad_request("the request has both Content-Length and Transfer-Encoding");
    }

    if api::serves(uri.path()) {
        let request = Request::from_parts(parts, body);
        return api::handle(&frontend, address.network(), connection, request).await;
    }
    if let Some(target) = lfs::parse_path(uri.path()) {
        let served = lfs::handle(&frontend, target, address.network(), connection, &parts, body);
        return served.await;
    }

    let Some(target) = GitRequestTarget::parse(uri.path(), uri.query()) else {
        frontend.rejections.count(Access::Read, RequestOutcome::Refused, "");
        return responses::not_found();
    };
    let mut invalid_body = None;
    let call = match target.endpoint {
        GitEndpoint::Advertisement(GitProgram::ReceivePack) => GitCall::AdvertisePush,
        GitEndpoint::Advertisement(_) => GitCall::AdvertiseFetch,
        GitEndpoint::Request(program) => {
            let encoding = body_encoding(program, headers);
            invalid_body = encoding.err();
            post_call(program, encoding, body)
        }
        GitEndpoint::Dumb | GitEndpoint::Lfs | GitEndpoint::Content => {
            return responses::forbidden(
                "only Git smart HTTP is supported; use git 1.6.6 or newer",
            );
        }
    };

    let allowed_method = match target.endpoint {
        GitEndpoint::Request(_) => Method::POST,
        _ => Method::GET,
    };
    // axum removes the body from the response to a HEAD request.
    let method = if parts.method == Method::HEAD { Method::GET } else { parts.method.clone() };
    if method != allowed_method {
        return responses::method_not_allowed(&allowed_method);
    }

    let access = call.access();
    let content_type = responses::content_type(&call);
    let credentials = match parse_credentials(headers) {
        Ok(credentials) => credentials,
        Err(AuthHeaderError::Malformed) => {
            frontend.rejections.count(access, RequestOutcome::Refused, "");
            log_denial(address.network(), &target.name, access, MALFORMED_CREDENTIALS);
            return responses::unauthorized();
        }
        Err(AuthHeaderError::Duplicate) => {
            return responses::bad_request("the request has more than one Authorization header");
        }
    };

    let request = GitRequest {
        name: target.name,
        credentials,
        address: address.network(),
        connection,
        protocol: header_text(headers, "git-protocol").and_then(requested_protocol),
        route_override: headers
            .get(ROUTE_HEADER)
            .map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned()),
        call,
    };
    let result = frontend.service.clone().oneshot(request).await;

    // Other errors take precedence, so that a client is asked for its credentials first.
    if let Some(invalid) = invalid_body
        && matches!(result, Ok(_) | Err(GitError::InvalidRequest(_) | GitError::Refused(_)))
    {
        return invalid.response();
    }
    let crate::service::GitResponse { body, length, warning, .. } = match result {
        Ok(response) => response,
        Err(error) => return responses::error(&error, uri),
    };
    let body = warnings::add_progress(body, warning.as_deref());
    // A buffered read is small, so it may release its permit. A push advertisement is not.
    let mut response = if length.is_some() && access == Access::Read {
        responses::buffered(content_type, body).await
    } else {
        responses::streamed(content_type, body)
    };
    warnings::add_header(response.headers_mut(), warning.as_deref());
    response
}

/// Why the headers of a POST request do not describe a usable body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InvalidBody {
    ContentType,
    ContentEncoding,
}

impl InvalidBody {
    fn response(self) -> Response {
        match self {
            Self::ContentType => responses::bad_request("invalid Content-Type for a Git request"),
            Self::ContentEncoding => {
                responses::unsupported("unsupported Content-Encoding; only gzip is supported")
            }
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BodyEncoding {
    Identity,
    Gzip,
}

/// Checks the content type and the encoding of a POST request.
fn body_encoding(program: GitProgram, headers: &HeaderMap) -> Result<BodyEncoding, InvalidBody> {
    let value = |name| headers.get(name).map(|value| value.to_str().unwrap_or("unreadable"));
    let expected = program
        .read_service()
        .map_or("application/x-git-receive-pack-request", ReadService::request_type);
    if value(header::CONTENT_TYPE) != Some(expected) {
        return Err(InvalidBody::ContentType);
    }
    match value(header::CONTENT_ENCODING) {
        None => Ok(BodyEncoding::Identity),
        Some("identity") if program == GitProgram::ReceivePack => Ok(BodyEncoding::Identity),
        Some("gzip" | "x-gzip") => Ok(BodyEncoding::Gzip),
        Some(_) => Err(InvalidBody::ContentEncoding),
    }
}

/// Converts a POST request. Authorization errors take precedence over an [`InvalidBody`], so such a
/// request still becomes a call, with a body that fails when it is read.
fn post_call(
    program: GitProgram,
    encoding: Result<BodyEncoding, InvalidBody>,
    body: Body,
) -> GitCall {
    let body: ByteStream = match encoding {
        Ok(_) => into_stream(body),
        Err(_) => stream::iter([Err(io::Error::other("invalid request headers"))]).boxed(),
    };
    let gzip = encoding == Ok(BodyEncoding::Gzip);
    match program.read_service() {
        // Agents decompress reads.
        Some(service) => GitCall::Read { service, body, gzip },
        None if gzip => GitCall::Push(trued_git::gzip::decompress(body)),
        None => GitCall::Push(body),
    }
}

/// Why the `Authorization` header is unusable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AuthHeaderError {
    Malformed,
    Duplicate,
}

fn parse_credentials(headers: &HeaderMap) -> Result<Option<ClientCredentials>, AuthHeaderError> {
    let mut values = headers.get_all(header::AUTHORIZATION).iter();
    match (values.next(), values.next()) {
        (None, _) => Ok(None),
        (Some(header_value), None) => {
            let parsed = header_value.to_str().ok().and_then(ClientCredentials::parse);
            parsed.map(Some).ok_or(AuthHeaderError::Malformed)
        }
        (Some(_), Some(_)) => Err(AuthHeaderError::Duplicate),
    }
}

/// Returns the URL at which the client reaches the routers. Forged headers misdirect only the
/// client that sent them, so they need not come from a trusted proxy.
fn base_url(frontend: &HttpFrontend, headers: &HeaderMap) -> String {
    match header_text(headers, "host").filter(|host| host.len() <= MAX_HOST_BYTES) {
        Some(host) if !frontend.has_public_url => {
            let is_proxied = header_text(headers, "x-forwarded-proto") == Some("https");
            let scheme = if frontend.has_tls || is_proxied { "https" } else { "http" };
            format!("{scheme}://{host}")
        }
        _ => frontend.settings.url.clone(),
    }
}

fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}
