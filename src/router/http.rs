//! Git smart HTTP: parses the URL, resolves the repository, authorizes the client, and dispatches a
//! read or a push.
//!
//! The steps are the same for every name, so responses reveal nothing about repositories that the
//! client may not read. Requests beyond the concurrency limit or the client's share of it are
//! rejected immediately with `Retry-After`.
//!
//! Git LFS requests get HTTP 501.
//!
//! If a read fails after its response has started, the connection is aborted instead of ending the
//! body, so git reports that the remote end hung up.

mod local_only;
mod push;
pub mod responses;

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Extension, Request, State};
use axum::http::{HeaderMap, HeaderName, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::net::TcpListener;
use tokio::time::Instant;
use trued_db::routing::Route;
use trued_model::client::Client;
use trued_model::wire::read::{FailureKind, ReadService};
use trued_replication::push::{
    CreationFailure, PushContext, PushCoordinator, advertise, advertise_empty, receive_first_push,
};
use trued_replication::reads::{ReadError, ReadRouter, Remainder, ResponseStream, StartedRead};
use trued_replication::replay::{MAX_REPLAY_BYTES, ReplayBudget, ReplayableBody};
use trued_rpc::GitReadOptions;
use trued_runtime::body::BodyDeadline;
use trued_runtime::fair_share::{self, FairPermit, FairSemaphore, LimitReached};
use trued_runtime::listener::{self, ClientAddress, ListenerSettings};
use trued_runtime::shutdown::Shutdown;
use trued_runtime::telemetry::metrics::router::RouterMetrics;
use trued_runtime::tls::ServerCertificate;

use super::RouterSettings;
use super::authorize::{Access, AuthDecision, AuthTarget, Authorizer, ClientCredentials};
use super::create::RepositoryCreator;
use super::route_cache::{DatabaseDown, GitEndpoint, GitRequestTarget, GitService, RouteCache};
use responses::GitResponseKind;

/// Connections allowed per concurrent request. Most connections are idle or about to be rejected.
const CONNECTIONS_PER_REQUEST: usize = 4;

/// State shared by all HTTP requests.
#[derive(Debug)]
pub struct HttpFrontend {
    settings: Arc<RouterSettings>,
    route_cache: Arc<RouteCache>,
    authorizer: Arc<Authorizer>,
    creator: RepositoryCreator,
    reads: Arc<ReadRouter>,
    push_coordinator: Arc<PushCoordinator>,
    metrics: Arc<RouterMetrics>,
    /// Limits requests that await authorization. Shared by address.
    authorization_slots: FairSemaphore,
    /// Limits authorized requests. Shared by user and address.
    request_slots: FairSemaphore,
    replay_budget: ReplayBudget,
}

/// Serves requests until shutdown, using TLS if a certificate is given.
pub async fn serve(
    listener: TcpListener,
    certificate: Option<Arc<ServerCertificate>>,
    frontend: Arc<HttpFrontend>,
    tasks: Shutdown,
) {
    let settings = ListenerSettings {
        connections: frontend.settings.max_concurrent_requests * CONNECTIONS_PER_REQUEST,
        send_timeout: Some(frontend.settings.send_timeout),
        trusted_proxies: frontend.settings.trusted_proxies.clone(),
        ..ListenerSettings::default()
    };
    let routes = Router::new().fallback(handle).with_state(Arc::clone(&frontend));
    let routes = local_only::protect(routes, &frontend.settings, &listener);
    listener::serve(listener, certificate.into(), settings, routes, tasks).await;
}

/// An authorized request.
struct AdmittedRequest {
    target: GitRequestTarget,
    route: Arc<Route>,
    client: Client,
    permit: FairPermit,
}

/// Why a request was not admitted.
enum AdmissionError {
    /// Rejected with this response.
    Rejected(Response),
    /// Temporarily unavailable, with a message for the client.
    Unavailable(String, FairPermit),
    /// The repository does not exist, but this user may create it by pushing.
    FirstPush(GitRequestTarget, Client, FairPermit),
}

impl From<Response> for AdmissionError {
    fn from(response: Response) -> Self {
        Self::Rejected(response)
    }
}

/// Error for pushes while reads are served from the route cache.
const READ_ONLY_MESSAGE: &str = "the database is down: reads continue, but pushes are unavailable";

impl HttpFrontend {
    /// Creates the frontend with the configured concurrency limit.
    #[must_use]
    pub fn new(
        settings: &Arc<RouterSettings>,
        route_cache: Arc<RouteCache>,
        authorizer: Arc<Authorizer>,
        creator: RepositoryCreator,
        reads: Arc<ReadRouter>,
        push_coordinator: Arc<PushCoordinator>,
        metrics: Arc<RouterMetrics>,
    ) -> Arc<Self> {
        let [authorization_slots, request_slots] =
            ["router.max_concurrent_requests (authorization)", "router.max_concurrent_requests"]
                .map(|name| FairSemaphore::new(name, settings.max_concurrent_requests, 0));
        let settings = Arc::clone(settings);
        Arc::new(Self {
            settings,
            route_cache,
            authorizer,
            creator,
            reads,
            push_coordinator,
            metrics,
            authorization_slots,
            request_slots,
            replay_budget: ReplayBudget::default(),
        })
    }

    /// Describes the limit that last caused a rejection, if within the last minute.
    pub(crate) fn saturation(&self) -> Option<String> {
        fair_share::saturation(&[&self.authorization_slots, &self.request_slots])
    }

    /// Counts and reports a request that exceeds a concurrency limit.
    fn overloaded(&self, access: Access, reached: &LimitReached) -> Response {
        self.count_rejection(access, "overloaded");
        responses::unavailable(&reached.to_string(), 5)
    }

    /// Requests credentials.
    fn challenge(&self, access: Access, credentials: Option<&ClientCredentials>) -> Response {
        // Git always tries without credentials first, so do not count that as a rejection.
        if credentials.is_some() {
            self.count_rejection(access, "refused");
        }
        responses::unauthorized()
    }

    /// Resolves the repository and authorizes the request.
    async fn admit(
        &self,
        target: GitRequestTarget,
        access: Access,
        address: IpAddr,
        headers: &HeaderMap,
    ) -> Result<AdmittedRequest, AdmissionError> {
        let client_credentials = match parse_credentials(headers) {
            Ok(client_credentials) => client_credentials,
            Err(AuthHeaderError::Malformed) => {
                return Err(self.reject(access, responses::unauthorized()).into());
            }
            Err(AuthHeaderError::Duplicate) => {
                return Err(responses::bad_request(
                    "the request has more than one Authorization header",
                )
                .into());
            }
        };
        let credentials = client_credentials.as_ref();
        let _authorizing = self
            .authorization_slots
            .try_acquire(&Client::unauthenticated(address))
            .map_err(|reached| self.overloaded(access, &reached))?;
        if self.authorizer.rejects_for_any_repository(access, credentials, address).await {
            return Err(self.challenge(access, credentials).into());
        }
        // Access depends on the repository's current name, which only the route has.
        let found = self.route_cache.resolve(&target).await;
        let route = found.as_ref().ok().and_then(Option::as_ref);
        let auth_target = AuthTarget {
            name: route.map_or(target.bare_name(), |route| route.name.as_str()),
            id: route.map(|route| route.id.0),
        };
        let user = match self.authorizer.authorize(access, auth_target, credentials, address).await
        {
            AuthDecision::Allowed(user) => user,
            AuthDecision::Hidden => return Err(self.reject(access, responses::not_found()).into()),
            AuthDecision::Unauthenticated => {
                return Err(self.challenge(access, credentials).into());
            }
            AuthDecision::ReadOnly => {
                let response = responses::forbidden(
                    "you have read access to this repository, but not push access",
                );
                return Err(self.reject(access, response).into());
            }
            // Do not drain the body of an unauthenticated request.
            AuthDecision::Unavailable => {
                self.count_rejection(access, "unavailable");
                return Err(
                    responses::unavailable("the authorization service is unavailable", 5).into()
                );
            }
        };
        let client = Client::new(&user, address);
        let permit = self
            .request_slots
            .try_acquire(&client)
            .map_err(|reached| self.overloaded(access, &reached))?;
        match found {
            Ok(Some(route)) => Ok(AdmittedRequest { target, route, client, permit }),
            Ok(None) if access == Access::Write && self.creator.enabled => {
                Err(AdmissionError::FirstPush(target, client, permit))
            }
            Ok(None) => Err(self.reject(access, responses::not_found()).into()),
            Err(DatabaseDown) => Err(AdmissionError::Unavailable(
                "cannot look up the repository: the database is down".to_owned(),
                permit,
            )),
        }
    }

    /// Handles a push to a missing repository. Advertises an empty one, and creates it when the
    /// push arrives.
    async fn first_push(
        &self,
        target: GitRequestTarget,
        client: Client,
        permit: FairPermit,
        request: Request,
    ) -> Response {
        if matches!(target.endpoint, GitEndpoint::Advertisement(_)) {
            if let Err(error) = RepositoryCreator::validate_name(target.bare_name()) {
                return responses::bad_request(&error.to_string());
            }
            let advertisement = advertise_empty(push_protocol_version(request.headers()));
            return push::hold_permit(responses::push_advertisement(Ok(advertisement)), permit);
        }
        let create = Box::pin(async {
            self.creator
                .create(target.bare_name(), &client.user)
                .await
                .map_err(CreationFailure::from)?;
            match self.route_cache.resolve(&target).await {
                Ok(Some(route)) => Ok(route.id),
                _ => Err(CreationFailure::Unavailable(
                    "cannot look up the repository: try again".to_owned(),
                )),
            }
        });
        let receive = |body| receive_first_push(&self.push_coordinator, &client, body, create);
        push::receive_with(request, permit, receive).await
    }

    /// Counts a rejected request. Pushes are counted separately, so that read traffic does not hide
    /// a push outage.
    fn count_rejection(&self, access: Access, outcome: &'static str) {
        match access {
            Access::Read => self.metrics.count_read(outcome),
            Access::Write => self.push_coordinator.metrics.rejected_early(outcome),
        }
    }

    fn reject(&self, access: Access, response: Response) -> Response {
        self.count_rejection(access, "refused");
        response
    }

    fn read_options(
        &self,
        client: &Client,
        service: ReadService,
        headers: &HeaderMap,
        gzip: bool,
    ) -> GitReadOptions {
        let (filters, hidden_refs) =
            (self.settings.filters.clone(), self.settings.hidden_refs.clone());
        GitReadOptions {
            client: client.clone(),
            service,
            hidden_refs,
            protocol: requested_protocol(headers),
            filters,
            gzip,
        }
    }

    async fn advertise(&self, admitted: AdmittedRequest, headers: &HeaderMap) -> Response {
        let read_request =
            self.read_options(&admitted.client, ReadService::UploadPack, headers, false);
        self.serve_read(admitted, &read_request, None, GitResponseKind::Advertisement).await
    }

    /// Validates and buffers the body of an upload-pack or upload-archive request, then serves it.
    async fn fetch(
        &self,
        admitted: AdmittedRequest,
        service: ReadService,
        request: Request,
    ) -> Response {
        let (parts, body) = request.into_parts();
        let header_is = |name: HeaderName, known: &[&str]| {
            parts
                .headers
                .get(name)
                .and_then(|value| value.to_str().ok())
                .is_some_and(|header_value| known.contains(&header_value))
        };
        if !header_is(header::CONTENT_TYPE, &[service.request_type()]) {
            return responses::bad_request("invalid Content-Type for a Git request");
        }
        let gzip = header_is(header::CONTENT_ENCODING, &["gzip", "x-gzip"]);
        if !gzip && parts.headers.contains_key(header::CONTENT_ENCODING) {
            return responses::unsupported("unsupported Content-Encoding; only gzip is supported");
        }
        let body = body.into_data_stream().map_err(std::io::Error::other).boxed();
        let replay = match ReplayableBody::buffer(
            body,
            &self.replay_budget,
            &admitted.client,
            MAX_REPLAY_BYTES,
            BodyDeadline::default(),
        )
        .await
        {
            Ok(replay) => replay,
            Err(reason) => {
                self.metrics.count_read("abandoned");
                return responses::bad_request(&reason.to_string());
            }
        };
        if replay.is_probe() {
            ReadGuard::new(Arc::clone(&self.metrics), admitted.permit).end("served");
            return responses::git(GitResponseKind::Result(service), Body::empty());
        }
        let read_request = self.read_options(&admitted.client, service, &parts.headers, gzip);
        self.serve_read(admitted, &read_request, Some(replay), GitResponseKind::Result(service))
            .await
    }

    /// Routes a read to a replica and converts the result to a response.
    async fn serve_read(
        &self,
        admitted: AdmittedRequest,
        read_request: &GitReadOptions,
        replay: Option<ReplayableBody>,
        kind: GitResponseKind,
    ) -> Response {
        let since = Instant::now();
        let AdmittedRequest { target, route, permit, .. } = admitted;
        let read_guard = ReadGuard::new(Arc::clone(&self.metrics), permit);
        match self
            .reads
            .begin(route, || self.route_cache.resolve(&target), read_request, replay)
            .await
        {
            Ok(started) => {
                self.metrics.observe_first_byte(since.elapsed());
                if started.tries > 1 && !matches!(started.rest, Remainder::Failed(_)) {
                    self.metrics.count_failover();
                }
                responses::git(kind, response_body(started, read_guard))
            }
            Err(ReadError::InvalidRequest(reason)) => {
                read_guard.end("refused");
                responses::bad_request(&reason)
            }
            Err(ReadError::OverShare(reason)) => {
                read_guard.end("overloaded");
                responses::unavailable(&reason, 5)
            }
            Err(
                error @ (ReadError::NoReplica | ReadError::RetryBudgetExhausted | ReadError::Busy),
            ) => {
                read_guard.end("unavailable");
                responses::unavailable(&error.to_string(), 5)
            }
        }
    }

    /// Dispatches an authorized push or its ref advertisement.
    async fn push(&self, admitted: AdmittedRequest, request: Request) -> Response {
        let database_down = self.route_cache.is_database_down();
        let AdmittedRequest { target, route, client, permit } = admitted;
        if matches!(target.endpoint, GitEndpoint::Advertisement(_)) {
            if database_down {
                self.count_rejection(Access::Write, "unavailable");
                return responses::unavailable(READ_ONLY_MESSAGE, 5);
            }
            let version = push_protocol_version(request.headers());
            let advertisement = advertise(&self.push_coordinator, route.id, &client, version).await;
            return push::hold_permit(responses::push_advertisement(advertisement), permit);
        }
        let push_context = PushContext { repository: route.id, client };
        let push_context =
            if database_down { Err(READ_ONLY_MESSAGE.to_owned()) } else { Ok(push_context) };
        push::receive(&self.push_coordinator, push_context, request, permit).await
    }
}

/// Handles one HTTP request.
pub async fn handle(
    State(frontend): State<Arc<HttpFrontend>>,
    Extension(address): Extension<ClientAddress>,
    request: Request,
) -> Response {
    if is_lfs_path(request.uri().path()) {
        return reject_lfs(request.into_body()).await;
    }
    let uri = request.uri();
    let Some(target) = GitRequestTarget::parse(uri.path(), uri.query()) else {
        return frontend.reject(Access::Read, responses::not_found());
    };
    let headers = request.headers();
    if headers.contains_key(header::TRANSFER_ENCODING)
        && headers.contains_key(header::CONTENT_LENGTH)
    {
        return responses::bad_request("the request has both Content-Length and Transfer-Encoding");
    }
    let (service, method) = match target.endpoint {
        GitEndpoint::Advertisement(service) => (service, Method::GET),
        GitEndpoint::Request(service) => (service, Method::POST),
        GitEndpoint::Dumb => {
            return responses::forbidden(
                "only Git smart HTTP is supported; use git 1.6.6 or newer",
            );
        }
    };
    // axum removes the body from the response to a HEAD request.
    let requested =
        if request.method() == Method::HEAD { Method::GET } else { request.method().clone() };
    if requested != method {
        return responses::method_not_allowed(&method);
    }
    let access = if service == GitService::ReceivePack { Access::Write } else { Access::Read };
    let endpoint = target.endpoint;
    let admitted = match frontend.admit(target, access, address.network(), headers).await {
        Ok(admitted) => admitted,
        Err(AdmissionError::Rejected(response)) => return response,
        Err(AdmissionError::FirstPush(target, client, permit)) => {
            return Box::pin(frontend.first_push(target, client, permit, request)).await;
        }
        Err(AdmissionError::Unavailable(reason, permit))
            if endpoint == GitEndpoint::Request(GitService::ReceivePack) =>
        {
            return push::receive(&frontend.push_coordinator, Err(reason), request, permit).await;
        }
        Err(AdmissionError::Unavailable(reason, _)) => {
            frontend.count_rejection(access, "unavailable");
            return responses::unavailable(&reason, 5);
        }
    };
    // Access was checked against the current name, so the client may learn it. Git follows
    // redirects only on its first request; later requests to a former name are served in place.
    if matches!(endpoint, GitEndpoint::Advertisement(_))
        && admitted.target.uses_former_name(&admitted.route)
    {
        return responses::renamed(request.uri(), &admitted.route.name);
    }
    match endpoint {
        _ if access == Access::Write => frontend.push(admitted, request).await,
        GitEndpoint::Request(GitService::UploadArchive) => {
            frontend.fetch(admitted, ReadService::UploadArchive, request).await
        }
        GitEndpoint::Request(_) => frontend.fetch(admitted, ReadService::UploadPack, request).await,
        GitEndpoint::Advertisement(_) | GitEndpoint::Dumb => {
            frontend.advertise(admitted, request.headers()).await
        }
    }
}

/// Why the `Authorization` header is unusable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AuthHeaderError {
    Malformed,
    Duplicate,
}

