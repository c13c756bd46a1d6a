//! Streams imports to agents under grants signed by the API, and creates replicas under the
//! client's own grants.

use super::request::{self, AgentRequest, parse_json};
use super::{AgentClient, CallError};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use trued_model::checksum::RefTarget;
use trued_model::fleet::ObjectFormat;
use trued_model::grant::Endpoint;
use trued_model::id::RepositoryId;
use trued_model::key::PublicKey;
use trued_model::push::INITIAL_HEAD;
use trued_model::wire::query::PackQuery;
use trued_model::wire::route::Invocation;
use trued_model::wire::{ImportRequest, ImportResponse, PackResponse, ReplicaIdentity, calls};
use trued_runtime::mtls::{Identity, PinnedClients};

/// Minimum assumed indexing rate in bytes per second. Determines how long an agent may take after
/// the last byte of a pack.
const MIN_INDEX_BYTES_PER_SECOND: u64 = 1024 * 1024;
/// Timeout for installing refs and walking objects. Matches the agent's own limit for git.
const FINISH_TIMEOUT: Duration = Duration::from_hours(12);

/// Streams an import to agents under grants that the API delegates to this client's key.
#[derive(Debug, Clone)]
pub struct Importer {
    clients: Arc<PinnedClients>,
}

impl Importer {
    /// Creates a client with an ephemeral key.
    pub fn new() -> anyhow::Result<Self> {
        Ok(Self { clients: request::clients(Identity::ephemeral()?) })
    }

    /// Returns the key that grants must name as their holder.
    pub fn public_key(&self) -> PublicKey {
        self.clients.identity().public_key()
    }

    /// Streams a pack to an agent's staging directory. Times out if the agent reads nothing for
    /// `idle_timeout`.
    pub async fn pack(
        &self,
        agent: &Endpoint,
        grant: &str,
        id: RepositoryId,
        object_format: ObjectFormat,
        pack: reqwest::Body,
        idle_timeout: Duration,
    ) -> Result<PackResponse, CallError> {
        let call = Invocation::new(calls::UploadImportPack, id, &PackQuery { object_format });
        let request = AgentRequest::new(&self.clients, agent, grant, &call);
        upload(agent, request, pack, idle_timeout).await
    }

    /// Finishes an import on one agent.
    pub async fn finish(
        &self,
        agent: &Endpoint,
        grant: &str,
        id: RepositoryId,
        request: &ImportRequest,
    ) -> Result<ImportResponse, CallError> {
        let call = Invocation::new(calls::FinishImport, id, request);
        let agent_request = AgentRequest::new(&self.clients, agent, grant, &call);
        parse_json(agent, &agent_request.send_within(FINISH_TIMEOUT).await?)
    }
}

/// Sends `pack` as the body of `request`. Times out if the agent reads nothing for `idle_timeout`.
async fn upload(
    agent: &Endpoint,
    request: AgentRequest<'_>,
    pack: reqwest::Body,
    idle_timeout: Duration,
) -> Result<PackResponse, CallError> {
    let progress = UploadProgress { last_read: Some(Instant::now()), bytes: 0, ended: false };
    let progress = Arc::new(Mutex::new(progress));
    let body = reqwest::Body::wrap_stream(track_progress(pack, Arc::clone(&progress)));
    tokio::select! {
        response = request.body(body).send_bytes() => parse_json(agent, &response?),
        after = wait_for_stall(&progress, idle_timeout) => {
            Err(CallError::TimedOut { fileserver: agent.name.clone(), after })
        }
    }
}

impl AgentClient {
    /// Like [`Importer::pack`], under this client's own grant.
    pub async fn import_pack(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        object_format: ObjectFormat,
        pack: reqwest::Body,
        idle_timeout: Duration,
    ) -> Result<PackResponse, CallError> {
        let call = Invocation::new(calls::UploadImportPack, id, &PackQuery { object_format });
        upload(agent, self.request(agent, &call), pack, idle_timeout).await
    }

    /// Like [`Importer::finish`], under this client's own grant.
    pub async fn finish_import(
        &self,
        agent: &Endpoint,
        request: &ImportRequest,
    ) -> Result<ImportResponse, CallError> {
        let call = Invocation::new(calls::FinishImport, request.identity.repository, request);
        parse_json(agent, &self.request(agent, &call).send_within(FINISH_TIMEOUT).await?)
    }

    /// Creates an empty replica of a new repository.
    pub async fn create(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        name: &str,
        object_format: ObjectFormat,
        replication_factor: u32,
    ) -> Result<ImportResponse, CallError> {
        let identity = ReplicaIdentity {
            repository: id,
            name: name.to_owned(),
            object_format,
            replication_factor,
            version: 1,
        };
        let refs = STANDARD.encode(format!("HEAD ref:{INITIAL_HEAD}\n"));
        let request =
            ImportRequest { identity, head: RefTarget::Symbolic(INITIAL_HEAD.to_owned()), refs };
        self.call(calls::FinishImport, agent, id, &request).await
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
    pack: reqwest::Body,
    progress: Arc<Mutex<UploadProgress>>,
) -> impl Stream<Item = Result<Bytes, axum::Error>> {
    let stream = axum::body::Body::new(pack).into_data_stream();
    futures::stream::unfold((stream, progress), |(mut stream, progress)| async move {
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
