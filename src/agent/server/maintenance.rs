//! Maintenance handlers: scrub and repack. Each excludes other repairs of the repository and runs
//! in a task that outlives the request.

use super::repairs::{fence, authorize_repair, lock_concurrent, begin_verification};
use super::{AgentState, RpcErrorResponse, MAX_BODY_SIZE, body, parse_repository_id, acquire_permit};
use crate::{storage, operation};
use trued_model::grant::Action;
use trued_model::wire::ChecksumRequest;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::response::Response;
use std::sync::Arc;

pub(super) async fn scrub(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: HeaderMap,
    bytes: Body,
) -> Result<Response, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    let verified = agent.authorize(&headers, Action::Verify, Some(id))?;
    let request: ChecksumRequest = body(bytes, MAX_BODY_SIZE).await?;
    fence(&agent, id, &verified.grant, request.fence).await?;
    let writer = agent.epochs.write_concurrent(id, verified.grant.epoch, &agent.tasks.token()).await?;
    let permit = acquire_permit(&agent.transfer_permits, "copies").await?;
    let (verify_mark, fingerprint) = begin_verification(&agent, id).await?;
    let store = Arc::clone(&agent.store);
    Ok(operation::ndjson_stream(&agent.tasks, writer.cancel.clone(), move |work| async move {
        let _held = (verify_mark, permit, writer);
        let mut response = storage::scrub(&store, id, &work).await?;
        response.generation = store.accept(id, fingerprint).await;
        Ok(response)
    }))
}

pub(super) async fn repack(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> Result<Response, RpcErrorResponse> {
    let (id, verified) = authorize_repair(&agent, &id, &headers)?;
    let guards = lock_concurrent(&agent, id, &verified.grant).await?;
    let recorded = agent.epochs.recorded(id).await?;
    // A fenced epoch is stale even if no later push has arrived.
    storage::release_stale_pins(&agent.store, id, recorded.repair, recorded.pushed.max(recorded.push.saturating_add(1)));
    let store = Arc::clone(&agent.store);
    Ok(operation::ndjson_stream(&agent.tasks, guards.1.cancel.clone(), move |work| async move {
        let _held = guards;
        storage::repack(&store, id, &work).await
    }))
}
