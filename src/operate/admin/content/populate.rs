//! Operation that populates an empty repository through the same quorum vote as a push.

use crate::change::{Change, changed};
use crate::content::storage_limits;
use crate::error::AdminError;
use crate::lookup::find_active_repository;
use crate::state::Admin;
use bytes::{Bytes, BytesMut};
use futures::StreamExt as _;
use serde_json::json;
use trued_api_types::{ChangeResponse, PopulateQuery};
use trued_model::client::Client;
use trued_model::fleet::Repository;
use trued_model::operator::Operator;
use trued_model::push::RefListing;
use trued_runtime::body::{ByteStream, drain};
use trued_runtime::memory::MemoryBudget;

/// Maximum size of the ref list in bytes, enough for several hundred thousand refs.
const MAX_REF_LIST_BYTES: usize = 64 << 20;
/// Bytes of memory that are reserved per byte of the ref list, for its parsed copies.
const REF_LIST_OVERHEAD: usize = 7;
/// Memory in bytes for forwarding the pack to the replicas.
const PACK_MEMORY: usize = 2 << 20;

/// Populates an empty repository. `body` is HEAD and the refs in the `model::wire` format, followed
/// by a pack of all reachable objects.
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
            return Err(error.into());
        }
    };

    let mut pack = body;
    let Preamble { repository, listing, rest } =
        match read_preamble(admin, &name, &query, &mut pack).await {
            Ok(preamble) => preamble,
            Err(problem) => {
                drain(pack).await;
                return Err(problem);
            }
        };

    let count = listing.refs.len();
    let first_chunk = if rest.is_empty() { None } else { Some(Ok(rest)) };
    let pack = futures::stream::iter(first_chunk).chain(pack).boxed();
    let result = admin.storage.populate(repository.id, &operator.name, listing, pack).await;

    // Audit failures too: the update may have been committed despite the error.
    let error = result.as_ref().err().map(ToString::to_string);
    let detail = json!({ "id": repository.id, "refs": count, "error": error });
    let change = Change::unconditional(&admin.db, &operator.name, query.reason.as_deref());
    change.record("repo.populate", &repository.name, detail).await?;
    result?;
    let message = format!("{count} refs written to {}", repository.name);
    Ok(changed(message))
}

/// What precedes the pack in a valid request.
struct Preamble {
    repository: Repository,
    listing: RefListing,
    /// The start of the pack, which arrived with the end of the ref list.
    rest: Bytes,
}

async fn read_preamble(
    admin: &Admin,
    name: &str,
    query: &PopulateQuery,
    body: &mut ByteStream,
) -> Result<Preamble, AdminError> {
    let repository = find_active_repository(admin, name).await?;
    if repository.object_format != query.object_format {
        let expected = repository.object_format;
        let actual = query.object_format;
        return Err(AdminError::refused(format!(
            "{name} uses object format {expected}, but the upload uses {actual}"
        )));
    }
    if !query.is_restore {
        storage_limits::check_repository(admin, repository.id).await?;
    }
    let (text, rest) = read_ref_list(body, query.refs).await?;
    let listing = RefListing::parse(&text, query.object_format)
        .map_err(|error| AdminError::bad_request(format!("invalid ref list: {error}")))?;
    Ok(Preamble { repository, listing, rest })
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
        let Some(chunk) = body.next().await else {
            return Err(AdminError::bad_request("the ref list is truncated"));
        };
        let chunk = chunk.map_err(|error| {
            AdminError::bad_request(format!("cannot read the ref list: {error}"))
        })?;
        text.extend_from_slice(&chunk);
    }

    let mut rest = text.freeze();
    let ref_list = rest.split_to(length);
    Ok((ref_list, rest))
}
