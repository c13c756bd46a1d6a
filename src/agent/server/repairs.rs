//! Handlers for verify, resync, salvage, replicate, import, scrub and repack. Each excludes other
//! repairs of the repository and runs in a task that outlives the request.
//!
//! The quarantine and purge handlers take exclusive access to the repository, under an epoch that
//! is persisted before any rename.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::Uri;
use axum::response::Response;
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio_util::io::StreamReader;
use trued_git::GitThrottle;
use trued_model::fleet::ObjectFormat;
use trued_model::grant::{Action, Grant};
use trued_model::id::RepositoryId;
use trued_model::wire::{
    ChecksumRequest, ImportRequest, ImportResponse, PackResponse, PruneRequest, PurgeRequest,
    QuarantinePage, QuarantineRequest, QuarantineResponse, ReplicateRequest, ResyncRequest,
    RpcError, RpcErrorCode, SalvageRequest,
};
use trued_runtime::body::with_idle_timeout;

use super::{
    AgentState, MAX_BODY_SIZE, MAX_IMPORT_BODY_SIZE, PeerHeaders, RpcErrorResponse, acquire_permit,
    body, parse_repository_id, query,
};
use crate::auth::VerifiedGrant;
use crate::fencing::WriteGuard;
use crate::fetch_cache::{CacheWriteGuard, Scope};
use crate::inventory::fingerprint::is_permanent;
use crate::inventory::{ActivityGuard, Fingerprint};
use crate::space::ballast;
use crate::store::SourceReplica;
use crate::{operation, storage};

/// Idle timeout for a pack upload. It exceeds the time that the client waits for its slowest
/// replica; otherwise one hung replica would make the others time out.
pub(super) const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_mins(2);
/// How long to drain the body of a rejected request, so that the sender can read the error.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn verify(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: PeerHeaders,
    bytes: Body,
) -> Result<Response, RpcErrorResponse> {
    check_replica(agent, id, headers, bytes, false).await
}

pub(super) async fn scrub(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: PeerHeaders,
    bytes: Body,
) -> Result<Response, RpcErrorResponse> {
    check_replica(agent, id, headers, bytes, true).await
}

/// Verifies a replica. With `is_scrub`, always checks every object.
async fn check_replica(
    agent: Arc<AgentState>,
    id: String,
    headers: PeerHeaders,
    bytes: Body,
    is_scrub: bool,
) -> Result<Response, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    let verified = agent.authorize(&headers, Action::Verify, Some(id))?;
    let request: ChecksumRequest = body(bytes, MAX_BODY_SIZE).await?;
    fence(&agent, id, &verified.grant, request.fence).await?;
    let writer =
        agent.epochs.write_concurrent(id, verified.grant.epoch, &agent.tasks.token()).await?;
    let permit = acquire_permit(&agent.transfer_permits, "transfers").await?;
    let (verify_mark, fingerprint) = begin_verification(&agent, id).await?;
    let store = Arc::clone(&agent.store);
    // Git failed while serving this replica, and refs and pack trailers may not reveal the cause.
    let is_suspected = store.inventory.needs_full_check(id, trued_runtime::clock::now());
    let deep = is_scrub || is_suspected;
    // A check of suspected corruption keeps other repairs waiting, so it must not pause for load.
    let throttle = if is_suspected { GitThrottle::steady() } else { GitThrottle::default() };
    Ok(operation::ndjson_stream(&agent.tasks, writer.cancel.clone(), move |work| async move {
        let _guards = (verify_mark, permit, writer);
        let mut response = if deep {
            storage::scrub(&store, id, throttle, &work).await?
        } else {
            storage::verify(&store, id, &work).await?
        };
        response.generation = store.accept(id, fingerprint).await;
        Ok(response)
    }))
}

pub(super) async fn resync(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: PeerHeaders,
    bytes: Body,
) -> Result<Response, RpcErrorResponse> {
    let (id, verified) = authorize_repair(&agent, &id, &headers)?;
    let source = source(&verified)?;
    let request: ResyncRequest = body(bytes, MAX_BODY_SIZE).await?;
    check_same_repository(id, request.identity.repository)?;
    fence(&agent, id, &verified.grant, request.fence).await?;
    let guards = lock_exclusive(&agent, id, &verified.grant).await?;
    let store = Arc::clone(&agent.store);
    Ok(operation::ndjson_stream(&agent.tasks, guards.1.cancel.clone(), move |work| async move {
        let _guards = guards;
        storage::resync(&store, id, &source, &request, &work).await
    }))
}

