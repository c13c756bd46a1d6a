//! Handlers for a replica's copies of LFS objects. None of them takes a lock that a push needs.

use std::io;
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse as _, NoContent, Response};
use futures::{StreamExt as _, stream};
use tokio_util::io::StreamReader;
use trued_model::ByteSize;
use trued_model::grant::Action;
use trued_model::lfs::{LfsObject, LfsOid};
use trued_model::wire::lfs::{LfsCopy, StoredCopy};
use trued_model::wire::query::LfsQuery;
use trued_model::wire::{RpcError, calls};
use trued_runtime::body::with_idle_timeout;
use trued_runtime::shutdown::failpoint;

use super::guards::source;
use super::handler::Authorized;
use super::imports::{UPLOAD_IDLE_TIMEOUT, drain_body};
use super::objects::throttled;
use super::operation::{self, ProgressStream};
use super::shares::acquire_for_client;
use super::state::AgentState;
use crate::replica::lfs::BlockReader;
use crate::replica::store::OperationContext;
use crate::{disk, errors, repair};

pub(super) async fn list(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::ListLfsCopies>,
) -> Result<Json<Vec<LfsCopy>>, RpcError> {
    let id = call.repository()?;
    let selection = call.json().await?;
    disk::blocking(move || agent.store.lfs.list(id, &selection)).await.map(Json)
}

pub(super) async fn upload(
    agent: Arc<AgentState>,
    call: Authorized<calls::UploadLfsObject>,
) -> Result<Json<StoredCopy>, RpcError> {
    let id = call.repository()?;
    let object = named_object(&call.item()?, call.query()?)?;
    let mut body = with_idle_timeout(call.body.into_data_stream(), UPLOAD_IDLE_TIMEOUT);
    let received = async {
        agent.store.lfs.require_replica(id)?;
        agent.store.stage_lfs(object)?.receive(&mut body).await
    };
    let copy = match received.await {
        Ok(copy) => copy,
        Err(error) => {
            drain_body(&mut StreamReader::new(body)).await;
            return Err(error);
        }
    };

    let stored = disk::blocking(move || {
        let store = &agent.store;
        let scarce_space = copy.scarce_space();
        disk::sync_paths(&copy.paths())?;
        failpoint("lfs.uploaded");
        let receipt = store.lfs.install(id, copy)?;
        disk::sync(&store.layout.lfs_objects(id))?;
        let has_purge_marker = store.lfs.has_purge_marker(id, object.oid);
        Ok(StoredCopy { receipt, has_purge_marker, scarce_space })
    });
    stored.await.map(Json)
}

pub(super) async fn discard(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::DiscardLfsUpload>,
) -> Result<NoContent, RpcError> {
    let id = call.repository()?;
    let receipt = call.json().await?;
    disk::blocking(move || agent.store.lfs.discard(id, receipt)).await.map(|()| NoContent)
}

pub(super) async fn download(
    agent: Arc<AgentState>,
    call: Authorized<calls::DownloadLfsObject>,
) -> Result<Response, RpcError> {
    let id = call.repository()?;
    let query = call.query()?;
    let object = named_object(&call.item()?, query)?;
    let length = query.size.checked_sub(query.offset);
    let length = length.ok_or_else(|| errors::bad_request("the offset is beyond the object"))?;
    let permit = acquire_for_client(&agent.response_permits, &call.parts.headers).await?;

    // The first block precedes the headers, so that most damage is an error with a code.
    let copies = Arc::clone(&agent.store.lfs);
    let (first, reader) = disk::blocking(move || {
        let mut reader = BlockReader::open(copies, id, object, query.offset)?;
        Ok((reader.read()?, reader))
    })
    .await?;
    let rest = stream::try_unfold((reader, permit), |(mut reader, permit)| async move {
        if reader.is_at_end() {
            return Ok(None);
        }
        let read = disk::blocking(move || Ok(Some((reader.read()?, (reader, permit)))));
        read.await.map_err(io::Error::other)
    });

    let grant = &call.verified.grant;
    let mut body = Body::from_stream(stream::iter([Ok(first)]).chain(rest));
    if grant.action == Action::Repair {
        body = throttled(&agent, agent.client_load.pace_for(grant), body);
    }
    Ok(([(header::CONTENT_LENGTH, length)], body).into_response())
}

pub(super) async fn check(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::CheckLfsCopies>,
) -> Result<ProgressStream<Vec<LfsCopy>>, RpcError> {
    let id = call.repository()?;
    let oids = call.json().await?;
    let pace = agent.client_load.pace_for(&call.verified.grant);
    let tasks = agent.tasks.clone();
    Ok(operation::ndjson_stream(&tasks, tasks.token().child_token(), move |work| async move {
        let admitted = agent.copy_permits.admit(&pace);
        let permit = work.wait_for("waiting for other transfers", admitted).await;
        let _permit = permit.ok_or_else(errors::cancelled)?;
        repair::check_lfs(&agent.store, id, oids, OperationContext { pace, ..work }).await
    }))
}

pub(super) async fn copy(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::CopyLfsObjects>,
) -> Result<ProgressStream<Vec<LfsOid>>, RpcError> {
    let id = call.repository()?;
    let source = source(&call.verified)?;
    let request = call.json().await?;
    let grant = &call.verified.grant;
    // The epoch keeps a superseded attempt from bringing back what a later one has purged.
    let writer = agent.epochs.write_concurrent(id, grant.epoch, &agent.tasks.token()).await?;
    let pace = agent.client_load.pace_for(grant);
    let tasks = agent.tasks.clone();
    Ok(operation::ndjson_stream(&tasks, writer.cancel.clone(), move |work| async move {
        let _writer = writer;
        let work = OperationContext { pace, ..work };
        let admitted = agent.copy_permits.admit(&work.pace);
        let permit = work.wait_for("waiting for other transfers", admitted).await;
        let _permit = permit.ok_or_else(errors::cancelled)?;
        repair::copy_lfs(&agent.store, id, &source, &request, &work).await
    }))
}

pub(super) async fn link(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::LinkLfsObjects>,
) -> Result<Json<Vec<LfsOid>>, RpcError> {
    let id = call.repository()?;
    let request = call.json().await?;
    disk::blocking(move || agent.store.lfs.link(request.source, id, request.oids)).await.map(Json)
}

pub(super) async fn purge(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::PurgeLfsObjects>,
) -> Result<NoContent, RpcError> {
    let id = call.repository()?;
    let oids = call.json().await?;
    let epoch = call.verified.grant.epoch;
    let _writer = agent.epochs.write_concurrent(id, epoch, &agent.tasks.token()).await?;
    disk::blocking(move || agent.store.lfs.purge(id, &oids)).await.map(|()| NoContent)
}

fn named_object(oid: &str, query: LfsQuery) -> Result<LfsObject, RpcError> {
    let oid = oid.parse().map_err(|error: String| errors::bad_request(&error))?;
    Ok(LfsObject { oid, size: ByteSize::new(query.size) })
}
