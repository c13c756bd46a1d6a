//! The agent's HTTP server: a handler for each of the [`calls`](trued_model::wire::calls), and
//! error responses. Every connection uses mutual TLS.

pub(crate) mod auth;
mod deadline;
pub(crate) mod description;
mod git;
mod guards;
mod handler;
mod imports;
mod indexes;
mod lfs;
mod metadata;
mod objects;
mod operation;
mod pushes;
pub(crate) mod readiness;
mod repairs;
pub(crate) mod revocations;
mod shares;
pub(crate) mod state;
pub(crate) mod status;
mod stopping;
pub(crate) mod trusted_keys;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;
use trued_model::key::PublicKey;
use trued_model::wire::{RpcError, RpcErrorCode, calls};
use trued_runtime::listener::{self, ListenerSettings, Transport};
use trued_runtime::telemetry::traces::{self, TraceParent};

use self::handler::Handler;
use crate::read::upload_pack::ROUTER_SEND_TIMEOUT;
use state::AgentState;

/// Maximum concurrent connections.
const MAX_CONNECTIONS: usize = 4_096;
/// Timeout for calls that are neither long operations nor streams.
const CALL_TIMEOUT: Duration = Duration::from_mins(1);
/// How long a call waits for a concurrency permit before it is rejected.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The `Retry-After` header of a 503 response.
const RETRY_AFTER_SECONDS: &str = "5";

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
    let serving = listener::serve(socket, transport, settings, routes(&agent), agent.tasks.clone());
    stop.run_until_cancelled(serving).await;
}

/// Calls that the agent fails after [`CALL_TIMEOUT`].
fn short_calls() -> Vec<Handler> {
    vec![
        Handler::new(metadata::status),
        Handler::new(metadata::set_readiness),
        Handler::new(metadata::trusted_keys),
        Handler::new(metadata::set_trusted_keys),
        Handler::new(metadata::set_quota_overrides),
        Handler::new(metadata::description),
        Handler::new(metadata::set_description),
        Handler::new(metadata::exchange_revocations),
        Handler::new(metadata::traffic),
        Handler::new(metadata::inventory),
        Handler::new(metadata::versions),
        Handler::new(metadata::contents),
        Handler::new(metadata::list_quarantine),
        Handler::new(metadata::epochs),
        Handler::new(metadata::put_identity),
        Handler::new(metadata::put_records),
        Handler::new(objects::list_refs),
        Handler::new(objects::list_readable_refs),
        Handler::new(objects::select_refs),
        Handler::new(objects::version),
        Handler::new(objects::inspect),
        Handler::new(objects::small_replica),
        Handler::new(objects::pin),
        Handler::new(objects::release),
    ]
}

/// Calls that take as long as their work or their stream.
fn long_calls() -> Vec<Handler> {
    vec![
        Handler::new(metadata::checksum),
        Handler::new(repairs::verify),
        Handler::new(repairs::scrub),
        Handler::new(repairs::repack),
        Handler::new(repairs::prune),
        Handler::new(repairs::replicate),
        Handler::new(repairs::resync),
        Handler::new(repairs::salvage),
        Handler::new(imports::backup_pack),
        Handler::new(repairs::quarantine),
        Handler::new(repairs::purge),
        Handler::new(objects::lfs_pointers),
        Handler::new(lfs::list),
        Handler::new(lfs::upload),
        Handler::new(lfs::discard),
        Handler::new(lfs::download),
        Handler::new(lfs::check),
        Handler::new(lfs::copy),
        Handler::new(lfs::link),
        Handler::new(lfs::purge),
        Handler::new(imports::pack),
        Handler::new(imports::finish),
        Handler::new(imports::fork),
        Handler::new(pushes::begin),
        Handler::new(pushes::pack),
        Handler::new(pushes::staged_pack),
        Handler::new(indexes::download),
        Handler::new(indexes::upload),
        Handler::new(pushes::prepare),
        Handler::new(pushes::renew),
        Handler::new(pushes::finish),
        Handler::new(pushes::discard),
        Handler::new(pushes::fence),
        Handler::new(pushes::catch_up),
        Handler::new(objects::file),
        Handler::new(git::advertisement),
        Handler::new(git::upload_pack),
        Handler::new(git::upload_archive),
        Handler::new(git::query_content),
        Handler::new(git::staged_advertisement),
        Handler::new(git::staged_upload_pack),
        Handler::new(git::read_failure),
    ]
}

fn routes(agent: &Arc<AgentState>) -> Router {
    // The error must not be `NotFound`, which a caller would take for a missing replica.
    let members = call_routes(agent, |handler| handler.route.is_batchable).fallback(async || {
        let reason = "this call cannot be a member of a batch";
        RpcErrorResponse(RpcError::new(RpcErrorCode::BadRequest, reason))
    });
    let batch = trued_rpc::batch::route(members)
        .route_layer(middleware::from_fn_with_state(Arc::clone(agent), require_trusted_peer));
    call_routes(agent, |_| true)
        .route(calls::Batch::PATH, batch)
        .fallback(async || RpcErrorResponse(handler::no_such_path()))
}

fn call_routes(agent: &Arc<AgentState>, is_served: fn(&Handler) -> bool) -> Router {
    let router = |all: Vec<Handler>| handler::router(all.into_iter().filter(is_served).collect());
    router(short_calls())
        // A layer applies only to the routes before it, so long calls have no timeout.
        .layer(middleware::from_fn(call_timeout))
        .merge(router(long_calls()))
        .method_not_allowed_fallback(async || {
            let error = RpcError::new(RpcErrorCode::BadRequest, "method not allowed for this path");
            (StatusCode::METHOD_NOT_ALLOWED, axum::Json(error))
        })
        .layer(middleware::from_fn(deadline::enforce))
        .layer(middleware::from_fn(propagate_trace))
        .with_state(Arc::clone(agent))
}

/// Middleware that takes the place of a grant for a batch, whose grants are in its body.
async fn require_trusted_peer(
    State(agent): State<Arc<AgentState>>,
    request: Request,
    next: Next,
) -> Response {
    let peer = request.extensions().get::<PublicKey>().copied();
    if peer.is_some_and(|peer| agent.authorizer.trusted_keys().contains(peer)) {
        return next.run(request).await;
    }
    let reason = "the batch was sent with a key that this fileserver does not trust";
    RpcErrorResponse(RpcError::new(RpcErrorCode::Forbidden, reason)).into_response()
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
                .insert(header::RETRY_AFTER, header::HeaderValue::from_static(RETRY_AFTER_SECONDS));
        }
        response
    }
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
