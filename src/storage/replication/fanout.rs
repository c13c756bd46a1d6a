//! Copies one stream to several replicas through bounded buffers.
//!
//! The slowest active replica sets the rate. A replica that stalls is dropped if a quorum remains
//! without it. Its request is aborted, so its agent never mistakes a partial pack for a complete
//! one. Only a few chunks are buffered per replica.

use bytes::{Bytes, BytesMut};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use std::io;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_model::ByteSize;
use trued_model::id::FileserverId;
use trued_model::wire::push::{HUNG_DISK_TIMEOUT, LIMIT_EXCEEDED};
use trued_runtime::body::{ByteStream, drain_up_to};

/// Maximum size of a forwarded chunk.
const CHUNK_SIZE: usize = 64 * 1024;
/// Chunks buffered per replica.
const BUFFERED_CHUNKS: usize = 8;
/// Maximum size of a pack that travels inside the request that begins a push.
const MAX_INLINE_PACK: ByteSize = ByteSize::kib(64);
/// How long to wait for the end of a pack that may be that small.
const READ_AHEAD_TIMEOUT: Duration = Duration::from_millis(200);

/// Returns the bytes that the requests with an inline pack need: for each replica, the pack in
/// base64 and its TLS records.
pub(super) const fn memory_for_inline(pack_size: usize, replicas: usize) -> usize {
    (1 + 3 * replicas) * pack_size
}

/// Returns the bytes that a fan-out buffers. Replicas share the chunks, including those that wait
/// in the HTTP client, but each connection has its own TLS buffers.
pub(super) const fn memory_for(replicas: usize) -> usize {
    (2 * BUFFERED_CHUNKS + 2 * replicas) * CHUNK_SIZE
}

/// The sending side of one replica's stream.
pub(super) struct ReplicaSink {
    id: FileserverId,
    sender: Option<mpsc::Sender<io::Result<Bytes>>>,
    abort_token: CancellationToken,
    /// Whether the replica has not yet accepted the current chunk.
    is_behind: bool,
}

/// Why the fan-out stopped early.
#[derive(Debug, thiserror::Error)]
pub(super) enum FanoutError {
    #[error("the push was interrupted")]
    Interrupted(#[source] io::Error),
    #[error("{LIMIT_EXCEEDED}the pack is larger than push.max_pack_size ({} bytes)", .0.as_u64())]
    TooLarge(ByteSize),
    /// All replicas stopped receiving.
    #[error("no replica is accepting the pack")]
    NoReceivers,
}

/// Creates a replica's sink and the stream that it feeds.
pub(super) fn replica_sink(id: FileserverId) -> (ReplicaSink, ByteStream) {
    let (sender, receiver) = mpsc::channel(BUFFERED_CHUNKS);
    let abort_token = CancellationToken::new();
    let sink = ReplicaSink {
        id,
        sender: Some(sender),
        abort_token: abort_token.clone(),
        is_behind: false,
    };
    let stream = futures::stream::unfold(Some((receiver, abort_token)), |open| async move {
        let (mut receiver, abort_token) = open?;
        let piece = tokio::select! {
            biased;
            // End the stream after this error.
            () = abort_token.cancelled() => return Some((Err(aborted_error()), None)),
            piece = receiver.recv() => piece?,
        };
        Some((piece, Some((receiver, abort_token))))
    });
    (sink, stream.boxed())
}

/// Returns the error that tells a reader that the pack is incomplete.
fn aborted_error() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, "upload aborted")
}

/// Returns the whole pack, if it is small and arrives promptly, and the unread stream. Otherwise
/// the stream is unchanged, so [`fan_out`] finds an error, an excess over `max_size` or no data.
pub(super) async fn read_ahead(
    mut body: ByteStream,
    max_size: ByteSize,
) -> (Option<Bytes>, ByteStream) {
    let limit = max_size.nonzero().map_or(MAX_INLINE_PACK, |size| size.min(MAX_INLINE_PACK));
    let deadline = Instant::now() + READ_AHEAD_TIMEOUT;
    let mut start = BytesMut::new();
    let next = loop {
        match tokio::time::timeout_at(deadline, body.next()).await {
            Ok(Some(Ok(chunk))) if ByteSize::from_usize(start.len() + chunk.len()) <= limit => {
                start.extend_from_slice(&chunk);
            }
            Ok(None) => {
                let pack = (!start.is_empty()).then(|| start.freeze());
                return (pack, futures::stream::empty().boxed());
            }
            Ok(next) => break next,
            Err(_) => break None,
        }
    };
    let read = std::iter::once(Ok(start.freeze())).chain(next);
    (None, futures::stream::iter(read).chain(body).boxed())
}