/// Extracts the client's credentials.
fn parse_credentials(headers: &HeaderMap) -> Result<Option<ClientCredentials>, AuthHeaderError> {
    let mut values = headers.get_all(header::AUTHORIZATION).iter();
    match (values.next(), values.next()) {
        (None, _) => Ok(None),
        (Some(header_value), None) => {
            let read = header_value.to_str().ok().and_then(ClientCredentials::parse);
            read.map(Some).ok_or(AuthHeaderError::Malformed)
        }
        (Some(_), Some(_)) => Err(AuthHeaderError::Duplicate),
    }
}

/// Returns the protocol version for a push. Version 2 has no push, so it falls back to 0.
fn push_protocol_version(headers: &HeaderMap) -> u8 {
    u8::from(requested_protocol(headers) == Some("version=1"))
}

/// Returns the version requested in `Git-Protocol`. No other part of that header is forwarded.
fn requested_protocol(headers: &HeaderMap) -> Option<&'static str> {
    let value = headers.get("git-protocol")?.to_str().ok()?;
    let known = ["version=2", "version=1", "version=0"];
    known.into_iter().find(|version| value.split(':').any(|parameter| parameter == *version))
}

const LFS_UNSUPPORTED_MESSAGE: &str =
    "Git LFS is not supported by this server; set lfs.url to a separate LFS server";
