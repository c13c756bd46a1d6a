//! Read handlers: ref lists, files for an initial transfer, and Git's smart HTTP protocol.

use super::deadline;
use super::{
    AgentState, PeerHeaders, RpcErrorResponse, acquire_permit, acquire_permit_within, limit_error,
    parse_repository_id, query,
};
use crate::inventory::Inventory;
use crate::storage;
use crate::upload_pack::{self, GitReadRequest, ReadCaller, ReadOptions};
use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use futures::future::Either;
use futures::{StreamExt as _, TryStreamExt as _};
use serde::Deserialize;
use std::io::SeekFrom;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncSeekExt as _};
use tokio_util::io::ReaderStream;
use trued_git::io_error::is_transient;
use trued_model::client::{CLIENT_HEADER, Client};
use trued_model::grant::{Action, Grant};
use trued_model::hidden_refs::HiddenRefs;
use trued_model::id::RepositoryId;
use trued_model::wire::read::{
    CloneFilter, FILTERS_HEADER, FRAMED_HEADER, FailureReport, HIDE_REFS_HEADER, InspectResponse,
    REFS_HEADER, REPAIR_HEADER, ReadService, RefState,
};
use trued_model::wire::{Manifest, RpcError, RpcErrorCode};
use trued_model::{DurationMs, Timestamp};
use trued_runtime::fair_share::{FairPermit, FairSemaphore};

/// Interval at which a pin is renewed during a transfer. The pin lasts fifteen times as long.
const PIN_RENEWAL_INTERVAL: DurationMs = 60 * 1000;

pub(super) async fn list_refs(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: PeerHeaders,
) -> Result<Response, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    agent.authorize(&headers, Action::Read, Some(id))?;
    let _permit = acquire_permit(&agent.check_permits, "checks").await?;
    let list = storage::list_refs(&agent.store, id).await?;
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], list).into_response())
}

pub(super) async fn select_refs(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: PeerHeaders,
    bytes: Body,
) -> Result<Response, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    agent.authorize(&headers, Action::Read, Some(id))?;
    let selection = super::body(bytes, super::MAX_PUSH_BODY_SIZE).await?;
    let _permit = acquire_for_client(&agent.ref_list_permits, &headers).await?;
    let list = storage::select_refs(&agent.store, id, selection).await?;
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], list).into_response())
}

pub(super) async fn version(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: PeerHeaders,
) -> Result<Json<RefState>, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    agent.authorize(&headers, Action::Read, Some(id))?;
    let _permit = acquire_for_client(&agent.ref_list_permits, &headers).await?;
    Ok(Json(storage::ref_check::committed_state(&agent.store, id).await?))
}

pub(super) async fn inspect(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: PeerHeaders,
    bytes: Body,
) -> Result<Json<InspectResponse>, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    agent.authorize(&headers, Action::Read, Some(id))?;
    let request = super::body(bytes, super::MAX_PUSH_BODY_SIZE).await?;
    let _permit = acquire_for_client(&agent.ref_list_permits, &headers).await?;
    Ok(Json(storage::inspect(&agent.store, id, &request).await?))
}

pub(super) async fn pin(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: PeerHeaders,
) -> Result<Json<Manifest>, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    let verified = agent.authorize(&headers, Action::Read, Some(id))?;
    Ok(Json(storage::pin(&agent.store, id, (&verified.grant).into()).await?))
}

/// Outcome of a transfer from this replica, reported when its pin is released.
#[derive(Debug, Deserialize)]
pub(super) struct ReleaseQuery {
    #[serde(default)]
    corrupt: bool,
}

