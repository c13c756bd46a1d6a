//! Serves reads: connects `git upload-pack` or `git upload-archive` to an HTTP request and its
//! response.
//!
//! Git exits with the same status for a bad request and for a corrupt replica. The agent therefore
//! reports the exit to the router, which compares replicas. The agent flags a replica itself only
//! if no client chose git's input.

mod output;
mod read_test;

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use flate2::write::GzDecoder;
use futures::future::{Either, FusedFuture as _};
use futures::{FutureExt as _, Stream, StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_git::{Git, GitCommand, GitOutput, RunningGit};
use trued_model::hidden_refs::HiddenRefs;
use trued_model::id::RepositoryId;
use trued_model::wire::read::{
    CloneFilter, FailureKind, Frame, GitFailure, ROUTER_CLOSES_AFTER, ReadService,
};
use trued_model::wire::{RpcError, RpcErrorCode};
use trued_runtime::body::{ByteStream, drain, with_idle_timeout};
use trued_runtime::fair_share::FairPermit;
use trued_runtime::shutdown::Shutdown;

use super::pins::PackPin;
use super::store::ReplicaStore;
use output::OutputScanner;

pub(super) use read_test::ReadTests;

/// How long a peer or a hook may accept no data.
const DIRECT_SEND_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a router may accept no data. Only the router can detect a stalled client: socket
/// buffers hide a slow client's progress from the agent for minutes. This limit covers a hung
/// router.
const ROUTER_SEND_TIMEOUT: Duration = Duration::from_hours(1);
/// How long git may take to exit after closing its output.
const EXIT_TIMEOUT: Duration = Duration::from_secs(8);
/// How long git may produce no output. Counting the objects of a large repository can be silent.
const OUTPUT_TIMEOUT: Duration = Duration::from_mins(10);
const BLOCK_SIZE: usize = 64 * 1024;
/// Bytes of output buffered while the request is still arriving: about 18,000 acknowledgements.
const MAX_EARLY_OUTPUT: usize = 1024 * 1024;
/// Duration after which a read is reported as long-running.
const LONG_READ_THRESHOLD: Duration = Duration::from_mins(1);

/// Tracks running reads.
#[derive(Debug, Default)]
pub(super) struct ActiveReads {
    started: Mutex<Vec<(u64, Instant)>>,
    pub(super) tests: Arc<ReadTests>,
}

/// A permit for a peer's read or a client's read.
type ReadPermit = Either<OwnedSemaphorePermit, FairPermit>;

/// Registers a running read until dropped.
#[derive(Debug)]
pub(super) struct ReadGuard {
    reads: Arc<ActiveReads>,
    read_id: u64,
    _permit: ReadPermit,
}

impl ActiveReads {
    pub(super) fn begin(self: &Arc<Self>, permit: ReadPermit) -> ReadGuard {
        let mut started = self.started.lock();
        let read_id = started.last().map_or(0, |(read_id, _)| read_id + 1);
        started.push((read_id, Instant::now()));
        ReadGuard { reads: Arc::clone(self), read_id, _permit: permit }
    }

    /// Returns the number of reads that have run for over a minute.
    pub(super) fn long_running_count(&self) -> i64 {
        let started = self.started.lock();
        i64::try_from(started.iter().filter(|(_, at)| at.elapsed() > LONG_READ_THRESHOLD).count())
            .unwrap_or(i64::MAX)
    }
}

impl Drop for ReadGuard {
    fn drop(&mut self) {
        self.reads.started.lock().retain(|(read_id, _)| *read_id != self.read_id);
    }
}

/// The kind of read request.
#[derive(Debug)]
pub(super) enum GitReadRequest {
    /// The ref advertisement, or the capabilities in protocol 2.
    Advertisement,
    /// A service request, optionally gzip-compressed.
    Service { request: Body, gzip: bool },
}

/// The origin of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadCaller {
    /// A router that forwards a client's request and expects [`Frame`]s.
    Router,
    /// Another agent that fetches for a repair.
    Peer,
    /// Any other git client with a grant, such as a pre-receive hook.
    Direct,
}

