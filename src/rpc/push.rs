//! Calls for performing a push and for recovering an in-doubt push.
//!
//! Each takes its timeout as an argument, and none is retried here. A prepare or catch-up without a
//! response may still have taken effect. A finish is idempotent, so callers may repeat it.
//!
//! While a step waits for the disk, the agent sends progress lines. An `idle_timeout` limits the
//! pause between them, so it detects a dead or frozen agent and tolerates a slow disk.

use super::{AgentClient, CallControl, CallError, GrantSpec, LONG_GRANT_TTL, SHORT_GRANT_TTL};
use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use reqwest::Method;
use std::time::Duration;
use trued_model::DurationMs;
use trued_model::grant::{Action, Endpoint, GRANT_HEADER};
use trued_model::id::RepositoryId;
use trued_model::wire::push::{
    FenceRequest, FenceResponse, FinishRequest, FinishResponse, IngestRequest, IngestResponse,
    IngestResult, PrepareRequest, Vote,
};
use trued_model::wire::{CopyResponse, ResyncRequest};
use trued_runtime::body::ByteStream;
use trued_runtime::mtls::{Identity, git_pin};

/// Read access to the objects of an uncommitted push.
#[derive(Clone, PartialEq, Eq, serde::Serialize)]
pub struct PushedObjects {
    /// URL that git can fetch from.
    pub url: String,
    /// Complete authorization header, for `http.extraHeader`.
    pub header: String,
    /// Client certificate and secret key in PEM form, for a file named by `http.sslCert`. The key
    /// is generated for this push and is valid only with `header`.
    pub certificate: String,
    /// The agent's keys, for `http.pinnedPubkey`.
    pub pinned_pubkey: String,
}

