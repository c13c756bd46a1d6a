//! The time limit of a wait for earlier pushes.
//!
//! `push.queue_timeout` limits the wait behind many pushes, or behind one whose router is gone. It
//! restarts whenever the open push renews its lease, because that push is only slow.

use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout_at};
use trued_db::serving::pushes::{self, BlockingPush};
use trued_model::id::RepositoryId;
use trued_model::wire::push::HUNG_DISK_TIMEOUT;
use trued_runtime::telemetry::with_causes;

use super::PushCoordinator;

/// Checks of the open push per lease. Its owner renews the lease after every third check.
const CHECKS_PER_LEASE: u32 = 9;

/// The deadline of one waiting push or advertisement.
pub(super) struct QueueDeadline<'a> {
    coordinator: &'a PushCoordinator,
    id: RepositoryId,
    started: Instant,
    until: Instant,
    next_check: Instant,
    /// The open push at the last check.
    ahead: Option<BlockingPush>,
}

impl<'a> QueueDeadline<'a> {
    pub(super) fn new(coordinator: &'a PushCoordinator, id: RepositoryId) -> Self {
        let started = Instant::now();
        Self {
            coordinator,
            id,
            started,
            until: started + coordinator.settings.queue_timeout,
            next_check: started + coordinator.settings.lease / CHECKS_PER_LEASE,
            ahead: None,
        }
    }

    /// Returns the time since the wait began.
    pub(super) fn waited(&self) -> Duration {
        self.started.elapsed()
    }

    /// Adds time that does not count as waiting.
    pub(super) fn extend(&mut self, time: Duration) {
        self.until += time;
    }

    /// Restarts the timeout after a slow push, unless the wait has become too long.
    pub(super) fn restart(&mut self) {
        if self.waited() < HUNG_DISK_TIMEOUT {
            self.until = self.until.max(Instant::now() + self.coordinator.settings.queue_timeout);
        }
    }

    /// Returns whether the wait must end. Cancel safe.
    pub(super) async fn has_passed(&mut self) -> bool {
        if Instant::now() >= self.next_check {
            self.next_check = Instant::now() + self.coordinator.settings.lease / CHECKS_PER_LEASE;
            let query = pushes::blockers(&self.coordinator.database, self.id);
            match timeout_at(self.until, query).await {
                Ok(Ok(blockers)) => {
                    let earlier = std::mem::replace(&mut self.ahead, blockers.open_push);
                    if let (Some(old), Some(new)) = (&earlier, &self.ahead)
                        && is_renewal(old, new)
                    {
                        self.restart();
                    }
                }
                Ok(Err(error)) => {
                    tracing::debug!(
                        error = with_causes(&error),
                        "cannot check whether the open push renewed its lease"
                    );
                }
                // The deadline passed during the query.
                Err(_) => {}
            }
        }
        Instant::now() >= self.until
    }

    /// Completes when the wait must end. Cancel safe.
    pub(super) async fn passed(&mut self) {
        while !self.has_passed().await {
            sleep_until(self.until.min(self.next_check)).await;
        }
    }
}

/// A takeover also extends the lease, but it is no evidence that the push will end.
fn is_renewal(old: &BlockingPush, new: &BlockingPush) -> bool {
    new.id == old.id
        && new.epoch == old.epoch
        && new.left_ms > old.left_ms
        && new.undecided.is_none()
}