pub(super) async fn release(
    State(agent): State<Arc<AgentState>>,
    Path((id, pin_id)): Path<(String, String)>,
    uri: Uri,
    headers: PeerHeaders,
) -> Result<StatusCode, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    agent.authorize(&headers, Action::Read, Some(id))?;
    let released: ReleaseQuery = query(&uri)?;
    if released.corrupt {
        tracing::warn!(
            repository.id = id.0,
            "a peer received corrupt data from this replica; replica flagged"
        );
        agent.store.inventory.flag(id);
    }
    storage::release_pin(&agent.store, id, &pin_id).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn file(
    State(agent): State<Arc<AgentState>>,
    Path((id, path)): Path<(String, String)>,
    headers: PeerHeaders,
) -> Result<Response, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    let verified = agent.authorize(&headers, Action::Read, Some(id))?;
    let (mut file, size) = storage::open_file(&agent.store, id, &path).await?;
    let range_header = headers.get(header::RANGE).map(|value| value.to_str().unwrap_or_default());
    let Some((first, last)) = parse_range(range_header, size) else {
        let content_range = [(header::CONTENT_RANGE, format!("bytes */{size}"))];
        return Ok((StatusCode::RANGE_NOT_SATISFIABLE, content_range).into_response());
    };
    let length = last.saturating_sub(first);
    file.seek(SeekFrom::Start(first)).await.map_err(|error| {
        RpcErrorResponse(RpcError::new(
            RpcErrorCode::Failed,
            format!("cannot read {path}: {error}"),
        ))
    })?;
    let body = throttled(&agent, file_body(&agent.store.inventory, id, file.take(length)));
    let expires_at = verified.grant.expires_at;
    let body = renewing_pin(body, expires_at, trued_runtime::clock::now, move |now| {
        // The file is open, so the download continues even if the pin is gone.
        let _ = storage::renew_pins(&agent.store, id, now);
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
        [(header::CONTENT_RANGE, format!("bytes {first}-{}/{size}", last.saturating_sub(1)))];
    Ok((StatusCode::PARTIAL_CONTENT, headers, content_range_header, body).into_response())
}

/// Streams a file. A read error flags the replica, because pack trailers would not reveal it.
fn file_body(
    inventory: &Arc<Inventory>,
    id: RepositoryId,
    file: impl AsyncRead + Send + 'static,
) -> Body {
    let inventory = Arc::clone(inventory);
    let chunks = ReaderStream::with_capacity(file, 128 * 1024);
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
    now: impl Fn() -> Timestamp + Send + 'static,
    mut renew: impl FnMut(Timestamp) + Send + 'static,
) -> Body {
    let mut next = Timestamp::MIN;
    Body::from_stream(body.into_data_stream().inspect_ok(move |_| {
        let now = now();
        if now >= next && now <= grant_expires_at {
            next = now + PIN_RENEWAL_INTERVAL;
            renew(now);
        }
    }))
}

/// Applies the shared transfer bandwidth limit to a body.
fn throttled(agent: &AgentState, body: Body) -> Body {
    let bandwidth = Arc::clone(&agent.store.bandwidth);
    Body::from_stream(body.into_data_stream().then(move |chunk| {
        let bandwidth = Arc::clone(&bandwidth);
        async move {
            if let Ok(bytes) = &chunk {
                bandwidth.acquire(bytes.len()).await;
            }
            chunk
        }
    }))
}

/// Parses a `Range` header into a half-open byte range, or `None` if it is unsatisfiable. Supports
/// only a single range with an explicit start.
fn parse_range(range_header: Option<&str>, size: u64) -> Option<(u64, u64)> {
    let Some(range_header) = range_header else { return Some((0, size)) };
    let (first, last) = range_header.strip_prefix("bytes=")?.split_once('-')?;
    let first: u64 = first.parse().ok()?;
    let last =
        if last.is_empty() { size } else { last.parse::<u64>().ok()?.saturating_add(1).min(size) };
    (first < last).then_some((first, last))
}

/// The `service` query parameter of smart HTTP.
#[derive(Debug, Deserialize)]
pub(super) struct ServiceQuery {
    service: String,
}

pub(super) async fn advertisement(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    uri: Uri,
    headers: PeerHeaders,
) -> Result<Response, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    let verified = agent.authorize(&headers, Action::Read, Some(id))?;
    advertise(&agent, id, &uri, &headers, read_options(&verified.grant, &headers, None)).await
}

/// Serves the advertisement with a push's staged objects included, for pre-receive hooks.
pub(super) async fn staged_advertisement(
    State(agent): State<Arc<AgentState>>,
    Path((id, ingest)): Path<(String, String)>,
    uri: Uri,
    headers: PeerHeaders,
) -> Result<Response, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    let verified = agent.authorize(&headers, Action::Read, Some(id))?;
    let options = read_options(&verified.grant, &headers, agent.pushes.objects(id, &ingest)?);
    advertise(&agent, id, &uri, &headers, options).await
}

pub(super) async fn upload_pack(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: PeerHeaders,
    request: Body,
) -> Result<Response, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    let verified = agent.authorize(&headers, Action::Read, Some(id))?;
    serve_request(&agent, id, &headers, request, read_options(&verified.grant, &headers, None))
        .await
}

/// Serves `upload-pack` with a push's staged objects included.
pub(super) async fn staged_upload_pack(
    State(agent): State<Arc<AgentState>>,
    Path((id, ingest)): Path<(String, String)>,
    headers: PeerHeaders,
    request: Body,
) -> Result<Response, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    let verified = agent.authorize(&headers, Action::Read, Some(id))?;
    let options = read_options(&verified.grant, &headers, agent.pushes.objects(id, &ingest)?);
    serve_request(&agent, id, &headers, request, options).await
}

