//! Calls that read a replica: Git smart HTTP, versions and ref lists.

mod frames;

use std::time::Duration;

use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use tokio::time::Instant;
use trued_model::checksum::Checksum;
use trued_model::client::{CLIENT_HEADER, Client};
use trued_model::fleet::ObjectFormat;
use trued_model::grant::Endpoint;
use trued_model::hidden_refs::HiddenRefs;
use trued_model::id::RepositoryId;
use trued_model::push::RefListing;
use trued_model::wire::calls;
use trued_model::wire::push::RefSelection;
use trued_model::wire::query::ServiceQuery;
use trued_model::wire::read::{
    CloneFilter, FILTERS_HEADER, FRAMED_HEADER, Frame, HIDE_REFS_HEADER, REFS_HEADER,
    REPAIR_HEADER, ReadService, RefState, VersionResponse,
};
use trued_model::wire::route::{Empty, Invocation, Raw};
use trued_runtime::body::ByteStream;

use super::request::with_timeout;
use super::response::{MAX_REF_LIST_BYTES, invalid_response, parse_json, read_body};
use super::{AgentClient, CallError};

/// Options of a client's read request, excluding its body.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GitReadOptions {
    /// The client whose share of the agent's limits the read uses.
    pub client: Client,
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
    /// A git failure after the headers is a frame, not an error.
    pub async fn read_git(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        options: &GitReadOptions,
        refs: Option<RefState>,
        body: Option<reqwest::Body>,
        timeout: Duration,
    ) -> Result<Frames, CallError> {
        let call = match (&body, options.service) {
            (None, _) => Invocation::new(calls::Advertise, id, &ServiceQuery::upload_pack()),
            (Some(_), ReadService::UploadPack) => Invocation::new(calls::UploadPack, id, &Raw),
            (Some(_), ReadService::UploadArchive) => {
                Invocation::new(calls::UploadArchive, id, &Raw)
            }
            (Some(_), ReadService::Content) => Invocation::new(calls::QueryContent, id, &Raw),
        };

        let mut request = self.request(agent, &call).header(FRAMED_HEADER, "1");
        request = request.header(CLIENT_HEADER, &options.client.to_header());
        if let Some(refs) = refs.and_then(|refs| serde_json::to_string(&refs).ok()) {
            request = request.header(REFS_HEADER, &refs);
        }
        if !options.hidden_refs.patterns().is_empty() {
            request = request.header(HIDE_REFS_HEADER, &options.hidden_refs.to_header());
        }
        if let Some(protocol) = options.protocol {
            request = request.header("git-protocol", protocol);
        }
        if !options.filters.is_empty() {
            request = request.header(FILTERS_HEADER, &CloneFilter::join(&options.filters));
        }
        if let Some(body) = body {
            request = request.header("content-type", options.service.request_type());
            if options.gzip {
                request = request.header("content-encoding", "gzip");
            }
            request = request.body(body);
        }

        let response = request.send_read(&self.read_pool, self.clients.identity(), timeout).await?;
        let body = response.bytes_stream().map_err(std::io::Error::other).boxed();
        Ok(frames::decode(agent.clone(), body))
    }

    /// Fetches the last version that a replica has committed, within `timeout`.
    pub async fn version(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        client: &Client,
        timeout: Duration,
    ) -> Result<VersionResponse, CallError> {
        let call = Invocation::new(calls::GetVersion, id, &Empty);
        let request = self.request(agent, &call).header(CLIENT_HEADER, &client.to_header());
        parse_json(agent, &request.send_within(timeout).await?)
    }

    /// Sends a protocol 2 request for a repair, and returns git's response. The agent limits it
    /// like a transfer and does not cache it. `timeout` limits the wait for git's first output.
    /// A later failure of git fails the stream.
    pub async fn fetch_for_repair(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        body: Vec<u8>,
        timeout: Duration,
    ) -> Result<ByteStream, CallError> {
        let request = self
            .request(agent, &Invocation::new(calls::UploadPack, id, &Raw))
            .header(REPAIR_HEADER, "1")
            .header("git-protocol", "version=2")
            .header("content-type", ReadService::UploadPack.request_type())
            .body(reqwest::Body::from(body));
        let response = request.send_read(&self.read_pool, self.clients.identity(), timeout).await?;
        Ok(response.bytes_stream().map_err(std::io::Error::other).boxed())
    }

    /// Fetches HEAD and the selected refs of a replica within `timeout`. Also returns the checksum
    /// of all its refs, which shows whether they are authoritative.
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
    pub async fn request_refs<'a>(
        &self,
        agent: &'a Endpoint,
        id: RepositoryId,
        client: &Client,
        selection: &RefSelection,
        timeout: Duration,
    ) -> Result<UnreadRefs<'a>, CallError> {
        let started = Instant::now();
        let request = self.request(agent, &Invocation::new(calls::SelectRefs, id, selection));
        let response =
            request.header(CLIENT_HEADER, &client.to_header()).send_streaming(timeout).await?;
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
    pub fn size(&self) -> usize {
        usize::try_from(self.response.content_length().unwrap_or(0)).unwrap_or(usize::MAX)
    }

    /// Reads the checksum of all refs, and the selected refs.
    pub async fn read(self, format: ObjectFormat) -> Result<(Checksum, RefListing), CallError> {
        let Self { agent, response, timeout } = self;
        let text =
            with_timeout(agent, timeout, read_body(agent, response, MAX_REF_LIST_BYTES)).await?;

        let mut parts = text.splitn(2, |byte| *byte == b'\n');
        let checksum = parse_json(agent, parts.next().unwrap_or_default())?;
        let listing = RefListing::parse(parts.next().unwrap_or_default(), format)
            .map_err(|error| invalid_response(agent, &error))?;
        Ok((checksum, listing))
    }
}
