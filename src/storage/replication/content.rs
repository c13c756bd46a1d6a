//! Sends a [`ContentQuery`] to a repository's replicas, and decodes the output.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{StreamExt as _, TryStreamExt as _, future, stream};
use trued_db::serving::routing::{ReadReplica, Route};
use trued_model::client::Client;
use trued_model::fleet::Health;
use trued_model::hidden_refs::HiddenRefs;
use trued_model::wire::content::{
    Answer, ContentQuery, MAX_ANSWER_BYTES, MAX_QUERY_BYTES, MergeResult, Missing,
};
use trued_model::wire::read::{FailureKind, Frame, GitFailure, ReadService};
use trued_rpc::{AgentClient, GitReadOptions};
use trued_runtime::body::ByteStream;
use trued_runtime::memory::{Account, MemoryError, Reservation};

use crate::reads::{ReadContext, ReadError, ReadRouter, Remainder, StartedRead};
use crate::replay::ReplayableBody;

/// Maximum number of reads for one query, if each breaks within the answer's line.
const MAX_READS: usize = 3;
/// Bytes of memory per byte of that line: the answer, and the caller's JSON with its URLs.
const ANSWER_OVERHEAD: usize = 6;
/// Size in bytes above which a line is parsed on a blocking thread.
const LARGE_LINE: usize = 256 << 10;
/// How long [`query_any`] waits before it also asks the next replica.
const STAGGER: Duration = Duration::from_millis(500);

/// The decoded output of a query.
pub struct ContentReply {
    pub answer: Answer,
    /// Exactly what follows the answer's line, without empty blocks. Fails if the read does.
    pub data: ByteStream,
    /// Covers the answer and its rendering as JSON.
    pub memory: Reservation,
}

impl std::fmt::Debug for ContentReply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ContentReply").field("answer", &self.answer).finish_non_exhaustive()
    }
}

