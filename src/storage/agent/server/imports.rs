//! Handlers that receive the packs and refs of a new replica, or create one as a fork.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::time::Instant;
use tokio_util::io::StreamReader;
use trued_model::grant::Grant;
use trued_model::id::RepositoryId;
use trued_model::wire::{
    ForkResponse, ImportResponse, PackResponse, RpcError, RpcErrorCode, calls,
};
use trued_runtime::body::with_idle_timeout;

use super::guards::{WriterGuards, check_same_repository, lock_concurrent};
use super::handler::Authorized;
use super::operation::{self, ProgressStream};
use super::state::AgentState;
use crate::repair;

/// Idle timeout for a pack upload. It exceeds the time that the sender waits for its slowest
/// replica; otherwise one hung replica would make the others time out.
pub(super) const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_mins(2);
/// How long to wait for an earlier request, whose client may have just been killed. It is less than
/// the time that the sender waits for its slowest replica.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long to drain the body of a rejected request, so that the sender can read the error.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
const DRAIN_BUFFER_SIZE: usize = 64 * 1024;

pub(super) async fn pack(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::UploadImportPack>,
) -> Result<Json<PackResponse>, RpcError> {
    let id = call.repository()?;
    let query = call.query()?;
    let guards = lock_or_drain(&agent, id, &call.verified.grant, &mut call.body).await?;
    let blocks = with_idle_timeout(call.body.into_data_stream(), UPLOAD_IDLE_TIMEOUT);
    let store = Arc::clone(&agent.store);
    let response =
        operation::run_detached(&agent.tasks, guards.cancel_token(), move |work| async move {
            let mut pack = StreamReader::new(blocks);
            let response = repair::import_pack(&store, id, query, &mut pack, &work).await;
            // Release the repository first, because draining can take seconds.
            drop(guards);
            if response.is_err() {
                drain_body(&mut pack).await;
            }
            response
        });
    Ok(Json(response.await?))
}

pub(super) async fn backup_pack(
    agent: Arc<AgentState>,
    call: Authorized<calls::UploadBackupPack>,
) -> Result<Json<PackResponse>, RpcError> {
    let id = call.repository()?;
    let format = call.query()?.object_format;
    let blocks = with_idle_timeout(call.body.into_data_stream(), UPLOAD_IDLE_TIMEOUT);
    let mut pack = StreamReader::new(blocks);
    let guards = lock_concurrent(&agent, id, &call.verified.grant).await;
    if guards.is_err() {
        drain_body(&mut pack).await;
    }
    let guards = guards?;
    let store = Arc::clone(&agent.store);
    let response =
        operation::run_detached(&agent.tasks, guards.cancel_token(), move |work| async move {
            let response = repair::add_backup_pack(&store, id, format, &mut pack, &work).await;
            drop(guards);
            if response.is_err() {
                drain_body(&mut pack).await;
            }
            response
        });
    Ok(Json(response.await?))
}

pub(super) async fn finish(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::FinishImport>,
) -> Result<Json<ImportResponse>, RpcError> {
    let id = call.repository()?;
    // Take the permit before reading the body, which limits memory to the body size times the
    // transfer limit.
    let mut guards = lock_or_drain(&agent, id, &call.verified.grant, &mut call.body).await?;
    let permit = guards.take_permit();
    let request = call.json().await?;
    check_same_repository(id, request.identity.repository)?;
    let store = Arc::clone(&agent.store);
    let response =
        operation::run_detached(&agent.tasks, guards.cancel_token(), move |_| async move {
            let _guards = guards;
            repair::import_finish(&store, id, &request, permit).await
        });
    Ok(Json(response.await?))
}

pub(super) async fn fork(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::Fork>,
) -> Result<ProgressStream<ForkResponse>, RpcError> {
    let id = call.repository()?;
    // As for an import, the permit limits the memory of the ref lists.
    let mut guards = lock_or_drain(&agent, id, &call.verified.grant, &mut call.body).await?;
    let request = call.json().await?;
    check_same_repository(id, request.identity.repository)?;
    let store = Arc::clone(&agent.store);
    let permit = guards.take_permit();
    Ok(operation::ndjson_stream(&agent.tasks, guards.cancel_token(), move |work| async move {
        let _guards = guards;
        repair::fork(&store, &request, permit, &work).await
    }))
}

/// Acquires exclusive write access and a transfer permit. A creation has no epoch with which to
/// cancel earlier work, and its sender cannot repeat a pack.
async fn wait_for_lock(
    agent: &AgentState,
    id: RepositoryId,
    grant: &Grant,
) -> Result<WriterGuards, RpcError> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match agent.epochs.write(id, grant.epoch, &agent.tasks.token()).await {
            Err(error) if error.code == RpcErrorCode::Busy && Instant::now() < deadline => {
                tokio::time::sleep(LOCK_POLL_INTERVAL).await;
            }
            writer => return WriterGuards::exclusive(agent, id, writer?).await,
        }
    }
}

/// Like [`wait_for_lock`], but drains the body on rejection. A client with a large body would
/// otherwise see a broken connection instead of the error.
async fn lock_or_drain(
    agent: &AgentState,
    id: RepositoryId,
    grant: &Grant,
    body: &mut Body,
) -> Result<WriterGuards, RpcError> {
    let guards = wait_for_lock(agent, id, grant).await;
    if guards.is_err() {
        let blocks =
            with_idle_timeout(std::mem::take(body).into_data_stream(), UPLOAD_IDLE_TIMEOUT);
        drain_body(&mut StreamReader::new(blocks)).await;
    }
    guards
}

/// Discards the rest of a body, for a limited time.
pub(super) async fn drain_body(rest: &mut (impl AsyncRead + Unpin)) {
    let mut buffer = vec![0; DRAIN_BUFFER_SIZE];
    let read = async { while let Ok(1..) = rest.read(&mut buffer).await {} };
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, read).await;
}