/// Copies a stream to all sinks and returns its size. The sinks are closed on success and
/// aborted on failure. `needed` is the write quorum. A `max_size` of zero means no limit.
pub(super) async fn fan_out(
    mut body: ByteStream,
    mut sinks: Vec<ReplicaSink>,
    needed: usize,
    stall_timeout: Duration,
    max_size: ByteSize,
) -> Result<ByteSize, FanoutError> {
    let mut size = ByteSize::ZERO;
    while let Some(chunk) = body.next().await {
        let mut chunk = match chunk {
            Ok(chunk) => chunk,
            Err(error) => {
                sinks.iter_mut().for_each(ReplicaSink::abort);
                return Err(FanoutError::Interrupted(error));
            }
        };
        size += ByteSize::from_usize(chunk.len());
        if max_size.nonzero().is_some_and(|limit| size > limit) {
            sinks.iter_mut().for_each(ReplicaSink::abort);
            drain_up_to(body, max_size).await;
            return Err(FanoutError::TooLarge(max_size));
        }

        while !chunk.is_empty() {
            let piece = chunk.split_to(chunk.len().min(CHUNK_SIZE));
            send_to_all(&mut sinks, &piece, needed, stall_timeout).await;
        }
        if sinks.iter().all(|sink| sink.sender.is_none()) {
            drain_up_to(body, max_size).await;
            return Err(FanoutError::NoReceivers);
        }
    }
    Ok(size)
}

/// Sends one chunk. Drops the sinks that accept it `stall_timeout` later than a quorum.
async fn send_to_all(
    sinks: &mut [ReplicaSink],
    piece: &Bytes,
    needed: usize,
    stall_timeout: Duration,
) {
    let mut sends: FuturesUnordered<_> =
        sinks.iter_mut().map(|sink| sink.send(piece.clone())).collect();
    let quorum = async {
        let mut accepted = 0;
        while accepted < needed
            && let Some(has_accepted) = sends.next().await
        {
            accepted += usize::from(has_accepted);
        }
    };
    // A send that either timeout interrupts leaves its sink marked as behind.
    let _ = tokio::time::timeout(HUNG_DISK_TIMEOUT, quorum).await;
    let _ = tokio::time::timeout(stall_timeout, sends.count()).await;

    for sink in sinks.iter_mut().filter(|sink| sink.is_behind && sink.sender.is_some()) {
        tracing::warn!(fileserver.id = %sink.id, "replica stalled; dropping it from the upload");
        sink.abort();
    }
}

impl ReplicaSink {
    /// Returns a token that is cancelled when the sink is aborted. Cancelling it aborts the sink.
    pub(super) fn abort_token(&self) -> CancellationToken {
        self.abort_token.clone()
    }

    /// Returns whether the replica accepted the chunk.
    async fn send(&mut self, piece: Bytes) -> bool {
        let Some(sender) = &self.sender else { return false };
        self.is_behind = true;
        let sent = self.abort_token.run_until_cancelled(sender.send(Ok(piece))).await;
        self.is_behind = false;
        if !matches!(sent, Some(Ok(()))) {
            // The replica's request has ended and reports its own error.
            self.sender = None;
        }
        self.sender.is_some()
    }

