//! Buffers a client's request so that it can be retried on another replica.
//!
//! Git sends a whole request before reading the response, and agents read all of it before
//! responding, so small requests are buffered completely. A request that exceeds the buffer is
//! streamed to a single replica.

use bytes::Bytes;
use futures::StreamExt as _;
use trued_runtime::body::{BodyDeadline, ByteStream};
use trued_runtime::memory::Reservation;

/// Maximum buffered size of one request, enough for about 150,000 wants and haves.
pub const MAX_REPLAY_BYTES: usize = 8 << 20;

/// Why a request body could not be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RequestBodyError {
    /// The client sent data too slowly or not at all.
    #[error("the request stalled")]
    Stalled,
    /// The client disconnected.
    #[error("the request was interrupted")]
    Interrupted,
}

/// A request body: the buffered part and any unread remainder.
pub struct ReplayableBody {
    /// One block, or none once a streamed body has been sent.
    buffered: Option<Bytes>,
    rest: Option<UnreadBody>,
}

/// The part of a body that did not fit in the buffer.
struct UnreadBody {
    blocks: ByteStream,
    deadline: BodyDeadline,
}

impl std::fmt::Debug for ReplayableBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReplayableBody").finish_non_exhaustive()
    }
}

impl ReplayableBody {
    /// Wraps a request that is already in memory.
    pub(crate) const fn complete(request: Bytes) -> Self {
        Self { buffered: Some(request), rest: None }
    }

    /// Buffers a request body up to `max_bytes`, or for as long as `memory` can grow.
    pub async fn buffer(
        mut blocks: ByteStream,
        mut memory: Reservation,
        max_bytes: usize,
        mut deadline: BodyDeadline,
    ) -> Result<Self, RequestBodyError> {
        let mut buffer = Vec::new();
        let rest = loop {
            let Some(block) = next_block(&mut blocks, &mut deadline).await? else { break None };
            let size = buffer.len() + block.len();
            // A vector doubles its capacity, so twice the size is reserved.
            if size > max_bytes || memory.grow_to(2 * size).is_err() {
                let blocks = futures::stream::iter([Ok(block)]).chain(blocks).boxed();
                break Some(UnreadBody { blocks, deadline });
            }
            // Copying releases the network buffer, which may be much larger than the block.
            buffer.extend_from_slice(&block);
        };
        Ok(Self { buffered: Some(memory.attach(buffer)), rest })
    }

    /// Returns whether the body is a lone flush packet, with which git probes for access before a
    /// large request.
    pub fn is_probe(&self) -> bool {
        self.rest.is_none() && self.buffered.as_deref() == Some(trued_git::pktline::FLUSH)
    }

    /// Returns the buffered blocks. Those of a streamed body are gone once it has been sent.
    pub fn buffered(&self) -> &[Bytes] {
        self.buffered.as_slice()
    }

    /// Returns whether the body can be sent only once.
    pub fn is_streamed(&self) -> bool {
        self.rest.is_some()
    }

    /// Returns `None` if the body is not wholly buffered.
    pub fn try_clone(&self) -> Option<Self> {
        self.buffered.clone().filter(|_| self.rest.is_none()).map(Self::complete)
    }

    /// Whether the body was streamed to a try, and cannot be sent again.
    pub fn is_consumed(&self) -> bool {
        self.rest.is_none() && self.buffered.is_none()
    }

    /// Returns the body for one try, or `None` if it was streamed and is already consumed.
    pub fn body(&mut self) -> Option<reqwest::Body> {
        if let Some(rest) = self.rest.take() {
            let buffered = futures::stream::iter(self.buffered.take()).map(Ok);
            let rest = futures::stream::unfold(Some(rest), |rest| async move {
                let mut unread = rest?;
                match next_block(&mut unread.blocks, &mut unread.deadline).await {
                    Ok(None) => None,
                    Ok(Some(block)) => Some((Ok(block), Some(unread))),
                    Err(error) => Some((Err(error), None)),
                }
            });
            return Some(reqwest::Body::wrap_stream(buffered.chain(rest)));
        }
        self.buffered.clone().map(Into::into)
    }
}

