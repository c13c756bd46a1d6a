//! Client for reading a replica from another agent: refs, manifest, files and Git fetches.
//!
//! Requests carry the grant of the incoming request. Small calls are retried three times, and an
//! interrupted download resumes at its last offset. All responses are validated.

use crate::disk;
use crate::errors::cancelled;
use crate::replica::packs::is_listable;
use crate::replica::peer_connector::PeerConnector;
use crate::replica::store::{ReplicaStore, SourceReplica};
use bytes::Bytes;
use futures::{FutureExt as _, Stream, StreamExt as _};
use reqwest::{Method, Response, StatusCode};
use std::collections::HashSet;
use std::fs::File;
use std::io::{self, IoSlice, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use trued_git::GitCommand;
use trued_git::refs::RefSnapshot;
use trued_model::backoff::Backoff;
use trued_model::fleet::ObjectFormat;
use trued_model::grant::GRANT_HEADER;
use trued_model::humanize::error_chain;
use trued_model::id::RepositoryId;
use trued_model::lfs::LfsObject;
use trued_model::wire::query::{LfsQuery, ReleaseQuery, ServiceQuery};
use trued_model::wire::read::{InspectRequest, InspectResponse};
use trued_model::wire::route::{Empty, Invocation, Payload};
use trued_model::wire::{Manifest, ManifestFile, RpcError, RpcErrorCode, calls, scope};
use trued_runtime::body::{ByteStream, with_idle_timeout};
use trued_runtime::telemetry::traces;

const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_millis(3_200));
/// Maximum size of a ref list or manifest in bytes.
const MAX_LIST_BYTES: usize = 1024 * 1024 * 1024;
/// Maximum attempts of a small call, and of a download that makes no progress.
const MAX_ATTEMPTS: u32 = 4;
/// Maximum attempts per file, including those that make progress.
const MAX_TOTAL_ATTEMPTS: u32 = 100;
/// A download is written once so much has arrived, or so long after the first unwritten byte.
const BATCH_BYTES: usize = 512 << 10;
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// Maximum number of files in a manifest.
const MAX_FILES: usize = 5_000_000;

/// Reads from one source during one operation.
pub(super) struct PeerClient<'a> {
    connector: &'a PeerConnector,
    source: &'a SourceReplica,
    cancel: &'a CancellationToken,
}

impl<'a> PeerClient<'a> {
    pub(super) fn new(
        store: &'a ReplicaStore,
        source: &'a SourceReplica,
        cancel: &'a CancellationToken,
    ) -> Self {
        Self { connector: &store.peers, source, cancel }
    }

    /// Returns the source fileserver's name.
    pub(super) fn name(&self) -> &str {
        &self.source.endpoint.name
    }

    /// Returns the Git URL of the repository on the source.
    pub(super) fn git_url(&self, id: RepositoryId) -> String {
        let call = Invocation::new(calls::Advertise, id, &ServiceQuery::upload_pack());
        call.git_url(&self.source.endpoint)
    }

    /// Adds the TLS settings, the grant and the trace context that git needs to fetch.
    pub(super) fn configure_git(&self, command: GitCommand) -> GitCommand {
        let command = self
            .connector
            .configure_git(command, &self.source.endpoint)
            .setting("http.extraHeader", format!("{GRANT_HEADER}: {}", self.source.grant));
        match traces::current() {
            Some(trace) => {
                command.setting("http.extraHeader", format!("{}: {trace}", traces::HEADER))
            }
            None => command,
        }
    }

    /// Fetches the source's HEAD and refs.
    pub(super) async fn list_refs(
        &self,
        id: RepositoryId,
        format: ObjectFormat,
    ) -> Result<RefSnapshot, RpcError> {
        self.fetch_refs(&Invocation::new(calls::ListRefs, id, &Empty), format).await
    }

    /// Fetches what remains of the source's refs, which may be damaged.
    pub(super) async fn list_readable_refs(
        &self,
        id: RepositoryId,
        format: ObjectFormat,
    ) -> Result<RefSnapshot, RpcError> {
        self.fetch_refs(&Invocation::new(calls::ListReadableRefs, id, &Empty), format).await
    }

    async fn fetch_refs(
        &self,
        call: &Invocation,
        format: ObjectFormat,
    ) -> Result<RefSnapshot, RpcError> {
        let text = self.fetch_body(call).await?;
        let parsed = disk::blocking(move || Ok(RefSnapshot::parse(&text, format))).await?;
        parsed.map_err(|error| self.source_error(&error.to_string()))
    }

