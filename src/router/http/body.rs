//! The response body of a read: the buffered start followed by the streamed remainder, with
//! metrics.
//!
//! If the stream fails, the connection is aborted instead of ending the body, so git reports that
//! the remote end hung up.

use trued_model::wire::read::FailureKind;
use crate::reads::{StartedRead, Remainder, ResponseStream};
use trued_runtime::telemetry::metrics::router::RouterMetrics;
use axum::body::Body;
use bytes::Bytes;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;

/// Time for git's error message to reach the client before the connection is aborted, which
/// discards unsent data.
const ABORT_DELAY: Duration = Duration::from_millis(200);

/// Holds a read's concurrency permit and records its outcome exactly once.
#[derive(Debug)]
pub struct ReadGuard {
    metrics: Arc<RouterMetrics>,
    ended: bool,
    _permit: OwnedSemaphorePermit,
}

impl ReadGuard {
    /// Counts the read as running.
    #[must_use]
    pub fn new(metrics: Arc<RouterMetrics>, permit: OwnedSemaphorePermit) -> Self {
        metrics.running(1);
        Self { metrics, ended: false, _permit: permit }
    }

    /// Records the outcome and ends the read.
    pub fn end(mut self, outcome: &'static str) {
        self.record(outcome);
    }

    fn record(&mut self, outcome: &'static str) {
        if !self.ended {
            self.ended = true;
            self.metrics.read(outcome);
        }
    }
}

impl Drop for ReadGuard {
    fn drop(&mut self) {
        // If no outcome was recorded, the client disconnected.
        self.record("abandoned");
        self.metrics.running(-1);
    }
}

/// Builds the response body of a started read.
pub fn response_body(started: StartedRead, mut guard: ReadGuard) -> Body {
    let StartedRead { head, rest, .. } = started;
    let outcome = match rest {
        Remainder::Complete => "served",
        Remainder::Failed(FailureKind::Transfer | FailureKind::Interrupted) => "broken",
        Remainder::Failed(_) => "refused",
        Remainder::Streaming(rest) => {
            let streaming = StreamingBody { head: head.into_iter(), rest: Some(rest), guard };
            return Body::from_stream(futures::stream::unfold(streaming, StreamingBody::next));
        }
    };
    let buffered: Vec<u8> = head.concat();
    guard.metrics.bytes(buffered.len());
    guard.record(outcome);
    Body::from(buffered)
}

struct StreamingBody {
    head: std::vec::IntoIter<Bytes>,
    rest: Option<Box<ResponseStream>>,
    guard: ReadGuard,
}

impl StreamingBody {
    async fn next(mut self) -> Option<(io::Result<Bytes>, Self)> {
        if let Some(block) = self.head.next() {
            self.guard.metrics.bytes(block.len());
            return Some((Ok(block), self));
        }
        let mut rest = self.rest.take()?;
        match rest.next_block().await {
            Ok(Some(block)) => {
                self.guard.metrics.bytes(block.len());
                self.rest = Some(rest);
                Some((Ok(block), self))
            }
            Ok(None) => {
                self.guard.record("served");
                None
            }
            Err(error) => {
                tracing::warn!(%error, "read failed after the response started");
                self.guard.record("broken");
                tokio::time::sleep(ABORT_DELAY).await;
                Some((Err(error), self))
            }
        }
    }
}
