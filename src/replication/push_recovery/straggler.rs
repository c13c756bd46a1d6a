//! Waits for all responses, with a limited wait for stragglers once there are enough.

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Tracks the deadline for stragglers.
pub(super) struct StragglerWait {
    started: Instant,
    min_wait: Duration,
    until: Option<Instant>,
}

impl StragglerWait {
    /// Starts the timer. Once there are enough responses, stragglers get as much time again as has
    /// elapsed, but no less than the given minimum.
    pub(super) fn new(min_wait: Duration) -> Self {
        Self { started: Instant::now(), min_wait, until: None }
    }

    /// Returns the next response, or `None` if all have arrived or the deadline has passed.
    /// `enough` is whether the earlier responses suffice.
    pub(super) async fn next<F: Future>(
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
