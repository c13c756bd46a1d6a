//! The agent's HTTP server: the routes of [`wire`](trued_model::wire) and error responses. Every
//! connection uses mutual TLS.

mod deadline;
mod metadata;
mod objects;
mod pushes;
mod repairs;

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{FromRequestParts, Query, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post, put};
use serde::de::DeserializeOwned;
use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;
use trued_model::grant::{Action, GRANT_HEADER};
use trued_model::id::RepositoryId;
use trued_model::key::PublicKey;
use trued_model::traffic::TrafficStatus;
use trued_model::wire::{AgentStatus, RpcError, RpcErrorCode};
use trued_runtime::fair_share::{self, FairSemaphore, LimitReached};
use trued_runtime::listener::ClientAddress;
use trued_runtime::listener::{self, ListenerSettings, Transport};
use trued_runtime::memory::{MemoryBudget, MemoryError};
use trued_runtime::shutdown::Shutdown;
use trued_runtime::telemetry::LogLimit;
use trued_runtime::telemetry::traces::{self, TraceParent};

use super::admission::Admission;
use super::auth::{Authorizer, VerifiedGrant};
use super::fencing::EpochRegistry;
use super::operation_log::OperationLog;
use super::push::PushSessions;
use super::status::StatusMonitor;
use super::store::ReplicaStore;
use super::upload_pack::{ROUTER_SEND_TIMEOUT, ReadServer};

/// Maximum concurrent connections.
const MAX_CONNECTIONS: usize = 4_096;
/// Timeout for calls that are neither long operations nor streams.
const CALL_TIMEOUT: Duration = Duration::from_mins(1);
/// Maximum body size of an ordinary call.
const MAX_BODY_SIZE: usize = 8 * 1024 * 1024;
/// Maximum size of an import's ref list: a million long names.
const MAX_IMPORT_BODY_SIZE: usize = 512 * 1024 * 1024;
/// Maximum size of a push's command list: several hundred thousand commands.
const MAX_PUSH_BODY_SIZE: usize = 64 * 1024 * 1024;
/// How long a call waits for a concurrency permit before it is rejected.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// State shared by all request handlers.
#[derive(Debug)]
pub(super) struct AgentState {
    pub(super) store: Arc<ReplicaStore>,
    pub(super) authorizer: Authorizer,
    pub(super) epochs: Arc<EpochRegistry>,
    pub(super) monitor: Arc<StatusMonitor>,
    pub(super) reads: Arc<ReadServer>,
    pub(super) admission: Arc<Admission>,
    pub(super) operation_log: Arc<OperationLog>,
    /// Tracks tasks that outlive their request.
    pub(super) tasks: Shutdown,
    /// Limits concurrent transfers, imports and verifications.
    pub(super) transfer_permits: Arc<Semaphore>,
    /// Limits concurrent checksum and ref listing requests for repairs.
    pub(super) check_permits: Arc<Semaphore>,
    /// Limits responses to clients, including those that are queued or served from the cache.
    pub(super) response_permits: FairSemaphore,
    /// Limits the git processes that serve clients.
    pub(super) read_permits: FairSemaphore,
    /// Limits concurrent ref listings for pushes.
    pub(super) ref_list_permits: FairSemaphore,
    /// Limits concurrent fetches by other agents. Separate from client reads, so that clients
    /// cannot delay a repair.
    pub(super) peer_read_permits: Arc<Semaphore>,
    /// Open push sessions.
    pub(super) pushes: Arc<PushSessions>,
}

/// A request's headers, with the key that its sender proved in the TLS handshake.
struct PeerHeaders {
    peer: PublicKey,
    address: IpAddr,
    headers: HeaderMap,
}

impl std::ops::Deref for PeerHeaders {
    type Target = HeaderMap;

    fn deref(&self) -> &HeaderMap {
        &self.headers
    }
}

impl<S: Sync> FromRequestParts<S> for PeerHeaders {
    type Rejection = RpcErrorResponse;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, RpcErrorResponse> {
        let peer = parts.extensions.get::<PublicKey>().copied().ok_or_else(|| {
            RpcError::new(RpcErrorCode::Forbidden, "the connection has no client certificate")
        })?;
        let address = parts.extensions.get::<ClientAddress>();
        let address = address.map_or(Ipv4Addr::UNSPECIFIED.into(), |address| address.0);
        Ok(Self { peer, address, headers: parts.headers.clone() })
    }
}