pub(super) async fn salvage(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: PeerHeaders,
    bytes: Body,
) -> Result<Response, RpcErrorResponse> {
    let (id, verified) = authorize_repair(&agent, &id, &headers)?;
    let request: SalvageRequest = body(bytes, MAX_BODY_SIZE).await?;
    check_same_repository(id, request.identity.repository)?;
    let mut sources = Vec::new();
    for grant in &request.source_grants {
        sources.push(source(&agent.authorizer.check(
            headers.peer,
            Some(grant),
            Action::Repair,
            Some(id),
            trued_runtime::clock::now(),
        )?)?);
    }
    fence(&agent, id, &verified.grant, Some(request.fence)).await?;
    let guards = lock_exclusive(&agent, id, &verified.grant).await?;
    let store = Arc::clone(&agent.store);
    Ok(operation::ndjson_stream(&agent.tasks, guards.1.cancel.clone(), move |work| async move {
        let _guards = guards;
        storage::salvage(&store, &sources, &request, &work).await
    }))
}

pub(super) async fn replicate(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: PeerHeaders,
    bytes: Body,
) -> Result<Response, RpcErrorResponse> {
    let (id, verified) = authorize_repair(&agent, &id, &headers)?;
    let source = source(&verified)?;
    let request: ReplicateRequest = body(bytes, MAX_BODY_SIZE).await?;
    check_same_repository(id, request.identity.repository)?;
    let guards = lock_exclusive(&agent, id, &verified.grant).await?;
    let store = Arc::clone(&agent.store);
    Ok(operation::ndjson_stream(&agent.tasks, guards.1.cancel.clone(), move |work| async move {
        let _guards = guards;
        storage::replicate(&store, id, &source, &request, &work).await
    }))
}

/// The object format of an uploaded pack.
#[derive(Debug, Deserialize)]
pub(super) struct ObjectFormatQuery {
    object_format: ObjectFormat,
}

pub(super) async fn import_pack(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    uri: Uri,
    headers: PeerHeaders,
    pack: Body,
) -> Result<Json<PackResponse>, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    let verified = agent.authorize(&headers, Action::Import, Some(id))?;
    let format: ObjectFormatQuery = query(&uri)?;
    let (guards, pack) = lock_or_drain(&agent, id, &verified.grant, pack).await?;
    let blocks = with_idle_timeout(pack.into_data_stream(), UPLOAD_IDLE_TIMEOUT);
    let store = Arc::clone(&agent.store);
    let response =
        operation::run_detached(&agent.tasks, guards.1.cancel.clone(), move |work| async move {
            let mut pack = StreamReader::new(blocks);
            let response =
                storage::import_pack(&store, id, format.object_format, &mut pack, &work).await;
            drop(guards);
            if response.is_err() {
                drain_body(&mut pack).await;
            }
            response
        });
    Ok(Json(response.await?))
}

pub(super) async fn import_finish(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: PeerHeaders,
    bytes: Body,
) -> Result<Json<ImportResponse>, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    let verified = agent.authorize(&headers, Action::Import, Some(id))?;
    // Take the permit before reading the body, which limits memory to the body size times the
    // transfer limit.
    let (guards, bytes) = lock_or_drain(&agent, id, &verified.grant, bytes).await?;
    let request: ImportRequest = body(bytes, MAX_IMPORT_BODY_SIZE).await?;
    check_same_repository(id, request.identity.repository)?;
    let store = Arc::clone(&agent.store);
    let response =
        operation::run_detached(&agent.tasks, guards.1.cancel.clone(), move |_| async move {
            let _guards = guards;
            storage::import_finish(&store, id, &request).await
        });
    Ok(Json(response.await?))
}

/// Marks the start of a verification and returns the current fingerprint. An unreadable replica is
/// reported as corrupt so that it gets rebuilt.
pub(super) async fn begin_verification(
    agent: &AgentState,
    id: RepositoryId,
) -> Result<(ActivityGuard, Fingerprint), RpcError> {
    let inventory = Arc::clone(&agent.store.inventory);
    tokio::task::spawn_blocking(move || inventory.mark_verifying(id))
        .await
        .map_err(io::Error::other)
        .flatten()
        .map_err(|error| {
            let code =
                if is_permanent(&error) { RpcErrorCode::Corrupt } else { RpcErrorCode::Failed };
            RpcError::new(code, format!("cannot inspect repository {id}: {error}"))
        })
}

