//! Time and size limits for request bodies.

use axum::body::Body;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use std::io;
use std::time::Duration;
use tokio::time::Instant;
use tokio::time::error::Elapsed;
use trued_model::ByteSize;

/// A streamed request body.
pub type ByteStream = BoxStream<'static, io::Result<Bytes>>;

/// How much of a rejected request is drained.
const MAX_DRAIN_SIZE: ByteSize = ByteSize::mib(256);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Initial time allowed for a buffered body.
const INITIAL_TIMEOUT: Duration = Duration::from_secs(20);
/// Extra time allowed per received byte. Corresponds to a minimum rate of 64 kbit/s.
const TIME_PER_BYTE: Duration = Duration::from_micros(125);
/// Idle timeout for a buffered body.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long [`with_recheck`] relies on the last check. Most bodies have arrived by then.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Deadline for a body that is buffered before processing. An idle timeout is not enough: a client
/// that trickles bytes could hold a request slot indefinitely, and a few hundred could hold all of
/// them.
#[derive(Debug, Clone, Copy)]
pub struct BodyDeadline(Instant);

impl Default for BodyDeadline {
    fn default() -> Self {
        Self::new(INITIAL_TIMEOUT)
    }
}

impl BodyDeadline {
    /// Creates a deadline that starts at `initial` and extends as data arrives.
    pub fn new(initial: Duration) -> Self {
        Self(Instant::now() + initial)
    }

    /// Returns the next chunk, or `None` at the end of the body.
    pub async fn next<S, E>(&mut self, chunks: &mut S) -> Result<Option<Result<Bytes, E>>, Elapsed>
    where
        S: Stream<Item = Result<Bytes, E>> + Unpin,
    {
        let until = self.0.min(Instant::now() + IDLE_TIMEOUT);
        let next = tokio::time::timeout_at(until, chunks.next()).await?;
        if let Some(Ok(chunk)) = &next {
            self.0 += TIME_PER_BYTE.saturating_mul(u32::try_from(chunk.len()).unwrap_or(u32::MAX));
        }
        Ok(next)
    }
}

/// Converts a request body whose rate the listener limits. An upload that is too slow fails with
/// [`io::ErrorKind::TimedOut`]. The stream ends after any error.
pub fn into_stream(body: Body) -> ByteStream {
    futures::stream::try_unfold(body.into_data_stream(), |mut chunks| async move {
        match chunks.next().await.transpose() {
            Ok(chunk) => Ok(chunk.map(|chunk| (chunk, chunks))),
            Err(error) => Err(into_io_error(error)),
        }
    })
    .fuse()
    .boxed()
}

/// Unwraps an I/O error instead of wrapping it again, which would hide its kind.
fn into_io_error(error: axum::Error) -> io::Error {
    match error.into_inner().downcast::<io::Error>() {
        Ok(error) => *error,
        Err(other) => io::Error::other(other),
    }
}

/// Wraps a stream so that it fails after being idle for `timeout`. The stream ends after any error.
pub fn with_idle_timeout<S, E>(chunks: S, timeout: Duration) -> ByteStream
where
    S: Stream<Item = Result<Bytes, E>> + Send + 'static,
    E: Into<Box<dyn std::error::Error + Send + Sync>> + 'static,
{
    futures::stream::unfold(Some(chunks.boxed()), move |open| async move {
        let mut chunks = open?;
        match tokio::time::timeout(timeout, chunks.next()).await {
            Ok(None) => None,
            Ok(Some(Ok(chunk))) => Some((Ok(chunk), Some(chunks))),
            Ok(Some(Err(error))) => Some((Err(io::Error::other(error)), None)),
            Err(_) => {
                let message = format!("the client sent nothing for {} s", timeout.as_secs());
                Some((Err(io::Error::new(io::ErrorKind::TimedOut, message)), None))
            }
        }
    })
    // Fused, because a caller that drains the body may poll it after its end.
    .fuse()
    .boxed()
}

/// Wraps a body whose sender has just been authorized. Each chunk, and the end, is passed on only
/// if that authorization or a call of `check` succeeded within the last second. The stream ends
/// after any error.
pub fn with_recheck<F>(body: ByteStream, check: impl Fn() -> F + Send + 'static) -> ByteStream
where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    let state = (body, check, Instant::now());
    futures::stream::try_unfold(state, |(mut body, check, mut checked_at)| async move {
        let chunk = body.next().await.transpose()?;
        if checked_at.elapsed() >= RECHECK_INTERVAL {
            check().await?;
            checked_at = Instant::now();
        }
        Ok(chunk.map(|chunk| (chunk, (body, check, checked_at))))
    })
    .fuse()
    .boxed()
}

/// Discards a body, up to a size and time limit. A client may not read the error response until it
/// has sent its whole request.
pub async fn drain(body: ByteStream) {
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, discard(body, MAX_DRAIN_SIZE.as_u64())).await;
}

/// Discards a body up to `limit` (0 means unlimited) or the size limit of [`drain`], whichever is
/// larger. Git reads no response until it has sent everything, so no time limit applies here. The
/// body must have its own.
pub async fn drain_up_to(body: ByteStream, limit: ByteSize) {
    let max_bytes = limit.nonzero().map_or(u64::MAX, |limit| limit.max(MAX_DRAIN_SIZE).as_u64());
    discard(body, max_bytes).await;
}

async fn discard(mut body: ByteStream, max_bytes: u64) {
    let mut remaining = max_bytes;
    while let Some(Ok(chunk)) = body.next().await {
        remaining = remaining.saturating_sub(chunk.len() as u64);
        if remaining == 0 {
            break;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::stream;

    #[tokio::test]
    async fn idle_timeout_ends_body_with_error() {
        let first = stream::iter([Ok::<_, io::Error>(Bytes::from("PACK"))]);
        let stalled = first.chain(stream::pending());
        let received: Vec<_> =
            with_idle_timeout(stalled, Duration::from_millis(20)).collect().await;
        assert_eq!(received.len(), 2);
        assert_eq!(received[0].as_ref().unwrap(), "PACK");
        assert_eq!(received[1].as_ref().unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn deadline_extends_with_received_bytes() {
        let bytes = |size: usize| {
            let chunk = Bytes::from(vec![0; size]);
            let chunks = stream::unfold((), move |()| {
                let chunk = chunk.clone();
                async move {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                    Some((Ok::<_, io::Error>(chunk), ()))
                }
            });
            chunks.boxed()
        };
        let mut trickle = bytes(1);
        let mut deadline = BodyDeadline::new(Duration::from_millis(50));
        while deadline.next(&mut trickle).await.is_ok() {}
        let mut bulk = bytes(100_000);
        let mut deadline = BodyDeadline::new(Duration::from_millis(50));
        for _ in 0..20 {
            assert!(deadline.next(&mut bulk).await.unwrap().is_some());
        }
    }

    #[tokio::test]
    async fn drain_is_bounded() {
        drain(stream::iter([Ok(Bytes::from("PACK")), Err(io::Error::other("gone"))]).boxed()).await;
        let piece = Bytes::from(vec![0; 1 << 20]);
        drain(stream::repeat_with(move || Ok(piece.clone())).boxed()).await;
    }
}