/// Time limit for reading the body of a rejected LFS request.
const LFS_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether a path belongs to the LFS batch or locking API. Git's own endpoints never match, even
/// for a repository with `info/lfs` in its name.
fn is_lfs_path(path: &str) -> bool {
    path.rsplit_once("/info/lfs/").is_some_and(|(_, endpoint)| {
        matches!(endpoint, "objects/batch" | "locks" | "locks/verify")
            || endpoint.ends_with("/unlock")
    })
}

/// Returns 501 for every repository name, so the response reveals nothing and needs no
/// authentication.
async fn reject_lfs(body: Body) -> Response {
    // Closing the connection with unread data could reset it before the client has read the
    // response.
    let mut chunks = body.into_data_stream();
    let _ = tokio::time::timeout(LFS_DRAIN_TIMEOUT, async {
        while let Some(Ok(_)) = chunks.next().await {}
    })
    .await;
    let headers = [(header::CONTENT_TYPE, "application/vnd.git-lfs+json")];
    (
        StatusCode::NOT_IMPLEMENTED,
        headers,
        serde_json::json!({ "message": LFS_UNSUPPORTED_MESSAGE }).to_string(),
    )
        .into_response()
}

/// Time for git's error message to reach the client before the connection is aborted, which
/// discards unsent data.
const ABORT_DELAY: Duration = Duration::from_millis(200);

