//! Reading a repository: references, the files of a first copy, Git's smart HTTP.

use super::deadline;
use super::{Agent, Answer, query, repository, turn, turn_within};
use crate::agent::content;
use crate::agent::inventory::Inventory;
use crate::agent::inventory::look::is_passing;
use crate::agent::upload_pack::{self, Ask, Caller, ReadOptions};
use crate::model::Millis;
use crate::model::grant::{Action, Grant};
use crate::model::hidden_refs::HiddenRefs;
use crate::model::id::RepositoryId;
use crate::model::wire::read::{
    FILTERS_HEADER, FRAMED_HEADER, FailureReport, Filter, HIDE_REFS_HEADER, ReadService,
};
use crate::model::wire::{Manifest, Refusal, RefusalCode};
use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use futures::{StreamExt as _, TryStreamExt as _};
use serde::Deserialize;
use std::io::SeekFrom;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncSeekExt as _};
use tokio_util::io::ReaderStream;

/// How often a hold is renewed while bytes move; it lasts fifteen times as long.
const RENEWED: Millis = 60 * 1000;

pub(super) async fn references(
    State(agent): State<Arc<Agent>>,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> Result<Response, Answer> {
    let id = repository(&id)?;
    agent.admit(&headers, Action::Read, Some(id))?;
    let _turn = turn(&agent.checks, "checks").await?;
    let list = content::references(&agent.store, id).await?;
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], list).into_response())
}

