//! The beginning of an answer, held back until it is worth telling: up to that moment another copy can take over.
//!
//! An answer that is short is held whole, so that a fileserver which dies in the middle of it is not noticed at all;
//! a long one begins after 128 KiB, or a second. So the first byte that a client sees is later than the first
//! that git wrote, and much less often the wrong one.

use crate::fleet::{CallError, Frames};
use crate::model::wire::read::{Frame, GitFailure};
use bytes::Bytes;
use futures::StreamExt as _;
use std::time::Duration;
use tokio::time::Instant;

/// What is held back at most.
pub const HELD: usize = 128 << 10;
/// For how long, once something came.
pub const HELD_FOR: Duration = Duration::from_secs(1);

/// The state of a response when buffering ends.
pub enum Buffered {
    /// Git exited: its whole output and its result.
    Exited(Vec<Bytes>, Result<(), GitFailure>),
    /// Git is still running: its output so far and the remaining frames.
    Streaming(Vec<Bytes>, Frames),
    /// Git produced no output before the deadline.
    NoOutput,
}

/// Buffers the start of a response. The first frame must arrive before `until`.
///
/// # Errors
/// If the connection to the agent fails while buffering.
pub async fn hold(mut frames: Frames, mut until: Instant) -> Result<Buffered, CallError> {
    let (mut head, mut size) = (Vec::new(), 0);
    while size < HELD {
        let Ok(Some(frame)) = tokio::time::timeout_at(until, frames.next()).await else { break };
        match frame? {
            Frame::Exit(result) => return Ok(Buffered::Exited(head, result)),
            Frame::Data(block) => {
                if head.is_empty() {
                    until = Instant::now() + HELD_FOR;
                }
                size += block.len();
                head.push(block);
            }
        }
    }
    Ok(if head.is_empty() { Buffered::NoOutput } else { Buffered::Streaming(head, frames) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::stream;

    /// Buffers blocks of the given sizes, followed by `last` and then by silence.
    async fn buffer(sizes: &[usize], last: Option<Result<Frame, CallError>>) -> Result<Buffered, CallError> {
        let frames: Vec<_> =
            sizes.iter().map(|size| Ok(Frame::Data(vec![1; *size].into()))).chain(last).collect();
        hold(
            stream::iter(frames).chain(stream::pending()).boxed(),
            Instant::now() + Duration::from_millis(50),
        )
        .await
    }

    fn reset() -> CallError {
        CallError::Unreachable { fileserver: "fs".into(), why: "reset".into() }
    }

    #[tokio::test]
    async fn a_short_response_is_buffered_until_it_ends() {
        assert!(buffer(&[8], Some(Err(reset()))).await.is_err());
        for sizes in [&[8, 8][..], &[]] {
            let buffered = buffer(sizes, Some(Ok(Frame::Exit(Ok(()))))).await;
            assert!(matches!(buffered, Ok(Buffered::Exited(head, Ok(()))) if head.len() == sizes.len()));
        }
    }

    #[tokio::test]
    async fn a_long_response_streams_once_the_buffer_is_full() {
        let buffered = buffer(&[HELD / 2; 3], Some(Err(reset()))).await;
        assert!(matches!(buffered, Ok(Buffered::Streaming(head, _)) if head.len() == 2));
    }

    #[tokio::test]
    async fn a_slow_response_streams_and_a_silent_one_times_out() {
        assert!(matches!(buffer(&[1], None).await, Ok(Buffered::Streaming(..))));
        assert!(matches!(buffer(&[], None).await, Ok(Buffered::NoOutput)));
    }
}