/// Parameters of one read.
#[derive(Debug)]
pub(super) struct ReadOptions {
    pub(super) caller: ReadCaller,
    pub(super) service: ReadService,
    pub(super) protocol: Option<&'static str>,
    pub(super) filters: Vec<CloneFilter>,
    pub(super) hidden_refs: HiddenRefs,
    /// Object directory of an uncommitted push, served in addition to the replica's objects.
    pub(super) staged_objects: Option<PathBuf>,
}

/// Validates the `Git-Protocol` header so that no other client parameter reaches git.
pub(super) fn protocol(header: Option<&str>) -> Option<&'static str> {
    ["version=0", "version=1", "version=2"].into_iter().find(|known| header == Some(known))
}

/// Starts git and returns its output as a response body. Dropping the body stops git.
///
/// # Errors
/// `NotFound` or `Corrupt` if the replica cannot be opened, `Failed` if git cannot start. If git
/// fails before any output: `BadRequest`, `Corrupt` or `Failed`, except for a routed client
/// request, which gets a [`Frame::Exit`].
pub(super) async fn serve(
    store: &Arc<ReplicaStore>,
    tasks: &Shutdown,
    id: RepositoryId,
    options: ReadOptions,
    read_request: GitReadRequest,
    guard: ReadGuard,
) -> Result<Body, RpcError> {
    // This also sanitizes the replica's configuration before git reads it.
    let path = super::storage::directory(store, id).await?;
    let (advertisement, for_router) = (
        matches!(read_request, GitReadRequest::Advertisement),
        options.caller == ReadCaller::Router,
    );
    let pin = store.pins.read(id).await;
    let git = build_command(store, &path, &options, advertisement)
        .spawn()
        .map_err(|error| RpcError::new(RpcErrorCode::Failed, error.to_string()))?;
    let mut head = Vec::new();
    if advertisement && options.protocol != Some("version=2") {
        head.push(Frame::Data(Bytes::from_static(b"001e# service=git-upload-pack\n0000")));
    }
    let (sender, mut receiver) = mpsc::channel(4);
    let session = ReadSession {
        store: Arc::clone(store),
        tasks: tasks.clone(),
        read_tests: Arc::clone(&guard.reads.tests),
        id,
        path,
        options,
        advertisement,
        output: OutputScanner::default(),
        sender: sender.clone(),
        withheld: Vec::new(),
        bytes_sent: 0,
    };
    let shutdown = tasks.token();
    // A separate task keeps the timeouts running while the body is not polled.
    tasks.spawn_once(async move {
        tokio::select! {
            _ = session.run(git, read_request, (guard, pin)) => {}
            () = sender.closed() => {}
            () = shutdown.cancelled() => {}
        }
    });
    // A routed request gets its headers at once, so that an expensive request does not look like a
    // hung fileserver.
    if advertisement || !for_router {
        match receiver.recv().await {
            Some(Frame::Exit(Err(failure))) => return Err(to_rpc_error(failure)),
            Some(Frame::Exit(Ok(()))) if advertisement => {
                return Err(RpcError::new(
                    RpcErrorCode::Failed,
                    "git exited without an advertisement",
                ));
            }
            Some(frame) => head.push(frame),
            None => {
                return Err(RpcError::new(RpcErrorCode::Cancelled, "the agent is shutting down"));
            }
        }
    }
    let frames =
        stream::iter(head).chain(stream::poll_fn(move |context| receiver.poll_recv(context)));
    Ok(if for_router { framed_body(frames) } else { plain_body(frames) })
}

fn framed_body(frames: impl Stream<Item = Frame> + Send + 'static) -> Body {
    Body::from_stream(frames.flat_map(|frame| stream::iter(frame.encode().map(Ok::<_, io::Error>))))
}

