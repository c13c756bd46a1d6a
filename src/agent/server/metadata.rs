//! Handlers for status, inventory, trusted keys and checksums.

use super::repairs::fence;
use super::{AgentState, RpcErrorResponse, MAX_BODY_SIZE, body, query, parse_repository_id, acquire_permit};
use crate::storage;
use trued_model::grant::Action;
use trued_model::id::RepositoryId;
use trued_model::wire::{ChecksumResponse, ChecksumRequest, InventoryPage, TrustedComponents, AgentStatus};
use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use serde::Deserialize;
use std::sync::Arc;

pub(super) async fn status(
    State(agent): State<Arc<AgentState>>,
    headers: HeaderMap,
) -> Result<Json<AgentStatus>, RpcErrorResponse> {
    agent.authorize(&headers, Action::Observe, None)?;
    let digest = agent.authorizer.trusted_keys().digest();
    Ok(Json(agent.monitor.status(&agent.store, digest, agent.reads.long_running_count(), agent.epochs.highest())))
}

pub(super) async fn set_trusted_keys(
    State(agent): State<Arc<AgentState>>,
    headers: HeaderMap,
    bytes: Body,
) -> Result<StatusCode, RpcErrorResponse> {
    agent.authorize(&headers, Action::Configure, None)?;
    let list: TrustedComponents = body(bytes, MAX_BODY_SIZE).await?;
    // This rarely writes one small file, so it does not need a blocking thread.
    agent.authorizer.trusted_keys().replace(list)?;
    tracing::info!(digest = agent.authorizer.trusted_keys().digest(), "trusted keys updated");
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
    headers: HeaderMap,
    uri: Uri,
) -> Result<Json<InventoryPage>, RpcErrorResponse> {
    agent.authorize(&headers, Action::Observe, None)?;
    let params: InventoryPageQuery = query(&uri)?;
    Ok(Json(agent.store.inventory.page(&agent.monitor.start_id, params.since, params.after, params.limit)))
}

pub(super) async fn checksum(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: HeaderMap,
    bytes: Body,
) -> Result<Json<ChecksumResponse>, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    let verified = agent.authorize(&headers, Action::Verify, Some(id))?;
    let request: ChecksumRequest = body(bytes, MAX_BODY_SIZE).await?;
    if let Some(epoch) = verified.grant.epoch {
        agent.epochs.check(id, epoch).await?;
    }
    fence(&agent, id, &verified.grant, request.fence).await?;
    let _turn = acquire_permit(&agent.check_permits, "checks").await?;
    Ok(Json(storage::checksum(&agent.store, id).await?))
}