impl AgentState {
    /// Builds the status report without disk I/O.
    pub(super) fn status(&self) -> AgentStatus {
        let [sessions, uploads] = self.pushes.limits();
        let limits =
            [&self.response_permits, &self.read_permits, &self.ref_list_permits, sessions, uploads];
        let traffic = TrafficStatus {
            dropped_records: self.operation_log.dropped(),
            cache_bytes: i64::try_from(self.store.cache.size()).unwrap_or(i64::MAX),
            admission: self.admission.status(),
            ..self.operation_log.counters.snapshot()
        };
        self.monitor.status(
            &self.store,
            self.authorizer.trusted_keys().revision(),
            self.reads.long_running_count(),
            self.epochs.highest(),
            fair_share::saturation(&limits)
                .or_else(|| MemoryBudget::process().saturation())
                .or_else(|| self.admission.saturation()),
            (traffic, self.admission.quotas_digest()),
        )
    }

    /// Verifies the request's grant.
    fn authorize(
        &self,
        headers: &PeerHeaders,
        action: Action,
        repository: Option<RepositoryId>,
    ) -> Result<VerifiedGrant, RpcError> {
        static REJECTIONS: LogLimit = LogLimit::new();
        let mut values = headers.get_all(GRANT_HEADER).iter();
        let text = match (values.next(), values.next()) {
            (Some(value), None) => value.to_str().ok(),
            _ => None,
        };
        let now = trued_runtime::clock::now();
        self.authorizer.check(headers.peer, text, action, repository, now).inspect_err(|error| {
            if let Some(suppressed) = REJECTIONS.admit(headers.address) {
                tracing::warn!(
                    client = %headers.address,
                    %action,
                    repository.id = repository.map(|id| id.0),
                    reason = error.message,
                    suppressed,
                    "grant rejected"
                );
            }
        })
    }
}

/// Converts the rejection of a client's request. Routers avoid a `Busy` fileserver for all clients,
/// so a client that has only reached its own share gets a different code.
pub(super) fn limit_error(reached: &LimitReached) -> RpcError {
    let is_share = reached.share_of.is_some();
    let code = if is_share { RpcErrorCode::OverShare } else { RpcErrorCode::Busy };
    RpcError::new(code, reached.to_string())
}

/// Converts a refusal of memory. It is never `Busy`, because smaller requests may still fit.
pub(super) fn memory_error(error: &MemoryError) -> RpcError {
    RpcError::new(RpcErrorCode::OverShare, error.to_string())
}

/// Waits for a concurrency permit with the default timeout.
async fn acquire_permit(
    permits: &Arc<Semaphore>,
    kind: &str,
) -> Result<OwnedSemaphorePermit, RpcError> {
    acquire_permit_within(permits, kind, PERMIT_TIMEOUT).await
}

/// Like [`acquire_permit`], with an explicit timeout.
async fn acquire_permit_within(
    permits: &Arc<Semaphore>,
    kind: &str,
    timeout: Duration,
) -> Result<OwnedSemaphorePermit, RpcError> {
    match tokio::time::timeout(timeout, Arc::clone(permits).acquire_owned()).await {
        Ok(Ok(permit)) => Ok(permit),
        Ok(Err(_)) | Err(_) => Err(RpcError::new(
            RpcErrorCode::Busy,
            format!("too many concurrent {kind} on this fileserver"),
        )),
    }
}

/// Accepts connections until cancelled. Running requests then finish in the agent's tasks.
pub(super) async fn serve(
    socket: TcpListener,
    transport: Transport,
    agent: Arc<AgentState>,
    stop: CancellationToken,
) {
    // The handlers time out stalled streams. A minimum rate would fail an import that pauses for
    // its slowest agent, and a short send timeout would fail a read whose client pauses.
    let settings = ListenerSettings {
        connections: MAX_CONNECTIONS,
        send_timeout: Some(ROUTER_SEND_TIMEOUT),
        upload: None,
        ..ListenerSettings::default()
    };
    tokio::select! {
        () = listener::serve(socket, transport, settings, routes(&agent), agent.tasks.clone()) => {}
        () = stop.cancelled() => {}
    }
}

