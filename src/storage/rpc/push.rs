//! The calls of a push that wait for a disk or stream a pack.

use super::operation::{ResponseLines, idle_control};
use super::{AgentClient, CallControl, CallError};
use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use serde::de::DeserializeOwned;
use std::time::Duration;
use trued_model::grant::{Endpoint, GRANT_HEADER, Grant};
use trued_model::id::RepositoryId;
use trued_model::wire::push::{IngestRequest, IngestResponse, IngestResult};
use trued_model::wire::query::{IndexRole, PushPackQuery, ServiceQuery};
use trued_model::wire::route::{Call, Empty, Invocation, Progress, Raw};
use trued_model::wire::{calls, scope};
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

/// An agent's pending response to the pack in an [`IngestRequest`]. Dropping it cancels the check.
#[derive(Debug)]
pub struct UnreadIngest(ResponseLines);

impl UnreadIngest {
    /// Returns once the objects are checked, like [`AgentClient::send_pack`].
    pub async fn read(
        mut self,
        agent: &Endpoint,
        idle_timeout: Duration,
    ) -> Result<IngestResult, CallError> {
        self.0.read_result(agent, &idle_control(idle_timeout)).await
    }
}

impl AgentClient {
    /// Registers a push, as a [step](Self::push_step). If the request contains the pack, also
    /// returns the response to that.
    pub async fn begin_push(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        request: &IngestRequest,
        idle_timeout: Duration,
    ) -> Result<(IngestResponse, Option<UnreadIngest>), CallError> {
        let agent_request = self.request(agent, &Invocation::new(calls::BeginPush, id, request));
        let (response, rest) = agent_request.send_push_step(idle_timeout).await?;
        Ok((response, request.pack.is_some().then_some(UnreadIngest(rest))))
    }

    /// Runs a step of a push or of its recovery. While the step waits for the disk, the agent sends
    /// progress lines. `idle_timeout` limits the pause between them, so it detects a dead or frozen
    /// agent and tolerates a slow disk.
    pub async fn push_step<C, T>(
        &self,
        call: C,
        agent: &Endpoint,
        scope: C::Scope,
        request: &C::Request,
        idle_timeout: Duration,
    ) -> Result<T, CallError>
    where
        C: Call<Response = Progress<T>>,
        T: DeserializeOwned,
    {
        let agent_request = self.request(agent, &Invocation::new(call, scope, request));
        let (result, _) = agent_request.send_push_step(idle_timeout).await?;
        Ok(result)
    }

    /// Streams the pack of a registered push at the rate that the agent reads it. Returns once the
    /// objects are checked. A stream error aborts the ingest.
    pub async fn send_pack<S>(
        &self,
        agent: &Endpoint,
        ingest: scope::Ingest,
        role: IndexRole,
        pack: S,
        control: &CallControl,
    ) -> Result<IngestResult, CallError>
    where
        S: Stream<Item = std::io::Result<Bytes>> + Send + 'static,
    {
        let call = Invocation::new(calls::UploadPushPack, ingest, &PushPackQuery { role });
        let request = self.request(agent, &call);
        request.body(reqwest::Body::wrap_stream(pack)).send_operation(control).await
    }

    /// Gives a follower the response of the lead's [`calls::DownloadIndex`].
    pub async fn upload_index(
        &self,
        agent: &Endpoint,
        ingest: scope::Ingest,
        offer: ByteStream,
        timeout: Duration,
    ) -> Result<(), CallError> {
        let request = self.request(agent, &Invocation::new(calls::UploadIndex, ingest, &Raw));
        request.body(reqwest::Body::wrap_stream(offer)).send_within(timeout).await.map(drop)
    }

    /// Streams the pack or the index that a replica has staged. `timeout` limits the wait for the
    /// response headers.
    pub async fn download_staged(
        &self,
        call: impl Call<Scope = scope::Ingest, Request = Empty, Response = Raw>,
        agent: &Endpoint,
        ingest: scope::Ingest,
        timeout: Duration,
    ) -> Result<ByteStream, CallError> {
        let call = Invocation::new(call, ingest, &Empty);
        let response = self.request(agent, &call).send_streaming(timeout).await?;
        Ok(response.bytes_stream().map_err(std::io::Error::other).boxed())
    }

    /// Returns a URL and header with which git can read the replica and the push's staged objects
    /// for `lifetime`.
    pub fn pushed_objects(
        &self,
        agent: &Endpoint,
        ingest: scope::Ingest,
        lifetime: Duration,
    ) -> anyhow::Result<PushedObjects> {
        let client = Identity::ephemeral()?;
        let call = Invocation::new(calls::AdvertiseStaged, ingest, &ServiceQuery::upload_pack());

        let grant = Grant {
            holder: Some(client.public_key()),
            expires_at: self.clock.now() + lifetime,
            ..self.grant(agent, &call.route, &call.scope)
        };
        Ok(PushedObjects {
            url: call.git_url(agent),
            header: format!("{GRANT_HEADER}: {}", grant.sign(&self.key)),
            certificate: client.pem().to_owned(),
            pinned_pubkey: git_pin(&agent.keys),
        })
    }
}