impl AgentClient {
    /// Registers a push and its commands.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn ingest(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        request: &IngestRequest,
        idle_timeout: Duration,
    ) -> Result<IngestResponse, CallError> {
        let grant = self.sign(agent, &GrantSpec::new(Action::Push, Some(id)));
        let path = format!("/v1/repositories/{id}/pushes");
        self.call(agent, &grant, Method::POST, &path)
            .json(request)
            .send_push_step(idle_timeout)
            .await
    }

    /// Streams the pack of a registered push, which may be empty, at the rate that the agent reads
    /// it. Returns once the objects are checked. A stream error aborts the ingest.
    ///
    /// # Errors
    /// See [`CallError`]. An invalid pack is rejected with git's message.
    pub async fn send_pack<S>(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        ingest: &str,
        pack: S,
        control: &CallControl,
    ) -> Result<IngestResult, CallError>
    where
        S: Stream<Item = std::io::Result<Bytes>> + Send + 'static,
    {
        let spec = GrantSpec { ttl: LONG_GRANT_TTL, ..GrantSpec::new(Action::Push, Some(id)) };
        let path = format!("/v1/repositories/{id}/pushes/{ingest}/pack");
        let call = self.call(agent, &self.sign(agent, &spec), Method::PUT, &path);
        call.body(reqwest::Body::wrap_stream(pack)).send_operation(control).await
    }

    /// Streams the self-contained pack that a replica has staged for a push. The stream is empty if
    /// the push has no objects. `timeout` limits the wait for the response headers.
    ///
    /// # Errors
    /// See [`CallError`]. The code is `NotFound` if the push is unknown and `BadRequest` if it is
    /// not staged.
    pub async fn staged_pack(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        ingest: &str,
        timeout: Duration,
    ) -> Result<ByteStream, CallError> {
        let grant = self.sign(agent, &GrantSpec::new(Action::Push, Some(id)));
        let path = format!("/v1/repositories/{id}/pushes/{ingest}/pack");
        let response = self.call(agent, &grant, Method::GET, &path).send_streaming(timeout).await?;
        Ok(response.bytes_stream().map_err(std::io::Error::other).boxed())
    }

    /// Returns a URL and header with which git can read the replica and the push's staged objects
    /// for `lifetime`.
    ///
    /// # Errors
    /// Fails if a key cannot be generated.
    pub fn pushed_objects(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        ingest: &str,
        lifetime: Duration,
    ) -> anyhow::Result<PushedObjects> {
        let client = Identity::ephemeral()?;
        let holder = Some(client.public_key());
        let ttl = DurationMs::try_from(lifetime.as_millis()).unwrap_or(SHORT_GRANT_TTL);
        let grant =
            self.sign(agent, &GrantSpec { holder, ttl, ..GrantSpec::new(Action::Read, Some(id)) });
        Ok(PushedObjects {
            url: format!(
                "{}/v1/repositories/{id}/pushes/{ingest}/git",
                agent.url.trim_end_matches('/')
            ),
            header: format!("{GRANT_HEADER}: {grant}"),
            certificate: client.pem().to_owned(),
            pinned_pubkey: git_pin(&agent.keys),
        })
    }

    /// Prepares the accepted commands under the push's epoch and returns the replica's vote.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn prepare(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        ingest: &str,
        epoch: i64,
        request: &PrepareRequest,
        idle_timeout: Duration,
    ) -> Result<Vote, CallError> {
        let path = format!("/v1/repositories/{id}/pushes/{ingest}/prepare");
        self.call(agent, &self.push_grant(agent, id, epoch), Method::POST, &path)
            .json(request)
            .send_push_step(idle_timeout)
            .await
    }

    /// Tells the agent that the push is still running, so that it stays prepared.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn renew_push(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        ingest: &str,
        timeout: Duration,
    ) -> Result<(), CallError> {
        let grant = self.sign(agent, &GrantSpec::new(Action::Push, Some(id)));
        let path = format!("/v1/repositories/{id}/pushes/{ingest}/renew");
        self.call(agent, &grant, Method::POST, &path).send_discarding(timeout).await
    }

    /// Commits or aborts a prepared push. A change reported as committed is durable.
    ///
    /// # Errors
    /// See [`CallError`]. The code is `Cancelled` if the prepared change already ended differently
    /// and `NotFound` if it is unknown.
    pub async fn finish(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        ingest: &str,
        epoch: i64,
        request: &FinishRequest,
        idle_timeout: Duration,
    ) -> Result<FinishResponse, CallError> {
        let path = format!("/v1/repositories/{id}/pushes/{ingest}/finish");
        self.call(agent, &self.push_grant(agent, id, epoch), Method::POST, &path)
            .json(request)
            .send_push_step(idle_timeout)
            .await
    }

    /// Discards a push that has not been prepared.
    ///
    /// # Errors
    /// See [`CallError`]. The code is `Busy` if the push is prepared.
    pub async fn drop_ingest(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        ingest: &str,
        timeout: Duration,
    ) -> Result<(), CallError> {
        let grant = self.sign(agent, &GrantSpec::new(Action::Push, Some(id)));
        let path = format!("/v1/repositories/{id}/pushes/{ingest}");
        self.call(agent, &grant, Method::DELETE, &path).send_discarding(timeout).await
    }

    /// Fences a replica against earlier pushes and returns its state. `epoch` belongs to the
    /// recovering process, and the agent rejects lower epochs from then on.
    ///
    /// # Errors
    /// See [`CallError`]. The agent rejects the epoch if another process has taken over the
    /// recovery.
    pub async fn fence(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        epoch: i64,
        request: &FenceRequest,
        idle_timeout: Duration,
    ) -> Result<FenceResponse, CallError> {
        let spec =
            GrantSpec { epoch: Some(epoch), ..GrantSpec::new(Action::RecoverPush, Some(id)) };
        let path = format!("/v1/repositories/{id}/fence");
        self.call(agent, &self.sign(agent, &spec), Method::POST, &path)
            .json(request)
            .send_push_step(idle_timeout)
            .await
    }

    /// Updates a fenced replica to match `source`, under the recovery epoch.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn catch_up(
        &self,
        agent: &Endpoint,
        source: &Endpoint,
        id: RepositoryId,
        epoch: i64,
        request: &ResyncRequest,
        control: &CallControl,
    ) -> Result<CopyResponse, CallError> {
        let spec = GrantSpec {
            action: Action::RecoverPush,
            repository: Some(id),
            source: Some(source),
            epoch: Some(epoch),
            holder: None,
            ttl: LONG_GRANT_TTL,
        };
        let path = format!("/v1/repositories/{id}/catch-up");
        self.call(agent, &self.sign(agent, &spec), Method::POST, &path)
            .json(request)
            .send_operation(control)
            .await
    }

    fn push_grant(&self, agent: &Endpoint, id: RepositoryId, epoch: i64) -> String {
        self.sign(
            agent,
            &GrantSpec { epoch: Some(epoch), ..GrantSpec::new(Action::Push, Some(id)) },
        )
    }
}
