//! Enforces a minimum rate on request bodies.

use axum::body::Body;
use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep};

/// The minimum rate of a request body.
///
/// A body has an allowance of `max_pause`. Waiting for the client uses it up, and received bytes
/// refill it, but never beyond `max_pause`. Time during which the handler does not read is free.
#[derive(Debug, Clone, Copy)]
pub struct UploadLimit {
    /// The longest pause. Git sends nothing while it compresses a large object.
    pub max_pause: Duration,
    /// The minimum sustained rate.
    pub bytes_per_second: u32,
}

impl Default for UploadLimit {
    fn default() -> Self {
        Self { max_pause: Duration::from_mins(1), bytes_per_second: 1_024 }
    }
}

impl UploadLimit {
    /// Makes a body fail with [`io::ErrorKind::TimedOut`] when its allowance is used up.
    pub fn apply(self, body: Body) -> Body {
        if body.is_end_stream() {
            return body;
        }
        let timer = Box::pin(tokio::time::sleep(self.max_pause));
        Body::new(LimitedBody {
            body,
            limit: self,
            allowance: self.max_pause,
            timer,
            waiting: false,
        })
    }

    fn error(self) -> io::Error {
        let message = format!(
            "the upload was slower than the minimum of {} bytes per second, or paused for {} s",
            self.bytes_per_second,
            self.max_pause.as_secs()
        );
        io::Error::new(io::ErrorKind::TimedOut, message)
    }
}

struct LimitedBody {
    body: Body,
    limit: UploadLimit,
    /// The allowance at the start of the current or next wait.
    allowance: Duration,
    /// While `waiting`, expires when the allowance is used up.
    timer: Pin<Box<Sleep>>,
    waiting: bool,
}

impl HttpBody for LimitedBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let this = self.get_mut();
        let Poll::Ready(next) = Pin::new(&mut this.body).poll_frame(cx) else {
            if !this.waiting {
                this.waiting = true;
                this.timer.as_mut().reset(Instant::now() + this.allowance);
            }
            ready!(this.timer.as_mut().poll(cx));
            // End the body, so that a caller that keeps reading cannot resume the upload.
            this.body = Body::empty();
            return Poll::Ready(Some(Err(this.limit.error())));
        };

        if this.waiting {
            this.waiting = false;
            this.allowance = this.timer.deadline().saturating_duration_since(Instant::now());
        }
        if let Some(Ok(frame)) = &next {
            let bytes = frame.data_ref().map_or(0, Bytes::len);
            let earned = Duration::from_secs(bytes as u64) / this.limit.bytes_per_second.max(1);
            this.allowance = (this.allowance + earned).min(this.limit.max_pause);
        }
        Poll::Ready(next.map(|frame| frame.map_err(io::Error::other)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::body::into_stream;
    use futures::{StreamExt as _, stream};
    use tokio::time::sleep;

    /// Uploads chunks, given as seconds of delay and size, to a handler that spends `processing`
    /// seconds on each. Returns the seconds after which the upload was cut off.
    async fn cut_off_after(chunks: Vec<(u64, usize)>, processing: u64) -> Option<u64> {
        let start = Instant::now();
        let chunks = stream::iter(chunks).then(|(delay, size)| async move {
            sleep(Duration::from_secs(delay)).await;
            Ok::<_, io::Error>(vec![0_u8; size])
        });
        let mut body = into_stream(UploadLimit::default().apply(Body::from_stream(chunks)));
        while let Some(chunk) = body.next().await {
            if let Err(error) = chunk {
                assert_eq!(error.kind(), io::ErrorKind::TimedOut);
                assert!(error.to_string().contains("minimum of 1024 bytes per second"), "{error}");
                assert!(body.next().await.is_none());
                return Some(start.elapsed().as_secs());
            }
            sleep(Duration::from_secs(processing)).await;
        }
        None
    }

    #[tokio::test(start_paused = true)]
    async fn trickle_is_cut_off_even_after_a_fast_start() {
        let chunks = [vec![(0, 1 << 20)], vec![(16, 1); 100]].concat();
        assert_eq!(cut_off_after(chunks, 0).await, Some(60));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_links_and_pauses_are_allowed() {
        assert_eq!(cut_off_after(vec![(1, 1_100); 600], 0).await, None);
        assert_eq!(cut_off_after(vec![(55, 65_536); 10], 0).await, None);
        assert_eq!(cut_off_after(vec![(65, 65_536)], 0).await, Some(60));
    }

    #[tokio::test(start_paused = true)]
    async fn backpressure_is_not_charged_to_the_client() {
        assert_eq!(cut_off_after(vec![(1, 1); 10], 600).await, None);
    }
}