pub(super) async fn hold(
    State(agent): State<Arc<Agent>>,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> Result<Json<Manifest>, Answer> {
    let id = repository(&id)?;
    let admitted = agent.admit(&headers, Action::Read, Some(id))?;
    let manifest = content::hold(&agent.store, id, (&admitted.grant).into()).await?;
    agent.admission.remember_hold(&admitted.text, manifest.until, crate::clock::now());
    Ok(Json(manifest))
}

/// How a copy ended that was made from here.
#[derive(Debug, Deserialize)]
pub(super) struct Released {
    #[serde(default)]
    damaged: bool,
}

pub(super) async fn release(
    State(agent): State<Arc<Agent>>,
    Path((id, hold)): Path<(String, String)>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<StatusCode, Answer> {
    let id = repository(&id)?;
    agent.admit(&headers, Action::Read, Some(id))?;
    let released: Released = query(&uri)?;
    if released.damaged {
        tracing::warn!(repository.id = id.0, "what was copied from here came out damaged");
        agent.store.inventory.flag(id);
    }
    content::release(&agent.store, id, &hold).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn file(
    State(agent): State<Arc<Agent>>,
    Path((id, path)): Path<(String, String)>,
    headers: HeaderMap,
) -> Result<Response, Answer> {
    let id = repository(&id)?;
    let admitted = agent.admit(&headers, Action::Read, Some(id))?;
    let (mut file, size) = content::open_file(&agent.store, id, &path).await?;
    let asked = headers.get(header::RANGE).map(|value| value.to_str().unwrap_or_default());
    let Some((first, last)) = range(asked, size) else {
        let whole = [(header::CONTENT_RANGE, format!("bytes */{size}"))];
        return Ok((StatusCode::RANGE_NOT_SATISFIABLE, whole).into_response());
    };
    let length = last.saturating_sub(first);
    file.seek(SeekFrom::Start(first))
        .await
        .map_err(|error| Answer(Refusal::new(RefusalCode::Failed, format!("cannot read {path}: {error}"))))?;
    let body = paced(&agent, read_out(&agent.store.inventory, id, file.take(length)));
    let body = holding(body, crate::clock::now, move |now| {
        if let Some(until) = content::renew(&agent.store, id, now) {
            agent.admission.renew_hold(&admitted.text, until, now);
        }
    });
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_LENGTH, length.to_string()),
        (header::ACCEPT_RANGES, "bytes".to_owned()),
    ];
    if asked.is_none() {
        return Ok((headers, body).into_response());
    }
    let part = [(header::CONTENT_RANGE, format!("bytes {first}-{}/{size}", last.saturating_sub(1)))];
    Ok((StatusCode::PARTIAL_CONTENT, headers, part, body).into_response())
}

/// A file's bytes. Where the disk does not give them the copy is flagged: no pack's trailer shows that.
fn read_out(inventory: &Arc<Inventory>, id: RepositoryId, file: impl AsyncRead + Send + 'static) -> Body {
    let inventory = Arc::clone(inventory);
    let pieces = ReaderStream::with_capacity(file, 128 * 1024);
    Body::from_stream(pieces.inspect_err(move |error| {
        if !is_passing(error) {
            inventory.flag(id);
        }
    }))
}

/// Bytes of a copy. What is copied is held as long as they move: one pack may take longer than a hold lasts.
fn holding(
    body: Body,
    now: impl Fn() -> Millis + Send + 'static,
    mut renew: impl FnMut(Millis) + Send + 'static,
) -> Body {
    let mut next = Millis::MIN;
    Body::from_stream(body.into_data_stream().inspect_ok(move |_| {
        let now = now();
        if now >= next {
            next = now + RENEWED;
            renew(now);
        }
    }))
}

/// Bytes of a copy, below the rate that all copies share.
fn paced(agent: &Agent, body: Body) -> Body {
    let bandwidth = Arc::clone(&agent.store.bandwidth);
    Body::from_stream(body.into_data_stream().then(move |piece| {
        let bandwidth = Arc::clone(&bandwidth);
        async move {
            if let Ok(bytes) = &piece {
                bandwidth.pass(bytes.len()).await;
            }
            piece
        }
    }))
}

/// The first byte and the one after the last; none: the range cannot be satisfied. Only one range
/// with a first byte is known.
fn range(asked: Option<&str>, size: u64) -> Option<(u64, u64)> {
    let Some(asked) = asked else { return Some((0, size)) };
    let (first, last) = asked.strip_prefix("bytes=")?.split_once('-')?;
    let first: u64 = first.parse().ok()?;
    let last = if last.is_empty() { size } else { last.parse::<u64>().ok()?.saturating_add(1).min(size) };
    (first < last).then_some((first, last))
}

/// Which of Git's services.
#[derive(Debug, Deserialize)]
pub(super) struct Service {
    service: String,
}

pub(super) async fn advertisement(
    State(agent): State<Arc<Agent>>,
    Path(id): Path<String>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Answer> {
    let id = repository(&id)?;
    let admitted = agent.admit(&headers, Action::Read, Some(id))?;
    advertise(&agent, id, &uri, &headers, read_options(&admitted.grant, &headers, None)).await
}

/// The same, with what a push brought beside the copy: for whoever judges it.
pub(super) async fn pushed_advertisement(
    State(agent): State<Arc<Agent>>,
    Path((id, ingest)): Path<(String, String)>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Answer> {
    let id = repository(&id)?;
    let admitted = agent.admit(&headers, Action::Read, Some(id))?;
    let options = read_options(&admitted.grant, &headers, agent.pushes.objects(id, &ingest)?);
    advertise(&agent, id, &uri, &headers, options).await
}

pub(super) async fn upload_pack(
    State(agent): State<Arc<Agent>>,
    Path(id): Path<String>,
    headers: HeaderMap,
    request: Body,
) -> Result<Response, Answer> {
    let id = repository(&id)?;
    let admitted = agent.admit(&headers, Action::Read, Some(id))?;
    answer(&agent, id, &headers, request, read_options(&admitted.grant, &headers, None)).await
}

/// The same, with what a push brought beside the copy.
pub(super) async fn pushed_upload_pack(
    State(agent): State<Arc<Agent>>,
    Path((id, ingest)): Path<(String, String)>,
    headers: HeaderMap,
    request: Body,
) -> Result<Response, Answer> {
    let id = repository(&id)?;
    let admitted = agent.admit(&headers, Action::Read, Some(id))?;
    let options = read_options(&admitted.grant, &headers, agent.pushes.objects(id, &ingest)?);
    answer(&agent, id, &headers, request, options).await
}

pub(super) async fn upload_archive(
    State(agent): State<Arc<Agent>>,
    Path(id): Path<String>,
    headers: HeaderMap,
    request: Body,
) -> Result<Response, Answer> {
    let id = repository(&id)?;
    let admitted = agent.admit(&headers, Action::Read, Some(id))?;
    let options = read_options(&admitted.grant, &headers, None);
    answer(&agent, id, &headers, request, ReadOptions { service: ReadService::UploadArchive, ..options })
        .await
}

/// Handles a router's report that a read failed on this replica.
pub(super) async fn read_failure(
    State(agent): State<Arc<Agent>>,
    Path(id): Path<String>,
    headers: HeaderMap,
    request: Body,
) -> Result<StatusCode, Answer> {
    let id = repository(&id)?;
    agent.admit(&headers, Action::Read, Some(id))?;
    match super::body::<FailureReport>(request, 1024).await? {
        FailureReport::ServedElsewhere => {
            tracing::warn!(
                repository.id = id.0,
                "another replica served a read that failed here; replica flagged"
            );
            agent.store.inventory.flag(id);
        }
        FailureReport::Inconclusive => agent.reads.tests.schedule(&agent.store, &agent.tasks, id),
    }
    Ok(StatusCode::NO_CONTENT)
}

fn read_options(grant: &Grant, headers: &HeaderMap, staged_objects: Option<PathBuf>) -> ReadOptions {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let caller = if grant.source.is_some() {
        Caller::Peer
    } else if headers.contains_key(FRAMED_HEADER) {
        Caller::Router
    } else {
        Caller::Direct
    };
    ReadOptions {
        caller,
        service: ReadService::UploadPack,
        protocol: upload_pack::protocol(text("git-protocol")),
        filters: Filter::split(text(FILTERS_HEADER).unwrap_or_default()),
        hidden_refs: HiddenRefs::from_header(text(HIDE_REFS_HEADER).unwrap_or_default()),
        staged_objects,
    }
}

async fn advertise(
    agent: &Agent,
    id: RepositoryId,
    uri: &Uri,
    headers: &HeaderMap,
    options: ReadOptions,
) -> Result<Response, Answer> {
    let asked: Service = query(uri)?;
    if asked.service != "git-upload-pack" {
        let why = "only the service git-upload-pack is served here";
        return Err(Refusal::new(RefusalCode::BadRequest, why).into());
    }
    let body = ask_git(agent, id, headers, Ask::Advertisement, options).await?;
    Ok(git_answer("application/x-git-upload-pack-advertisement", body))
}

async fn answer(
    agent: &Agent,
    id: RepositoryId,
    headers: &HeaderMap,
    request: Body,
    options: ReadOptions,
) -> Result<Response, Answer> {
    let is = |name, known: &[&str]| {
        let value = headers.get(name).and_then(|value| value.to_str().ok());
        value.is_some_and(|value| known.contains(&value))
    };
    let (service, is_copy) = (options.service, options.caller == Caller::Peer);
    if !is(header::CONTENT_TYPE, &[service.request_type()]) {
        return Err(Refusal::new(RefusalCode::BadRequest, "this is not a request of git's").into());
    }
    let gzip = is(header::CONTENT_ENCODING, &["gzip", "x-gzip"]);
    if !gzip && headers.contains_key(header::CONTENT_ENCODING) {
        let refusal = Refusal::new(RefusalCode::BadRequest, "bodies may be packed with gzip only");
        return Ok((StatusCode::UNSUPPORTED_MEDIA_TYPE, Json(refusal)).into_response());
    }
    let body = ask_git(agent, id, headers, Ask::Answer { request, gzip }, options).await?;
    if !is_copy {
        agent.store.pack_checks.record_read(id);
    }
    let body = if is_copy { paced(agent, body) } else { body };
    Ok(git_answer(service.result_type(), body))
}

async fn ask_git(
    agent: &Agent,
    id: RepositoryId,
    headers: &HeaderMap,
    ask: Ask,
    options: ReadOptions,
) -> Result<Body, Refusal> {
    let slots = if options.caller == Caller::Peer { &agent.peer_reads } else { &agent.serving };
    // `Busy` must arrive before the caller's deadline, because a timeout counts against the fileserver.
    let permit = turn_within(slots, "reads", deadline::patience(headers) * 3 / 4).await?;
    upload_pack::serve(&agent.store, &agent.tasks, id, options, ask, agent.reads.begin(permit)).await
}

fn git_answer(kind: &'static str, body: Body) -> Response {
    let headers = [(header::CONTENT_TYPE, kind), (header::CACHE_CONTROL, "no-cache")];
    (headers, body).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::git::Git;
    use crate::agent::layout::Layout;
    use crate::agent::store::Store;
    use crate::agent::testing::{enrolment, make_repository};
    use std::sync::atomic::{AtomicI64, Ordering};

    #[tokio::test]
    async fn a_file_that_the_disk_does_not_give_has_every_object_checked() {
        let (id, inventory) = (RepositoryId(7), Inventory::new(Layout::new("/nowhere")));
        // A directory can be opened, and not read.
        let unreadable = tokio::fs::File::open("/").await.unwrap();
        assert!(axum::body::to_bytes(read_out(&inventory, id, unreadable), 10).await.is_err());
        assert!(inventory.is_doubtful(id, 0));
    }

    #[tokio::test]
    async fn what_is_copied_is_held_as_long_as_its_bytes_move() {
        const MINUTE: Millis = 60 * 1000;
        let (id, root) = (RepositoryId(7), tempfile::tempdir().unwrap());
        let layout = Layout::new(root.path());
        make_repository(&layout.repository(id));
        let git = Git::find(root.path()).unwrap();
        let store = Arc::new(Store::new(layout, git, &enrolment("fleet", "alpha"), None).unwrap());
        let until = content::hold(&store, id, content::Holder::Reader).await.unwrap().until;
        // Each piece takes ten minutes.
        let clock = AtomicI64::new(until - 15 * MINUTE);
        let pieces = futures::stream::iter((0..6).map(|_| Ok::<_, std::io::Error>(vec![0_u8; 10])));
        let (now, renewed) = (move || clock.fetch_add(10 * MINUTE, Ordering::Relaxed), Arc::clone(&store));
        let body = holding(Body::from_stream(pieces), now, move |now| {
            assert!(content::renew(&renewed, id, now).is_some(), "it had lapsed");
        });
        assert_eq!(axum::body::to_bytes(body, 100).await.unwrap().len(), 60);
        assert!(content::is_held(&store, id, until + 45 * MINUTE));
    }

    #[test]
    fn ranges_are_one_stretch_within_the_file() {
        assert_eq!(range(None, 10), Some((0, 10)));
        assert_eq!(range(None, 0), Some((0, 0)));
        assert_eq!(range(Some("bytes=4-"), 10), Some((4, 10)));
        assert_eq!(range(Some("bytes=4-5"), 10), Some((4, 6)));
        assert_eq!(range(Some("bytes=4-99"), 10), Some((4, 10)));
        for wrong in ["bytes=10-", "bytes=5-4", "bytes=-3", "bytes=0-1,3-4", "lines=1-2", ""] {
            assert_eq!(range(Some(wrong), 10), None, "{wrong}");
        }
    }
}
