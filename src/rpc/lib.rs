//! RPC client for agents: one function per signed call, with timeouts and typed errors. Connections
//! use mutual TLS and accept only the keys in the [`Endpoint`].
//!
//! Some read-only calls are retried automatically. All other retries are left to the caller, which
//! knows whether they are safe. Each call carries its own grant, signed for one agent, one action
//! and, for changes, one epoch. Long-running calls have an idle timeout but no overall limit.
//! Disconnecting cancels the operation on the agent.

pub mod budget;
mod call;
mod error_class;
mod import;
mod operation;
mod push;
mod read;
mod read_pool;
mod removal;
mod retry;

pub use error_class::ErrorClass;
pub use import::Importer;
pub use operation::stalled;
pub use push::PushedObjects;
pub use read::{Frames, GitReadOptions, UnreadRefs};

use anyhow::Context as _;
use call::AgentCall;
use reqwest::Method;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use trued_model::DurationMs;
use trued_model::contents::{ContentsPage, EpochsResponse, RemovalMarker};
use trued_model::grant::{Action, Credentials, Endpoint, Grant};
use trued_model::id::RepositoryId;
use trued_model::key::PublicKey;
use trued_model::traffic::QuotaOverride;
use trued_model::wire::{
    AgentStatus, ChecksumRequest, ChecksumResponse, CopyResponse, InventoryPage, KeyList,
    OperationProgress, RepackResponse, ReplicaIdentity, ReplicateRequest, ResyncRequest, RpcError,
    SalvageRequest, TrustedComponents, VerifyResponse,
};
use trued_runtime::clock;
use trued_runtime::mtls::{Identity, PinnedClients};

/// The reason an RPC to an agent failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The agent rejected the request.
    #[error(transparent)]
    Rejected(#[from] RpcError),
    /// The connection could not be established, or broke before the response was complete.
    #[error("{fileserver} is unreachable: {reason}")]
    Unreachable {
        /// Name of the fileserver.
        fileserver: String,
        /// The connection error.
        reason: String,
    },
    /// The agent did not respond in time.
    #[error("{fileserver} did not respond within {after:?}")]
    TimedOut {
        /// Name of the fileserver.
        fileserver: String,
        /// The timeout that expired.
        after: Duration,
    },
    /// The caller's token was cancelled.
    #[error("cancelled")]
    Cancelled,
    /// The response could not be parsed.
    #[error("invalid response from {fileserver}: {reason}")]
    InvalidResponse {
        /// Name of the fileserver.
        fileserver: String,
        /// The parse error.
        reason: String,
    },
}

/// Lifetime of a grant for a short call. Covers the call and some clock skew.
const SHORT_GRANT_TTL: DurationMs = 60_000;
/// Lifetime of a grant for a transfer, which presents it to the source again for every file.
const LONG_GRANT_TTL: DurationMs = 12 * 60 * 60 * 1000;
/// Timeout for short calls.
const SHORT_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for calls that measure a replica's size, such as quarantining.
const DISK_SCAN_TIMEOUT: Duration = Duration::from_mins(2);
/// Timeout for a checksum, which reads every ref. A million loose refs take minutes. Callers may
/// use a shorter timeout.
const CHECKSUM_TIMEOUT: Duration = Duration::from_mins(10);

/// Calls agents on behalf of one component.
#[derive(Clone)]
pub struct AgentClient {
    clients: Arc<PinnedClients>,
    read_pool: Arc<read_pool::ReadPool>,
    fleet: Arc<str>,
    component: Arc<str>,
    key: Arc<ed25519_dalek::SigningKey>,
    budget: Arc<budget::RetryBudget>,
    clock: clock::SyncedClock,
}

impl std::fmt::Debug for AgentClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "AgentClient {{ fleet: {}, component: {}, key: … }}", self.fleet, self.component)
    }
}

/// The contents of a grant, other than its destination.
struct GrantSpec<'a> {
    action: Action,
    repository: Option<RepositoryId>,
    source: Option<&'a Endpoint>,
    epoch: Option<i64>,
    holder: Option<PublicKey>,
    ttl: DurationMs,
}

