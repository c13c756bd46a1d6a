//! Creates a replica from a pack and a ref list.

use super::response::parse_json;
use super::{AgentClient, CallError};
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use trued_model::fleet::ObjectFormat;
use trued_model::grant::Endpoint;
use trued_model::id::RepositoryId;
use trued_model::wire::query::PackQuery;
use trued_model::wire::route::Invocation;
use trued_model::wire::{ImportRequest, ImportResponse, PackResponse, calls, scope};
use trued_runtime::body::ByteStream;

/// Minimum assumed indexing rate in bytes per second. Determines how long an agent may take after
/// the last byte of a pack.
const MIN_INDEX_BYTES_PER_SECOND: u64 = 1024 * 1024;
/// Timeout for installing refs and walking objects. Matches the agent's own limit for git.
const FINISH_TIMEOUT: Duration = Duration::from_hours(12);

impl AgentClient {
    /// Streams a pack to an agent's staging directory. Times out if the agent reads nothing for
    /// `idle_timeout`.
    pub async fn import_pack(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        query: PackQuery,
        pack: ByteStream,
        idle_timeout: Duration,
    ) -> Result<PackResponse, CallError> {
        let call = Invocation::new(calls::UploadImportPack, id, &query);
        self.stream_body(agent, &call, pack, idle_timeout).await
    }

    /// Like [`Self::import_pack`], for one of the backup's packs that a salvage uses.
    pub async fn backup_pack(
        &self,
        agent: &Endpoint,
        scope: scope::Epoch,
        object_format: ObjectFormat,
        pack: ByteStream,
        idle_timeout: Duration,
    ) -> Result<PackResponse, CallError> {
        let call = Invocation::new(calls::UploadBackupPack, scope, &object_format.into());
        self.stream_body(agent, &call, pack, idle_timeout).await
    }

    /// Makes a call whose body is a stream, and whose response is JSON.
    pub(super) async fn stream_body<T: DeserializeOwned>(
        &self,
        agent: &Endpoint,
        call: &Invocation,
        pack: ByteStream,
        idle_timeout: Duration,
    ) -> Result<T, CallError> {
        let progress = UploadProgress { last_read: Some(Instant::now()), bytes: 0, ended: false };
        let progress = Arc::new(Mutex::new(progress));
        let body = reqwest::Body::wrap_stream(track_progress(pack, Arc::clone(&progress)));
        let request = self.request(agent, call).body(body);
        tokio::select! {
            response = request.send_bytes() => parse_json(agent, &response?),
            after = wait_for_stall(&progress, idle_timeout) => {
                Err(CallError::TimedOut { fileserver: agent.name.clone(), after })
            }
        }
    }

    /// Writes the refs beside the staged pack, and publishes the replica.
    pub async fn finish_import(
        &self,
        agent: &Endpoint,
        import: &ImportRequest,
    ) -> Result<ImportResponse, CallError> {
        let id = import.identity.repository;
        let call = Invocation::new(calls::FinishImport, id, &import.without_refs());
        let json = futures::stream::iter(import.json_chunks()).map(std::io::Result::Ok);
        let request = self.request(agent, &call).body(reqwest::Body::wrap_stream(json));
        parse_json(agent, &request.send_within(FINISH_TIMEOUT).await?)
    }
}

/// Progress of an upload. `last_read` is when the agent last consumed data, or `None` while the
/// upload waits for its own input.
#[derive(Clone, Copy)]
struct UploadProgress {
    last_read: Option<Instant>,
    bytes: u64,
    ended: bool,
}

impl UploadProgress {
    /// Records that the agent is about to receive `chunk`. `None` ends the upload.
    fn record(&mut self, chunk: Option<&Bytes>) {
        self.last_read = Some(Instant::now());
        match chunk {
            Some(bytes) => self.bytes += bytes.len() as u64,
            None => self.ended = true,
        }
    }

    /// Returns how long the agent may stay silent. After the last byte, it indexes the pack.
    fn allowed_pause(self, idle_timeout: Duration) -> Duration {
        let indexing = Duration::from_secs(self.bytes / MIN_INDEX_BYTES_PER_SECOND);
        if self.ended { idle_timeout + indexing } else { idle_timeout }
    }
}

/// Wraps the pack stream to track progress. A poll for the next chunk means that the agent consumed
/// the previous one.
fn track_progress(
    pack: ByteStream,
    progress: Arc<Mutex<UploadProgress>>,
) -> impl Stream<Item = std::io::Result<Bytes>> {
    futures::stream::unfold((pack, progress), |(mut stream, progress)| async move {
        progress.lock().last_read = None;
        let chunk = stream.next().await;
        progress.lock().record(chunk.as_ref().and_then(|chunk| chunk.as_ref().ok()));
        chunk.map(|chunk| (chunk, (stream, progress)))
    })
}

/// Completes when the agent has read nothing for too long. Returns the timeout that expired.
async fn wait_for_stall(progress: &Mutex<UploadProgress>, idle_timeout: Duration) -> Duration {
    loop {
        let current = *progress.lock();
        let allowed = current.allowed_pause(idle_timeout);
        match current.last_read {
            // The upload is waiting for its own input, which is not the agent's fault.
            None => tokio::time::sleep(idle_timeout).await,
            Some(last_read) if last_read.elapsed() >= allowed => return allowed,
            Some(last_read) => tokio::time::sleep_until(last_read + allowed).await,
        }
    }
}
