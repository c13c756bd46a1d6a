//! Git's smart HTTP for readers, as a router asks it of an agent: begun within a time, then streamed.

use super::call::{unreachable, unreadable};
use super::{Agents, CallError, SHORT, Wish};
use crate::model::grant::{Action, End};
use crate::model::hidden_refs::HiddenRefs;
use crate::model::id::RepositoryId;
use crate::model::wire::read::{
    FILTERS_HEADER, FRAMED_HEADER, FailureReport, Filter, Frame, HIDE_REFS_HEADER, ROUTER_CLOSES_AFTER,
    ReadService,
};
use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use reqwest::Method;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio_util::io::StreamReader;

/// How long to wait for the end of the HTTP body after the exit frame, so that the connection can be reused.
const BODY_END_TIMEOUT: Duration = Duration::from_millis(100);

/// What a client asks for, apart from its words.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GitRead {
    /// The git command to run.
    pub service: ReadService,
    /// Refs to omit from advertisements.
    pub hidden_refs: HiddenRefs,
    /// The protocol, validated: `version=2`, say.
    pub protocol: Option<&'static str>,
    /// Filters that it may ask for.
    pub filters: Vec<Filter>,
    /// Whether its words are packed with gzip.
    pub gzip: bool,
}

/// An agent's response. The last item is always a [`Frame::Exit`] or an error.
pub type Frames = BoxStream<'static, Result<Frame, CallError>>;

impl Agents {
    /// Starts a read: the advertisement, or the response to `body`. `within` limits the wait for the response headers.
    ///
    /// # Errors
    /// As [`CallError`]; a git failure after the headers is a frame, not an error.
    pub async fn read_git(
        &self,
        to: &End,
        id: RepositoryId,
        ask: &GitRead,
        body: Option<reqwest::Body>,
        within: Duration,
    ) -> Result<Frames, CallError> {
        let grant = self.sign(to, &Wish::about(Action::Read, Some(id)));
        let (method, path) = if body.is_some() {
            (Method::POST, format!("/v1/repositories/{id}/git/{}", ask.service.name()))
        } else {
            (Method::GET, format!("/v1/repositories/{id}/git/info/refs?service=git-upload-pack"))
        };
        let mut call = self.call(to, &grant, method, &path).header(FRAMED_HEADER, "1");
        if !ask.hidden_refs.patterns().is_empty() {
            call = call.header(HIDE_REFS_HEADER, &ask.hidden_refs.to_header());
        }
        if let Some(protocol) = ask.protocol {
            call = call.header("git-protocol", protocol);
        }
        if !ask.filters.is_empty() {
            call = call.header(FILTERS_HEADER, &Filter::join(&ask.filters));
        }
        if let Some(body) = body {
            call = call.header("content-type", ask.service.request_type());
            call = if ask.gzip { call.header("content-encoding", "gzip") } else { call };
            call = call.body(body);
        }
        let answer = call.begun(within).await?;
        Ok(frames(
            to.clone(),
            StreamReader::new(answer.bytes_stream().map_err(std::io::Error::other).boxed()),
        ))
    }

    /// Reports to an agent that git failed on its replica.
    ///
    /// # Errors
    /// As [`CallError`].
    pub async fn report_read_failure(
        &self,
        to: &End,
        id: RepositoryId,
        report: FailureReport,
    ) -> Result<(), CallError> {
        let grant = self.sign(to, &Wish::about(Action::Read, Some(id)));
        let path = format!("/v1/repositories/{id}/read-failures");
        self.call(to, &grant, Method::POST, &path).json(&report).done(SHORT).await
    }
}

fn frames(from: End, body: impl AsyncRead + Unpin + Send + 'static) -> Frames {
    futures::stream::try_unfold(Some((from, body, 0_usize)), |state| async move {
        let Some((from, mut body, received)) = state else { return Ok(None) };
        let frame = read_frame(&from, &mut body).await?;
        if let Frame::Data(data) = &frame {
            let received = received.saturating_add(data.len());
            return Ok(Some((frame, Some((from, body, received)))));
        }
        if received <= ROUTER_CLOSES_AFTER {
            let _ = tokio::time::timeout(BODY_END_TIMEOUT, body.read_u8()).await;
        }
        Ok::<_, CallError>(Some((frame, None)))
    })
    .boxed()
}

async fn read_frame(from: &End, body: &mut (impl AsyncRead + Unpin)) -> Result<Frame, CallError> {
    let broken = |error: std::io::Error| unreachable(from, &error);
    let invalid = || unreadable(from, &"invalid response frame");
    let tag = body.read_u8().await.map_err(broken)?;
    let length = usize::try_from(body.read_u64().await.map_err(broken)?).ok();
    let mut payload = vec![0; length.filter(|length| *length <= Frame::MAX_PAYLOAD).ok_or_else(invalid)?];
    body.read_exact(&mut payload).await.map_err(broken)?;
    Frame::decode(tag, payload.into()).ok_or_else(invalid)
}
