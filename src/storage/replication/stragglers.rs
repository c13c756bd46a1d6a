//! Limits the wait for the replicas that a quorum does not need.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

/// Tracks the deadline for stragglers.
pub(crate) struct StragglerWait {
    started: Instant,
    min_wait: Duration,
    until: Option<Instant>,
}

impl StragglerWait {
    /// Starts the timer. Once there are enough responses, stragglers get the elapsed time or
    /// `min_wait`, whichever is longer.
    pub(crate) fn new(min_wait: Duration) -> Self {
        Self { started: Instant::now(), min_wait, until: None }
    }

    /// Returns the next response, or `None` if all have arrived or the deadline has passed.
    /// `enough` is whether the earlier responses suffice.
    pub(crate) async fn next<F: Future>(
        &mut self,
        pending: &mut FuturesUnordered<F>,
        enough: bool,
    ) -> Option<F::Output> {
        if enough && self.until.is_none() {
            self.until = Some(Instant::now() + self.started.elapsed().max(self.min_wait));
        }
        match self.until {
            Some(until) => timeout_at(until, pending.next()).await.unwrap_or(None),
            None => pending.next().await,
        }
    }
}
