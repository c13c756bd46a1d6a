//! Handlers that read refs and objects, and the files of an initial transfer.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, NoContent, Response};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use trued_git::io_error::is_transient;
use trued_model::Timestamp;
use trued_model::id::RepositoryId;
use trued_model::wire::read::{InspectResponse, VersionResponse};
use trued_model::wire::{Manifest, RpcError, calls};
use trued_runtime::blocking;
use trued_runtime::shutdown::failpoint;

use super::acquire_permit;
use super::handler::Authorized;
use super::shares::acquire_for_client;
use super::state::AgentState;
use crate::replica::inventory::Inventory;
use crate::replica::{self, metadata};
use crate::traffic::pace::Pace;
use crate::{read, repair};

/// Interval at which a pin is renewed during a transfer. The pin lasts fifteen times as long.
const PIN_RENEWAL_INTERVAL: Duration = Duration::from_mins(1);
/// Bytes read at a time from a file that is being sent.
pub(super) const FILE_CHUNK_SIZE: usize = 256 * 1024;
/// Chunks that are read while an earlier one is sent.
const CHUNKS_AHEAD: usize = 4;

pub(super) async fn list_refs(
    agent: Arc<AgentState>,
    call: Authorized<calls::ListRefs>,
) -> Result<Response, RpcError> {
    let id = call.repository()?;
    let _permit = acquire_permit(&agent.check_permits, "checks").await?;
    let list = metadata::list_refs(&agent.store, id).await?;
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], list).into_response())
}

pub(super) async fn list_readable_refs(
    agent: Arc<AgentState>,
    call: Authorized<calls::ListReadableRefs>,
) -> Result<Response, RpcError> {
    let id = call.repository()?;
    let _permit = acquire_permit(&agent.check_permits, "checks").await?;
    let list = metadata::list_readable_refs(&agent.store, id).await?;
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], list).into_response())
}

pub(super) async fn select_refs(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::SelectRefs>,
) -> Result<Response, RpcError> {
    let id = call.repository()?;
    let selection = call.json().await?;
    let _permit = acquire_for_client(&agent.ref_list_permits, &call.parts.headers).await?;
    let list = metadata::select_refs(&agent.store, id, selection).await?;
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], list).into_response())
}

pub(super) async fn version(
    agent: Arc<AgentState>,
    call: Authorized<calls::GetVersion>,
) -> Result<Json<VersionResponse>, RpcError> {
    let id = call.repository()?;
    let _permit = acquire_for_client(&agent.ref_list_permits, &call.parts.headers).await?;
    let refs = replica::ref_check::committed_state(&agent.store, id).await?;
    let record_version = replica::record::version(&agent.store, id).await?;
    Ok(Json(VersionResponse { refs, record_version }))
}

pub(super) async fn inspect(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::Inspect>,
) -> Result<Json<InspectResponse>, RpcError> {
    let id = call.repository()?;
    let request = call.json().await?;
    let _permit = acquire_for_client(&agent.ref_list_permits, &call.parts.headers).await?;
    Ok(Json(read::inspect(&agent.store, id, &request).await?))
}

pub(super) async fn lfs_pointers(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::FindLfsPointers>,
) -> Result<Json<Vec<String>>, RpcError> {
    let id = call.repository()?;
    // The permit also limits the memory of the requests.
    let _permit = acquire_permit(agent.transfer_permits.urgent(), "transfers").await?;
    let oids = call.json().await?;
    Ok(Json(read::find_lfs_pointers(&agent.store, id, oids).await?))
}

pub(super) async fn small_replica(
    agent: Arc<AgentState>,
    call: Authorized<calls::ReadSmallReplica>,
) -> Result<Response, RpcError> {
    let id = call.repository()?;
    agent.client_load.pace_for(&call.verified.grant).pause().await;
    let replica = agent.small_copies.read(&agent.store, id).await?;
    failpoint("copy.source-read");
    Ok(replica.into_response())
}

pub(super) async fn pin(
    agent: Arc<AgentState>,
    call: Authorized<calls::PinFiles>,
) -> Result<Json<Manifest>, RpcError> {
    let id = call.repository()?;
    Ok(Json(repair::pin(&agent.store, id, (&call.verified.grant).into()).await?))
}