pub(super) async fn upload_archive(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: PeerHeaders,
    request: Body,
) -> Result<Response, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    let verified = agent.authorize(&headers, Action::Read, Some(id))?;
    let options = read_options(&verified.grant, &headers, None);
    serve_request(
        &agent,
        id,
        &headers,
        request,
        ReadOptions { service: ReadService::UploadArchive, ..options },
    )
    .await
}

/// Handles a router's report that a read failed on this replica.
pub(super) async fn read_failure(
    State(agent): State<Arc<AgentState>>,
    Path(id): Path<String>,
    headers: PeerHeaders,
    request: Body,
) -> Result<StatusCode, RpcErrorResponse> {
    let id = parse_repository_id(&id)?;
    agent.authorize(&headers, Action::Read, Some(id))?;
    match super::body::<FailureReport>(request, 1024).await? {
        FailureReport::ServedElsewhere => {
            tracing::warn!(
                repository.id = id.0,
                "another replica served a read that failed here; replica flagged"
            );
            agent.store.inventory.flag(id);
        }
        FailureReport::Inconclusive => agent.reads.schedule_read_test(id),
    }
    Ok(StatusCode::NO_CONTENT)
}

fn read_options(
    grant: &Grant,
    headers: &HeaderMap,
    staged_objects: Option<PathBuf>,
) -> ReadOptions {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let caller = if grant.source.is_some() {
        ReadCaller::Peer
    } else if headers.contains_key(REPAIR_HEADER) {
        ReadCaller::Worker
    } else if headers.contains_key(FRAMED_HEADER) {
        ReadCaller::Router
    } else {
        ReadCaller::Direct
    };
    ReadOptions {
        caller,
        client: named_client(headers),
        service: ReadService::UploadPack,
        protocol: upload_pack::protocol(text("git-protocol")),
        filters: CloneFilter::split(text(FILTERS_HEADER).unwrap_or_default()),
        hidden_refs: HiddenRefs::from_header(text(HIDE_REFS_HEADER).unwrap_or_default()),
        expected_refs: text(REFS_HEADER).and_then(|json| serde_json::from_str(json).ok()),
        staged_objects,
    }
}

async fn advertise(
    agent: &AgentState,
    id: RepositoryId,
    uri: &Uri,
    headers: &HeaderMap,
    options: ReadOptions,
) -> Result<Response, RpcErrorResponse> {
    let params: ServiceQuery = query(uri)?;
    if params.service != "git-upload-pack" {
        let reason = "only git-upload-pack is supported";
        return Err(RpcError::new(RpcErrorCode::BadRequest, reason).into());
    }
    let body = run_git(agent, id, headers, GitReadRequest::Advertisement, options).await?;
    Ok(git_response("application/x-git-upload-pack-advertisement", body))
}

async fn serve_request(
    agent: &AgentState,
    id: RepositoryId,
    headers: &HeaderMap,
    request: Body,
    options: ReadOptions,
) -> Result<Response, RpcErrorResponse> {
    let header_is = |name, known: &[&str]| {
        let value = headers.get(name).and_then(|value| value.to_str().ok());
        value.is_some_and(|value| known.contains(&value))
    };
    let (service, is_repair) = (options.service, options.is_repair());
    if !header_is(header::CONTENT_TYPE, &[service.request_type()]) {
        return Err(RpcError::new(
            RpcErrorCode::BadRequest,
            "the content type is not that of a git request",
        )
        .into());
    }
    let gzip = header_is(header::CONTENT_ENCODING, &["gzip", "x-gzip"]);
    if !gzip && headers.contains_key(header::CONTENT_ENCODING) {
        let error =
            RpcError::new(RpcErrorCode::BadRequest, "only gzip content encoding is supported");
        return Ok((StatusCode::UNSUPPORTED_MEDIA_TYPE, Json(error)).into_response());
    }
    let body =
        run_git(agent, id, headers, GitReadRequest::Service { request, gzip }, options).await?;
    if !is_repair {
        agent.store.pack_checks.record_read(id);
    }
    let body = if is_repair { throttled(agent, body) } else { body };
    Ok(git_response(service.result_type(), body))
}

