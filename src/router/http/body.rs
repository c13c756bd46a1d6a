//! The body of a read: what was held back, then what follows, block by block, counted to its end.
//!
//! A stream that breaks ends the connection instead of the body: git then says that the other end hung up.

use crate::model::wire::read::FailureKind;
use crate::router::reads::{Begun, Remainder, ResponseStream};
use crate::telemetry::metrics::router::RouterMetrics;
use axum::body::Body;
use bytes::Bytes;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;

/// Time for git's error message to reach the client before the connection is aborted, which discards unsent data.
const ABORT_DELAY: Duration = Duration::from_millis(200);

/// A read that is counted once, and holds its place among those that run.
#[derive(Debug)]
pub struct Counted {
    metrics: Arc<RouterMetrics>,
    ended: bool,
    _permit: OwnedSemaphorePermit,
}

impl Counted {
    /// It runs.
    #[must_use]
    pub fn new(metrics: Arc<RouterMetrics>, permit: OwnedSemaphorePermit) -> Self {
        metrics.running(1);
        Self { metrics, ended: false, _permit: permit }
    }

    /// It ended like this.
    pub fn end(mut self, outcome: &'static str) {
        self.note(outcome);
    }

    fn note(&mut self, outcome: &'static str) {
        if !self.ended {
            self.ended = true;
            self.metrics.read(outcome);
        }
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        // Whoever reads it went away, or it would have been ended.
        self.note("abandoned");
        self.metrics.running(-1);
    }
}

/// The body of a read that began.
pub fn of(begun: Begun, mut counted: Counted) -> Body {
    let Begun { head, rest, .. } = begun;
    let outcome = match rest {
        Remainder::Complete => "served",
        Remainder::Failed(FailureKind::Transfer | FailureKind::Interrupted) => "broken",
        Remainder::Failed(_) => "refused",
        Remainder::Streaming(rest) => {
            let passing = Passing { head: head.into_iter(), rest: Some(rest), counted };
            return Body::from_stream(futures::stream::unfold(passing, Passing::next));
        }
    };
    let whole: Vec<u8> = head.concat();
    counted.metrics.bytes(whole.len());
    counted.note(outcome);
    Body::from(whole)
}

struct Passing {
    head: std::vec::IntoIter<Bytes>,
    rest: Option<Box<ResponseStream>>,
    counted: Counted,
}

impl Passing {
    async fn next(mut self) -> Option<(io::Result<Bytes>, Self)> {
        if let Some(block) = self.head.next() {
            self.counted.metrics.bytes(block.len());
            return Some((Ok(block), self));
        }
        let mut rest = self.rest.take()?;
        match rest.next_block().await {
            Ok(Some(block)) => {
                self.counted.metrics.bytes(block.len());
                self.rest = Some(rest);
                Some((Ok(block), self))
            }
            Ok(None) => {
                self.counted.note("served");
                None
            }
            Err(error) => {
                tracing::warn!(%error, "read failed after the response started");
                self.counted.note("broken");
                tokio::time::sleep(ABORT_DELAY).await;
                Some((Err(error), self))
            }
        }
    }
}
