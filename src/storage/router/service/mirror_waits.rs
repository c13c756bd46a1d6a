//! Lets the clients that wait for one mirror or one name share their queries.

use tokio::time::{Instant, timeout};
use trued_model::Timestamp;
use trued_model::id::RepositoryId;
use trued_model::mirror::PullState;
use trued_runtime::fair_share::FairSemaphore;

use crate::queries::QUERY_TIMEOUT;
use crate::turns::Turns;

/// Relays that one router runs at once, so that a burst of clones cannot all go to the forge.
const MAX_RELAYS: usize = 16;
const MAX_WAITING_RELAYS: usize = 1_000;

/// What the clients of one router share while they wait.
#[derive(Debug)]
pub(crate) struct MirrorWaits {
    pub(super) pulls: Turns<RepositoryId, Watch>,
    /// When the database was last asked for the answer.
    pub(super) names: Turns<String, Option<Instant>>,
    pub(super) relays: FairSemaphore,
}

#[derive(Debug, Default)]
pub(super) struct Watch {
    /// With the start of the query.
    pub(super) state: Option<(Instant, PullState)>,
    /// When this router last requested a pull.
    pub(super) requested_at: Option<Timestamp>,
    /// When a query last failed or timed out.
    failed_at: Option<Instant>,
}

impl Default for MirrorWaits {
    fn default() -> Self {
        Self {
            pulls: Turns::default(),
            names: Turns::default(),
            relays: FairSemaphore::new("relays to the upstream", MAX_RELAYS, MAX_WAITING_RELAYS),
        }
    }
}

impl Watch {
    /// Returns `None` if the query fails or times out, or if another one has at `since` or later.
    ///
    /// Readers take turns. The time in their queue says nothing about the database, so only the
    /// query is timed. They share a failure, or each would wait for a timeout of its own.
    pub(super) async fn query<T, E>(
        &mut self,
        since: Instant,
        query: impl Future<Output = Result<T, E>>,
    ) -> Option<T> {
        if self.failed_at.is_some_and(|at| at >= since) {
            return None;
        }
        let answer = timeout(QUERY_TIMEOUT, query).await.ok().and_then(Result::ok);
        if answer.is_none() {
            self.failed_at = Some(Instant::now());
        }
        answer
    }

    /// Whether a request of this router will cause a pull that starts late enough.
    pub(super) fn covers(&self, needed: Timestamp, state: &PullState) -> bool {
        self.requested_at.is_some_and(|at| {
            at >= needed && state.pulled_at < Some(at) && at <= state.now + QUERY_TIMEOUT
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::{pending, ready};
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn queued_readers_share_one_timeout_and_later_ones_ask_again() {
        let mut watch = Watch::default();
        let arrived = Instant::now();
        for _ in 0..3 {
            assert_eq!(watch.query(arrived, pending::<Result<(), ()>>()).await, None);
        }
        assert_eq!(arrived.elapsed(), QUERY_TIMEOUT);

        tokio::time::advance(Duration::from_millis(1)).await;
        let arrived = Instant::now();
        tokio::time::advance(QUERY_TIMEOUT * 2).await;
        assert_eq!(watch.query(arrived, ready(Ok::<_, ()>(1))).await, Some(1));
    }
}
