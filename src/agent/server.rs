//! The agent's HTTP server: connection limits, the routes of [`wire`](trued_model::wire) and error
//! responses.
//!
//! Serves HTTP/1.1 and HTTP/2 without TLS. Header and body sizes are limited, and headers must
//! arrive within ten seconds. Every connection runs in a tracked task that ends at shutdown.

mod deadline;
mod metadata;
mod objects;
mod pushes;
mod repairs;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Query, Request};
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post, put};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use rustix::net::sockopt;
use serde::de::DeserializeOwned;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;
use trued_model::grant::{Action, GRANT_HEADER};
use trued_model::id::RepositoryId;
use trued_model::wire::{RpcError, RpcErrorCode};
use trued_runtime::shutdown::{Shutdown, failpoint, supervise};
use trued_runtime::telemetry::traces::{self, TraceParent};

use super::auth::{Authorizer, VerifiedGrant};
use super::fencing::EpochRegistry;
use super::push::PushSessions;
use super::status::StatusMonitor;
use super::store::ReplicaStore;
use super::upload_pack::ActiveReads;

/// Maximum concurrent connections. Others wait in the kernel's accept queue.
const MAX_CONNECTIONS: usize = 2_048;
/// Maximum size of a request's headers in bytes.
const MAX_HEADER_SIZE: usize = 32 * 1024;
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for calls that are neither long operations nor streams.
const CALL_TIMEOUT: Duration = Duration::from_mins(1);
/// Socket send buffer size. An auto-tuned buffer grows to megabytes and accepts data only when a
/// third is free, so a slow reader would appear stalled and time out.
const SEND_BUFFER: usize = 256 * 1024;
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
    pub(super) reads: Arc<ActiveReads>,
    /// Tracks tasks that outlive their request.
    pub(super) tasks: Shutdown,
    /// Limits concurrent transfers, imports and verifications.
    pub(super) transfer_permits: Arc<Semaphore>,
    /// Limits concurrent checksum and ref listing requests.
    pub(super) check_permits: Arc<Semaphore>,
    /// Limits concurrent Git reads by clients.
    pub(super) read_permits: Arc<Semaphore>,
    /// Limits concurrent fetches by other agents. Separate from client reads, so that clients
    /// cannot delay a repair.
    pub(super) peer_read_permits: Arc<Semaphore>,
    /// Open push sessions.
    pub(super) pushes: Arc<PushSessions>,
}

