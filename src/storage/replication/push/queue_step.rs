//! What a batch tells a waiting push: that its wait is over, or what must happen first.

use super::DATABASE_DOWN_MESSAGE;
use super::commit::CommitOutcome;
use super::policy::{RefResults, SymrefTargets};
use super::snapshot::{PushSnapshot, write_lock_message};
use std::sync::Arc;
use std::time::Duration;
use trued_db::DatabaseError;
use trued_db::serving::pushes::{BlockingPush, WriteLock};
use trued_model::refusal::{Refusal, RefusalKind};
use trued_runtime::telemetry::with_causes;

/// How a push left the queue.
#[derive(Debug, Clone)]
pub(super) enum QueueOutcome {
    /// The push was opened and has ended.
    Finished(CommitOutcome, RefResults),
    /// Nothing to change: every command was rejected or is a no-op.
    NoChange(RefResults),
    /// The push was never opened.
    Refused(Refusal),
}

/// The result of offering a push to a batch.
#[derive(Debug, Clone)]
pub(super) enum QueueStep {
    /// The wait is over.
    Done(QueueOutcome),
    /// The pre-receive hook must first check these symbolic ref targets.
    SymrefTargets(SymrefTargets),
    /// The objects must first be staged on replicas that have caught up.
    NewReplicas(Arc<PushSnapshot>),
    /// A repair holds the write barrier.
    Paused,
    /// Try again.
    WaitFor(Awaited),
    /// An earlier push is still open.
    Blocked(BlockingPush),
    /// The batch failed its vote, got no memory or has a repeated write. Try again alone.
    RetryAlone,
}

impl QueueStep {
    pub(super) const fn behind_other_pushes() -> Self {
        Self::WaitFor(Awaited::OtherPushes)
    }

    pub(super) const fn refused(refusal: Refusal) -> Self {
        Self::Done(QueueOutcome::Refused(refusal))
    }

    pub(super) fn removed() -> Self {
        Self::refused(Refusal::removed())
    }

    pub(super) fn locked(lock: &WriteLock) -> Self {
        Self::refused(Refusal::unavailable(write_lock_message(lock)))
    }
}

impl From<DatabaseError> for QueueOutcome {
    fn from(error: DatabaseError) -> Self {
        tracing::warn!(error = with_causes(&error), "cannot open push");
        let outage = || Refusal::unavailable(DATABASE_DOWN_MESSAGE);
        Self::Refused(error.encoding_refusal().unwrap_or_else(outage))
    }
}

impl From<DatabaseError> for QueueStep {
    fn from(error: DatabaseError) -> Self {
        Self::Done(error.into())
    }
}

/// What a push or an advertisement waits for.
#[derive(Debug, Clone)]
pub(super) enum Awaited {
    OtherPushes,
    /// An open push whose router is alive.
    PreviousPush,
    /// Contains a noun phrase that completes the message "waited 30 s for …".
    Other(String),
}

impl Awaited {
    /// Ends the wait. Behind healthy pushes, it was too long because of load, and nothing failed.
    pub(super) fn timed_out(&self, waited: Duration) -> Refusal {
        let (kind, awaited) = match self {
            Self::OtherPushes => (RefusalKind::Overloaded, "other pushes to this repository"),
            Self::PreviousPush => (RefusalKind::Overloaded, "the previous push"),
            Self::Other(awaited) => (RefusalKind::Unavailable, awaited.as_str()),
        };
        Refusal::new(kind, format!("waited {} s for {awaited}: try again", waited.as_secs()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::request_counts::RequestOutcome;

    #[test]
    fn timeout_behind_healthy_pushes_is_no_failure() {
        let outcome = |awaited: Awaited| awaited.timed_out(Duration::ZERO).outcome();
        assert_eq!(outcome(Awaited::OtherPushes), RequestOutcome::Overloaded);
        assert_eq!(outcome(Awaited::PreviousPush), RequestOutcome::Overloaded);
        assert_eq!(outcome(Awaited::Other("a repair".to_owned())), RequestOutcome::Unavailable);
    }
}