async fn run_git(
    agent: &AgentState,
    id: RepositoryId,
    headers: &HeaderMap,
    request: GitReadRequest,
    options: ReadOptions,
) -> Result<Body, RpcError> {
    let is_peer = options.caller == ReadCaller::Peer;
    let response_permit = (!is_peer).then(|| agent.response_permits.try_acquire(&options.client));
    let response_permit = response_permit.transpose().map_err(|error| limit_error(&error))?;
    let process_permit = async {
        Ok(if is_peer {
            let timeout = permit_timeout(headers);
            Either::Left(acquire_permit_within(&agent.peer_read_permits, "reads", timeout).await?)
        } else {
            Either::Right(acquire_for_client(&agent.read_permits, headers).await?)
        })
    };
    let guard = agent.reads.begin(response_permit);
    Box::pin(agent.reads.serve(id, options, request, guard, process_permit)).await
}

/// Returns the client that the request names. Requests that name none, such as those of hooks,
/// share one identity.
fn named_client(headers: &HeaderMap) -> Client {
    let client = headers.get(CLIENT_HEADER).and_then(|value| Client::from_header(value.as_bytes()));
    client.unwrap_or_default()
}

/// Waits for a permit within the share of the request's client.
async fn acquire_for_client(
    permits: &FairSemaphore,
    headers: &HeaderMap,
) -> Result<FairPermit, RpcError> {
    let client = named_client(headers);
    permits.acquire(&client, permit_timeout(headers)).await.map_err(|error| limit_error(&error))
}

/// A rejection must arrive before the caller's deadline, because a timeout counts against the
/// fileserver.
fn permit_timeout(headers: &HeaderMap) -> Duration {
    deadline::permit_timeout(headers) * 3 / 4
}

fn git_response(kind: &'static str, body: Body) -> Response {
    let headers = [(header::CONTENT_TYPE, kind), (header::CACHE_CONTROL, "no-cache")];
    (headers, body).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::RootLayout;
    use crate::store::ReplicaStore;
    use crate::testing::{create_repository, credentials};
    use std::sync::atomic::{AtomicI64, Ordering};
    use trued_git::Git;

    #[tokio::test]
    async fn read_error_triggers_full_check() {
        let (id, inventory) = (RepositoryId(7), Inventory::new(RootLayout::new("/nowhere")));
        // A directory can be opened but not read.
        let unreadable = tokio::fs::File::open("/").await.unwrap();
        assert!(axum::body::to_bytes(file_body(&inventory, id, unreadable), 10).await.is_err());
        assert!(inventory.needs_full_check(id, 0));
    }

    #[tokio::test]
    async fn pin_is_renewed_during_transfer_until_grant_expires() {
        const MINUTE: DurationMs = 60 * 1000;
        let (id, root) = (RepositoryId(7), tempfile::tempdir().unwrap());
        let layout = RootLayout::new(root.path());
        create_repository(&layout.repository(id));
        let git = Git::find(root.path()).unwrap();
        let store =
            Arc::new(ReplicaStore::new(layout, git, &credentials("fleet", "alpha"), None).unwrap());
        let until = storage::pin(&store, id, storage::PinOwner::Reader).await.unwrap().until;
        // Each chunk takes ten minutes.
        let clock = AtomicI64::new(until - 15 * MINUTE);
        let chunks = futures::stream::iter((0..6).map(|_| Ok::<_, std::io::Error>(vec![0_u8; 10])));
        let (now, renewed) =
            (move || clock.fetch_add(10 * MINUTE, Ordering::Relaxed), Arc::clone(&store));
        let body = renewing_pin(Body::from_stream(chunks), until + 30 * MINUTE, now, move |now| {
            assert!(storage::renew_pins(&renewed, id, now).is_some(), "the pin expired");
        });
        assert_eq!(axum::body::to_bytes(body, 100).await.unwrap().len(), 60);
        // The last renewal before the grant expired was 25 minutes after the first deadline.
        assert!(storage::is_pinned(&store, id, until + 39 * MINUTE));
        assert!(!storage::is_pinned(&store, id, until + 40 * MINUTE));
    }

    #[test]
    fn parses_single_range_within_file() {
        assert_eq!(parse_range(None, 10), Some((0, 10)));
        assert_eq!(parse_range(None, 0), Some((0, 0)));
        assert_eq!(parse_range(Some("bytes=4-"), 10), Some((4, 10)));
        assert_eq!(parse_range(Some("bytes=4-5"), 10), Some((4, 6)));
        assert_eq!(parse_range(Some("bytes=4-99"), 10), Some((4, 10)));
        for invalid in ["bytes=10-", "bytes=5-4", "bytes=-3", "bytes=0-1,3-4", "lines=1-2", ""] {
            assert_eq!(parse_range(Some(invalid), 10), None, "{invalid}");
        }
    }
}
