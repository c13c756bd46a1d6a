//! Push handlers: upload objects, prepare and vote, commit or abort. Also serves recovery of a push
//! whose router has died.

use std::io;
use std::path::Path;
use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse as _, NoContent, Response};
use tokio_util::io::{InspectReader, ReaderStream, StreamReader};
use trued_model::wire::push::{FenceResponse, FinishResponse, IngestResponse, IngestResult, Vote};
use trued_model::wire::{CopyResponse, RpcError, RpcErrorCode, calls};
use trued_runtime::body::with_idle_timeout;

use super::guards::{WriterGuards, check_same_repository, source};
use super::handler::Authorized;
use super::imports::{UPLOAD_IDLE_TIMEOUT, drain_body};
use super::objects::FILE_CHUNK_SIZE;
use super::{AgentState, acquire_permit};
use crate::fencing::PushPurpose;
use crate::operation::{self, ProgressStream};
use crate::push::{self, PushRecord};
use crate::storage;

pub(super) async fn begin(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::BeginPush>,
) -> Result<ProgressStream<IngestResponse>, RpcError> {
    let id = call.repository()?;
    let request = call.json().await?;
    Ok(operation::push_step(&agent.tasks.clone(), async move {
        storage::directory(&agent.store, id).await?;
        // This waits while another push syncs its epoch.
        let pushed = agent.epochs.recorded(id).await?.highest_push();
        let record = PushRecord::begin(&agent.operation_log, &agent.admission, id, &request.client);
        agent.pushes.begin(id, request, pushed, record)
    }))
}

pub(super) async fn pack(
    agent: Arc<AgentState>,
    call: Authorized<calls::UploadPushPack>,
) -> Result<ProgressStream<IngestResult>, RpcError> {
    let id = call.repository()?;
    let ingest = call.item()?;
    let cancel = agent.tasks.token().child_token();
    let receiving = agent.pushes.receive(id, &ingest, &cancel)?;
    let permit = receiving.acquire_permit().await?;

    let blocks = with_idle_timeout(call.body.into_data_stream(), UPLOAD_IDLE_TIMEOUT);
    let store = Arc::clone(&agent.store);
    let record = Arc::clone(&receiving.record);
    let counted = Arc::clone(&receiving.record);
    let count = move |bytes: &[u8]| counted.add_bytes(bytes.len());
    Ok(operation::ndjson_stream(&agent.tasks, cancel, move |work| async move {
        let _permit = permit;
        let mut pack = InspectReader::new(StreamReader::new(blocks), count);
        let name = &receiving.ingest;
        let request = &receiving.request;
        let result =
            record.meter.scope(storage::ingest(&store, id, name, request, &mut pack, &work)).await;
        match result {
            Ok((staged, ready)) => {
                receiving.ready(staged);
                Ok(ready)
            }
            Err(error) => {
                record.set_error(&error);
                drop(receiving);
                // Otherwise the sender would see a broken connection instead of the error.
                drain_body(&mut pack).await;
                Err(error)
            }
        }
    }))
}

/// Streams the staged pack of a push, for a replica that joins the push late.
pub(super) async fn staged_pack(
    agent: Arc<AgentState>,
    call: Authorized<calls::DownloadPushPack>,
) -> Result<Response, RpcError> {
    let id = call.repository()?;
    let ingest = call.item()?;
    let Some(objects) = agent.pushes.objects(id, &ingest)? else {
        return Ok(Body::empty().into_response());
    };
    let pack = open_pack(&objects.join("pack")).await.map_err(|error| {
        RpcError::new(
            RpcErrorCode::Failed,
            format!("cannot open the staged pack of push {ingest}: {error}"),
        )
    })?;
    Ok(Body::from_stream(ReaderStream::with_capacity(pack, FILE_CHUNK_SIZE)).into_response())
}

async fn open_pack(directory: &Path) -> io::Result<tokio::fs::File> {
    let mut entries = tokio::fs::read_dir(directory).await?;
    while let Some(entry) = entries.next_entry().await? {
        if entry.path().extension().is_some_and(|extension| extension == "pack") {
            return tokio::fs::File::open(entry.path()).await;
        }
    }
    Err(io::ErrorKind::NotFound.into())
}

pub(super) async fn prepare(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::PreparePush>,
) -> Result<ProgressStream<Vote>, RpcError> {
    let id = call.repository()?;
    let ingest = call.item()?;
    let epoch = call.push_epoch()?;
    let request = call.json().await?;
    Ok(operation::push_step(&agent.tasks.clone(), async move {
        push::prepare(&agent, id, &ingest, epoch, request).await
    }))
}

pub(super) async fn renew(
    agent: Arc<AgentState>,
    call: Authorized<calls::RenewPush>,
) -> Result<NoContent, RpcError> {
    let id = call.repository()?;
    let ingest = call.item()?;
    agent.pushes.renew(id, &ingest)?;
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
    Ok(operation::push_step(&agent.tasks.clone(), async move {
        push::finish(&agent, id, &ingest, epoch, &request).await
    }))
}

pub(super) async fn discard(
    agent: Arc<AgentState>,
    call: Authorized<calls::DiscardPush>,
) -> Result<NoContent, RpcError> {
    let id = call.repository()?;
    let ingest = call.item()?;
    agent.pushes.discard(id, &ingest)?;
    Ok(NoContent)
}

pub(super) async fn fence(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::Fence>,
) -> Result<ProgressStream<FenceResponse>, RpcError> {
    let id = call.repository()?;
    let epoch = call.push_epoch()?;
    let request = call.json().await?;
    Ok(operation::push_step(&agent.tasks.clone(), async move {
        agent.epochs.fence_for_recovery(id, epoch, request.epoch).await?;
        let _permit = acquire_permit(&agent.check_permits, "checks").await?;
        let found = storage::checksum(&agent.store, id).await?;
        Ok(FenceResponse { checksum: found.checksum, journal_version: found.journal_version })
    }))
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
        storage::resync(&store, id, &source, &request, &work).await
    }))
}