    /// Returns those of `objects` that the source has.
    pub(super) async fn find_objects(
        &self,
        id: RepositoryId,
        objects: &[String],
    ) -> Result<Vec<String>, RpcError> {
        let request = InspectRequest { objects: objects.to_vec(), updates: Vec::new() };
        let text = self.fetch_body(&Invocation::new(calls::Inspect, id, &request)).await?;
        let response: InspectResponse = serde_json::from_slice(&text)
            .map_err(|error| self.source_error(&format!("invalid list of objects: {error}")))?;
        let missing: HashSet<String> = response.missing.into_iter().collect();
        Ok(request.objects.into_iter().filter(|object| !missing.contains(object)).collect())
    }

    /// Pins the source's object files and returns their manifest. Rejects invalid paths.
    pub(super) async fn pin(
        &self,
        id: RepositoryId,
        format: ObjectFormat,
    ) -> Result<Manifest, RpcError> {
        let text = self.fetch_body(&Invocation::new(calls::PinFiles, id, &Empty)).await?;
        let manifest: Manifest = serde_json::from_slice(&text)
            .map_err(|error| self.source_error(&format!("invalid manifest: {error}")))?;

        if manifest.object_format != format {
            return Err(self.source_error(&format!(
                "the object format is {}, not {format}",
                manifest.object_format
            )));
        }
        if manifest.files.len() > MAX_FILES {
            return Err(
                self.source_error(&format!("the manifest lists more than {MAX_FILES} files"))
            );
        }
        if let Some(invalid) = manifest.files.iter().find(|file| !is_listable(&file.path)) {
            return Err(self.source_error(&format!("invalid manifest entry {:?}", invalid.path)));
        }
        Ok(manifest)
    }

    /// Releases a pin. A failure is harmless because pins expire. A corruption report is retried,
    /// because the source has no other way to learn of it and its shallow verification may miss it.
    pub(super) async fn release(&self, id: RepositoryId, pin: &str, query: ReleaseQuery) {
        let pin = scope::Pin { repository: id, pin: pin.to_owned() };
        let call = Invocation::new(calls::ReleasePin, pin, &query);
        if query.corrupt {
            let _ = self.fetch_body(&call).await;
        } else {
            let _ = self.send(&call, 0).await;
        }
    }

    /// Streams an LFS object. The caller verifies it.
    pub(super) async fn lfs_object(
        &self,
        id: RepositoryId,
        object: LfsObject,
    ) -> Result<ByteStream, RpcError> {
        let scope = scope::LfsObject { repository: id, oid: object.oid };
        let query = LfsQuery { size: object.size.as_u64(), offset: 0 };
        match self.send(&Invocation::new(calls::DownloadLfsObject, scope, &query), 0).await {
            Ok(response) => Ok(with_idle_timeout(response.bytes_stream(), IDLE_TIMEOUT)),
            Err(RequestFailure::Permanent(rpc_error)) => Err(rpc_error),
            Err(RequestFailure::Retryable(reason)) => Err(self.source_error(&reason)),
        }
    }

    /// Downloads one file without syncing it, resuming a partial download. The callback receives
    /// each chunk's size and may throttle.
    pub(super) async fn file<F: Future<Output = ()>>(
        &self,
        id: RepositoryId,
        file: &ManifestFile,
        destination: &Path,
        on_chunk: impl Fn(usize) -> F,
    ) -> Result<(), RpcError> {
        let path = destination.join(&file.path);
        let parent = path.parent().unwrap_or(destination);
        let write_error = |error: io::Error| disk::io_error("cannot write", &path, &error);
        tokio::fs::create_dir_all(parent).await.map_err(write_error)?;
        let opened = tokio::fs::OpenOptions::new().create(true).append(true).open(&path).await;
        let output = opened.map_err(write_error)?;

        let size = file.bytes.as_u64();
        let mut offset = output.metadata().await.map_err(write_error)?.len();
        let output = Arc::new(output.into_std().await);
        let mut stalled_attempts = 0;
        let mut total_attempts = 0;
        while offset != size {
            let before = offset;
            total_attempts += 1;
            let reason = self.try_download(id, file, &output, &mut offset, &on_chunk).await?;
            if offset == size {
                break;
            }

            stalled_attempts = if offset > before { 0 } else { stalled_attempts + 1 };
            if offset > size
                || stalled_attempts >= MAX_ATTEMPTS
                || total_attempts >= MAX_TOTAL_ATTEMPTS
            {
                return Err(self.source_error(&format!(
                    "{}: {reason} after {offset} of {size} bytes",
                    file.path
                )));
            }
            self.backoff(stalled_attempts).await?;
        }
        Ok(())
    }

