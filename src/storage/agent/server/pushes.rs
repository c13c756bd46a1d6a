//! Push handlers: upload objects, prepare and vote, commit or abort. Also serves recovery of a push
//! whose router has died.

use std::io;
use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse as _, NoContent, Response};
use futures::TryFutureExt as _;
use tokio::io::AsyncRead;
use tokio_util::io::{InspectReader, ReaderStream, StreamReader};
use trued_model::id::RepositoryId;
use trued_model::wire::push::{
    FenceResponse, FinishResponse, IngestRequest, IngestResponse, IngestResult, RefSelection, Vote,
};
use trued_model::wire::query::IndexRole;
use trued_model::wire::{CopyResponse, RpcError, RpcErrorCode, calls};
use trued_runtime::body::with_idle_timeout;

use super::acquire_permit;
use super::guards::{WriterGuards, check_same_repository, source};
use super::handler::Authorized;
use super::imports::{UPLOAD_IDLE_TIMEOUT, drain_body};
use super::objects::FILE_CHUNK_SIZE;
use super::operation::{self, ProgressStream};
use super::state::AgentState;
use crate::push::sessions::ReceivingPush;
use crate::push::sessions::record::PushRecord;
use crate::push::{self, Staging};
use crate::repair;
use crate::replica::fencing::PushPurpose;
use crate::replica::store::{OperationContext, ReplicaStore};
use crate::replica::{index_relay, metadata};

/// The most commands whose refs are returned when a push begins.
const MAX_SELECTED_COMMANDS: usize = 16;

pub(super) async fn begin(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::BeginPush>,
) -> Result<ProgressStream<IngestResponse>, RpcError> {
    let id = call.repository()?;
    let request = call.json().await?;
    let tasks = agent.tasks.clone();
    let Some(pack) = request.pack.clone() else {
        let step = async move { open_session(&agent, id, request).await };
        return Ok(operation::push_step(&tasks, step).await);
    };

    let store = Arc::clone(&agent.store);
    let cancel = tasks.token().child_token();
    let session_cancel = cancel.clone();
    let step = async move {
        let response = open_session(&agent, id, request).await?;
        let receiving = agent.pushes.sessions.receive(id, &response.ingest, &session_cancel)?;
        Ok((response, receiving))
    };
    let next = move |receiving: ReceivingPush, work: OperationContext| async move {
        let permit = work.cancel.run_until_cancelled(receiving.acquire_permit()).await;
        let _permit = permit.ok_or_else(operation::cancelled)??;
        receiving.record.add_bytes(pack.0.len());
        stage(&store, id, receiving, io::Cursor::new(pack.0), IndexRole::Lead, &work).await
    };
    Ok(operation::push_step_then(&tasks, cancel, step, next).await)
}

async fn open_session(
    agent: &AgentState,
    id: RepositoryId,
    request: IngestRequest,
) -> Result<IngestResponse, RpcError> {
    let selection = (request.commands.len() <= MAX_SELECTED_COMMANDS)
        .then(|| RefSelection::for_commands(&request.commands));
    let store = Arc::clone(&agent.store);
    let open = move || push::open(&store, id, selection.as_ref());
    // This waits while another push syncs its epoch.
    let (epochs, refs) = agent.epochs.recorded_after(id, open).await?;

    agent.check_not_stopping()?;
    let record = PushRecord::begin(&agent.operation_log, &agent.admission, id, &request.client);
    let ingest = agent.pushes.sessions.begin(id, request, record)?;
    Ok(IngestResponse { ingest, pushed: epochs.highest_push(), refs })
}

pub(super) async fn pack(
    agent: Arc<AgentState>,
    call: Authorized<calls::UploadPushPack>,
) -> Result<ProgressStream<IngestResult>, RpcError> {
    let id = call.repository()?;
    let ingest = call.item()?;
    let role = call.query()?.role;
    let cancel = agent.tasks.token().child_token();
    let receiving = agent.pushes.sessions.receive(id, &ingest, &cancel)?;
    let permit = receiving.acquire_permit().await?;

    let blocks = with_idle_timeout(call.body.into_data_stream(), UPLOAD_IDLE_TIMEOUT);
    let store = Arc::clone(&agent.store);
    let record = Arc::clone(&receiving.record);
    let count = move |bytes: &[u8]| record.add_bytes(bytes.len());
    let stream = operation::ndjson_stream(&agent.tasks, cancel, move |work| async move {
        let _permit = permit;
        let mut pack = InspectReader::new(StreamReader::new(blocks), count);
        let result = stage(&store, id, receiving, &mut pack, role, &work).await;
        if result.is_err() {
            // Otherwise the sender would see a broken connection instead of the error.
            drain_body(&mut pack).await;
        }
        result
    });
    Ok(stream.buffered().await)
}