impl GrantSpec<'_> {
    const fn new(action: Action, repository: Option<RepositoryId>) -> Self {
        Self { action, repository, source: None, epoch: None, holder: None, ttl: SHORT_GRANT_TTL }
    }
}

/// Controls one long-running call. The call ends when `cancel` is cancelled or no progress message
/// arrives within `idle_timeout`.
#[derive(Debug, Clone)]
pub struct CallControl {
    /// Cancels the call and the operation on the agent.
    pub cancel: CancellationToken,
    /// Maximum time between progress messages once the response has started.
    pub idle_timeout: Duration,
    /// Receives the latest progress update.
    pub progress: tokio::sync::watch::Sender<Option<OperationProgress>>,
}

impl AgentClient {
    /// Creates a client that signs with the component's credentials.
    ///
    /// # Errors
    /// Fails if the secret key is invalid.
    pub fn new(credentials: &Credentials) -> anyhow::Result<Self> {
        let key =
            credentials.signing_key().context("invalid secret key in the credentials file")?;
        Ok(Self {
            clients: call::clients(Identity::from_seed(&key.to_bytes())?),
            read_pool: Arc::default(),
            fleet: credentials.fleet.as_str().into(),
            component: credentials.component.id.as_str().into(),
            key: Arc::new(key),
            budget: Arc::default(),
            clock: clock::SyncedClock::default(),
        })
    }

    /// Uses a synchronized clock for grant expiry. With the local clock alone, agents reject every
    /// call while that clock is behind.
    #[must_use]
    pub fn with_clock(self, clock: &clock::SyncedClock) -> Self {
        Self { clock: clock.clone(), ..self }
    }

    /// Returns the time on the clock that grants use.
    #[must_use]
    pub fn now(&self) -> trued_model::Timestamp {
        self.clock.now()
    }

    /// Returns the fleet that this client signs for.
    #[must_use]
    pub fn fleet(&self) -> &str {
        &self.fleet
    }