    fn abort(&mut self) {
        self.abort_token.cancel();
        self.sender = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn body(chunks: Vec<io::Result<Bytes>>) -> ByteStream {
        futures::stream::iter(chunks).boxed()
    }

    fn chunk(size: usize) -> Bytes {
        Bytes::from(vec![7; size])
    }

    #[tokio::test(start_paused = true)]
    async fn reads_ahead_only_a_small_and_complete_pack() {
        let pieces = |sizes: &[usize]| body(sizes.iter().map(|size| Ok(chunk(*size))).collect());
        let late = futures::stream::once(async {
            tokio::time::sleep(2 * READ_AHEAD_TIMEOUT).await;
            Ok(chunk(1))
        });
        for (stream, max_size, whole_size, unread_size) in [
            (pieces(&[65_535, 1]), 0, Some(65_536), 0),
            (pieces(&[65_535, 2, 3]), 0, None, 65_540),
            (pieces(&[10, 10]), 15, None, 20),
            (pieces(&[]), 0, None, 0),
            (pieces(&[10]).chain(late).boxed(), 0, None, 11),
        ] {
            let (whole, unread) = read_ahead(stream, ByteSize::new(max_size)).await;
            assert_eq!(whole, whole_size.map(chunk));
            let unread: Vec<Bytes> = unread.map(Result::unwrap).collect().await;
            assert_eq!(unread.concat().len(), unread_size);
        }

        let broken = body(vec![Ok(chunk(10)), Err(io::Error::other("gone"))]);
        let (whole, unread) = read_ahead(broken, ByteSize::ZERO).await;
        assert_eq!(whole, None);
        assert!(unread.collect::<Vec<_>>().await[1].is_err());
    }

    #[tokio::test]
    async fn every_sink_receives_every_byte() {
        let (first_sink, first_receiver) = replica_sink(FileserverId(1));
        let (second_sink, second_receiver) = replica_sink(FileserverId(2));
        let sums = async |stream: ByteStream| {
            stream.map(|piece| piece.unwrap().len()).collect::<Vec<_>>().await
        };
        let result = fan_out(
            body(vec![Ok(chunk(200_000)), Ok(chunk(1))]),
            vec![first_sink, second_sink],
            2,
            Duration::from_secs(5),
            ByteSize::ZERO,
        );
        let (result, first, second) =
            tokio::join!(result, sums(first_receiver), sums(second_receiver));
        assert_eq!(result.unwrap().as_u64(), 200_001);
        assert_eq!(first.iter().sum::<usize>(), 200_001);
        assert_eq!(first.iter().max(), Some(&CHUNK_SIZE));
        assert_eq!(first, second);
    }

    #[tokio::test]
    async fn drops_stalled_sink_and_continues() {
        let (stuck, _receiver) = replica_sink(FileserverId(1));
        let abort_token = stuck.abort_token();
        let (healthy, healthy_receiver) = replica_sink(FileserverId(2));
        let chunks = (0..BUFFERED_CHUNKS + 3).map(|_| Ok(chunk(10))).collect();
        let all = healthy_receiver.map(|piece| piece.unwrap().len()).collect::<Vec<_>>();
        let result = fan_out(
            body(chunks),
            vec![stuck, healthy],
            1,
            Duration::from_millis(50),
            ByteSize::ZERO,
        );
        let (result, all) = tokio::join!(result, all);
        assert_eq!(result.unwrap().as_u64(), 110);
        assert_eq!(all.len(), BUFFERED_CHUNKS + 3);
        assert!(abort_token.is_cancelled(), "the stalled replica's request must be cancelled");
    }

    #[tokio::test(start_paused = true)]
    async fn waits_for_a_stalled_sink_that_the_quorum_needs_until_its_call_fails() {
        let (slow, slow_receiver) = replica_sink(FileserverId(1));
        let (frozen, _receiver) = replica_sink(FileserverId(2));
        let abort_token = frozen.abort_token();
        let chunks = (0..BUFFERED_CHUNKS + 3).map(|_| Ok(chunk(10))).collect();
        let received = async {
            tokio::time::sleep(Duration::from_mins(1)).await;
            abort_token.cancel();
            slow_receiver.map(Result::unwrap).count().await
        };
        let result =
            fan_out(body(chunks), vec![slow, frozen], 2, Duration::from_secs(1), ByteSize::ZERO);
        let (result, received) = tokio::join!(result, received);
        assert_eq!(result.unwrap().as_u64(), 110);
        assert_eq!(received, BUFFERED_CHUNKS + 3);
    }

    #[tokio::test]
    async fn failed_or_oversized_stream_aborts_sinks() {
        for (chunks, max_size) in [
            (vec![Ok(chunk(10)), Err(io::Error::other("gone"))], 0),
            (vec![Ok(chunk(10)), Ok(chunk(10))], 15),
        ] {
            let (first, stream) = replica_sink(FileserverId(1));
            let (result, received) = tokio::join!(
                fan_out(
                    body(chunks),
                    vec![first],
                    1,
                    Duration::from_secs(5),
                    ByteSize::new(max_size)
                ),
                stream.collect::<Vec<_>>()
            );
            assert!(result.is_err());
            assert!(received.last().unwrap().is_err(), "{received:?}");
        }
    }

    #[tokio::test]
    async fn fails_when_no_receiver_remains() {
        let (first, stream) = replica_sink(FileserverId(1));
        drop(stream);
        let result = fan_out(
            body(vec![Ok(chunk(1))]),
            vec![first],
            1,
            Duration::from_secs(5),
            ByteSize::ZERO,
        )
        .await;
        assert!(matches!(result, Err(FanoutError::NoReceivers)));
    }
}
