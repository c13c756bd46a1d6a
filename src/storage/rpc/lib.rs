//! RPC client for agents. It makes the [`calls`] of the agent protocol, with timeouts and typed
//! errors. Connections use mutual TLS and accept only the keys in the [`Endpoint`].
//!
//! A call's declaration states whether it is retried automatically. All other retries are left to
//! the caller, which knows whether they are safe. Each call carries a grant, signed for one
//! agent, one action and, for changes, one epoch. Long-running calls have an idle timeout but no
//! overall limit. Disconnecting cancels the operation on the agent.

pub mod batch;
mod connection;
mod error_class;
mod import;
mod lfs;
mod operation;
mod push;
mod read;
mod read_pool;
mod request;
mod response;
mod retry;
mod signed_grants;

pub use error_class::ErrorClass;
pub use operation::stalled;
pub use push::{PushedObjects, UnreadIngest};
pub use read::{Frames, GitReadOptions, UnreadRefs};
pub use read_pool::ReadPool;

use anyhow::Context as _;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use request::AgentRequest;
use response::parse_json;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use trued_model::grant::{Credentials, Endpoint, Grant};
use trued_model::wire::route::{Call, Empty, Invocation, Progress, Route};
use trued_model::wire::scope::{self, Scope};
use trued_model::wire::{
    AgentStatus, KeyList, OperationProgress, RpcError, TrustedComponents, calls,
};
use trued_runtime::clock;
use trued_runtime::mtls::{Identity, PinnedClients};

/// The reason an RPC to an agent failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error(transparent)]
    Rejected(#[from] RpcError),
    /// The connection could not be established, or broke before the response was complete.
    #[error("{fileserver} is unreachable: {reason}")]
    Unreachable { fileserver: String, reason: String },
    #[error("{fileserver} did not respond within {after:?}")]
    TimedOut { fileserver: String, after: Duration },
    /// The caller's token was cancelled.
    #[error("cancelled")]
    Cancelled,
    #[error("invalid response from {fileserver}: {reason}")]
    InvalidResponse { fileserver: String, reason: String },
}

/// Lifetime of a grant for a short call. Covers the call and some clock skew.
const SHORT_GRANT_TTL: Duration = Duration::from_mins(1);
/// Lifetime of a grant for a transfer, which presents it to the source again for every file.
const LONG_GRANT_TTL: Duration = Duration::from_hours(12);

/// Calls agents on behalf of one component.
#[derive(Clone)]
pub struct AgentClient {
    clients: Arc<PinnedClients>,
    read_pool: Arc<ReadPool>,
    signed_grants: Arc<signed_grants::SignedGrants>,
    batches: Arc<batch::Batches>,
    is_batched: bool,
    is_background: bool,
    fleet: Arc<str>,
    component: Arc<str>,
    key: Arc<ed25519_dalek::SigningKey>,
    budget: Arc<tower::retry::budget::TpsBudget>,
    clock: clock::DatabaseClock,
}

