//! Operation that populates an empty repository through the same quorum vote as a push.

use super::error::AdminError;
use super::fileservers::record_audit;
use super::refs::find_active;
use super::state::Admin;
use bytes::{Bytes, BytesMut};
use futures::StreamExt as _;
use serde::Deserialize;
use trued_api_types::ChangeResponse;
use trued_model::client::Client;
use trued_model::fleet::{ObjectFormat, Repository};
use trued_model::operator::Operator;
use trued_model::push::RefListing;
use trued_runtime::body::{ByteStream, drain};
use trued_runtime::memory::MemoryBudget;
use utoipa::ToSchema;

/// Maximum size of the ref list in bytes, enough for several hundred thousand refs.
const MAX_REF_LIST_BYTES: usize = 64 << 20;
/// Bytes of memory that are reserved per byte of the ref list, for its parsed copies.
const REF_LIST_OVERHEAD: usize = 7;
/// Memory in bytes for forwarding the pack to the replicas.
const PACK_MEMORY: usize = 2 << 20;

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

/// Populates an empty repository. `body` is HEAD and the refs in the `model::wire` format, followed
/// by a pack of all reachable objects.
///
/// # Errors
/// Fails if the repository does not exist or is not empty, the ref list is malformed, no quorum
/// agrees, or on a database error.
pub async fn populate(
    admin: &Admin,
    operator: Operator,
    name: String,
    query: PopulateQuery,
    body: ByteStream,
) -> Result<ChangeResponse, AdminError> {
    let client = Client::new(&operator.name, Client::default().address);
    let needed = PACK_MEMORY + query.refs.min(MAX_REF_LIST_BYTES) * REF_LIST_OVERHEAD;
    let _memory = match MemoryBudget::process().reserve(&client, needed) {
        Ok(memory) => memory,
        Err(error) => {
            drain(body).await;
            return Err(AdminError::unavailable(error.to_string()));
        }
    };
    let mut pack = body;
    let (repository, listing, rest) = match read_preamble(admin, &name, &query, &mut pack).await {
        Ok(preamble) => preamble,
        Err(problem) => {
            drain(pack).await;
            return Err(problem);
        }
    };
    let count = listing.refs.len();
    let pack = futures::stream::iter((!rest.is_empty()).then_some(Ok(rest))).chain(pack).boxed();
    let result = (admin.hooks.populate)(repository.id, operator.name.clone(), listing, pack).await;
    let error = result.as_ref().err().map(ToString::to_string);
    let detail = serde_json::json!({ "id": repository.id, "refs": count, "error": error });
    record_audit(
        admin,
        &operator,
        "repo.populate",
        &repository.name,
        query.reason.as_deref(),
        detail,
    )
    .await?;
    result?;
    let message = format!("{} refs written to {}", count, repository.name);
    Ok(ChangeResponse { message, changed: true })
}

/// Validates the request. Returns the repository, the ref list and the pack bytes already read.
async fn read_preamble(
    admin: &Admin,
    name: &str,
    query: &PopulateQuery,
    body: &mut ByteStream,
) -> Result<(Repository, RefListing, Bytes), AdminError> {
    // The audit log cannot store NUL, and the middleware checks only request bodies.
    if query.reason.as_ref().is_some_and(|reason| reason.contains('\0')) {
        return Err(AdminError::bad_request("the reason must not contain NUL characters"));
    }
    let repository = find_active(admin, name).await?;
    if repository.object_format != query.object_format {
        let (expected, actual) = (repository.object_format, query.object_format);
        return Err(AdminError::refused(format!(
            "{name} uses object format {expected}, but the upload uses {actual}"
        )));
    }
    let (text, rest) = read_ref_list(body, query.refs).await?;
    let listing = RefListing::parse(&text, query.object_format)
        .map_err(|error| AdminError::bad_request(format!("invalid ref list: {error}")))?;
    Ok((repository, listing, rest))
}

/// Reads the ref list. Also returns the pack bytes that arrived in its last chunk.
async fn read_ref_list(body: &mut ByteStream, length: usize) -> Result<(Bytes, Bytes), AdminError> {
    if length > MAX_REF_LIST_BYTES {
        return Err(AdminError::bad_request(format!(
            "the ref list exceeds {MAX_REF_LIST_BYTES} bytes"
        )));
    }
    let mut text = BytesMut::new();
    while text.len() < length {
        let chunk = body
            .next()
            .await
            .ok_or_else(|| AdminError::bad_request("the ref list is truncated"))?;
        text.extend_from_slice(&chunk.map_err(|error| {
            AdminError::bad_request(format!("cannot read the ref list: {error}"))
        })?);
    }
    let mut text = text.freeze();
    let ref_list = text.split_to(length);
    Ok((ref_list, text))
}
