//! Push handlers: upload objects, prepare and vote, commit or abort. Also serves recovery of a push
//! whose router has died.

use super::repairs::{UPLOAD_IDLE_TIMEOUT, check_same_repository, drain_body, source};
use super::{
    AgentState, MAX_BODY_SIZE, MAX_PUSH_BODY_SIZE, PeerHeaders, RpcErrorResponse, acquire_permit,
    body, parse_repository_id,
};
use crate::auth::VerifiedGrant;
use crate::fencing::PushPurpose;
use crate::fetch_cache::Scope;
use crate::push::PushRecord;
use crate::{operation, push, storage};
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use std::sync::Arc;
use tokio_util::io::{InspectReader, ReaderStream, StreamReader};
use trued_model::grant::Action;
use trued_model::id::RepositoryId;
use trued_model::wire::push::{
    FenceRequest, FenceResponse, FinishRequest, IngestRequest, PrepareRequest,
};
use trued_model::wire::{ResyncRequest, RpcError, RpcErrorCode};
use trued_runtime::body::with_idle_timeout;

pub(super) async fn begin(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: PeerHeaders,
    bytes: Body,
) -> Result<Response, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    agent.authorize(&headers, Action::Push, Some(id))?;
    let request: IngestRequest = body(bytes, MAX_PUSH_BODY_SIZE).await?;
    Ok(operation::push_step(&agent.tasks.clone(), async move {
        storage::directory(&agent.store, id).await?;
        // This waits while another push syncs its epoch.
        let pushed = agent.epochs.recorded(id).await?.highest_push();
        let record = PushRecord::begin(&agent.operation_log, &agent.admission, id, &request.client);
        agent.pushes.begin(id, request, pushed, record)
    }))
}

pub(super) async fn pack(
    State(agent): State<Arc<AgentState>>,
    Path((id, ingest)): Path<(String, String)>,
    headers: PeerHeaders,
    pack: Body,
) -> Result<Response, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    agent.authorize(&headers, Action::Push, Some(id))?;
    let cancel = agent.tasks.token().child_token();
    let receiving = agent.pushes.receive(id, &ingest, &cancel)?;
    let permit = receiving.acquire_permit().await?;
    let blocks = with_idle_timeout(pack.into_data_stream(), UPLOAD_IDLE_TIMEOUT);
    let store = Arc::clone(&agent.store);
    let (record, counted) = (Arc::clone(&receiving.record), Arc::clone(&receiving.record));
    let count = move |bytes: &[u8]| counted.add_bytes(bytes.len());
    Ok(operation::ndjson_stream(&agent.tasks, cancel, move |work| async move {
        let _permit = permit;
        let mut pack = InspectReader::new(StreamReader::new(blocks), count);
        let (name, request) = (&receiving.ingest, &receiving.request);
        let result =
            record.meter.scope(storage::ingest(&store, id, name, request, &mut pack, &work)).await;
        match result {
            Ok((ingested, ready)) => {
                receiving.ready(ingested);
                Ok(ready)
            }
            Err(error) => {
                record.set_error(&error);
                drop(receiving);
                drain_body(&mut pack).await;
                Err(error)
            }
        }
    }))
}

/// Streams the staged pack of a push, for a replica that joins the push late.
pub(super) async fn staged_pack(
    State(agent): State<Arc<AgentState>>,
    Path((id, ingest)): Path<(String, String)>,
    headers: PeerHeaders,
) -> Result<Body, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    agent.authorize(&headers, Action::Push, Some(id))?;
    let Some(objects) = agent.pushes.objects(id, &ingest)? else { return Ok(Body::empty()) };
    let pack = open_pack(&objects.join("pack")).await.map_err(|error| {
        RpcError::new(
            RpcErrorCode::Failed,
            format!("cannot open the staged pack of push {ingest}: {error}"),
        )
    })?;
    Ok(Body::from_stream(ReaderStream::with_capacity(pack, 128 * 1024)))
}

async fn open_pack(directory: &std::path::Path) -> std::io::Result<tokio::fs::File> {
    let mut entries = tokio::fs::read_dir(directory).await?;
    while let Some(entry) = entries.next_entry().await? {
        if entry.path().extension().is_some_and(|extension| extension == "pack") {
            return tokio::fs::File::open(entry.path()).await;
        }
    }
    Err(std::io::ErrorKind::NotFound.into())
}

