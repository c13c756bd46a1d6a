//! Calls that read a replica: Git smart HTTP, ref lists and reports of failed reads.

use std::time::Duration;

use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use reqwest::Method;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::time::Instant;
use tokio_util::io::StreamReader;
use trued_model::checksum::Checksum;
use trued_model::client::{CLIENT_HEADER, Client};
use trued_model::fleet::ObjectFormat;
use trued_model::grant::{Action, Endpoint};
use trued_model::hidden_refs::HiddenRefs;
use trued_model::id::RepositoryId;
use trued_model::push::RefListing;
use trued_model::wire::push::RefSelection;
use trued_model::wire::read::{
    CloneFilter, FILTERS_HEADER, FRAMED_HEADER, FailureReport, Frame, HIDE_REFS_HEADER,
    InspectRequest, InspectResponse, REFS_HEADER, REPAIR_HEADER, ROUTER_CLOSES_AFTER, ReadService,
    RefState,
};
use trued_runtime::body::ByteStream;

use super::call::{
    MAX_REF_LIST_BYTES, invalid_response, read_body, unreachable_error, with_timeout,
};
use super::{AgentClient, CallError, GrantSpec, SHORT_TIMEOUT};

/// How long to wait for the end of the HTTP body after the exit frame, so that the connection can
/// be reused.
const BODY_END_TIMEOUT: Duration = Duration::from_millis(100);

/// Timeout of an inspection. Exceeds the time that an agent spends on history walks.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(15);

/// Options of a client's read request, excluding its body.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GitReadOptions {
    /// The client whose share of the agent's limits the read uses.
    pub client: Client,
    /// The git command to run.
    pub service: ReadService,
    /// Refs to omit from advertisements.
    pub hidden_refs: HiddenRefs,
    /// The validated protocol, such as `version=2`.
    pub protocol: Option<&'static str>,
    /// Object filters that the client may use.
    pub filters: Vec<CloneFilter>,
    /// Whether the request body is gzip-encoded.
    pub gzip: bool,
}

/// An agent's response. The last item is always a [`Frame::Exit`] or an error.
pub type Frames = BoxStream<'static, Result<Frame, CallError>>;

impl AgentClient {
    /// Starts a read: the advertisement, or the response to `body`. `refs` are the oldest refs that
    /// the replica may list. `timeout` limits the wait for the response headers.
    ///
    /// # Errors
    /// See [`CallError`]. A git failure after the headers is a frame, not an error.
    pub async fn read_git(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        options: &GitReadOptions,
        refs: Option<RefState>,
        body: Option<reqwest::Body>,
        timeout: Duration,
    ) -> Result<Frames, CallError> {
        let grant = self.sign(agent, &GrantSpec::new(Action::Read, Some(id)));
        let (method, path) = if body.is_some() {
            (Method::POST, format!("/v1/repositories/{id}/git/{}", options.service.name()))
        } else {
            (Method::GET, format!("/v1/repositories/{id}/git/info/refs?service=git-upload-pack"))
        };
        let mut call = self.call(agent, &grant, method, &path).header(FRAMED_HEADER, "1");
        call = call.header(CLIENT_HEADER, &options.client.to_header());
        if let Some(refs) = refs.and_then(|refs| serde_json::to_string(&refs).ok()) {
            call = call.header(REFS_HEADER, &refs);
        }
        if !options.hidden_refs.patterns().is_empty() {
            call = call.header(HIDE_REFS_HEADER, &options.hidden_refs.to_header());
        }
        if let Some(protocol) = options.protocol {
            call = call.header("git-protocol", protocol);
        }
        if !options.filters.is_empty() {
            call = call.header(FILTERS_HEADER, &CloneFilter::join(&options.filters));
        }
        if let Some(body) = body {
            call = call.header("content-type", options.service.request_type());
            call = if options.gzip { call.header("content-encoding", "gzip") } else { call };
            call = call.body(body);
        }
        let response = call.send_read(&self.read_pool, self.clients.identity(), timeout).await?;
        Ok(decode_frames(
            agent.clone(),
            StreamReader::new(response.bytes_stream().map_err(std::io::Error::other).boxed()),
        ))
    }