pub(super) async fn release(
    agent: Arc<AgentState>,
    call: Authorized<calls::ReleasePin>,
) -> Result<NoContent, RpcError> {
    let id = call.repository()?;
    let pin_id = call.item()?;
    let released = call.query()?;
    if released.corrupt {
        tracing::warn!(
            repository.id = id.0,
            "a peer received corrupt data from this replica; replica flagged"
        );
        agent.store.inventory.flag(id);
    }
    agent.store.transfer_pins.release(id, &pin_id)?;
    Ok(NoContent)
}

pub(super) async fn file(
    agent: Arc<AgentState>,
    call: Authorized<calls::DownloadFile>,
) -> Result<Response, RpcError> {
    let id = call.repository()?;
    let path = call.item()?;
    let (file, size) = repair::open_file(&agent.store, id, &path).await?;
    let range_header =
        call.parts.headers.get(header::RANGE).map(|value| value.to_str().unwrap_or_default());
    let Some(Range { start, end }) = parse_range(range_header, size) else {
        let content_range = [(header::CONTENT_RANGE, format!("bytes */{size}"))];
        return Ok((StatusCode::RANGE_NOT_SATISFIABLE, content_range).into_response());
    };

    let length = end.saturating_sub(start);
    let file = file.into_std().await;
    let pace = agent.client_load.pace_for(&call.verified.grant);
    let body = throttled(&agent, pace, file_body(&agent.store.inventory, id, file, start..end));
    let expires_at = call.verified.grant.expires_at;
    let body = renewing_pin(body, expires_at, trued_runtime::clock::now, move |now| {
        // The file is open, so the download continues even if the pin is gone.
        let _ = agent.store.transfer_pins.renew(id, now);
    });

    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_LENGTH, length.to_string()),
        (header::ACCEPT_RANGES, "bytes".to_owned()),
    ];
    if range_header.is_none() {
        return Ok((headers, body).into_response());
    }
    let content_range_header =
        [(header::CONTENT_RANGE, format!("bytes {start}-{}/{size}", end.saturating_sub(1)))];
    Ok((StatusCode::PARTIAL_CONTENT, headers, content_range_header, body).into_response())
}

/// Streams a file. A read error flags the replica, because pack trailers would not reveal it.
fn file_body(inventory: &Arc<Inventory>, id: RepositoryId, file: File, range: Range<u64>) -> Body {
    let inventory = Arc::clone(inventory);
    let file = Arc::new(file);
    let end = range.end;
    let reads = range.step_by(FILE_CHUNK_SIZE).map(move |start| {
        let file = Arc::clone(&file);
        let len = usize::try_from(end - start).unwrap_or(usize::MAX).min(FILE_CHUNK_SIZE);
        let read = move || {
            let mut chunk = vec![0; len];
            file.read_exact_at(&mut chunk, start).map(|()| chunk)
        };
        blocking::run(read).map(|read| read.map_err(io::Error::other)?)
    });
    let chunks = futures::stream::iter(reads).buffered(CHUNKS_AHEAD);
    Body::from_stream(chunks.inspect_err(move |error| {
        if !is_transient(error) {
            inventory.flag(id);
        }
    }))
}

/// Renews the pin while the body is being sent, because one pack may take longer than a pin lasts.
/// Renewal stops when the grant expires, so that a slow reader cannot block deletion forever.
fn renewing_pin(
    body: Body,
    grant_expires_at: Timestamp,
    clock: impl Fn() -> Timestamp + Send + 'static,
    mut renew: impl FnMut(Timestamp) + Send + 'static,
) -> Body {
    let mut next_renewal = Timestamp::MIN;
    Body::from_stream(body.into_data_stream().inspect_ok(move |_| {
        let now = clock();
        if now >= next_renewal && now <= grant_expires_at {
            next_renewal = now + PIN_RENEWAL_INTERVAL;
            renew(now);
        }
    }))
}

