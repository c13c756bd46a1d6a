//! Handlers that quarantine, list and purge replicas. Changes take exclusive access to the
//! repository, under an epoch that is persisted before any rename.

use super::repairs::{authorize_repair, lock_exclusive};
use super::{AgentState, RpcErrorResponse, MAX_BODY_SIZE, body, query};
use crate::storage;
use crate::operation;
use trued_model::grant::Action;
use trued_model::wire::{PurgeRequest, QuarantineResponse, QuarantinePage, QuarantineRequest};
use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use serde::Deserialize;
use std::sync::Arc;

pub(super) async fn quarantine(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: HeaderMap,
    bytes: Body,
) -> Result<Json<QuarantineResponse>, RpcErrorResponse> {
    let (id, verified) = authorize_repair(&agent, &id, &headers)?;
    let request: QuarantineRequest = body(bytes, MAX_BODY_SIZE).await?;
    let guards = lock_exclusive(&agent, id, &verified.grant).await?;
    let store = Arc::clone(&agent.store);
    let result = operation::run_detached(&agent.tasks, guards.1.cancel.clone(), move |_| async move {
        let _held = guards;
        storage::quarantine(&store, id, &request).await
    });
    Ok(Json(result.await?))
}

pub(super) async fn purge(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: HeaderMap,
    bytes: Body,
) -> Result<Response, RpcErrorResponse> {
    let (id, verified) = authorize_repair(&agent, &id, &headers)?;
    let request: PurgeRequest = body(bytes, MAX_BODY_SIZE).await?;
    let guards = lock_exclusive(&agent, id, &verified.grant).await?;
    let store = Arc::clone(&agent.store);
    Ok(operation::ndjson_stream(&agent.tasks, guards.1.cancel.clone(), move |_| async move {
        let _held = guards;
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

pub(super) async fn list(
    State(agent): State<Arc<AgentState>>,
    headers: HeaderMap,
    uri: Uri,
) -> Result<Json<QuarantinePage>, RpcErrorResponse> {
    agent.authorize(&headers, Action::Observe, None)?;
    let params: QuarantinePageQuery = query(&uri)?;
    Ok(Json(storage::list_quarantined(&agent.store, params.after, params.limit).await?))
}