/// Builds a body that ends cleanly only if git succeeded or sent its own rejection.
fn plain_body(frames: impl Stream<Item = Frame> + Send + 'static) -> Body {
    Body::from_stream(stream::try_unfold(frames.boxed(), |mut frames| async move {
        match frames.next().await {
            Some(Frame::Data(data)) => Ok(Some((data, frames))),
            Some(Frame::Exit(Ok(()) | Err(GitFailure { kind: FailureKind::Rejected, .. }))) => {
                Ok(None)
            }
            Some(Frame::Exit(Err(failure))) => Err(io::Error::other(failure.reason)),
            None => Err(io::Error::other("the read was aborted")),
        }
    }))
}

fn to_rpc_error(failure: GitFailure) -> RpcError {
    let code = match failure.kind {
        FailureKind::BadBody | FailureKind::InvalidRequest | FailureKind::Rejected => {
            RpcErrorCode::BadRequest
        }
        FailureKind::Interrupted => RpcErrorCode::Failed,
        FailureKind::Transfer | FailureKind::Other => RpcErrorCode::Corrupt,
    };
    RpcError::new(code, failure.reason)
}

fn build_command(
    store: &ReplicaStore,
    path: &Path,
    options: &ReadOptions,
    advertisement: bool,
) -> GitCommand {
    let arguments = match options.service {
        ReadService::UploadPack => upload_pack_arguments(advertisement, &options.filters),
        ReadService::UploadArchive => vec!["upload-archive".into(), ".".into()],
    };
    let mut command = store.git.command(Some(path), arguments);
    for pattern in options.hidden_refs.patterns() {
        command = command.setting("transfer.hideRefs", pattern);
    }
    if let Some(protocol) = options.protocol {
        command = command.env("GIT_PROTOCOL", protocol.into());
    }
    if let Some(objects) = &options.staged_objects {
        command = command
            .env("GIT_OBJECT_DIRECTORY", objects.into())
            .env("GIT_ALTERNATE_OBJECT_DIRECTORIES", path.join("objects").into());
    }
    command
}

/// Builds the `upload-pack` arguments, overriding every setting that the repository's configuration
/// could change.
fn upload_pack_arguments(advertisement: bool, filters: &[CloneFilter]) -> Vec<OsString> {
    let config_args = |setting: String| ["-c".into(), setting.into()];
    let mut arguments: Vec<OsString> = Vec::new();
    arguments.extend(config_args("uploadpack.allowAnySHA1InWant=true".to_owned()));
    arguments.extend(config_args(format!("uploadpack.allowFilter={}", !filters.is_empty())));
    arguments.extend(config_args("uploadpackfilter.allow=false".to_owned()));
    for filter in filters {
        arguments.extend(config_args(format!("uploadpackfilter.{filter}.allow=true")));
    }
    arguments.extend(["upload-pack".into(), "--strict".into(), "--stateless-rpc".into()]);
    if advertisement {
        arguments.push("--http-backend-info-refs".into());
    }
    arguments.push(".".into());
    arguments
}

/// The state of one running read.
struct ReadSession {
    store: Arc<ReplicaStore>,
    tasks: Shutdown,
    read_tests: Arc<ReadTests>,
    id: RepositoryId,
    path: PathBuf,
    options: ReadOptions,
    advertisement: bool,
    output: OutputScanner,
    /// Output that contains git's error, sent together with the exit. Clients disconnect as soon as
    /// they receive the error, which would cancel the read before its failure is diagnosed.
    withheld: Vec<u8>,
    sender: mpsc::Sender<Frame>,
    bytes_sent: usize,
}

impl ReadSession {
    /// Sends git's output and then its exit. Fails if the caller stops accepting frames.
    async fn run(
        mut self,
        git: RunningGit,
        read_request: GitReadRequest,
        guards: (ReadGuard, PackPin),
    ) -> Result<(), GitFailure> {
        let result = self.execute(git, read_request).await;
        drop(guards);
        let routed = self.options.caller == ReadCaller::Router;
        if let Err(failure) = &result {
            self.investigate(failure);
            if routed
                && !self.advertisement
                && let Some(packet) = self.output.error_packet(&failure.reason)
            {
                self.send(Frame::Data(packet)).await?;
            }
        }
        self.send_withheld().await?;
        self.send(Frame::Exit(result)).await?;
        if routed && self.bytes_sent > ROUTER_CLOSES_AFTER {
            let _ = tokio::time::timeout(ROUTER_SEND_TIMEOUT, self.sender.closed()).await;
        }
        Ok(())
    }