/// Applies the pace and the shared transfer bandwidth limit to a body.
pub(super) fn throttled(agent: &AgentState, pace: Pace, body: Body) -> Body {
    let bandwidth = Arc::clone(&agent.store.bandwidth);
    Body::from_stream(body.into_data_stream().then(move |chunk| {
        let bandwidth = Arc::clone(&bandwidth);
        let pace = pace.clone();
        async move {
            if let Ok(bytes) = &chunk {
                pace.pause().await;
                bandwidth.acquire(bytes.len()).await;
            }
            chunk
        }
    }))
}

/// Parses a `Range` header into a half-open byte range, or `None` if it is unsatisfiable. Supports
/// only a single range with an explicit start.
fn parse_range(range_header: Option<&str>, size: u64) -> Option<Range<u64>> {
    let Some(range_header) = range_header else { return Some(0..size) };
    let (first, last) = range_header.strip_prefix("bytes=")?.split_once('-')?;
    let start: u64 = first.parse().ok()?;
    let end =
        if last.is_empty() { size } else { last.parse::<u64>().ok()?.saturating_add(1).min(size) };
    (start < end).then_some(start..end)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::layout::RootLayout;
    use crate::repair;
    use crate::replica::store::ReplicaStore;
    use crate::replica::transfer_pins::PinOwner;
    use crate::testing::{create_repository, credentials};
    use std::sync::atomic::{AtomicU32, Ordering};
    use trued_git::Git;

    #[tokio::test]
    async fn read_error_triggers_full_check() {
        let id = RepositoryId(7);
        let inventory = Inventory::new(RootLayout::new("/nowhere"));
        // A directory can be opened but not read.
        let unreadable = File::open("/").unwrap();
        assert!(
            axum::body::to_bytes(file_body(&inventory, id, unreadable, 0..1), 10).await.is_err()
        );
        assert!(inventory.needs_full_check(id, Timestamp::EPOCH));
    }

    #[tokio::test]
    async fn pin_is_renewed_during_transfer_until_grant_expires() {
        const MINUTE: Duration = Duration::from_mins(1);
        let id = RepositoryId(7);
        let root = tempfile::tempdir().unwrap();
        let layout = RootLayout::new(root.path());
        create_repository(&layout.repository(id));
        let git = Git::find(root.path()).unwrap();
        let store =
            Arc::new(ReplicaStore::new(layout, git, &credentials("fleet", "alpha"), None).unwrap());
        let until = repair::pin(&store, id, PinOwner::Reader).await.unwrap().until;
        // Each chunk takes ten minutes.
        let clock = AtomicU32::new(0);
        let chunks = futures::stream::iter((0..6).map(|_| Ok::<_, std::io::Error>(vec![0_u8; 10])));
        let now = move || until - 15 * MINUTE + clock.fetch_add(10, Ordering::Relaxed) * MINUTE;
        let renewed = Arc::clone(&store);
        let body = renewing_pin(Body::from_stream(chunks), until + 30 * MINUTE, now, move |now| {
            assert!(renewed.transfer_pins.renew(id, now).is_some(), "the pin expired");
        });
        assert_eq!(axum::body::to_bytes(body, 100).await.unwrap().len(), 60);
        // The last renewal before the grant expired was 25 minutes after the first deadline.
        assert!(store.transfer_pins.is_pinned(id, until + 39 * MINUTE));
        assert!(!store.transfer_pins.is_pinned(id, until + 40 * MINUTE));
    }

    #[test]
    fn parses_single_range_within_file() {
        assert_eq!(parse_range(None, 10), Some(0..10));
        assert_eq!(parse_range(None, 0), Some(0..0));
        assert_eq!(parse_range(Some("bytes=4-"), 10), Some(4..10));
        assert_eq!(parse_range(Some("bytes=4-5"), 10), Some(4..6));
        assert_eq!(parse_range(Some("bytes=4-99"), 10), Some(4..10));
        for invalid in ["bytes=10-", "bytes=5-4", "bytes=-3", "bytes=0-1,3-4", "lines=1-2", ""] {
            assert_eq!(parse_range(Some(invalid), 10), None, "{invalid}");
        }
    }
}