impl std::fmt::Debug for AgentClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "AgentClient {{ fleet: {}, component: {}, key: … }}", self.fleet, self.component)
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
    pub fn new(credentials: &Credentials) -> anyhow::Result<Self> {
        let key =
            credentials.signing_key().context("invalid secret key in the credentials file")?;
        Ok(Self {
            clients: connection::clients(Identity::from_seed(&key.to_bytes())?),
            read_pool: Arc::default(),
            signed_grants: Arc::default(),
            batches: Arc::default(),
            is_batched: false,
            is_background: false,
            fleet: credentials.fleet.as_str().into(),
            component: credentials.component.id.as_str().into(),
            key: Arc::new(key),
            budget: Arc::new(retry::new_budget()),
            clock: clock::DatabaseClock::default(),
        })
    }

    /// Uses a synchronized clock for grant expiry. With the local clock alone, agents reject every
    /// call while that clock is behind.
    pub fn with_clock(self, clock: &clock::DatabaseClock) -> Self {
        Self { clock: clock.clone(), ..self }
    }

    /// Returns a client whose batchable calls share requests with concurrent calls to the same
    /// agent. A call may then wait briefly to be sent, and cancelling it stops the operation on the
    /// agent only when the rest of its batch has ended.
    pub fn batched(&self) -> Self {
        Self { is_batched: true, ..self.clone() }
    }

    /// Returns a client whose copies, checks and repacks yield to the agents' clients, or do not.
    pub fn in_background(&self, is_background: bool) -> Self {
        Self { is_background, ..self.clone() }
    }

    /// Returns the time on the clock that grants use.
    pub fn now(&self) -> trued_model::Timestamp {
        self.clock.now()
    }

    /// Returns the fleet that this client signs for.
    pub fn fleet(&self) -> &str {
        &self.fleet
    }

    /// Returns the ID of the component whose credentials this client uses.
    pub fn component(&self) -> &str {
        &self.component
    }

    /// Makes a call whose response is JSON.
    pub async fn call<C>(
        &self,
        call: C,
        agent: &Endpoint,
        scope: C::Scope,
        request: &C::Request,
    ) -> Result<C::Response, CallError>
    where
        C: Call,
        C::Response: DeserializeOwned,
    {
        let call = Invocation::new(call, scope, request);
        parse_json(agent, &self.exchange(agent, &call, C::ROUTE.timeout).await?)
    }

    /// Makes a call that has no response.
    pub async fn send<C: Call<Response = Empty>>(
        &self,
        call: C,
        agent: &Endpoint,
        scope: C::Scope,
        request: &C::Request,
    ) -> Result<(), CallError> {
        self.send_within(call, agent, scope, request, C::ROUTE.timeout).await
    }

    /// Like [`Self::send`], with the caller's timeout instead of the declared one.
    pub async fn send_within<C: Call<Response = Empty>>(
        &self,
        call: C,
        agent: &Endpoint,
        scope: C::Scope,
        request: &C::Request,
        timeout: Duration,
    ) -> Result<(), CallError> {
        let call = Invocation::new(call, scope, request);
        self.exchange(agent, &call, timeout).await.map(drop)
    }

    /// Runs a long-running operation to its result.
    pub async fn run<C, T>(
        &self,
        call: C,
        agent: &Endpoint,
        scope: C::Scope,
        request: &C::Request,
        control: &CallControl,
    ) -> Result<T, CallError>
    where
        C: Call<Response = Progress<T>>,
        T: DeserializeOwned,
    {
        let agent_request = self.request(agent, &Invocation::new(call, scope, request));
        agent_request.send_operation(control).await
    }

    /// Fetches the agent's status within `timeout`, which each kind of health check sets itself.
    pub async fn status(
        &self,
        agent: &Endpoint,
        timeout: Duration,
    ) -> Result<AgentStatus, CallError> {
        let call = Invocation::new(calls::GetStatus, scope::Fileserver, &Empty);
        parse_json(agent, &self.exchange(agent, &call, timeout).await?)
    }

    /// Signs a list of trusted components and sends it. See [`KeyList::version`] for `version`.
    pub async fn put_components(
        &self,
        agent: &Endpoint,
        version: u64,
        trusted: TrustedComponents,
    ) -> Result<(), CallError> {
        let list = KeyList {
            controller: self.component.to_string(),
            fileserver: agent.name.clone(),
            version,
            trusted,
        };
        self.send(calls::PutTrustedKeys, agent, scope::Fileserver, &list.sign(&self.key)).await
    }

    /// Signs a grant that lets `agent` read from the transfer's source, for
    /// [`SalvageRequest::source_grants`](trued_model::wire::SalvageRequest::source_grants).
    pub fn source_grant(&self, agent: &Endpoint, transfer: scope::Transfer) -> String {
        self.grant(agent, &calls::Resync::ROUTE, &transfer.into()).sign(&self.key)
    }

    /// Sends a call, retries it if its route says so, and returns the response body. The future is
    /// boxed so that the generic methods stay small.
    fn exchange<'a>(
        &'a self,
        agent: &'a Endpoint,
        call: &'a Invocation,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Vec<u8>, CallError>> {
        // Each attempt has a new grant, because an earlier attempt may have outlasted its own.
        let attempt = move || self.request(agent, call).send_within(timeout);
        if call.route.is_retried { self.with_retries(attempt).boxed() } else { attempt().boxed() }
    }

    fn request<'a>(&self, agent: &'a Endpoint, call: &Invocation) -> AgentRequest<'a> {
        let grant = self.grant(agent, &call.route, &call.scope);
        let grant = self.signed_grants.sign(grant, &self.key);
        let request = AgentRequest::new(&self.clients, agent, &grant, call);
        if self.is_batched && call.route.is_batchable {
            request.batched(&self.batches)
        } else {
            request
        }
    }

    fn grant(&self, agent: &Endpoint, route: &Route, scope: &Scope) -> Grant {
        let ttl = if route.has_long_grant { LONG_GRANT_TTL } else { SHORT_GRANT_TTL };
        Grant {
            fleet: self.fleet.to_string(),
            component: self.component.to_string(),
            holder: None,
            action: route.action,
            repository: scope.repository,
            destination: agent.clone(),
            source: scope.source.clone(),
            epoch: scope.epoch,
            is_background: self.is_background,
            expires_at: self.clock.now() + ttl,
        }
    }
}

#[cfg(test)]
mod tests;