/// Why a query has no answer. The messages are meant for the client.
#[derive(Debug, thiserror::Error)]
pub enum ContentReadError {
    #[error(transparent)]
    Read(#[from] ReadError),
    /// No replica can answer the query, for example within the memory limit of git.
    #[error("{0}")]
    Refused(String),
    /// Admission control shed the query.
    #[error("{0}")]
    Overloaded(String),
    /// Git failed on every replica that was tried.
    #[error("{0}")]
    Failed(String),
    #[error(transparent)]
    Memory(#[from] MemoryError),
}

impl ReadRouter {
    /// Answers a query, with the routing and failover of [`Self::begin`].
    pub async fn query<F, E>(
        &self,
        route: Arc<Route>,
        resolve_route: impl Fn() -> F,
        context: &ReadContext,
        hidden_refs: &HiddenRefs,
        query: &ContentQuery,
        account: &Account,
    ) -> Result<ContentReply, ContentReadError>
    where
        F: Future<Output = Result<Option<Arc<Route>>, E>>,
    {
        let request = serde_json::to_vec(query).ok().filter(|json| json.len() <= MAX_QUERY_BYTES);
        let request = request
            .ok_or_else(|| ContentReadError::Refused("the request is too large".to_owned()))?;
        let request = account.reserve(request.capacity())?.attach(request);
        let options = read_options(&context.client, hidden_refs.clone());

        let mut reason = String::new();
        for _ in 0..MAX_READS {
            let body = Some(ReplayableBody::complete(request.clone()));
            let begin = self.begin(Arc::clone(&route), &resolve_route, context, &options, body);
            let StartedRead { head, rest, .. } = begin.await?;
            let rest: ByteStream = match rest {
                Remainder::Complete => stream::empty().boxed(),
                Remainder::Failed(failure) => return reply_to_failure(&route, failure, account),
                Remainder::Streaming(rest) => stream::try_unfold(rest, |mut rest| async move {
                    let block = rest.next_block().await?;
                    Ok::<_, io::Error>(block.map(|block| (block, rest)))
                })
                .boxed(),
            };
            let output = stream::iter(head).map(Ok).chain(rest).boxed();
            match decode(output, account.empty()).await {
                Ok(reply) => return Ok(reply),
                Err(DecodeError::Memory(error)) => return Err(error.into()),
                Err(DecodeError::Broken(error)) => reason = error.to_string(),
            }
        }
        Err(failed(&route, &reason))
    }
}

/// Returns the first answer of any in-sync replica within `timeout`, for a caller that has no
/// [`ReadRouter`]. No ref is hidden, and the query must have no data.
pub async fn query_any(
    agents: &AgentClient,
    route: &Route,
    client: &Client,
    query: &ContentQuery,
    timeout: Duration,
) -> Option<Answer> {
    let request = Bytes::from(serde_json::to_vec(query).ok()?);
    let options = read_options(client, HiddenRefs::default());
    let mut replicas: Vec<&ReadReplica> = route.replicas.iter().collect();
    replicas.sort_by_key(|replica| replica.health == Health::Offline);

    let mut calls = FuturesUnordered::new();
    for (position, replica) in (0_u32..).zip(replicas) {
        let body = Some(reqwest::Body::from(request.clone()));
        let options = &options;
        calls.push(async move {
            tokio::time::sleep(STAGGER * position).await;
            let agent = &replica.endpoint;
            let frames = agents.read_git(agent, route.id, options, route.refs, body, timeout).await;
            let output = frames.ok()?.map(frame_output).boxed();
            Some(decode(output, Account::default().empty()).await.ok()?.answer)
        });
    }
    let deadline = tokio::time::Instant::now() + timeout;
    while let Ok(Some(answer)) = tokio::time::timeout_at(deadline, calls.next()).await {
        if answer.is_some() {
            return answer;
        }
    }
    None
}

fn frame_output(frame: Result<Frame, trued_rpc::CallError>) -> io::Result<Bytes> {
    match frame.map_err(io::Error::other)? {
        Frame::Data(block) => Ok(block),
        Frame::Exit(Ok(())) => Ok(Bytes::new()),
        Frame::Exit(Err(failure)) => Err(io::Error::other(failure.reason)),
    }
}

fn read_options(client: &Client, hidden_refs: HiddenRefs) -> GitReadOptions {
    GitReadOptions {
        client: client.clone(),
        service: ReadService::Content,
        hidden_refs,
        ..GitReadOptions::default()
    }
}

fn reply_to_failure(
    route: &Route,
    failure: GitFailure,
    account: &Account,
) -> Result<ContentReply, ContentReadError> {
    match failure.kind {
        FailureKind::UnknownObject => Ok(ContentReply {
            answer: Answer::NotFound(Missing::Name),
            data: stream::empty().boxed(),
            memory: account.empty(),
        }),
        FailureKind::InvalidRequest => Err(ContentReadError::Refused(failure.reason)),
        FailureKind::Overloaded => Err(ContentReadError::Overloaded(failure.reason)),
        _ => Err(failed(route, &failure.reason)),
    }
}

/// The reason can contain paths and hidden refs, so it is only logged.
fn failed(route: &Route, reason: &str) -> ContentReadError {
    tracing::warn!(repository.id = route.id.0, reason, "no replica could answer a content query");
    ContentReadError::Failed(
        "no replica could read the requested objects; try again, or ask an operator to run `trued \
         why`"
            .to_owned(),
    )
}

#[derive(Debug, thiserror::Error)]
enum DecodeError {
    /// Another read may succeed.
    #[error(transparent)]
    Broken(#[from] io::Error),
    #[error(transparent)]
    Memory(#[from] MemoryError),
}

/// Splits the output into its answer and its data.
async fn decode(output: ByteStream, mut memory: Reservation) -> Result<ContentReply, DecodeError> {
    let mut output = output.try_filter(|block| future::ready(!block.is_empty())).boxed();
    let mut line = Vec::new();
    let after_line = loop {
        let block = output.try_next().await?;
        let block = block.ok_or_else(|| io::Error::other("the answer is incomplete"))?;
        let newline = block.iter().position(|byte| *byte == b'\n');
        let part = &block[..newline.unwrap_or(block.len())];
        if line.len() + part.len() > MAX_ANSWER_BYTES {
            return Err(io::Error::other("the answer is too large").into());
        }
        memory.grow_to((line.len() + part.len()) * ANSWER_OVERHEAD + block.len())?;
        line.extend_from_slice(part);
        if let Some(newline) = newline {
            break block.slice(newline + 1..);
        }
    };

    let is_large = line.len() > LARGE_LINE;
    let parse = move || serde_json::from_slice::<Answer>(&line).map_err(io::Error::other);
    let answer = if is_large {
        trued_runtime::blocking::run(parse).await.map_err(io::Error::other)??
    } else {
        parse()?
    };

    if !has_data(&answer) {
        // The caller will not read the exit, without which the read counts as abandoned.
        let _ = output.try_next().await;
        return Ok(ContentReply { answer, data: stream::empty().boxed(), memory });
    }
    let first = Some(after_line).filter(|block| !block.is_empty());
    Ok(ContentReply { answer, data: stream::iter(first).map(Ok).chain(output).boxed(), memory })
}

const fn has_data(answer: &Answer) -> bool {
    matches!(
        answer,
        Answer::File { has_data: true, .. }
            | Answer::Blob { .. }
            | Answer::Archive { .. }
            | Answer::Diff { .. }
            | Answer::Applied { .. }
            | Answer::Directories { .. }
            | Answer::Merge(MergeResult::Merged(_))
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_runtime::memory::MemoryBudget;

    const OUTPUT: &[u8] = b"{\"Archive\":{\"commit\":\"c\"}}\none\ntwo";

    /// Puts a keepalive before each block.
    fn blocks(output: &[u8], size: usize) -> ByteStream {
        let blocks: Vec<_> =
            output.chunks(size).flat_map(|block| [Bytes::new(), block.to_vec().into()]).collect();
        stream::iter(blocks).map(Ok).boxed()
    }

    #[tokio::test]
    async fn output_is_split_at_the_first_newline_for_any_block_size() {
        for size in 1..=OUTPUT.len() {
            let reply = decode(blocks(OUTPUT, size), Account::default().empty()).await.unwrap();
            assert_eq!(reply.answer, Answer::Archive { commit: "c".to_owned(), may_vary: false });
            let data: Vec<Bytes> = reply.data.try_collect().await.unwrap();
            assert!(data.iter().all(|block| !block.is_empty()));
            assert_eq!(data.concat(), b"one\ntwo");
        }
    }

    #[tokio::test]
    async fn a_broken_read_fails_the_answer_or_the_data() {
        let broken = |output: &[u8]| {
            blocks(output, 4).chain(stream::iter([Err(io::Error::other("reset"))])).boxed()
        };
        let early = decode(broken(&OUTPUT[..10]), Account::default().empty()).await;
        assert!(matches!(early, Err(DecodeError::Broken(_))));
        let late = decode(broken(OUTPUT), Account::default().empty()).await.unwrap();
        assert!(late.data.try_collect::<Vec<_>>().await.is_err());
    }

    #[tokio::test]
    async fn a_long_line_needs_memory() {
        let memory = MemoryBudget::new(1 << 20).account(&Client::default()).empty();
        let refused = decode(blocks(&vec![b' '; 1 << 20], 1 << 16), memory).await;
        assert!(matches!(refused, Err(DecodeError::Memory(_))));
    }
}
