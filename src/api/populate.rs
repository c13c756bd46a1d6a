//! Endpoint that populates an empty repository through the same quorum vote as a push.

use super::fileservers::record_audit;
use super::error::{ApiResult, ApiError};
use super::refs::find_active;
use super::types::ChangeResponse;
use super::state::ApiState;
use trued_runtime::body::{ByteStream, drain, with_idle_timeout};
use trued_model::fleet::{ObjectFormat, Repository};
use crate::auth::Authenticated;
use trued_model::push::RefListing;
use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use bytes::{Bytes, BytesMut};
use futures::StreamExt as _;
use serde::Deserialize;
use std::time::Duration;
use utoipa::ToSchema;

/// Maximum size of the ref list in bytes, enough for several hundred thousand refs.
const MAX_REF_LIST_BYTES: usize = 64 << 20;

/// Idle timeout of the request body. Git may count objects for minutes, but that happens before the
/// request starts.
pub(super) const BODY_IDLE_TIMEOUT: Duration = Duration::from_mins(2);

/// Query parameters that describe the request body.
#[derive(Debug, Clone, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PopulateQuery {
    object_format: ObjectFormat,
    /// Length in bytes of the ref list at the start of the body. A pack follows it.
    refs: usize,
    /// Reason for the audit log.
    reason: Option<String>,
}

/// `POST /api/v1/repositories/{name}/populate?object_format=&references=BYTES`: the body is HEAD
/// and the refs in the `model::wire` format, followed by a pack of all reachable objects.
///
/// # Errors
/// Fails if the repository does not exist or is not empty, the ref list is malformed, no quorum
/// agrees, or on a database error.
pub async fn populate(
    State(api): State<ApiState>,
    operator: Authenticated,
    Path(name): Path<String>,
    Query(query): Query<PopulateQuery>,
    body: Body,
) -> ApiResult<ChangeResponse> {
    let mut pack = with_idle_timeout(body.into_data_stream(), BODY_IDLE_TIMEOUT);
    let (repository, listing, rest) = match read_preamble(&api, &name, &query, &mut pack).await {
        Ok(preamble) => preamble,
        Err(problem) => {
            drain(pack).await;
            return Err(problem);
        }
    };
    let count = listing.refs.len();
    let pack = futures::stream::iter((!rest.is_empty()).then_some(Ok(rest))).chain(pack).boxed();
    let result = (api.hooks.populate)(repository.id, listing, pack).await;
    let detail = serde_json::json!({ "id": repository.id, "references": count, "error": result.as_ref().err() });
    record_audit(&api, &operator, "repo.populate", &repository.name, query.reason.as_deref(), detail).await?;
    result.map_err(ApiError::refused)?;
    let message = format!("{} refs written to {}", count, repository.name);
    Ok(Json(ChangeResponse { message, changed: true }))
}

/// Validates the request. Returns the repository, the ref list and the pack bytes already read.
async fn read_preamble(
    api: &ApiState,
    name: &str,
    query: &PopulateQuery,
    body: &mut ByteStream,
) -> Result<(Repository, RefListing, Bytes), ApiError> {
    // The audit log cannot store NUL, and the middleware checks only request bodies.
    if query.reason.as_ref().is_some_and(|reason| reason.contains('\0')) {
        return Err(ApiError::bad_request("the reason must not contain NUL characters"));
    }
    let repository = find_active(api, name).await?;
    if repository.object_format != query.object_format {
        let (expected, actual) = (repository.object_format, query.object_format);
        return Err(ApiError::refused(format!("{name} uses object format {expected}, but the upload uses {actual}")));
    }
    let (text, rest) = read_ref_list(body, query.refs).await?;
    let listing = RefListing::parse(&text, query.object_format)
        .map_err(|error| ApiError::bad_request(format!("invalid ref list: {error}")))?;
    Ok((repository, listing, rest))
}

/// Reads the ref list. Also returns the pack bytes that arrived in its last chunk.
async fn read_ref_list(body: &mut ByteStream, length: usize) -> Result<(Bytes, Bytes), ApiError> {
    if length > MAX_REF_LIST_BYTES {
        return Err(ApiError::bad_request(format!("the ref list exceeds {MAX_REF_LIST_BYTES} bytes")));
    }
    let mut text = BytesMut::new();
    while text.len() < length {
        let chunk =
            body.next().await.ok_or_else(|| ApiError::bad_request("the ref list is truncated"))?;
        text.extend_from_slice(
            &chunk.map_err(|error| ApiError::bad_request(format!("cannot read the ref list: {error}")))?,
        );
    }
    let mut text = text.freeze();
    let read_ref_list = text.split_to(length);
    Ok((read_ref_list, text))
}