    /// Feeds the request to git and forwards its output until git exits.
    async fn execute(
        &mut self,
        mut git: RunningGit,
        read_request: GitReadRequest,
    ) -> Result<(), GitFailure> {
        let (Some(stdin), Some(mut stdout)) = (git.stdin.take(), git.stdout.take()) else {
            return Err(interrupted_failure("git has no pipes"));
        };
        let (body, gzip) = match read_request {
            GitReadRequest::Service { request, gzip } => (request, gzip),
            GitReadRequest::Advertisement => (Body::empty(), false),
        };
        let mut feeding = feed(body, gzip, stdin).boxed().fuse();
        let (mut recorded, mut block, mut open) = (None, Vec::new(), true);
        while open || !feeding.is_terminated() {
            block.reserve(BLOCK_SIZE);
            tokio::select! {
                feed_result = &mut feeding => {
                    recorded = feed_result.map_err(|error| GitFailure { kind: FailureKind::BadBody, reason: error.to_string() })?;
                }
                read = tokio::time::timeout(OUTPUT_TIMEOUT, stdout.read_buf(&mut block)), if open => {
                    let read = read.map_err(|_| interrupted_failure("timed out waiting for output from git"))?;
                    open = read.map_err(|error| interrupted_failure(error.to_string()))? > 0;
                }
            }
            // Clients send the whole request before reading, but protocols 0 and 1 acknowledge each
            // `have` at once.
            if block.len() >= MAX_EARLY_OUTPUT || (feeding.is_terminated() && !block.is_empty()) {
                self.output.scan(&block);
                if self.output.contains_error() && self.withheld.len() < BLOCK_SIZE {
                    self.withheld.append(&mut block);
                } else {
                    self.send_withheld().await?;
                    self.send(Frame::Data(std::mem::take(&mut block).into())).await?;
                }
            }
        }
        let exit = git.finish(EXIT_TIMEOUT, &self.tasks.token()).await;
        let exit = exit.map_err(|error| interrupted_failure(error.to_string()))?;
        if exit.ok() {
            return Ok(());
        }
        Err(GitFailure {
            kind: self.classify(&exit, recorded.as_deref()).await,
            reason: exit.error_message(),
        })
    }

    async fn send_withheld(&mut self) -> Result<(), GitFailure> {
        let withheld = std::mem::take(&mut self.withheld);
        if withheld.is_empty() { Ok(()) } else { self.send(Frame::Data(withheld.into())).await }
    }

    async fn send(&mut self, frame: Frame) -> Result<(), GitFailure> {
        if let Frame::Data(data) = &frame {
            self.bytes_sent = self.bytes_sent.saturating_add(data.len());
        }
        let timeout = match self.options.caller {
            ReadCaller::Router => ROUTER_SEND_TIMEOUT,
            ReadCaller::Peer | ReadCaller::Direct => DIRECT_SEND_TIMEOUT,
        };
        self.sender
            .send_timeout(frame, timeout)
            .await
            .map_err(|_| interrupted_failure("the caller stopped reading"))
    }

    /// Determines the kind of a non-zero exit. `request` is the request body, if it was recorded.
    async fn classify(&self, exit: &GitOutput, request: Option<&[u8]>) -> FailureKind {
        if exit.ran_out_of_resources() {
            return FailureKind::Interrupted;
        }
        if self.advertisement {
            return FailureKind::Other;
        }
        if let Some(request) = request
            && is_invalid(&self.store.git, &self.path, request, &self.tasks.token()).await
        {
            return FailureKind::InvalidRequest;
        }
        self.output.failure_kind(self.options.service)
    }