/// The guards held by a writer, in drop order.
pub(super) type WriterGuards =
    (ActivityGuard, WriteGuard, tokio::sync::OwnedSemaphorePermit, Option<CacheWriteGuard>);

/// Acquires exclusive write access under the grant's epoch, then a transfer permit.
pub(super) async fn lock_exclusive(
    agent: &AgentState,
    id: RepositoryId,
    grant: &Grant,
) -> Result<WriterGuards, RpcError> {
    // Take the write lock first: a higher epoch cancels the work whose permit it may need.
    let writer = agent.epochs.write(id, grant.epoch, &agent.tasks.token()).await?;
    let permit = acquire_permit(&agent.transfer_permits, "transfers").await?;
    let uncached = agent.store.cache.begin_write(id, Scope::Objects);
    Ok((agent.store.inventory.mark_writing(id), writer, permit, Some(uncached)))
}

/// Like [`lock_exclusive`], but drains the body on rejection. A client with a large body would
/// otherwise see a broken connection instead of the error.
async fn lock_or_drain(
    agent: &AgentState,
    id: RepositoryId,
    grant: &Grant,
    request_body: Body,
) -> Result<(WriterGuards, Body), RpcError> {
    match lock_exclusive(agent, id, grant).await {
        Ok(guards) => Ok((guards, request_body)),
        Err(error) => {
            drain_body(&mut StreamReader::new(with_idle_timeout(
                request_body.into_data_stream(),
                UPLOAD_IDLE_TIMEOUT,
            )))
            .await;
            Err(error)
        }
    }
}

/// Discards the rest of a body, for a limited time.
pub(super) async fn drain_body(rest: &mut (impl AsyncRead + Unpin)) {
    let mut buffer = vec![0; 64 * 1024];
    let read = async { while let Ok(1..) = rest.read(&mut buffer).await {} };
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, read).await;
}

/// Like [`lock_exclusive`], for work that runs concurrently with pushes and cached reads.
pub(super) async fn lock_concurrent(
    agent: &AgentState,
    id: RepositoryId,
    grant: &Grant,
) -> Result<WriterGuards, RpcError> {
    let writer = agent.epochs.write_concurrent(id, grant.epoch, &agent.tasks.token()).await?;
    let permit = acquire_permit(&agent.transfer_permits, "transfers").await?;
    Ok((agent.store.inventory.mark_writing(id), writer, permit, None))
}

/// Fences pushes before work that records its result, so that a stale push cannot change the
/// replica afterwards and a prepared one is not waited for.
pub(super) async fn fence(
    agent: &AgentState,
    id: RepositoryId,
    grant: &Grant,
    fence: Option<i64>,
) -> Result<(), RpcError> {
    let Some(fence) = fence else { return Ok(()) };
    if let Some(epoch) = grant.epoch {
        agent.epochs.check(id, epoch).await?;
    }
    agent.epochs.fence(id, fence).await
}

pub(super) fn authorize_repair(
    agent: &AgentState,
    id: &str,
    headers: &PeerHeaders,
) -> Result<(RepositoryId, VerifiedGrant), RpcError> {
    let id = parse_repository_id(id)?;
    let verified = agent.authorize(headers, Action::Repair, Some(id))?;
    if verified.grant.epoch.is_none() {
        return Err(RpcError::new(RpcErrorCode::Forbidden, "a repair grant must include an epoch"));
    }
    Ok((id, verified))
}

/// Returns the source named in the grant. Peer addresses come only from grants.
pub(super) fn source(verified: &VerifiedGrant) -> Result<SourceReplica, RpcError> {
    let endpoint = verified.grant.source.as_ref();
    let endpoint = endpoint
        .ok_or_else(|| RpcError::new(RpcErrorCode::Forbidden, "the grant names no source"))?;
    if endpoint.name == verified.grant.destination.name {
        return Err(RpcError::new(RpcErrorCode::BadRequest, "a replica cannot be its own source"));
    }
    Ok(SourceReplica { endpoint: endpoint.clone(), grant: verified.text.clone() })
}