pub(super) async fn prepare(
    State(agent): State<Arc<AgentState>>,
    Path((id, ingest)): Path<(String, String)>,
    headers: PeerHeaders,
    bytes: Body,
) -> Result<Response, RpcErrorResponse> {
    let (id, _, epoch) = authorize_with_epoch(&agent, &id, &headers, Action::Push)?;
    let request: PrepareRequest = body(bytes, MAX_PUSH_BODY_SIZE).await?;
    Ok(operation::push_step(&agent.tasks.clone(), async move {
        push::prepare(&agent, id, &ingest, epoch, request).await
    }))
}

pub(super) async fn renew(
    State(agent): State<Arc<AgentState>>,
    Path((id, ingest)): Path<(String, String)>,
    headers: PeerHeaders,
) -> Result<StatusCode, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    agent.authorize(&headers, Action::Push, Some(id))?;
    agent.pushes.renew(id, &ingest)?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn finish(
    State(agent): State<Arc<AgentState>>,
    Path((id, ingest)): Path<(String, String)>,
    headers: PeerHeaders,
    bytes: Body,
) -> Result<Response, RpcErrorResponse> {
    let (id, _, epoch) = authorize_with_epoch(&agent, &id, &headers, Action::Push)?;
    let request: FinishRequest = body(bytes, MAX_BODY_SIZE).await?;
    Ok(operation::push_step(&agent.tasks.clone(), async move {
        push::finish(&agent, id, &ingest, epoch, &request).await
    }))
}

pub(super) async fn discard(
    State(agent): State<Arc<AgentState>>,
    Path((id, ingest)): Path<(String, String)>,
    headers: PeerHeaders,
) -> Result<StatusCode, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    agent.authorize(&headers, Action::Push, Some(id))?;
    agent.pushes.discard(id, &ingest)?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn fence(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: PeerHeaders,
    bytes: Body,
) -> Result<Response, RpcErrorResponse> {
    let (id, _, epoch) = authorize_with_epoch(&agent, &id, &headers, Action::RecoverPush)?;
    let request: FenceRequest = body(bytes, MAX_BODY_SIZE).await?;
    Ok(operation::push_step(&agent.tasks.clone(), async move {
        agent.epochs.fence_for_recovery(id, epoch, request.epoch).await?;
        let _permit = acquire_permit(&agent.check_permits, "checks").await?;
        let found = storage::checksum(&agent.store, id).await?;
        Ok(FenceResponse { checksum: found.checksum, journal_version: found.journal_version })
    }))
}

pub(super) async fn resync_for_recovery(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: PeerHeaders,
    bytes: Body,
) -> Result<Response, RpcErrorResponse> {
    let (id, verified, epoch) = authorize_with_epoch(&agent, &id, &headers, Action::RecoverPush)?;
    let source = source(&verified)?;
    let request: ResyncRequest = body(bytes, MAX_BODY_SIZE).await?;
    check_same_repository(id, request.identity.repository)?;
    if let Some(fence) = request.fence {
        agent.epochs.fence_for_recovery(id, epoch, fence).await?;
    }
    let writer = agent.epochs.push(id, epoch, PushPurpose::Recover, &agent.tasks.token()).await?;
    let permit = acquire_permit(&agent.transfer_permits, "transfers").await?;
    let store = Arc::clone(&agent.store);
    let uncached = store.cache.begin_write(id, Scope::Objects);
    let guards = (store.inventory.mark_writing(id), writer, permit, uncached);
    Ok(operation::ndjson_stream(&agent.tasks, guards.1.cancel.clone(), move |work| async move {
        let _guards = guards;
        storage::resync(&store, id, &source, &request, &work).await
    }))
}

fn authorize_with_epoch(
    agent: &AgentState,
    id: &str,
    headers: &PeerHeaders,
    action: Action,
) -> Result<(RepositoryId, VerifiedGrant, i64), RpcError> {
    let id = parse_repository_id(id)?;
    let verified = agent.authorize(headers, action, Some(id))?;
    let epoch = verified.grant.epoch.ok_or_else(|| {
        RpcError::new(
            RpcErrorCode::Forbidden,
            format!("a {action} grant must include the push epoch"),
        )
    })?;
    Ok((id, verified, epoch))
}