fn routes(agent: &Arc<AgentState>) -> Router {
    let calls = Router::new()
        .route("/v1/status", get(metadata::status))
        .route("/v1/trusted-keys", put(metadata::set_trusted_keys).get(metadata::trusted_keys))
        .route("/v1/quota-overrides", put(metadata::set_quota_overrides))
        .route("/v1/contents", get(metadata::contents))
        .route("/v1/repositories/{id}/epochs", get(metadata::epochs))
        .route("/v1/repositories/{id}/identity", put(metadata::put_identity))
        .route("/v1/repositories/{id}/removal", put(metadata::put_removal_marker))
        .route("/v1/inventory", get(metadata::inventory))
        .route("/v1/traffic", get(metadata::traffic))
        .route("/v1/quarantine", get(repairs::list_quarantine))
        .route("/v1/repositories/{id}/refs", get(objects::list_refs).post(objects::select_refs))
        .route("/v1/repositories/{id}/version", get(objects::version))
        .route("/v1/repositories/{id}/inspect", post(objects::inspect))
        .route("/v1/repositories/{id}/pins", post(objects::pin))
        .route("/v1/repositories/{id}/pins/{pin}", delete(objects::release))
        .layer(middleware::from_fn(call_timeout));
    let long_running = Router::new()
        .route("/v1/repositories/{id}/checksum", post(metadata::checksum))
        .route("/v1/repositories/{id}/verify", post(repairs::verify))
        .route("/v1/repositories/{id}/scrub", post(repairs::scrub))
        .route("/v1/repositories/{id}/repack", post(repairs::repack))
        .route("/v1/repositories/{id}/prune", post(repairs::prune))
        .route("/v1/repositories/{id}/salvage", post(repairs::salvage))
        .route("/v1/repositories/{id}/resync", post(repairs::resync))
        .route("/v1/repositories/{id}/replicate", post(repairs::replicate))
        .route("/v1/repositories/{id}/quarantine", post(repairs::quarantine))
        .route("/v1/repositories/{id}/purge", post(repairs::purge))
        .route("/v1/repositories/{id}/import", post(repairs::import_finish))
        .route("/v1/repositories/{id}/import/pack", put(repairs::import_pack))
        .route("/v1/repositories/{id}/pushes", post(pushes::begin))
        .route("/v1/repositories/{id}/pushes/{ingest}", delete(pushes::discard))
        .route(
            "/v1/repositories/{id}/pushes/{ingest}/pack",
            put(pushes::pack).get(pushes::staged_pack),
        )
        .route("/v1/repositories/{id}/pushes/{ingest}/prepare", post(pushes::prepare))
        .route("/v1/repositories/{id}/pushes/{ingest}/renew", post(pushes::renew))
        .route("/v1/repositories/{id}/pushes/{ingest}/finish", post(pushes::finish))
        .route("/v1/repositories/{id}/fence", post(pushes::fence))
        .route("/v1/repositories/{id}/catch-up", post(pushes::resync_for_recovery))
        .route("/v1/repositories/{id}/files/{*path}", get(objects::file))
        .route("/v1/repositories/{id}/git/info/refs", get(objects::advertisement))
        .route("/v1/repositories/{id}/git/git-upload-pack", post(objects::upload_pack))
        .route("/v1/repositories/{id}/git/git-upload-archive", post(objects::upload_archive))
        .route("/v1/repositories/{id}/read-failures", post(objects::read_failure))
        .route(
            "/v1/repositories/{id}/pushes/{ingest}/git/info/refs",
            get(objects::staged_advertisement),
        )
        .route(
            "/v1/repositories/{id}/pushes/{ingest}/git/git-upload-pack",
            post(objects::staged_upload_pack),
        );
    calls
        .merge(long_running)
        .fallback(async || RpcErrorResponse(RpcError::new(RpcErrorCode::NotFound, "no such path")))
        .method_not_allowed_fallback(async || {
            let error = RpcError::new(RpcErrorCode::BadRequest, "method not allowed for this path");
            (StatusCode::METHOD_NOT_ALLOWED, axum::Json(error))
        })
        .layer(middleware::from_fn(deadline::enforce))
        .layer(middleware::from_fn(propagate_trace))
        .with_state(Arc::clone(agent))
}