    /// Makes one download attempt from the current offset. Returns a description of how the stream
    /// ended.
    async fn try_download<F: Future<Output = ()>>(
        &self,
        id: RepositoryId,
        file: &ManifestFile,
        output: &Arc<File>,
        offset: &mut u64,
        on_chunk: &impl Fn(usize) -> F,
    ) -> Result<String, RpcError> {
        let scope = scope::File { repository: id, path: file.path.clone() };
        let call = Invocation::new(calls::DownloadFile, scope, &Empty);
        let response = match self.send(&call, *offset).await {
            Ok(response) => response,
            Err(RequestFailure::Permanent(rpc_error)) => return Err(rpc_error),
            Err(RequestFailure::Retryable(reason)) => return Ok(reason),
        };
        // A full response would be appended to the partial file and corrupt it.
        if *offset > 0 && response.status() != StatusCode::PARTIAL_CONTENT {
            return Err(
                self.source_error(&format!("{}: the range request was not honoured", file.path))
            );
        }
        let size = file.bytes.as_u64();
        let mut stream = response.bytes_stream();
        let mut next = self.with_idle_timeout(Batch::read(&mut stream)).await?;
        loop {
            let Some(Batch { chunks, len, end }) = next else {
                return Ok("the download timed out".to_owned());
            };
            *offset += len as u64;
            if *offset > size {
                return Ok("the file exceeded its listed size".to_owned());
            }
            let output = Arc::clone(output);
            let write = async {
                disk::blocking(move || Ok(write_chunks(&output, &chunks))).await?.map_err(
                    |error| disk::io_error("cannot write", Path::new(&file.path), &error),
                )?;
                // Progress follows the write, so that a later attempt can resume from here.
                on_chunk(len).await;
                Ok::<_, RpcError>(())
            };
            if let Some(reason) = end {
                return write.await.map(|()| reason);
            }
            ((), next) = tokio::try_join!(write, self.with_idle_timeout(Batch::read(&mut stream)))?;
        }
    }

    /// Sends a request and returns the whole response body, retrying temporary failures.
    async fn fetch_body(&self, call: &Invocation) -> Result<Vec<u8>, RpcError> {
        let mut attempts = 1;
        loop {
            match self.try_fetch_body(call, MAX_LIST_BYTES).await {
                Ok(body) => return Ok(body),
                Err(RequestFailure::Permanent(rpc_error)) => return Err(rpc_error),
                Err(RequestFailure::Retryable(reason)) if attempts >= MAX_ATTEMPTS => {
                    return Err(self.source_error(&reason));
                }
                Err(RequestFailure::Retryable(_)) => self.backoff(attempts).await?,
            }
            attempts += 1;
        }
    }

    /// Like [`Self::fetch_body`], with a size limit and without retries. A batchable call shares a
    /// request with concurrent calls to the same source.
    pub(super) async fn fetch_once(
        &self,
        call: &Invocation,
        max_bytes: usize,
    ) -> Result<Vec<u8>, RpcError> {
        self.try_fetch_body(call, max_bytes).await.map_err(|failure| match failure {
            RequestFailure::Permanent(rpc_error) => rpc_error,
            RequestFailure::Retryable(reason) => self.source_error(&reason),
        })
    }

    async fn try_fetch_body(
        &self,
        call: &Invocation,
        max_bytes: usize,
    ) -> Result<Vec<u8>, RequestFailure> {
        let response = self.send(call, 0).await?;
        let mut stream = response.bytes_stream();
        let mut body = Vec::new();
        loop {
            let Some(next) = self.with_idle_timeout(stream.next()).await? else {
                return Err(RequestFailure::Retryable("the response timed out".to_owned()));
            };
            let Some(chunk) = next else { return Ok(body) };
            let chunk = chunk.map_err(|error| RequestFailure::Retryable(error_chain(&error)))?;
            if body.len() + chunk.len() > max_bytes {
                return Err(self.source_error("the response exceeds the size limit").into());
            }
            body.extend_from_slice(&chunk);
        }
    }

