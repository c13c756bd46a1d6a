//! Handlers for the paginated disk contents and for a repository's epochs and identity.

use super::repairs::{authorize_repair, lock_exclusive};
use super::{AgentState, RpcErrorResponse, MAX_BODY_SIZE, body, query, parse_repository_id, acquire_permit};
use crate::{storage, operation};
use trued_model::contents::{ContentsPage, EpochsResponse, StoredReplica, RemovalMarker};
use trued_model::grant::Action;
use trued_model::id::RepositoryId;
use trued_model::wire::{ReplicaIdentity, TrustedComponents, RpcError, RpcErrorCode};
use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use serde::Deserialize;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of entries in a page.
const MAX_PAGE_SIZE: usize = 500;
/// Time after which a page is cut short, because reading millions of refs is slow.
const PAGE_TIME_LIMIT: Duration = Duration::from_secs(15);

pub(super) async fn trusted_keys(
    State(agent): State<Arc<AgentState>>,
    headers: HeaderMap,
) -> Result<Json<TrustedComponents>, RpcErrorResponse> {
    agent.authorize(&headers, Action::Observe, None)?;
    Ok(Json(agent.authorizer.trusted_keys().list()))
}

/// Pagination parameters for the disk contents.
#[derive(Debug, Deserialize)]
pub(super) struct ContentsPageQuery {
    #[serde(default)]
    after: i64,
    #[serde(default)]
    limit: usize,
}

pub(super) async fn contents(
    State(agent): State<Arc<AgentState>>,
    headers: HeaderMap,
    uri: Uri,
) -> Result<Json<ContentsPage>, RpcErrorResponse> {
    agent.authorize(&headers, Action::Observe, None)?;
    let params: ContentsPageQuery = query(&uri)?;
    if !agent.store.inventory.progress().1 {
        let reason = "the disk contents are not known yet: the first inventory scan is still running";
        return Err(RpcError::new(RpcErrorCode::Busy, reason).into());
    }
    let _turn = acquire_permit(&agent.check_permits, "checks").await?;
    Ok(Json(page(&agent, RepositoryId(params.after), params.limit.clamp(1, MAX_PAGE_SIZE)).await?))
}

async fn page(agent: &AgentState, after: RepositoryId, limit: usize) -> Result<ContentsPage, RpcError> {
    let started = Instant::now();
    // Every generation is above -1, so this lists all entries.
    let inventory_page = agent.store.inventory.page(&agent.monitor.start_id, -1, after, limit);
    let mut page = ContentsPage {
        start_id: inventory_page.start_id,
        replicas: Vec::new(),
        through: after,
        more: inventory_page.more,
        highest: storage::highest_repository_id(&agent.store).await?,
    };
    for entry in inventory_page.entries {
        if started.elapsed() > PAGE_TIME_LIMIT {
            page.more = true;
            break;
        }
        page.through = entry.repository;
        if entry.present {
            page.replicas.push(describe_replica(agent, entry.repository, entry.bytes).await?);
        }
    }
    Ok(page)
}

/// Describes one replica. Its faults are reported in the entry and do not affect others. An error
/// means that the fileserver is temporarily unable to check.
async fn describe_replica(agent: &AgentState, id: RepositoryId, bytes: i64) -> Result<StoredReplica, RpcError> {
    let (recorded, journal_error) = match agent.epochs.recorded(id).await {
        Ok(recorded) => (recorded, None),
        Err(error) if error.code == RpcErrorCode::Busy => return Err(error),
        // The fileserver's highest epochs are a safe upper bound: the database must not restart
        // from a lower one.
        Err(error) => (agent.epochs.highest(), Some(error.message)),
    };
    let (checksum, problem) = match (journal_error, storage::checksum(&agent.store, id).await) {
        (_, Err(error)) if error.code == RpcErrorCode::Busy => return Err(error),
        // The refs may be intact, but the replica is not writable until its journal is repaired.
        (Some(reason), _) => (None, Some(reason)),
        (None, Ok(response)) => (Some(response.checksum), None),
        (None, Err(error)) => (None, Some(error.message)),
    };
    let identity = storage::read_identity(&agent.store, id).await?;
    let epochs = EpochsResponse { repair: recorded.repair, push: recorded.highest_push() };
    let removal = storage::removal_marker::read(&agent.store, id).await?;
    Ok(StoredReplica { repository: id, identity, checksum, problem, bytes, epochs, removal })
}

pub(super) async fn epochs(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> Result<Json<EpochsResponse>, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    agent.authorize(&headers, Action::Observe, Some(id))?;
    let recorded = agent.epochs.recorded(id).await?;
    Ok(Json(EpochsResponse { repair: recorded.repair, push: recorded.highest_push() }))
}

pub(super) async fn identity(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: HeaderMap,
    bytes: Body,
) -> Result<StatusCode, RpcErrorResponse> {
    let (id, verified) = authorize_repair(&agent, &id, &headers)?;
    let identity: ReplicaIdentity = body(bytes, MAX_BODY_SIZE).await?;
    if identity.repository != id {
        return Err(RpcError::new(RpcErrorCode::BadRequest, "the body names a different repository").into());
    }
    let guards = lock_exclusive(&agent, id, &verified.grant).await?;
    let store = Arc::clone(&agent.store);
    let written = operation::run_detached(&agent.tasks, guards.1.cancel.clone(), move |_| async move {
        let _held = guards;
        storage::update_identity(&store, id, identity).await
    });
    written.await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn removal(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: HeaderMap,
    bytes: Body,
) -> Result<StatusCode, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    agent.authorize(&headers, Action::Configure, Some(id))?;
    let marker: RemovalMarker = body(bytes, MAX_BODY_SIZE).await?;
    storage::removal_marker::write(&agent.store, id, marker).await?;
    Ok(StatusCode::NO_CONTENT)
}
