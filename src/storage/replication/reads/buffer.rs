//! Buffers the start of each response, so that a read can still fail over to another replica.
//!
//! A short response is buffered completely, which hides a fileserver failure from the client. A
//! long one starts streaming after 64 KiB or one second. This adds a little latency to the first
//! byte in exchange for fewer client-visible errors.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use tokio::time::Instant;
use trued_model::wire::read::{Frame, GitFailure};
use trued_rpc::{CallError, Frames};

/// Maximum number of bytes to buffer. The clients of a shared fetch all buffer at the same time.
const MAX_BUFFERED_BYTES: usize = 64 << 10;
/// Maximum buffering time after the first data arrives.
const MAX_BUFFER_TIME: Duration = Duration::from_secs(1);
/// Maximum pause after a keepalive. An agent sends one at least every two seconds.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of a response when buffering ends.
pub(super) enum Buffered {
    /// Git exited: its whole output and its result.
    Exited(Vec<Bytes>, Result<(), GitFailure>),
    /// Git is still running: its output so far and the remaining frames.
    Streaming(Vec<Bytes>, Frames),
    /// Git produced no output before the deadline.
    NoOutput,
}

/// What a try does when a replica sends a keepalive: it is alive, but has no output yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeepalivePolicy {
    /// The try still ends at its deadline, because another replica may be faster.
    KeepDeadline,
    /// The try waits for as long as keepalives arrive.
    ExtendDeadline,
}

/// The start of a response.
pub(super) struct FirstFrame {
    /// `None` after a timeout.
    pub(super) frame: Option<Result<Frame, CallError>>,
    /// The time until the last keepalive, or zero if there was none.
    pub(super) alive_for: Duration,
}

/// Waits for the first frame that is not a keepalive. The client has then received nothing, so its
/// read can fail over however long it waited.
pub(super) async fn skip_keepalives(
    frames: &mut Frames,
    mut until: Instant,
    keepalive_policy: KeepalivePolicy,
) -> FirstFrame {
    let started = Instant::now();
    let mut alive_for = Duration::ZERO;
    loop {
        let frame = tokio::time::timeout_at(until, frames.next()).await.ok().flatten();
        if !matches!(&frame, Some(Ok(Frame::Data(block))) if block.is_empty()) {
            return FirstFrame { frame, alive_for };
        }
        alive_for = started.elapsed();
        if keepalive_policy == KeepalivePolicy::ExtendDeadline {
            until = until.max(Instant::now() + KEEPALIVE_TIMEOUT);
        }
    }
}

/// Buffers the start of a response. The first frame must arrive before `until`.
pub(super) async fn buffer_response(
    mut frames: Frames,
    mut until: Instant,
) -> Result<Buffered, CallError> {
    let mut head = Vec::new();
    let mut size = 0;
    while size < MAX_BUFFERED_BYTES {
        let Ok(Some(frame)) = tokio::time::timeout_at(until, frames.next()).await else { break };
        match frame? {
            Frame::Exit(result) => return Ok(Buffered::Exited(head, result)),
            Frame::Data(block) => {
                if head.is_empty() {
                    until = Instant::now() + MAX_BUFFER_TIME;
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
    async fn buffer(
        sizes: &[usize],
        last: Option<Result<Frame, CallError>>,
    ) -> Result<Buffered, CallError> {
        let frames: Vec<_> =
            sizes.iter().map(|size| Ok(Frame::Data(vec![1; *size].into()))).chain(last).collect();
        buffer_response(
            stream::iter(frames).chain(stream::pending()).boxed(),
            Instant::now() + Duration::from_millis(50),
        )
        .await
    }

    fn reset() -> CallError {
        CallError::Unreachable { fileserver: "fs".into(), reason: "reset".into() }
    }

    #[tokio::test]
    async fn a_short_response_is_buffered_until_it_ends() {
        assert!(buffer(&[8], Some(Err(reset()))).await.is_err());
        for sizes in [&[8, 8][..], &[]] {
            let buffered = buffer(sizes, Some(Ok(Frame::Exit(Ok(()))))).await;
            assert!(
                matches!(buffered, Ok(Buffered::Exited(head, Ok(()))) if head.len() == sizes.len())
            );
        }
    }

    #[tokio::test]
    async fn a_long_response_streams_once_the_buffer_is_full() {
        let buffered = buffer(&[MAX_BUFFERED_BYTES / 2; 3], Some(Err(reset()))).await;
        assert!(matches!(buffered, Ok(Buffered::Streaming(head, _)) if head.len() == 2));
    }

    #[tokio::test]
    async fn a_slow_response_streams_and_a_silent_one_times_out() {
        assert!(matches!(buffer(&[1], None).await, Ok(Buffered::Streaming(..))));
        assert!(matches!(buffer(&[], None).await, Ok(Buffered::NoOutput)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_failure_after_skipped_keepalives_can_still_fail_over() {
        let keepalives = stream::iter(0..20).then(|_| async {
            tokio::time::sleep(MAX_BUFFER_TIME / 2).await;
            Ok(Frame::Data(Bytes::new()))
        });
        let mut frames: Frames = keepalives.chain(stream::iter([Err(reset())])).boxed();
        let until = Instant::now() + MAX_BUFFER_TIME;
        let first = skip_keepalives(&mut frames, until, KeepalivePolicy::ExtendDeadline).await;
        assert!(first.alive_for >= MAX_BUFFER_TIME * 10);
        assert!(matches!(first.frame, Some(Err(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn keepalives_start_a_response_and_do_not_prolong_buffering() {
        let keepalives = stream::repeat(()).then(|()| async {
            tokio::time::sleep(MAX_BUFFER_TIME * 3 / 4).await;
            Ok(Frame::Data(Bytes::new()))
        });
        let buffered = buffer_response(keepalives.boxed(), Instant::now() + MAX_BUFFER_TIME).await;
        assert!(matches!(buffered, Ok(Buffered::Streaming(head, _)) if head.len() == 2));
    }
}