    /// Flags or tests the replica if the failure is evidence against it without a comparison to
    /// other replicas.
    fn investigate(&self, failure: &GitFailure) {
        // Staged objects can be deleted at any time, so a failure to read them says nothing about
        // the replica.
        if self.options.staged_objects.is_some() {
            return;
        }
        let trusted_input = self.advertisement || self.options.caller == ReadCaller::Peer;
        match failure.kind {
            FailureKind::Transfer | FailureKind::Other if trusted_input => {
                tracing::warn!(
                    repository.id = self.id.0,
                    reason = failure.reason,
                    "read failed; replica flagged"
                );
                self.store.inventory.flag(self.id);
            }
            FailureKind::Transfer => self.read_tests.schedule(&self.store, &self.tasks, self.id),
            _ => tracing::debug!(repository.id = self.id.0, reason = failure.reason, "read failed"),
        }
    }
}

fn interrupted_failure(reason: impl Into<String>) -> GitFailure {
    GitFailure { kind: FailureKind::Interrupted, reason: reason.into() }
}

/// Parses the four hexadecimal digits that start a pkt-line into its total length, header included.
fn packet_length(header: &[u8]) -> Option<usize> {
    let digit = |sum: usize, digit: &u8| Some(sum * 16 + char::from(*digit).to_digit(16)? as usize);
    match header.get(..4)?.iter().try_fold(0, digit)? {
        // Flush, delimiter and response-end packets.
        0..=2 => Some(4),
        3 => None,
        length => Some(length),
    }
}

/// Maximum request size in bytes, before and after decompression: over a million wants and haves.
const MAX_REQUEST: usize = 128 << 20;
/// Maximum size in bytes of a request that is recorded for validation.
const MAX_RECORDED: usize = 1 << 20;
/// Bytes decompressed at a time. They expand by a factor of about 1,000 at most.
const CHUNK_SIZE: usize = 4 * 1024;
/// Maximum pause in a request body. Longer than the router's limit for its client.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(15);
/// Time allowed for git to check whether a failed request was invalid.
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a request body could not be decoded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum BodyError {
    #[error("the request body is incomplete")]
    Incomplete,
    #[error("the request body is too large")]
    TooLarge,
    #[error("the request body is not valid gzip")]
    Gzip,
}

/// Writes the decoded request to git and closes git's input. Returns the request unless it exceeds
/// [`MAX_RECORDED`].
async fn feed(
    body: Body,
    gzip: bool,
    stdin: impl AsyncWrite + Unpin,
) -> Result<Option<Vec<u8>>, BodyError> {
    let mut blocks = with_idle_timeout(body.into_data_stream(), RECEIVE_TIMEOUT);
    let result = copy(&mut blocks, gzip, stdin, MAX_REQUEST).await;
    // Closing a connection with unread input resets it, and the caller would lose the response.
    drain(blocks).await;
    result
}

/// Decodes the body into git's stdin, failing above `limit` bytes. Returns the same as [`feed`].
async fn copy(
    blocks: &mut ByteStream,
    gzip: bool,
    mut stdin: impl AsyncWrite + Unpin,
    limit: usize,
) -> Result<Option<Vec<u8>>, BodyError> {
    let mut decoder = gzip.then(|| GzDecoder::new(Vec::new()));
    let (mut recorded, mut size) = (Vec::new(), 0);
    while let Some(block) = blocks.next().await {
        for chunk in block.map_err(|_| BodyError::Incomplete)?.chunks(CHUNK_SIZE) {
            let plain = match &mut decoder {
                None => chunk.to_vec(),
                Some(decoder) => {
                    decoder.write_all(chunk).map_err(|_| BodyError::Gzip)?;
                    std::mem::take(decoder.get_mut())
                }
            };
            size += plain.len().max(chunk.len());
            if size > limit {
                return Err(BodyError::TooLarge);
            }
            // A write fails when git has exited. Its exit status carries the reason.
            let written = stdin.write_all(&plain).await;
            if size <= MAX_RECORDED {
                recorded.extend(plain);
            } else if written.is_err() {
                return Ok(None);
            }
        }
    }
    let tail = decoder.map_or(Ok(Vec::new()), GzDecoder::finish).map_err(|_| BodyError::Gzip)?;
    let _ = stdin.write_all(&tail).await;
    recorded.extend(tail);
    Ok((size <= MAX_RECORDED).then_some(recorded))
}