    /// Requests the response body from byte `offset` on.
    async fn send(&self, call: &Invocation, offset: u64) -> Result<Response, RequestFailure> {
        let http = self.connector.client(&self.source.endpoint).map_err(|error| {
            RpcError::new(RpcErrorCode::Failed, format!("cannot initialize TLS: {error:#}"))
        })?;
        let method = Method::from_bytes(call.route.method.as_str().as_bytes())
            .map_err(|error| RpcError::new(RpcErrorCode::Failed, error.to_string()))?;
        let url = call.url(&self.source.endpoint);
        let mut request = http.request(method, url).header(GRANT_HEADER, &self.source.grant);
        if let Some(trace_context) = traces::current() {
            request = request.header(traces::HEADER, trace_context.to_string());
        }
        if let Payload::Json(body) = &call.payload {
            request = request.header("content-type", "application/json").body(body.clone());
        }
        if offset > 0 {
            request = request.header("range", format!("bytes={offset}-"));
        }

        let sent = if call.route.is_batchable {
            self.connector.batches.send(&self.source.endpoint, request).boxed()
        } else {
            self.connector.stream(&self.source.endpoint, request).boxed()
        };
        let response = match self.with_idle_timeout(sent).await? {
            None => return Err(RequestFailure::Retryable("the request timed out".to_owned())),
            Some(Err(error)) => return Err(RequestFailure::Retryable(error_chain(&error))),
            Some(Ok(response)) => response,
        };
        if response.status().is_success() {
            return Ok(response);
        }

        let status = response.status();
        let text = self
            .with_idle_timeout(response.bytes())
            .await?
            .and_then(Result::ok)
            .unwrap_or_default();
        let rpc_error: Option<RpcError> = serde_json::from_slice(&text).ok();
        match rpc_error {
            Some(rpc_error) if rpc_error.code == RpcErrorCode::Busy => {
                Err(RequestFailure::Retryable(rpc_error.message))
            }
            Some(rpc_error) => Err(self.source_error(&rpc_error.to_string()).into()),
            None => Err(self.source_error(&format!("HTTP status {status}")).into()),
        }
    }

    /// Awaits a future with the idle timeout, unless cancelled. Returns `None` on timeout.
    async fn with_idle_timeout<T>(
        &self,
        pending: impl Future<Output = T>,
    ) -> Result<Option<T>, RpcError> {
        tokio::select! {
            biased;
            () = self.cancel.cancelled() => Err(cancelled()),
            result = tokio::time::timeout(IDLE_TIMEOUT, pending) => Ok(result.ok()),
        }
    }

    async fn backoff(&self, attempts: u32) -> Result<(), RpcError> {
        let pause = tokio::time::sleep(BACKOFF.delay(attempts));
        self.cancel.run_until_cancelled(pause).await.ok_or_else(cancelled)
    }

    fn source_error(&self, message: &str) -> RpcError {
        RpcError::new(
            RpcErrorCode::SourceFailed,
            format!("source {}: {message}", self.source.endpoint.name),
        )
    }
}

enum RequestFailure {
    Permanent(RpcError),
    Retryable(String),
}

impl From<RpcError> for RequestFailure {
    fn from(rpc_error: RpcError) -> Self {
        Self::Permanent(rpc_error)
    }
}

/// The next bytes of a download. TLS delivers 16 KiB at a time, and each write costs two changes of
/// thread.
#[derive(Default)]
struct Batch {
    chunks: Vec<Bytes>,
    len: usize,
    /// Describes the end of the download, if that follows the chunks.
    end: Option<String>,
}

impl Batch {
    async fn read(stream: &mut (impl Stream<Item = reqwest::Result<Bytes>> + Unpin)) -> Self {
        let mut batch = Self::default();
        let mut next = stream.next().await;
        let mut delay = std::pin::pin!(tokio::time::sleep(BATCH_DELAY));
        loop {
            match next {
                None => batch.end = Some("the download ended".to_owned()),
                Some(Err(error)) => batch.end = Some(error_chain(&error)),
                Some(Ok(chunk)) => {
                    batch.len += chunk.len();
                    batch.chunks.push(chunk);
                }
            }
            if batch.end.is_some() || batch.len >= BATCH_BYTES {
                return batch;
            }
            next = tokio::select! {
                biased;
                next = stream.next() => next,
                () = &mut delay => return batch,
            };
        }
    }
}

/// Joining the chunks first would cost more than decrypting them. Blocks.
fn write_chunks(mut file: &File, chunks: &[Bytes]) -> io::Result<()> {
    let mut slices: Vec<_> = chunks.iter().map(|chunk| IoSlice::new(chunk)).collect();
    let mut rest = slices.as_mut_slice();
    IoSlice::advance_slices(&mut rest, 0);
    while !rest.is_empty() {
        match file.write_vectored(rest)? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            written => IoSlice::advance_slices(&mut rest, written),
        }
    }
    Ok(())
}