/// Checks and stages a pack. On failure, the push's session ends.
async fn stage(
    store: &ReplicaStore,
    id: RepositoryId,
    receiving: ReceivingPush,
    pack: impl AsyncRead + Send + Unpin,
    role: IndexRole,
    work: &OperationContext,
) -> Result<IngestResult, RpcError> {
    let ingest = push::ingest(store, id, &receiving.ingest, &receiving.request, pack, role, work);
    let result = receiving.record.meter.scope(ingest).await;
    let (staged, ready) = result.inspect_err(|error| receiving.record.set_error(error))?;
    // A caller that has left may not know the ingest ID, so it cannot discard the objects.
    if work.cancel.is_cancelled() {
        return Err(operation::cancelled());
    }
    receiving.ready(staged);
    Ok(ready)
}

/// Streams the staged pack of a push, for a replica that joins the push late.
pub(super) async fn staged_pack(
    agent: Arc<AgentState>,
    call: Authorized<calls::DownloadPushPack>,
) -> Result<Response, RpcError> {
    let id = call.repository()?;
    let ingest = call.item()?;
    let objects = match agent.pushes.sessions.objects(id, &ingest)?.0 {
        Staging::Empty => return Ok(Body::empty().into_response()),
        Staging::Memory(held) => return Ok(Body::from(held.new.pack.clone()).into_response()),
        Staging::Directory(objects) => objects,
    };
    let packs = objects.join("pack");
    let pack =
        index_relay::find_pack(&packs).and_then(tokio::fs::File::open).await.map_err(|error| {
            RpcError::new(
                RpcErrorCode::Failed,
                format!("cannot open the staged pack of push {ingest}: {error}"),
            )
        })?;
    Ok(Body::from_stream(ReaderStream::with_capacity(pack, FILE_CHUNK_SIZE)).into_response())
}

pub(super) async fn prepare(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::PreparePush>,
) -> Result<ProgressStream<Vote>, RpcError> {
    let id = call.repository()?;
    let ingest = call.item()?;
    let epoch = call.push_epoch()?;
    let request = call.json().await?;
    let tasks = agent.tasks.clone();
    let step = async move { agent.pushes.prepare(id, &ingest, epoch, request).await };
    Ok(operation::push_step(&tasks, step).await)
}

pub(super) async fn renew(
    agent: Arc<AgentState>,
    call: Authorized<calls::RenewPush>,
) -> Result<NoContent, RpcError> {
    let id = call.repository()?;
    let ingest = call.item()?;
    agent.pushes.sessions.renew(id, &ingest)?;
    Ok(NoContent)
}

pub(super) async fn finish(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::FinishPush>,
) -> Result<ProgressStream<FinishResponse>, RpcError> {
    let id = call.repository()?;
    let ingest = call.item()?;
    let epoch = call.push_epoch()?;
    let request = call.json().await?;
    let tasks = agent.tasks.clone();
    let step = async move { agent.pushes.finish(id, &ingest, epoch, &request).await };
    Ok(operation::push_step(&tasks, step).await)
}

pub(super) async fn discard(
    agent: Arc<AgentState>,
    call: Authorized<calls::DiscardPush>,
) -> Result<NoContent, RpcError> {
    let id = call.repository()?;
    let ingest = call.item()?;
    agent.pushes.sessions.discard(id, &ingest)?;
    Ok(NoContent)
}

pub(super) async fn fence(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::Fence>,
) -> Result<ProgressStream<FenceResponse>, RpcError> {
    let id = call.repository()?;
    let epoch = call.push_epoch()?;
    let request = call.json().await?;
    let tasks = agent.tasks.clone();
    let step = async move {
        agent.epochs.fence_for_recovery(id, epoch, request.epoch).await?;
        agent.pushes.recover_fenced(id, epoch).await;
        let _permit = acquire_permit(&agent.check_permits, "checks").await?;
        let found = metadata::checksum(&agent.store, id).await?;
        Ok(FenceResponse { checksum: found.checksum, journal_version: found.journal_version })
    };
    Ok(operation::push_step(&tasks, step).await)
}

pub(super) async fn catch_up(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::CatchUp>,
) -> Result<ProgressStream<CopyResponse>, RpcError> {
    let id = call.repository()?;
    let epoch = call.push_epoch()?;
    let source = source(&call.verified)?;
    let request = call.json().await?;
    check_same_repository(id, request.identity.repository)?;

    if let Some(fence) = request.fence {
        agent.epochs.fence_for_recovery(id, epoch, fence).await?;
    }
    let writer = agent.epochs.push(id, epoch, PushPurpose::Recover, &agent.tasks.token()).await?;
    let guards = WriterGuards::exclusive(&agent, id, writer).await?;
    let store = Arc::clone(&agent.store);
    Ok(operation::ndjson_stream(&agent.tasks, guards.cancel_token(), move |work| async move {
        let _guards = guards;
        repair::resync(&store, id, &source, &request, &work).await
    }))
}