/// Returns `true` if the request provably fails on every replica: it is not a sequence of
/// pkt-lines, or its `deepen-since` excludes every wanted commit. `false` means unknown.
///
/// This only avoids retries on other replicas. It runs after git has failed, so it cannot reject a
/// request that git accepts.
async fn is_invalid(git: &Git, replica: &Path, request: &[u8], cancel: &CancellationToken) -> bool {
    let Some(lines) = text_lines(request) else { return true };
    let since =
        lines.iter().rev().find_map(|line| line.strip_prefix("deepen-since ")?.parse::<u64>().ok());
    let Some(since) = since else { return false };
    let wants: String = lines
        .iter()
        .filter_map(|line| line.strip_prefix("want ")?.split(' ').next())
        .filter(|id| id.bytes().all(|digit| digit.is_ascii_hexdigit()))
        .flat_map(|id| [id, "\n"])
        .collect();
    let max_age = format!("--max-age={since}");
    // A corrupt commit-graph could supply wrong dates.
    let arguments =
        ["-c", "core.commitGraph=false", "rev-list", "--max-count=1", &max_age, "--stdin"];
    let command = git.command(Some(replica), arguments.map(OsString::from).to_vec());
    let selected = command.run(wants.as_bytes(), 1024, VALIDATION_TIMEOUT, cancel).await;
    selected.is_ok_and(|output| output.ok() && output.stdout.is_empty())
}

/// Returns the payloads that are valid UTF-8, or `None` if the pkt-line framing is invalid.
fn text_lines(mut request: &[u8]) -> Option<Vec<&str>> {
    let mut lines = Vec::new();
    while !request.is_empty() {
        let (packet, rest) = request.split_at_checked(packet_length(request)?)?;
        lines.extend(std::str::from_utf8(&packet[4..]).map(str::trim_end));
        request = rest;
    }
    Some(lines)
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::*;

    #[tokio::test]
    async fn plain_response_ends_cleanly_only_after_git_exits() {
        for (exit, clean) in
            [(Some(Ok(())), true), (Some(Err(interrupted_failure("killed"))), false), (None, false)]
        {
            let frames = std::iter::once(Frame::Data("PACK".into())).chain(exit.map(Frame::Exit));
            assert_eq!(
                axum::body::to_bytes(plain_body(stream::iter(frames)), 100).await.is_ok(),
                clean
            );
        }
    }

    #[test]
    fn only_known_protocols_reach_git() {
        assert_eq!(protocol(Some("version=2")), Some("version=2"));
        for other in ["version=3", "version=2:x", "version=2 ", "", "VERSION=2"] {
            assert_eq!(protocol(Some(other)), None, "{other}");
        }
        assert_eq!(protocol(None), None);
    }

    fn compress(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    async fn inflate(body: &[u8]) -> Result<Vec<u8>, BodyError> {
        let mut blocks: ByteStream = futures::stream::iter([Ok(body.to_vec().into())]).boxed();
        let mut written = Vec::new();
        let recorded = copy(&mut blocks, true, &mut written, 1 << 20).await?;
        assert_eq!(recorded.as_ref(), Some(&written));
        Ok(written)
    }

    #[tokio::test]
    async fn gzip_requests_are_decompressed_up_to_the_size_limit() {
        let request = b"0032want 0123456789012345678901234567890123456789\n".repeat(1_000);
        assert_eq!(inflate(&compress(&request)).await.unwrap(), request);
        assert_eq!(inflate(&compress(&vec![0; 16 << 20])).await, Err(BodyError::TooLarge));
        assert_eq!(inflate(b"this is plain text, not gzip").await, Err(BodyError::Gzip));
        assert_eq!(inflate(&compress(&request)[..40]).await, Err(BodyError::Gzip));
    }

    #[test]
    fn invalid_framing_is_detected() {
        assert_eq!(text_lines(b"00010009done\n0000").unwrap(), ["", "done", ""]);
        for request in ["00", "0003", "zzzz", "0009do", "0000x"] {
            assert_eq!(text_lines(request.as_bytes()), None, "{request}");
        }
    }
}
