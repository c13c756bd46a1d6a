//! Streams imports to agents under grants signed by the API, and creates empty replicas under the
//! client's own grants.

use super::call::{self, AgentCall};
use super::{AgentClient, CallError, DISK_SCAN_TIMEOUT, GrantSpec};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use parking_lot::Mutex;
use reqwest::Method;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use trued_model::checksum::RefTarget;
use trued_model::fleet::ObjectFormat;
use trued_model::grant::{Action, Endpoint};
use trued_model::id::RepositoryId;
use trued_model::key::PublicKey;
use trued_model::push::INITIAL_HEAD;
use trued_model::wire::{ImportRequest, ImportResponse, PackResponse, ReplicaIdentity};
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
    ///
    /// # Errors
    /// Fails if the key cannot be generated.
    pub fn new() -> anyhow::Result<Self> {
        Ok(Self { clients: call::clients(Identity::ephemeral()?) })
    }

    /// Returns the key that grants must name as their holder.
    #[must_use]
    pub fn public_key(&self) -> PublicKey {
        self.clients.identity().public_key()
    }

    /// Streams a pack to an agent's staging directory. Times out if the agent reads nothing for
    /// `idle_timeout`.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn pack(
        &self,
        agent: &Endpoint,
        grant: &str,
        id: RepositoryId,
        object_format: ObjectFormat,
        pack: reqwest::Body,
        idle_timeout: Duration,
    ) -> Result<PackResponse, CallError> {
        let path = format!("/v1/repositories/{id}/import/pack?object_format={object_format}");
        let progress = Arc::new(Mutex::new(UploadProgress {
            last_read: Some(Instant::now()),
            bytes: 0,
            ended: false,
        }));
        let body = reqwest::Body::wrap_stream(track_progress(pack, Arc::clone(&progress)));
        let call = AgentCall::new(&self.clients, agent, grant, Method::PUT, &path).body(body);
        tokio::select! {
            response = call.send_bytes() => serde_json::from_slice(&response?).map_err(|error| call::invalid_response(agent, &error)),
            after = wait_for_stall(&progress, idle_timeout) => Err(CallError::TimedOut { fileserver: agent.name.clone(), after }),
        }
    }

    /// Finishes an import on one agent.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn finish(
        &self,
        agent: &Endpoint,
        grant: &str,
        id: RepositoryId,
        request: &ImportRequest,
    ) -> Result<ImportResponse, CallError> {
        let path = format!("/v1/repositories/{id}/import");
        AgentCall::new(&self.clients, agent, grant, Method::POST, &path)
            .json(request)
            .send_json(FINISH_TIMEOUT)
            .await
    }
}

impl AgentClient {
    /// Creates an empty replica of a new repository. The call is idempotent and is retried, because
    /// the agent is busy while a concurrent first push creates the same replica.
    ///
    /// # Errors
    /// See [`CallError`].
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
        let path = format!("/v1/repositories/{id}/import");
        self.with_retries(|| {
            let grant = self.sign(agent, &GrantSpec::new(Action::Import, Some(id)));
            self.call(agent, &grant, Method::POST, &path)
                .json(&request)
                .send_json(DISK_SCAN_TIMEOUT)
        })
        .await
    }
}

/// Progress of an upload. `last_read` is when the agent last consumed data, or `None` while the
/// upload waits for its own input.
struct UploadProgress {
    last_read: Option<Instant>,
    bytes: u64,
    ended: bool,
}

type SharedProgress = Arc<Mutex<UploadProgress>>;

fn with_progress<T>(progress: &SharedProgress, update: impl FnOnce(&mut UploadProgress) -> T) -> T {
    update(&mut progress.lock())
}

/// Wraps the pack stream to track progress. A poll for the next chunk means that the agent consumed
/// the previous one.
fn track_progress(
    pack: reqwest::Body,
    progress: SharedProgress,
) -> impl Stream<Item = Result<Bytes, axum::Error>> {
    let stream = axum::body::Body::new(pack).into_data_stream();
    futures::stream::unfold((stream, progress), |(mut stream, progress)| async move {
        with_progress(&progress, |progress| progress.last_read = None);
        let chunk = stream.next().await;
        with_progress(&progress, |progress| {
            progress.last_read = Some(Instant::now());
            match &chunk {
                Some(Ok(bytes)) => progress.bytes += bytes.len() as u64,
                _ => progress.ended = true,
            }
        });
        chunk.map(|chunk| (chunk, (stream, progress)))
    })
}

/// Completes when the agent has read nothing for too long. Returns the timeout that expired.
async fn wait_for_stall(progress: &SharedProgress, idle_timeout: Duration) -> Duration {
    loop {
        let (last_read, allowed) = with_progress(progress, |progress| {
            let indexing = Duration::from_secs(progress.bytes / MIN_INDEX_BYTES_PER_SECOND);
            (
                progress.last_read,
                if progress.ended { idle_timeout + indexing } else { idle_timeout },
            )
        });
        match last_read {
            None => tokio::time::sleep(idle_timeout).await,
            Some(last_read) if last_read.elapsed() >= allowed => return allowed,
            Some(last_read) => tokio::time::sleep_until(last_read + allowed).await,
        }
    }
}