    /// Fetches the last version that a replica has committed, within `timeout`.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn version(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        client: &Client,
        timeout: Duration,
    ) -> Result<RefState, CallError> {
        let grant = self.sign(agent, &GrantSpec::new(Action::Read, Some(id)));
        let call = self.call(agent, &grant, Method::GET, &format!("/v1/repositories/{id}/version"));
        call.header(CLIENT_HEADER, &client.to_header()).send_json(timeout).await
    }

    /// Sends a protocol 2 request for a repair, and returns git's response. The agent limits it
    /// like a transfer and does not cache it. `timeout` limits the wait for git's first output.
    ///
    /// # Errors
    /// See [`CallError`]. A later failure of git fails the stream.
    pub async fn fetch_for_repair(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        request: Vec<u8>,
        timeout: Duration,
    ) -> Result<ByteStream, CallError> {
        let grant = self.sign(agent, &GrantSpec::new(Action::Read, Some(id)));
        let path = format!("/v1/repositories/{id}/git/git-upload-pack");
        let call = self.call(agent, &grant, Method::POST, &path).header(REPAIR_HEADER, "1");
        let call = call.header("git-protocol", "version=2");
        let call = call.header("content-type", ReadService::UploadPack.request_type());
        let call = call.body(reqwest::Body::from(request));
        let response = call.send_read(&self.read_pool, self.clients.identity(), timeout).await?;
        Ok(response.bytes_stream().map_err(std::io::Error::other).boxed())
    }

    /// Looks up objects and their ancestry in a replica.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn inspect(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        request: &InspectRequest,
    ) -> Result<InspectResponse, CallError> {
        let grant = self.sign(agent, &GrantSpec::new(Action::Read, Some(id)));
        let path = format!("/v1/repositories/{id}/inspect");
        self.call(agent, &grant, Method::POST, &path).json(request).send_json(INSPECT_TIMEOUT).await
    }

    /// Reports to an agent that git failed on its replica.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn report_read_failure(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        report: FailureReport,
    ) -> Result<(), CallError> {
        let grant = self.sign(agent, &GrantSpec::new(Action::Read, Some(id)));
        let path = format!("/v1/repositories/{id}/read-failures");
        self.call(agent, &grant, Method::POST, &path)
            .json(&report)
            .send_discarding(SHORT_TIMEOUT)
            .await
    }
}

/// Splits a response body into frames, up to and including the exit frame.
fn decode_frames(agent: Endpoint, body: impl AsyncRead + Unpin + Send + 'static) -> Frames {
    futures::stream::try_unfold(Some((agent, body, 0_usize)), |state| async move {
        let Some((agent, mut body, received)) = state else { return Ok(None) };
        let frame = read_frame(&agent, &mut body).await?;
        if let Frame::Data(data) = &frame {
            let received = received.saturating_add(data.len());
            return Ok(Some((frame, Some((agent, body, received)))));
        }
        if received <= ROUTER_CLOSES_AFTER {
            let _ = tokio::time::timeout(BODY_END_TIMEOUT, body.read_u8()).await;
        }
        Ok::<_, CallError>(Some((frame, None)))
    })
    .boxed()
}

async fn read_frame(
    agent: &Endpoint,
    body: &mut (impl AsyncRead + Unpin),
) -> Result<Frame, CallError> {
    let broken = |error: std::io::Error| unreachable_error(agent, &error);
    let invalid = || invalid_response(agent, &"invalid response frame");
    let tag = body.read_u8().await.map_err(broken)?;
    let length = usize::try_from(body.read_u64().await.map_err(broken)?).ok();
    let mut payload =
        vec![0; length.filter(|length| *length <= Frame::MAX_PAYLOAD).ok_or_else(invalid)?];
    body.read_exact(&mut payload).await.map_err(broken)?;
    Frame::decode(tag, payload.into()).ok_or_else(invalid)
}

impl AgentClient {
    /// Fetches HEAD and the selected refs of a replica within `timeout`. Also returns the checksum
    /// of all its refs, which shows whether they are authoritative.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn select_refs(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        format: ObjectFormat,
        client: &Client,
        selection: &RefSelection,
        timeout: Duration,
    ) -> Result<(Checksum, RefListing), CallError> {
        self.request_refs(agent, id, client, selection, timeout).await?.read(format).await
    }

    /// Starts [`Self::select_refs`], so that the caller can reserve memory for the list.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn request_refs<'a>(
        &self,
        agent: &'a Endpoint,
        id: RepositoryId,
        client: &Client,
        selection: &RefSelection,
        timeout: Duration,
    ) -> Result<UnreadRefs<'a>, CallError> {
        let started = Instant::now();
        let grant = self.sign(agent, &GrantSpec::new(Action::Read, Some(id)));
        let path = format!("/v1/repositories/{id}/refs");
        let call = self.call(agent, &grant, Method::POST, &path).json(selection);
        let response =
            call.header(CLIENT_HEADER, &client.to_header()).send_streaming(timeout).await?;
        Ok(UnreadRefs { agent, response, timeout: timeout.saturating_sub(started.elapsed()) })
    }
}

/// A ref list of which only the size has arrived.
#[derive(Debug)]
pub struct UnreadRefs<'a> {
    agent: &'a Endpoint,
    response: reqwest::Response,
    /// What remains of the call's timeout.
    timeout: Duration,
}

impl UnreadRefs<'_> {
    /// Returns the size of the list in bytes, which agents always state.
    #[must_use]
    pub fn size(&self) -> usize {
        usize::try_from(self.response.content_length().unwrap_or(0)).unwrap_or(usize::MAX)
    }

    /// Reads the checksum of all refs, and the selected refs.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn read(self, format: ObjectFormat) -> Result<(Checksum, RefListing), CallError> {
        let Self { agent, response, timeout } = self;
        let text =
            with_timeout(agent, timeout, read_body(agent, response, MAX_REF_LIST_BYTES)).await?;
        let mut parts = text.splitn(2, |byte| *byte == b'\n');
        let checksum = serde_json::from_slice(parts.next().unwrap_or_default())
            .map_err(|error| invalid_response(agent, &error))?;
        let listing = RefListing::parse(parts.next().unwrap_or_default(), format)
            .map_err(|error| invalid_response(agent, &error))?;
        Ok((checksum, listing))
    }
}