pub(super) fn check_same_repository(
    path: RepositoryId,
    body: RepositoryId,
) -> Result<(), RpcError> {
    if path == body {
        return Ok(());
    }
    Err(RpcError::new(
        RpcErrorCode::BadRequest,
        format!("the path names repository {path}, but the body names {body}"),
    ))
}

pub(super) async fn repack(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: PeerHeaders,
) -> Result<Response, RpcErrorResponse> {
    let (id, verified) = authorize_repair(&agent, &id, &headers)?;
    let guards = lock_for_repack(&agent, id, &verified.grant).await?;
    let store = Arc::clone(&agent.store);
    Ok(operation::ndjson_stream(&agent.tasks, guards.1.cancel.clone(), move |work| async move {
        let _guards = guards;
        storage::repack(&store, id, &work).await
    }))
}

pub(super) async fn prune(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: PeerHeaders,
    bytes: Body,
) -> Result<Response, RpcErrorResponse> {
    let (id, verified) = authorize_repair(&agent, &id, &headers)?;
    let request: PruneRequest = body(bytes, MAX_BODY_SIZE).await?;
    let guards = lock_for_repack(&agent, id, &verified.grant).await?;
    let store = Arc::clone(&agent.store);
    Ok(operation::ndjson_stream(&agent.tasks, guards.1.cancel.clone(), move |work| async move {
        let _guards = guards;
        storage::prune(&store, id, &request, &work).await
    }))
}

/// Like [`lock_concurrent`], and releases the pins of superseded transfers.
async fn lock_for_repack(
    agent: &AgentState,
    id: RepositoryId,
    grant: &Grant,
) -> Result<WriterGuards, RpcError> {
    let guards = lock_concurrent(agent, id, grant).await?;
    let recorded = agent.epochs.recorded(id).await?;
    // A fenced epoch is stale even if no later push has arrived.
    storage::release_stale_pins(
        &agent.store,
        id,
        recorded.repair,
        recorded.pushed.max(recorded.push.saturating_add(1)),
    );
    Ok(guards)
}

/// Lets a removal write its record on a full disk.
async fn make_room_for_removal(agent: &AgentState) {
    let layout = agent.store.layout.clone();
    let _ = tokio::task::spawn_blocking(move || ballast::make_room_for_record(&layout)).await;
}

pub(super) async fn quarantine(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: PeerHeaders,
    bytes: Body,
) -> Result<Json<QuarantineResponse>, RpcErrorResponse> {
    let (id, verified) = authorize_repair(&agent, &id, &headers)?;
    let request: QuarantineRequest = body(bytes, MAX_BODY_SIZE).await?;
    make_room_for_removal(&agent).await;
    let guards = lock_exclusive(&agent, id, &verified.grant).await?;
    let store = Arc::clone(&agent.store);
    let result =
        operation::run_detached(&agent.tasks, guards.1.cancel.clone(), move |_| async move {
            let _guards = guards;
            storage::quarantine(&store, id, &request).await
        });
    Ok(Json(result.await?))
}

pub(super) async fn purge(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: PeerHeaders,
    bytes: Body,
) -> Result<Response, RpcErrorResponse> {
    let (id, verified) = authorize_repair(&agent, &id, &headers)?;
    let request: PurgeRequest = body(bytes, MAX_BODY_SIZE).await?;
    make_room_for_removal(&agent).await;
    let guards = lock_exclusive(&agent, id, &verified.grant).await?;
    let store = Arc::clone(&agent.store);
    Ok(operation::ndjson_stream(&agent.tasks, guards.1.cancel.clone(), move |_| async move {
        let _guards = guards;
        storage::purge(&store, id, &request).await
    }))
}

/// Pagination parameters for the quarantine list.
#[derive(Debug, Deserialize)]
#[serde(default)]
pub(super) struct QuarantinePageQuery {
    after: String,
    limit: usize,
}

impl Default for QuarantinePageQuery {
    fn default() -> Self {
        Self { after: String::new(), limit: 1_000 }
    }
}

pub(super) async fn list_quarantine(
    State(agent): State<Arc<AgentState>>,
    headers: PeerHeaders,
    uri: Uri,
) -> Result<Json<QuarantinePage>, RpcErrorResponse> {
    agent.authorize(&headers, Action::Observe, None)?;
    let params: QuarantinePageQuery = query(&uri)?;
    Ok(Json(storage::list_quarantined(&agent.store, params.after, params.limit).await?))
}
