//! An attempt's handle on its repository's write barrier.
//!
//! Steps first run optimistically. Only when a push invalidates their work do they raise the
//! barrier, so attempts on idle repositories cost no extra SQL.

use crate::outcome::StepOutcome;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;
use trued_db::Database;
use trued_db::serving::pushes::{self, barrier};
use trued_model::id::RepositoryId;
use trued_model::{Millis, Timestamp};
use trued_runtime::telemetry::with_causes;

/// Interval between checks for the open push to close.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The barrier of one attempt. If the worker dies, the barrier expires on its own.
#[derive(Default)]
pub(super) struct WriteBarrier {
    lease: Mutex<Option<BarrierLease>>,
    was_needed: AtomicBool,
}

#[derive(Clone, Copy)]
struct BarrierLease {
    repository: RepositoryId,
    until: Timestamp,
    raised_at: Instant,
}

impl WriteBarrier {
    /// Raises the barrier and waits for the open push to close. Returns whether the repository is
    /// now quiescent. An expired barrier is not raised again until it has been released, which
    /// bounds the delay that a retry loop can impose on pushes.
    ///
    /// # Errors
    /// Returns a wait if a push is in doubt or outlasts the barrier. No repair can record its
    /// result then, and neither retries nor the write lock would help.
    pub(super) async fn raise(
        &self,
        db: &Database,
        repository: RepositoryId,
        epoch: i64,
    ) -> Result<bool, StepOutcome> {
        self.was_needed.store(true, Ordering::Relaxed);
        let mut slot = self.lease.lock().await;
        if slot.is_none() {
            let until = barrier::raise(db, repository, epoch).await?;
            *slot =
                until.map(|until| BarrierLease { repository, until, raised_at: Instant::now() });
        }

        let is_raised = || slot.is_some_and(|lease| lease.raised_at.elapsed() < barrier::LIFETIME);
        if !is_raised() {
            return Ok(false);
        }

        let reason = loop {
            match pushes::blockers(db, repository).await?.open_push {
                None => return Ok(is_raised()),
                Some(push) if push.left_ms < Millis::ZERO || push.undecided.is_some() => {
                    break "an in-doubt push must be recovered first";
                }
                Some(_) if !is_raised() => break "a push is still in progress",
                Some(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        };
        Err(StepOutcome::Unavailable(reason.to_owned()))
    }

    /// Returns whether a push has interfered with the attempt, even if the barrier was released.
    pub(super) fn was_needed(&self) -> bool {
        self.was_needed.load(Ordering::Relaxed)
    }

    pub(super) fn is_released(&self) -> bool {
        self.lease.try_lock().is_ok_and(|lease| lease.is_none())
    }

    /// Lets pushes continue. Does nothing if the barrier is not raised.
    pub(super) async fn release(&self, db: &Database) {
        let Some(lease) = self.lease.lock().await.take() else { return };
        if let Err(error) = barrier::release(db, lease.repository, lease.until).await {
            tracing::warn!(
                error = with_causes(&error),
                "cannot release the write barrier; pushes wait until it expires"
            );
        }
    }
}