/// Holds a read's concurrency permit and records its outcome exactly once.
#[derive(Debug)]
pub struct ReadGuard {
    metrics: Arc<RouterMetrics>,
    ended: bool,
    _permit: FairPermit,
}

impl ReadGuard {
    /// Counts the read as running.
    #[must_use]
    pub fn new(metrics: Arc<RouterMetrics>, permit: FairPermit) -> Self {
        metrics.adjust_running_reads(1);
        Self { metrics, ended: false, _permit: permit }
    }

    /// Records the outcome and ends the read.
    pub fn end(mut self, outcome: &'static str) {
        self.record(outcome);
    }

    fn record(&mut self, outcome: &'static str) {
        if !self.ended {
            self.ended = true;
            self.metrics.count_read(outcome);
        }
    }
}

impl Drop for ReadGuard {
    fn drop(&mut self) {
        // If no outcome was recorded, the client disconnected.
        self.record("abandoned");
        self.metrics.adjust_running_reads(-1);
    }
}

/// Builds the response body of a started read.
pub fn response_body(started: StartedRead, mut guard: ReadGuard) -> Body {
    let StartedRead { head, rest, .. } = started;
    let outcome = match rest {
        Remainder::Complete => "served",
        Remainder::Failed(FailureKind::Transfer | FailureKind::Interrupted) => "broken",
        Remainder::Failed(FailureKind::Overloaded) => "overloaded",
        Remainder::Failed(_) => "refused",
        Remainder::Streaming(rest) => {
            let streaming = StreamingBody { head: head.into_iter(), rest: Some(rest), guard };
            return Body::from_stream(futures::stream::unfold(streaming, StreamingBody::next));
        }
    };
    let buffered: Vec<u8> = head.concat();
    guard.metrics.count_bytes_sent(buffered.len());
    guard.record(outcome);
    Body::from(buffered)
}

/// The response body of a read that is still running: the buffered start, then the remainder.
struct StreamingBody {
    head: std::vec::IntoIter<Bytes>,
    rest: Option<Box<ResponseStream>>,
    guard: ReadGuard,
}

impl StreamingBody {
    async fn next(mut self) -> Option<(io::Result<Bytes>, Self)> {
        if let Some(block) = self.head.next() {
            self.guard.metrics.count_bytes_sent(block.len());
            return Some((Ok(block), self));
        }
        let mut rest = self.rest.take()?;
        match rest.next_block().await {
            Ok(Some(block)) => {
                self.guard.metrics.count_bytes_sent(block.len());
                self.rest = Some(rest);
                Some((Ok(block), self))
            }
            Ok(None) => {
                self.guard.record("served");
                None
            }
            // The response ends with the reason. Aborting would add a misleading network error.
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                self.guard.record("overloaded");
                None
            }
            Err(error) => {
                tracing::warn!(%error, "read failed after the response started");
                self.guard.record("broken");
                tokio::time::sleep(ABORT_DELAY).await;
                Some((Err(error), self))
            }
        }
    }
}