async fn next_block(
    blocks: &mut ByteStream,
    deadline: &mut BodyDeadline,
) -> Result<Option<Bytes>, RequestBodyError> {
    match deadline.next(blocks).await {
        Err(_) => Err(RequestBodyError::Stalled),
        Ok(Some(Err(_))) => Err(RequestBodyError::Interrupted),
        Ok(Some(Ok(block))) => Ok(Some(block)),
        Ok(None) => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use trued_model::client::Client;
    use trued_runtime::memory::{Account, MemoryBudget};

    fn body(blocks: usize, size: usize) -> ByteStream {
        let block = Bytes::from(vec![7; size]);
        Box::pin(futures::stream::iter(
            (0..blocks).map(move |_| Ok::<_, std::io::Error>(block.clone())),
        ))
    }

    #[tokio::test]
    async fn small_request_can_be_replayed() {
        let budget = MemoryBudget::new(1 << 20);
        let mut replay = ReplayableBody::buffer(
            body(3, 1_000),
            budget.account(&Client::default()).empty(),
            MAX_REPLAY_BYTES,
            BodyDeadline::default(),
        )
        .await
        .unwrap();
        for _ in 0..3 {
            let sent = replay.body().unwrap();
            assert_eq!(sent.as_bytes().map(<[u8]>::len), Some(3_000));
        }
        drop(replay);
        assert_eq!(budget.used(), 0, "the budget is released");
    }

    #[tokio::test]
    async fn large_request_is_streamed_once() {
        let budget = MemoryBudget::new(1 << 20);
        let mut replay = ReplayableBody::buffer(
            body(10, 1_000),
            budget.account(&Client::default()).empty(),
            4_000,
            BodyDeadline::default(),
        )
        .await
        .unwrap();
        let sent = replay.body().unwrap();
        assert!(sent.as_bytes().is_none(), "the body must be streamed");
        assert!(replay.body().is_none());
    }

    #[tokio::test]
    async fn only_lone_flush_is_a_probe() {
        for (text, expected) in [("0000", true), ("", false), ("000", false), ("00000000", false)] {
            let replay = ReplayableBody::buffer(
                futures::stream::iter([Ok(Bytes::from(text))]).boxed(),
                Account::default().empty(),
                MAX_REPLAY_BYTES,
                BodyDeadline::default(),
            )
            .await
            .unwrap();
            assert_eq!(replay.is_probe(), expected, "{text}");
        }
    }

    #[tokio::test]
    async fn streams_when_budget_is_exhausted() {
        let budget = MemoryBudget::new(4_000);
        let mut replay = ReplayableBody::buffer(
            body(2, 1_000),
            budget.account(&Client::default()).empty(),
            MAX_REPLAY_BYTES,
            BodyDeadline::default(),
        )
        .await
        .unwrap();
        assert!(replay.body().is_some() && replay.body().is_none());
    }

    #[tokio::test]
    async fn client_disconnect_is_an_error() {
        let broken = futures::stream::iter([
            Ok(Bytes::from_static(b"0032want")),
            Err(std::io::Error::other("gone")),
        ]);
        let result = ReplayableBody::buffer(
            Box::pin(broken),
            Account::default().empty(),
            MAX_REPLAY_BYTES,
            BodyDeadline::default(),
        )
        .await;
        assert_eq!(result.unwrap_err(), RequestBodyError::Interrupted);
    }

    #[tokio::test]
    async fn trickling_client_times_out() {
        let slow = futures::stream::unfold((), |()| async {
            tokio::time::sleep(Duration::from_millis(5)).await;
            Some((Ok::<_, std::io::Error>(Bytes::from_static(b"0")), ()))
        });
        let deadline = BodyDeadline::new(Duration::from_millis(50));
        let result = ReplayableBody::buffer(
            Box::pin(slow),
            Account::default().empty(),
            MAX_REPLAY_BYTES,
            deadline,
        )
        .await;
        assert_eq!(result.unwrap_err(), RequestBodyError::Stalled);
    }
}