impl AgentState {
    /// Verifies the request's grant.
    fn authorize(
        &self,
        headers: &HeaderMap,
        action: Action,
        repository: Option<RepositoryId>,
    ) -> Result<VerifiedGrant, RpcError> {
        let mut values = headers.get_all(GRANT_HEADER).iter();
        let text = match (values.next(), values.next()) {
            (Some(value), None) => value.to_str().ok(),
            _ => None,
        };
        self.authorizer.check(text, action, repository, trued_runtime::clock::now()).inspect_err(|error| {
            let repository = repository.map(|id| id.0);
            tracing::warn!(%action, repository.id = repository, reason = error.message, "grant rejected");
        })
    }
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

/// Accepts connections until cancelled. Open connections may finish their current requests.
pub(super) async fn serve(listener: TcpListener, agent: Arc<AgentState>, stop: CancellationToken) {
    let (listener, connections) = (Arc::new(listener), Arc::new(Semaphore::new(MAX_CONNECTIONS)));
    let routes = routes(&agent);
    let accept = move |stop: CancellationToken| {
        let (listener, connections) = (Arc::clone(&listener), Arc::clone(&connections));
        let (routes, tasks) = (routes.clone(), agent.tasks.clone());
        async move {
            while let Some(accepted) = accept_next(&listener, &connections, &stop).await {
                failpoint("caller.accepted");
                match accepted {
                    Ok((stream, permit)) => {
                        let served = connection(
                            stream,
                            routes.clone(),
                            permit,
                            HEADER_TIMEOUT,
                            stop.clone(),
                        );
                        tasks.spawn_once(served);
                    }
                    Err(error) => {
                        // Usually out of file descriptors, so an immediate retry would fail too.
                        tracing::warn!(%error, "cannot accept connection");
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                }
            }
        }
    };
    supervise("connections", stop, accept).await;
}

/// Accepts the next connection once a permit is free, or returns `None` at shutdown. Shutdown also
/// interrupts the wait for a permit; otherwise long operations on all connections would block it.
async fn accept_next(
    listener: &TcpListener,
    permits: &Arc<Semaphore>,
    stop: &CancellationToken,
) -> Option<io::Result<(TcpStream, OwnedSemaphorePermit)>> {
    let accepted = async {
        let permit = Arc::clone(permits).acquire_owned().await.map_err(io::Error::other)?;
        let (stream, _) = listener.accept().await?;
        Ok::<_, io::Error>((stream, permit))
    };
    tokio::select! {
        accepted = accepted => Some(accepted),
        () = stop.cancelled() => None,
    }
}

/// Serves one connection until it closes, holding `permit` meanwhile.
async fn connection(
    stream: TcpStream,
    routes: Router,
    permit: OwnedSemaphorePermit,
    header_timeout: Duration,
    stop: CancellationToken,
) {
    if !wait_for_first_byte(&stream, header_timeout, &stop).await {
        return;
    }
    let _ = stream.set_nodelay(true);
    let _ = sockopt::set_socket_send_buffer_size(&stream, SEND_BUFFER);
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(header_timeout)
        .max_buf_size(MAX_HEADER_SIZE)
        .http2()
        .timer(TokioTimer::new())
        .max_header_list_size(32 * 1024)
        .max_concurrent_streams(64)
        .keep_alive_interval(Duration::from_secs(20));
    let served = builder.serve_connection(TokioIo::new(stream), TowerToHyperService::new(routes));
    let mut served = std::pin::pin!(served);
    let result = tokio::select! {
        result = served.as_mut() => result,
        () = stop.cancelled() => {
            served.as_mut().graceful_shutdown();
            served.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(error, "connection closed with an error");
    }
    drop(permit);
}

/// Waits for the first byte. Protocol detection has no timeout of its own, so a silent client would
/// otherwise hold its permit forever.
async fn wait_for_first_byte(
    stream: &TcpStream,
    timeout: Duration,
    stop: &CancellationToken,
) -> bool {
    // `readable` can report readiness spuriously.
    let mut first = [0];
    tokio::select! {
        peeked = tokio::time::timeout(timeout, stream.peek(&mut first)) => matches!(peeked, Ok(Ok(1..))),
        () = stop.cancelled() => false,
    }
}

fn routes(agent: &Arc<AgentState>) -> Router {
    let calls = Router::new()
        .route("/livez", get(async || "ok\n"))
        .route("/v1/status", get(metadata::status))
        .route("/v1/parts", put(metadata::set_trusted_keys).get(metadata::trusted_keys))
        .route("/v1/contents", get(metadata::contents))
        .route("/v1/repositories/{id}/epochs", get(metadata::epochs))
        .route("/v1/repositories/{id}/identity", put(metadata::put_identity))
        .route("/v1/repositories/{id}/removal", put(metadata::put_removal_marker))
        .route("/v1/inventory", get(metadata::inventory))
        .route("/v1/quarantine", get(repairs::list_quarantine))
        .route("/v1/repositories/{id}/references", get(objects::list_refs))
        .route("/v1/repositories/{id}/hold", post(objects::pin))
        .route("/v1/repositories/{id}/hold/{hold}", delete(objects::release))
        .layer(middleware::from_fn(call_timeout));
    let long_running = Router::new()
        .route("/v1/repositories/{id}/checksum", post(metadata::checksum))
        .route("/v1/repositories/{id}/verify", post(repairs::verify))
        .route("/v1/repositories/{id}/scrub", post(repairs::scrub))
        .route("/v1/repositories/{id}/repack", post(repairs::repack))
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
        .route("/v1/repositories/{id}/pushes/{ingest}/finish", post(pushes::finish))
        .route("/v1/repositories/{id}/fence", post(pushes::fence))
        .route("/v1/repositories/{id}/bring", post(pushes::resync_for_recovery))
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
            RpcErrorCode::Busy | RpcErrorCode::Cancelled | RpcErrorCode::Expired => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            RpcErrorCode::BadRequest => StatusCode::BAD_REQUEST,
            RpcErrorCode::Rejected => StatusCode::UNPROCESSABLE_ENTITY,
            RpcErrorCode::SourceFailed | RpcErrorCode::SourceCorrupt => StatusCode::BAD_GATEWAY,
            RpcErrorCode::Corrupt | RpcErrorCode::Failed => StatusCode::INTERNAL_SERVER_ERROR,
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
