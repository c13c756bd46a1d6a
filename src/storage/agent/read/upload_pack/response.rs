//! Serves one client from a spool: paces the output, logs the result and encodes the body.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, stream};
use trued_model::ByteSize;
use trued_model::traffic::OperationOutcome;
use trued_model::wire::read::{FailureKind, Frame, GitFailure, ROUTER_CLOSES_AFTER};
use trued_runtime::body::ByteStream;

use super::sent_pack::SentPack;
use super::{ROUTER_SEND_TIMEOUT, ReadGuard, evicted};
use crate::replica::fetch_cache::{SpoolItem, SpoolReader};
use crate::replica::pins::PackPin;
use crate::traffic::operation_log::PendingOperation;

/// Interval between keepalives. Well below a router's timeout for one try.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);
/// Limits the wait for the first output to a minute, because a disk can block for ever.
const MAX_KEEPALIVES: u32 = 120;

/// One response and everything that it holds.
pub(super) struct ReadResponse {
    pub(super) reader: SpoolReader,
    /// Absent for repairs, which no purge interrupts.
    pub(super) pin: Option<PackPin>,
    pub(super) pack: Option<SentPack>,
    /// Charges a number of bytes and returns the pause before sending them.
    pub(super) pacer: Option<Box<dyn Fn(ByteSize) -> Duration + Send + Sync>>,
    pub(super) log: Option<Arc<PendingOperation>>,
    pub(super) bytes_sent: usize,
    pub(super) _guard: ReadGuard,
}

impl ReadResponse {
    /// Returns the frames up to and including the exit.
    pub(super) fn into_frames(self) -> impl Stream<Item = Frame> + Send {
        stream::unfold(Some(self), |response| async move {
            let mut response = response?;
            let frame = response.next().await;
            let rest = matches!(frame, Frame::Data(_)).then_some(response);
            Some((frame, rest))
        })
    }

    async fn next(&mut self) -> Frame {
        let mut item = self.reader.next().await;
        if self.pin.as_ref().is_some_and(|pin| pin.eviction().is_cancelled()) {
            item = SpoolItem::Exit(Err(evicted()));
        }
        if let Some(pack) = self.pack.as_mut().filter(|_| !self.reader.is_checked())
            && let Err(failure) = pack.observe(&item).await
        {
            item = SpoolItem::Exit(Err(failure));
        }
        match item {
            SpoolItem::Notice(packet) => Frame::Data(packet),
            SpoolItem::Data(block) => {
                self.bytes_sent = self.bytes_sent.saturating_add(block.len());
                if let Some(pacer) = &self.pacer {
                    let pause = pacer(ByteSize::from_usize(block.len()));
                    if !pause.is_zero() {
                        tokio::time::sleep(pause).await;
                    }
                }
                Frame::Data(block)
            }
            SpoolItem::Exit(result) => {
                let outcome = match result.as_ref().map_err(|failure| failure.kind) {
                    Ok(()) => OperationOutcome::Ok,
                    Err(FailureKind::Overloaded) => OperationOutcome::Shed,
                    Err(_) => OperationOutcome::Failed,
                };
                if let Some(log) = &self.log {
                    log.update(|record| record.outcome = outcome);
                }
                Frame::Exit(result)
            }
        }
    }
}

impl Drop for ReadResponse {
    fn drop(&mut self) {
        if let Some(pack) = self.pack.take().filter(|_| !self.reader.is_checked()) {
            pack.finish();
        }
        let Some(log) = &self.log else { return };
        let waited = self.reader.time_queued();
        log.update(|record| {
            record.queued |= !waited.is_zero();
            record.wait_ms = waited.into();
            record.bytes = ByteSize::from_usize(self.bytes_sent);
        });
    }
}

/// Adds empty frames to each pause, so that a router can tell slow from dead.
pub(super) fn with_keepalives(frames: BoxStream<'static, Frame>) -> impl Stream<Item = Frame> {
    stream::unfold((frames, MAX_KEEPALIVES), |(mut frames, remaining)| async move {
        if remaining == 0 {
            return Some((frames.next().await?, (frames, MAX_KEEPALIVES)));
        }
        match tokio::time::timeout(KEEPALIVE_INTERVAL, frames.next()).await {
            Ok(frame) => Some((frame?, (frames, MAX_KEEPALIVES))),
            Err(_) => Some((Frame::Data(Bytes::new()), (frames, remaining - 1))),
        }
    })
}

/// Sends `prefix` just before the first output. Any earlier, it would end the router's failover.
pub(super) fn with_prefix(
    prefix: &'static [u8],
    frames: BoxStream<'static, Frame>,
) -> impl Stream<Item = Frame> {
    let mut prefix = Some(Frame::Data(Bytes::from_static(prefix)));
    frames.flat_map(move |frame| {
        let is_output = matches!(&frame, Frame::Data(block) if !block.is_empty());
        stream::iter(prefix.take_if(|_| is_output).into_iter().chain([frame]))
    })
}

/// Encodes frames for a router. After a long response, the body stays open until the router closes
/// the connection; see [`ROUTER_CLOSES_AFTER`].
pub(super) fn framed_body(frames: impl Stream<Item = Frame> + Send + 'static) -> ByteStream {
    let frames = stream::unfold((frames.boxed(), 0_usize), |(mut frames, sent)| async move {
        let Some(frame) = frames.next().await else {
            if sent > ROUTER_CLOSES_AFTER {
                tokio::time::sleep(ROUTER_SEND_TIMEOUT).await;
            }
            return None;
        };
        let size = if let Frame::Data(data) = &frame { data.len() } else { 0 };
        Some((frame, (frames, sent.saturating_add(size))))
    });
    frames.flat_map(|frame| stream::iter(frame.encode().map(Ok))).boxed()
}

/// Builds a body that ends cleanly only if git succeeded or the output ends with a rejection. An
/// abort discards unsent data, so the client would not see the reason.
pub(super) fn plain_body(frames: impl Stream<Item = Frame> + Send + 'static) -> Body {
    Body::from_stream(stream::try_unfold(frames.boxed(), |mut frames| async move {
        match frames.next().await {
            Some(Frame::Data(data)) => Ok(Some((data, frames))),
            Some(Frame::Exit(
                Ok(())
                | Err(GitFailure { kind: FailureKind::Rejected | FailureKind::Overloaded, .. }),
            )) => Ok(None),
            Some(Frame::Exit(Err(failure))) => Err(io::Error::other(failure.reason)),
            None => Err(io::Error::other("the read was aborted")),
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn keepalives_fill_each_pause_and_precede_the_prefix() {
        let slow = stream::iter(["a", "b"]).then(|text| async move {
            tokio::time::sleep(KEEPALIVE_INTERVAL * 5 / 2).await;
            Frame::Data(text.into())
        });
        let frames = with_prefix(b"header", with_keepalives(slow.boxed()).boxed());
        let expected = ["", "", "header", "a", "", "", "b"].map(|text| Frame::Data(text.into()));
        assert_eq!(frames.collect::<Vec<_>>().await, expected);
    }

    #[tokio::test]
    async fn plain_response_ends_cleanly_only_after_git_exits() {
        let killed = GitFailure { kind: FailureKind::Interrupted, reason: "killed".into() };
        for (exit, clean) in [(Some(Ok(())), true), (Some(Err(killed)), false), (None, false)] {
            let frames = std::iter::once(Frame::Data("PACK".into())).chain(exit.map(Frame::Exit));
            assert_eq!(
                axum::body::to_bytes(plain_body(stream::iter(frames)), 100).await.is_ok(),
                clean
            );
        }
    }
}