    /// Fetches the agent's status within `timeout`.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn status(
        &self,
        agent: &Endpoint,
        timeout: Duration,
    ) -> Result<AgentStatus, CallError> {
        let grant = self.sign(agent, &GrantSpec::new(Action::Observe, None));
        self.call(agent, &grant, Method::GET, "/v1/status").send_json(timeout).await
    }

    /// Replaces the agent's list of trusted components. See [`KeyList::version`] for `version`.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn put_components(
        &self,
        agent: &Endpoint,
        version: u64,
        trusted: TrustedComponents,
    ) -> Result<(), CallError> {
        let (controller, fileserver) = (self.component.to_string(), agent.name.clone());
        let list = KeyList { controller, fileserver, version, trusted };
        let grant = self.sign(agent, &GrantSpec::new(Action::Configure, None));
        self.call(agent, &grant, Method::PUT, "/v1/trusted-keys")
            .json(&list.sign(&self.key))
            .send_discarding(SHORT_TIMEOUT)
            .await
    }

    /// Replaces all of the agent's quota overrides.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn put_quota_overrides(
        &self,
        agent: &Endpoint,
        overrides: &[QuotaOverride],
    ) -> Result<(), CallError> {
        let grant = self.sign(agent, &GrantSpec::new(Action::Configure, None));
        self.call(agent, &grant, Method::PUT, "/v1/quota-overrides")
            .json(&overrides)
            .send_discarding(SHORT_TIMEOUT)
            .await
    }

    /// Fetches one page of the agent's in-memory inventory: the entries that changed after
    /// generation `since`, with IDs above `after`. Unlike [`Self::contents`], this reads nothing
    /// from disk.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn inventory(
        &self,
        agent: &Endpoint,
        since: i64,
        after: RepositoryId,
        limit: i64,
    ) -> Result<InventoryPage, CallError> {
        let grant = self.sign(agent, &GrantSpec::new(Action::Observe, None));
        let path = format!("/v1/inventory?since={since}&after={after}&limit={limit}");
        self.call(agent, &grant, Method::GET, &path).send_json(SHORT_TIMEOUT).await
    }

    /// Fetches the recent minutes of traffic that changed after the agent's first `since` requests.
    /// `now` is the database's time, which the agent uses to correct its own.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn traffic(
        &self,
        agent: &Endpoint,
        since: i64,
        now: trued_model::Timestamp,
    ) -> Result<Vec<trued_model::traffic::TrafficMinute>, CallError> {
        let grant = self.sign(agent, &GrantSpec::new(Action::Observe, None));
        let path = format!("/v1/traffic?since={since}&now={now}");
        self.call(agent, &grant, Method::GET, &path).send_json(SHORT_TIMEOUT).await
    }

    /// Fetches a replica's checksum after setting the request's push fence, if any. The grant needs
    /// no attempt epoch, because the replica is not modified.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn checksum(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        request: &ChecksumRequest,
    ) -> Result<ChecksumResponse, CallError> {
        let path = format!("/v1/repositories/{id}/checksum");
        self.with_retries(|| {
            let grant = self.sign(agent, &GrantSpec::new(Action::Verify, Some(id)));
            self.call(agent, &grant, Method::POST, &path).json(request).send_json(CHECKSUM_TIMEOUT)
        })
        .await
    }

    /// Verifies a replica on disk.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn verify(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        epoch: i64,
        request: &ChecksumRequest,
        control: &CallControl,
    ) -> Result<VerifyResponse, CallError> {
        let spec = GrantSpec {
            epoch: Some(epoch),
            ttl: LONG_GRANT_TTL,
            ..GrantSpec::new(Action::Verify, Some(id))
        };
        let path = format!("/v1/repositories/{id}/verify");
        self.call(agent, &self.sign(agent, &spec), Method::POST, &path)
            .json(request)
            .send_operation(control)
            .await
    }

    /// Fetches the agent's list of trusted components.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn components(&self, agent: &Endpoint) -> Result<TrustedComponents, CallError> {
        let grant = self.sign(agent, &GrantSpec::new(Action::Observe, None));
        self.call(agent, &grant, Method::GET, "/v1/trusted-keys").send_json(SHORT_TIMEOUT).await
    }

    /// Fetches one page of the replicas with IDs above `after`, each with its identity, checksum
    /// and epochs. The agent reads these from disk, so this is much slower than
    /// [`Self::inventory`].
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn contents(
        &self,
        agent: &Endpoint,
        after: RepositoryId,
        limit: i64,
    ) -> Result<ContentsPage, CallError> {
        let grant = self.sign(agent, &GrantSpec::new(Action::Observe, None));
        let path = format!("/v1/contents?after={after}&limit={limit}");
        self.call(agent, &grant, Method::GET, &path).send_json(DISK_SCAN_TIMEOUT).await
    }

    /// Fetches the highest epochs that the agent has seen for a repository.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn epochs(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
    ) -> Result<EpochsResponse, CallError> {
        let path = format!("/v1/repositories/{id}/epochs");
        self.with_retries(|| {
            let grant = self.sign(agent, &GrantSpec::new(Action::Observe, Some(id)));
            self.call(agent, &grant, Method::GET, &path).send_json(SHORT_TIMEOUT)
        })
        .await
    }

    /// Rewrites the identity stored next to a replica.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn put_identity(
        &self,
        agent: &Endpoint,
        epoch: i64,
        identity: &ReplicaIdentity,
    ) -> Result<(), CallError> {
        let id = identity.repository;
        let spec = GrantSpec { epoch: Some(epoch), ..GrantSpec::new(Action::Repair, Some(id)) };
        let path = format!("/v1/repositories/{id}/identity");
        self.call(agent, &self.sign(agent, &spec), Method::PUT, &path)
            .json(identity)
            .send_discarding(SHORT_TIMEOUT)
            .await
    }

    /// Stores a removal marker next to a replica.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn put_removal_marker(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        marker: &RemovalMarker,
    ) -> Result<(), CallError> {
        let spec = GrantSpec::new(Action::Configure, Some(id));
        let path = format!("/v1/repositories/{id}/removal");
        self.call(agent, &self.sign(agent, &spec), Method::PUT, &path)
            .json(marker)
            .send_discarding(SHORT_TIMEOUT)
            .await
    }

    /// Checks every object of a replica at low priority. This can take hours.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn scrub(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        epoch: i64,
        request: &ChecksumRequest,
        control: &CallControl,
    ) -> Result<VerifyResponse, CallError> {
        let spec = GrantSpec {
            epoch: Some(epoch),
            ttl: LONG_GRANT_TTL,
            ..GrantSpec::new(Action::Verify, Some(id))
        };
        let path = format!("/v1/repositories/{id}/scrub");
        self.call(agent, &self.sign(agent, &spec), Method::POST, &path)
            .json(request)
            .send_operation(control)
            .await
    }

    /// Repacks a replica.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn repack(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        epoch: i64,
        control: &CallControl,
    ) -> Result<RepackResponse, CallError> {
        let spec = GrantSpec { epoch: Some(epoch), ..GrantSpec::new(Action::Repair, Some(id)) };
        let path = format!("/v1/repositories/{id}/repack");
        self.call(agent, &self.sign(agent, &spec), Method::POST, &path)
            .send_operation(control)
            .await
    }

    /// Updates a replica to match `source`.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn resync(
        &self,
        agent: &Endpoint,
        source: &Endpoint,
        id: RepositoryId,
        epoch: i64,
        request: &ResyncRequest,
        control: &CallControl,
    ) -> Result<CopyResponse, CallError> {
        let grant = self.sign(agent, &transfer_grant(source, id, epoch));
        let path = format!("/v1/repositories/{id}/resync");
        self.call(agent, &grant, Method::POST, &path).json(request).send_operation(control).await
    }

    /// Signs a grant that lets `agent` read a repository from `source`, for
    /// [`SalvageRequest::source_grants`].
    #[must_use]
    pub fn source_grant(
        &self,
        agent: &Endpoint,
        source: &Endpoint,
        id: RepositoryId,
        epoch: i64,
    ) -> String {
        self.sign(agent, &transfer_grant(source, id, epoch))
    }

    /// Rebuilds the replica on `agent` from the valid objects of several corrupt replicas.
    ///
    /// # Errors
    /// See [`CallError`]. The agent reports corruption if the replicas together are incomplete.
    pub async fn salvage(
        &self,
        agent: &Endpoint,
        epoch: i64,
        request: &SalvageRequest,
        control: &CallControl,
    ) -> Result<CopyResponse, CallError> {
        let id = request.identity.repository;
        let grant = self.sign(
            agent,
            &GrantSpec { epoch: Some(epoch), ..GrantSpec::new(Action::Repair, Some(id)) },
        );
        let path = format!("/v1/repositories/{id}/salvage");
        self.call(agent, &grant, Method::POST, &path).json(request).send_operation(control).await
    }

    /// Creates a new replica from `source`.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn replicate(
        &self,
        agent: &Endpoint,
        source: &Endpoint,
        id: RepositoryId,
        epoch: i64,
        request: &ReplicateRequest,
        control: &CallControl,
    ) -> Result<CopyResponse, CallError> {
        let grant = self.sign(agent, &transfer_grant(source, id, epoch));
        let path = format!("/v1/repositories/{id}/replicate");
        self.call(agent, &grant, Method::POST, &path).json(request).send_operation(control).await
    }

    fn call<'a>(
        &'a self,
        agent: &'a Endpoint,
        grant: &str,
        method: Method,
        path: &str,
    ) -> AgentCall<'a> {
        AgentCall::new(&self.clients, agent, grant, method, path)
    }

    /// Returns an encoded grant for `agent` that expires `spec.ttl` from now.
    fn sign(&self, agent: &Endpoint, spec: &GrantSpec<'_>) -> String {
        let grant = Grant {
            fleet: self.fleet.to_string(),
            component: self.component.to_string(),
            holder: spec.holder,
            action: spec.action,
            repository: spec.repository,
            destination: agent.clone(),
            source: spec.source.cloned(),
            epoch: spec.epoch,
            expires_at: self.clock.now() + spec.ttl,
        };
        grant.sign(&self.key)
    }
}

/// Describes a repair grant that also lets its destination read from `source`.
const fn transfer_grant(source: &Endpoint, id: RepositoryId, epoch: i64) -> GrantSpec<'_> {
    GrantSpec {
        action: Action::Repair,
        repository: Some(id),
        source: Some(source),
        epoch: Some(epoch),
        holder: None,
        ttl: LONG_GRANT_TTL,
    }
}

#[cfg(test)]
mod tests;
