//! Handlers for status, inventory, disk contents and trusted keys, and for a replica's checksum,
//! epochs, identity and removal marker.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use serde::Deserialize;
use tokio::time::Instant;
use trued_model::contents::{ContentsPage, EpochsResponse, RemovalMarker, StoredReplica};
use trued_model::grant::Action;
use trued_model::id::RepositoryId;
use trued_model::traffic::QuotaOverride;
use trued_model::wire::{
    AgentStatus, ChecksumRequest, ChecksumResponse, InventoryPage, ReplicaIdentity, RpcError,
    RpcErrorCode, SignedKeyList, TrustedComponents,
};

use super::repairs::{authorize_repair, fence, lock_exclusive};
use super::{
    AgentState, MAX_BODY_SIZE, PeerHeaders, RpcErrorResponse, acquire_permit, body,
    parse_repository_id, query,
};
use crate::{operation, storage};

pub(super) async fn status(
    State(agent): State<Arc<AgentState>>,
    headers: PeerHeaders,
) -> Result<Json<AgentStatus>, RpcErrorResponse> {
    agent.authorize(&headers, Action::Observe, None)?;
    Ok(Json(agent.status()))
}

pub(super) async fn set_trusted_keys(
    State(agent): State<Arc<AgentState>>,
    headers: PeerHeaders,
    bytes: Body,
) -> Result<StatusCode, RpcErrorResponse> {
    agent.authorize(&headers, Action::Configure, None)?;
    let list: SignedKeyList = body(bytes, MAX_BODY_SIZE).await?;
    // This rarely writes one small file, so it does not need a blocking thread.
    agent.authorizer.trusted_keys().replace(&list)?;
    let (digest, version) = agent.authorizer.trusted_keys().revision();
    tracing::info!(digest, version, "trusted keys updated");
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn set_quota_overrides(
    State(agent): State<Arc<AgentState>>,
    headers: PeerHeaders,
    bytes: Body,
) -> Result<StatusCode, RpcErrorResponse> {
    agent.authorize(&headers, Action::Configure, None)?;
    let overrides: Vec<QuotaOverride> = body(bytes, MAX_BODY_SIZE).await?;
    tracing::info!(count = overrides.len(), "quota overrides updated");
    agent.admission.set_overrides(overrides);
    Ok(StatusCode::NO_CONTENT)
}

/// Pagination parameters for the inventory.
#[derive(Debug, Deserialize)]
#[serde(default)]
pub(super) struct InventoryPageQuery {
    since: i64,
    after: RepositoryId,
    limit: usize,
}

impl Default for InventoryPageQuery {
    fn default() -> Self {
        Self { since: 0, after: RepositoryId(0), limit: 1_000 }
    }
}

pub(super) async fn inventory(
    State(agent): State<Arc<AgentState>>,
    headers: PeerHeaders,
    uri: Uri,
) -> Result<Json<InventoryPage>, RpcErrorResponse> {
    agent.authorize(&headers, Action::Observe, None)?;
    let params: InventoryPageQuery = query(&uri)?;
    Ok(Json(agent.store.inventory.page(
        &agent.monitor.start_id,
        params.since,
        params.after,
        params.limit,
    )))
}

/// Parameters for the traffic totals.
#[derive(Debug, Deserialize)]
struct TrafficQuery {
    since: i64,
    now: trued_model::Timestamp,
}

pub(super) async fn traffic(
    State(agent): State<Arc<AgentState>>,
    headers: PeerHeaders,
    uri: Uri,
) -> Result<Json<Vec<trued_model::traffic::TrafficMinute>>, RpcErrorResponse> {
    agent.authorize(&headers, Action::Observe, None)?;
    let params: TrafficQuery = query(&uri)?;
    Ok(Json(agent.operation_log.minutes(params.since, params.now)))
}

pub(super) async fn checksum(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: PeerHeaders,
    bytes: Body,
) -> Result<Json<ChecksumResponse>, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    let verified = agent.authorize(&headers, Action::Verify, Some(id))?;
    let request: ChecksumRequest = body(bytes, MAX_BODY_SIZE).await?;
    if let Some(epoch) = verified.grant.epoch {
        agent.epochs.check(id, epoch).await?;
    }
    fence(&agent, id, &verified.grant, request.fence).await?;
    let _permit = acquire_permit(&agent.check_permits, "checks").await?;
    Ok(Json(storage::checksum(&agent.store, id).await?))
}

/// Maximum number of replicas in a page of disk contents.
const MAX_PAGE_SIZE: usize = 500;
/// Time after which a page is cut short, because reading millions of refs is slow.
const PAGE_TIME_LIMIT: Duration = Duration::from_secs(15);

pub(super) async fn trusted_keys(
    State(agent): State<Arc<AgentState>>,
    headers: PeerHeaders,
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
    headers: PeerHeaders,
    uri: Uri,
) -> Result<Json<ContentsPage>, RpcErrorResponse> {
    agent.authorize(&headers, Action::Observe, None)?;
    let params: ContentsPageQuery = query(&uri)?;
    if !agent.store.inventory.progress().1 {
        let reason =
            "the disk contents are not known yet: the first inventory scan is still running";
        return Err(RpcError::new(RpcErrorCode::Busy, reason).into());
    }
    let _permit = acquire_permit(&agent.check_permits, "checks").await?;
    Ok(Json(
        read_contents_page(
            &agent,
            RepositoryId(params.after),
            params.limit.clamp(1, MAX_PAGE_SIZE),
        )
        .await?,
    ))
}

async fn read_contents_page(
    agent: &AgentState,
    after: RepositoryId,
    limit: usize,
) -> Result<ContentsPage, RpcError> {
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
async fn describe_replica(
    agent: &AgentState,
    id: RepositoryId,
    bytes: i64,
) -> Result<StoredReplica, RpcError> {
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
    let removal = storage::identity::read_removal_marker(&agent.store, id).await?;
    Ok(StoredReplica { repository: id, identity, checksum, problem, bytes, epochs, removal })
}

pub(super) async fn epochs(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: PeerHeaders,
) -> Result<Json<EpochsResponse>, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    agent.authorize(&headers, Action::Observe, Some(id))?;
    let recorded = agent.epochs.recorded(id).await?;
    Ok(Json(EpochsResponse { repair: recorded.repair, push: recorded.highest_push() }))
}

pub(super) async fn put_identity(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: PeerHeaders,
    bytes: Body,
) -> Result<StatusCode, RpcErrorResponse> {
    let (id, verified) = authorize_repair(&agent, &id, &headers)?;
    let identity: ReplicaIdentity = body(bytes, MAX_BODY_SIZE).await?;
    if identity.repository != id {
        return Err(RpcError::new(
            RpcErrorCode::BadRequest,
            "the body names a different repository",
        )
        .into());
    }
    let guards = lock_exclusive(&agent, id, &verified.grant).await?;
    let store = Arc::clone(&agent.store);
    let written =
        operation::run_detached(&agent.tasks, guards.1.cancel.clone(), move |_| async move {
            let _guards = guards;
            storage::update_identity(&store, id, identity).await
        });
    written.await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn put_removal_marker(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: PeerHeaders,
    bytes: Body,
) -> Result<StatusCode, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    agent.authorize(&headers, Action::Configure, Some(id))?;
    let marker: RemovalMarker = body(bytes, MAX_BODY_SIZE).await?;
    storage::identity::write_removal_marker(&agent.store, id, marker).await?;
    Ok(StatusCode::NO_CONTENT)
}