/// Middleware that fails a request after [`CALL_TIMEOUT`].
async fn call_timeout(request: Request, next: Next) -> Response {
    match tokio::time::timeout(CALL_TIMEOUT, next.run(request)).await {
        Ok(response) => response,
        Err(_) => RpcErrorResponse(RpcError::new(
            RpcErrorCode::Failed,
            "the request timed out after one minute",
        ))
        .into_response(),
    }
}

/// Converts an RPC error into an HTTP response.
#[derive(Debug)]
struct RpcErrorResponse(RpcError);

impl From<RpcError> for RpcErrorResponse {
    fn from(error: RpcError) -> Self {
        Self(error)
    }
}

impl IntoResponse for RpcErrorResponse {
    fn into_response(self) -> Response {
        let status = match self.0.code {
            RpcErrorCode::Forbidden => StatusCode::FORBIDDEN,
            RpcErrorCode::NotFound => StatusCode::NOT_FOUND,
            RpcErrorCode::StaleEpoch | RpcErrorCode::Exists | RpcErrorCode::DatabaseBehind => {
                StatusCode::CONFLICT
            }
            RpcErrorCode::DiskFull => StatusCode::INSUFFICIENT_STORAGE,
            RpcErrorCode::Busy
            | RpcErrorCode::OverShare
            | RpcErrorCode::Cancelled
            | RpcErrorCode::Expired => StatusCode::SERVICE_UNAVAILABLE,
            RpcErrorCode::BadRequest => StatusCode::BAD_REQUEST,
            RpcErrorCode::Rejected => StatusCode::UNPROCESSABLE_ENTITY,
            RpcErrorCode::SourceFailed | RpcErrorCode::SourceCorrupt => StatusCode::BAD_GATEWAY,
            RpcErrorCode::Corrupt | RpcErrorCode::DiskFailing | RpcErrorCode::Failed => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
        };
        let mut response = (status, axum::Json(self.0)).into_response();
        if status == StatusCode::SERVICE_UNAVAILABLE {
            response
                .headers_mut()
                .insert(header::RETRY_AFTER, header::HeaderValue::from_static("5"));
        }
        response
    }
}

/// Parses a repository ID from a URL. Accepts only canonical positive decimal numbers.
fn parse_repository_id(text: &str) -> Result<RepositoryId, RpcError> {
    match text.parse::<i64>() {
        Ok(number) if number > 0 && number.to_string() == text => Ok(RepositoryId(number)),
        _ => Err(RpcError::new(RpcErrorCode::NotFound, "no such repository")),
    }
}

/// Reads a JSON body. Call this after checking the grant, so that unauthorized clients cannot
/// consume memory.
async fn body<T: DeserializeOwned>(body: Body, max_size: usize) -> Result<T, RpcError> {
    let bad_request = |reason: String| {
        RpcError::new(RpcErrorCode::BadRequest, format!("cannot read the request body: {reason}"))
    };
    let bytes = tokio::time::timeout(CALL_TIMEOUT, axum::body::to_bytes(body, max_size))
        .await
        .map_err(|_| bad_request("timed out after one minute".to_owned()))?
        .map_err(|error| bad_request(format!("{error}; the limit is {max_size} bytes")))?;
    serde_json::from_slice(&bytes).map_err(|error| bad_request(error.to_string()))
}

/// Parses the query string.
fn query<T: DeserializeOwned>(uri: &Uri) -> Result<T, RpcError> {
    let Query(query) = Query::try_from_uri(uri)
        .map_err(|error| RpcError::new(RpcErrorCode::BadRequest, error.body_text()))?;
    Ok(query)
}

/// Runs the request in a span of the caller's trace, if the request has a trace header.
async fn propagate_trace(request: Request, next: Next) -> Response {
    let header = request.headers().get(traces::HEADER).and_then(|header| header.to_str().ok());
    let Some(caller) = header.and_then(TraceParent::parse) else { return next.run(request).await };
    let span = tracing::info_span!(
        "agent.request", method = %request.method(), path = request.uri().path(),
        trace_id = tracing::field::Empty,
    );
    traces::set_parent(&span, caller);
    next.run(request).instrument(span).await
}

#[cfg(test)]
mod tests;
