//! Attempts and their state machine. An attempt is one numbered execution of a plan.
//!
//! ```text
//! queued ─▶ running ─▶ succeeded     the step completed; the goal may still be unmet
//!    │         ├─────▶ failed        may be retried after backoff
//!    │         ├─────▶ cancelled     by an operator, preempted, or it has to wait
//!    │         └─────▶ lost          the lease expired; the outcome is unknown
//!    └───────────────▶ stale         the finding or the plan no longer applies
//! ```

use super::finding::{DESIRED_REPLICAS, PriorityClass, Subject};
use super::goal::SubjectKind;
use super::id::{AttemptId, FileserverId, FindingId, RepositoryId};
use super::{DurationMs, Timestamp};
use crate::words;
use serde::{Deserialize, Serialize};

words!(
    /// State of an attempt.
    AttemptState, "attempt state" {
        /// Admitted but not yet claimed.
        Queued = "queued",
        /// Claimed by a worker under a lease.
        Running = "running",
        /// The step completed.
        Succeeded = "succeeded",
        /// The step failed and may be retried.
        Failed = "failed",
        /// Cancelled by an operator, preempted, or unable to proceed yet. Not a failure.
        Cancelled = "cancelled",
        /// The lease expired.
        Lost = "lost",
        /// The work was no longer needed.
        Stale = "stale",
    }
);

words!(
    /// An event that changes the state of an attempt.
    AttemptEvent, "attempt event" {
        /// A worker claimed the attempt.
        Claim = "claim",
        /// The worker returned the unfinished attempt to the queue during shutdown.
        Requeue = "requeue",
        /// The step completed.
        Succeed = "succeed",
        /// The step failed.
        Fail = "fail",
        /// The attempt was cancelled.
        Cancel = "cancel",
        /// The lease expired.
        ExpireLease = "expire-lease",
        /// The finding or the plan no longer applies.
        MarkStale = "mark-stale",
    }
);

impl AttemptState {
    /// Returns whether the state is terminal.
    #[must_use]
    pub const fn is_final(self) -> bool {
        !matches!(self, Self::Queued | Self::Running)
    }

    /// Returns the state after `event`, or `None` if the transition is invalid.
    #[must_use]
    pub const fn transition(self, event: AttemptEvent) -> Option<Self> {
        Some(match (self, event) {
            (Self::Queued, AttemptEvent::Claim) => Self::Running,
            (Self::Running, AttemptEvent::Requeue) => Self::Queued,
            (Self::Running, AttemptEvent::Succeed) => Self::Succeeded,
            (Self::Running, AttemptEvent::Fail) => Self::Failed,
            (Self::Queued | Self::Running, AttemptEvent::Cancel) => Self::Cancelled,
            (Self::Running, AttemptEvent::ExpireLease) => Self::Lost,
            (Self::Queued | Self::Running, AttemptEvent::MarkStale) => Self::Stale,
            _ => return None,
        })
    }
}

words!(
    /// The single safe action that a repair performs. Later versions may add steps, so a worker
    /// leaves attempts with an unknown step in the queue.
    Step, "step" {
        /// Update an existing replica to the authoritative refs, including their objects.
        Resync = "resync",
        /// Create an additional replica.
        Replicate = "replicate",
        /// Create an additional replica, then mark the finding's replica as leaving.
        Move = "move",
        /// Move a replica of a removed repository off its fileserver.
        MoveRemoved = "move-removed",
        /// Compare a replica's database record with its on-disk state.
        Verify = "verify",
        /// Check every object of a replica.
        Scrub = "scrub",
        /// Repack a replica and rebuild the indexes that speed up reads.
        Repack = "repack",
        /// Delete a repository's unreachable objects and leftover copies from a fileserver.
        PurgeUnreachable = "purge-unreachable",
        /// Finish or roll back an abandoned copy or removal.
        Resume = "resume",
        /// Quarantine a provably surplus replica. Never deletes data.
        Remove = "remove",
        /// Delete a quarantined or orphaned replica.
        Purge = "purge",
        /// Recover an in-doubt push whose router is gone.
        RecoverPush = "recover-push",
        /// Set a repository's replication factor to the value that the goal returns.
        SetReplication = "set-replication",
        /// Add the repository's current state to its backup.
        BackUp = "back-up",
        /// Check a repository's backup by restoring it to a temporary directory.
        VerifyBackup = "verify-backup",
        /// Delete a repository's expired backup chains.
        ExpireBackups = "expire-backups",
        /// Compare a repository's LFS objects with the database, restore damaged ones from the
        /// backup, and delete the copies of purged ones.
        ReconcileLfs = "reconcile-lfs",
        /// Check the content of a repository's LFS objects.
        ScrubLfs = "scrub-lfs",
        /// Update a mirror from its upstream.
        PullMirror = "pull-mirror",
        /// Run an operator-supplied program.
        Exec = "exec",
    }
);

/// From this priority on, a check follows up a suspected fault and is no longer optional.
const DUE_PRIORITY: i32 = 500;

impl Step {
    /// Returns the column that a goal must return to use this step, besides its subject.
    #[must_use]
    pub const fn required_column(self) -> Option<&'static str> {
        match self {
            Self::SetReplication => Some(DESIRED_REPLICAS),
            _ => None,
        }
    }

    /// Returns whether the step transfers data to its destination. Those bytes count as used before
    /// they arrive.
    #[must_use]
    pub const fn transfers_data(self) -> bool {
        match self {
            Self::Resync | Self::Replicate | Self::Move | Self::MoveRemoved => true,
            Self::Verify
            | Self::Scrub
            | Self::Repack
            | Self::PurgeUnreachable
            | Self::Resume
            | Self::Remove
            | Self::Purge
            | Self::RecoverPush
            | Self::SetReplication
            | Self::BackUp
            | Self::VerifyBackup
            | Self::ExpireBackups
            | Self::ReconcileLfs
            | Self::ScrubLfs
            | Self::PullMirror
            | Self::Exec => false,
        }
    }

    /// Returns whether the step is non-urgent and may take hours. Such steps never occupy all of a
    /// worker's slots. Only preemptible steps qualify, because a queued attempt already reserves
    /// its repository.
    #[must_use]
    pub const fn is_background(self) -> bool {
        matches!(
            self,
            Self::Scrub
                | Self::Repack
                | Self::BackUp
                | Self::VerifyBackup
                | Self::ExpireBackups
                | Self::ReconcileLfs
                | Self::ScrubLfs
        )
    }

    /// Returns whether the step is a background step that only checks or tidies, so that it can be
    /// interrupted at any point and nothing waits for its result.
    #[must_use]
    pub const fn is_maintenance(self) -> bool {
        matches!(self, Self::Scrub | Self::ScrubLfs | Self::Repack | Self::VerifyBackup)
    }

    /// Returns whether the step is optional work at this priority. Optional work gives way to all
    /// other work, which is *due*.
    #[must_use]
    pub const fn is_optional(self, priority: i32) -> bool {
        (self.is_maintenance() || matches!(self, Self::Verify)) && priority < DUE_PRIORITY
    }

    /// Returns whether the step acts on a repository as a whole, so its plan names no fileserver.
    #[must_use]
    pub const fn is_repository_wide(self) -> bool {
        matches!(
            self,
            Self::RecoverPush
                | Self::BackUp
                | Self::VerifyBackup
                | Self::ExpireBackups
                | Self::ReconcileLfs
                | Self::ScrubLfs
                | Self::PullMirror
        )
    }

    /// Returns whether the step also runs after its repository was removed or purged.
    #[must_use]
    pub const fn outlives_repository(self) -> bool {
        matches!(
            self,
            Self::MoveRemoved
                | Self::Purge
                | Self::BackUp
                | Self::ReconcileLfs
                | Self::VerifyBackup
                | Self::ExpireBackups
        )
    }

    /// Returns whether the step inserts a replica row in state `creating`, which is deleted on
    /// failure.
    #[must_use]
    pub const fn creates_replica(self) -> bool {
        matches!(self, Self::Replicate | Self::Move)
    }
}

/// The properties of a repair that a goal is validated against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RepairSignature {
    /// The kind of subject that the repair applies to.
    pub subject: SubjectKind,
    /// The step that the repair performs.
    pub step: Step,
}

/// A planned change of a repository's replication factor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FactorChange {
    /// The factor at planning time. The change applies only if the repository still has it.
    pub from: u32,
    /// The factor that the goal returned.
    pub to: u32,
}

impl FactorChange {
    /// Returns whether the change lowers the factor, which makes replicas surplus.
    #[must_use]
    pub const fn lowers(self) -> bool {
        self.to < self.from
    }
}

/// A fully specified repair for one finding.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The action to perform.
    pub step: Step,
    /// The target repository. Only an operator-supplied program may have none.
    pub repository_id: Option<RepositoryId>,
    /// The fileserver to copy from.
    pub source_id: Option<FileserverId>,
    /// The fileserver to modify or inspect. Only an operator-supplied program may have none.
    pub destination_id: Option<FileserverId>,
    /// Expected transfer size in bytes.
    pub bytes: i64,
    /// Maximum time without progress, in milliseconds. Also the base of the overall deadline.
    pub deadline_ms: DurationMs,
    /// Bandwidth limit of one copy. 0 means unlimited.
    pub bytes_per_second: i64,
    /// Whether the attempt takes the repository's write lock.
    pub write_lock: bool,
    /// Path of the quarantined replica, relative to the agent's root. `None` selects the replica at
    /// its normal path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// The change that a `set-replication` step makes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub factor_change: Option<FactorChange>,
}

impl Plan {
    /// Returns whether the plan removes data or leads to its removal. Such a plan requires positive
    /// confirmation that its finding still applies.
    #[must_use]
    pub fn is_destructive(&self) -> bool {
        matches!(
            self.step,
            Step::Remove
                | Step::MoveRemoved
                | Step::PurgeUnreachable
                | Step::Purge
                | Step::ExpireBackups
        ) || self.factor_change.is_some_and(FactorChange::lowers)
    }
}

/// A queued or running attempt.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Attempt {
    /// Attempt ID.
    pub id: AttemptId,
    /// The finding being repaired.
    pub finding_id: FindingId,
    /// The finding's goal.
    pub goal: String,
    /// The finding's subject.
    pub subject: Subject,
    /// Repair name.
    pub repair: String,
    /// Attempt number within the finding, starting at 1.
    pub number: i32,
    /// Queued or running.
    pub state: AttemptState,
    /// The priority class from which the attempt was admitted.
    pub priority_class: PriorityClass,
    /// Higher values run first.
    pub priority: i32,
    /// The plan to execute.
    pub plan: Plan,
    /// The repair epoch assigned at claim time, or 0 while queued.
    pub epoch: i64,
    /// The worker that holds the lease.
    pub worker: Option<String>,
    /// Lease expiry by the database clock.
    pub lease_until: Option<Timestamp>,
    /// Admission time.
    pub queued_at: Timestamp,
    /// Claim time.
    pub started_at: Option<Timestamp>,
    /// The worker's latest progress message.
    pub progress: Option<String>,
}

impl Attempt {
    /// Returns whether the attempt is [optional work](Step::is_optional).
    #[must_use]
    pub const fn is_optional(&self) -> bool {
        self.plan.step.is_optional(self.priority)
    }
}

/// The outcome of an attempt.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AttemptOutcome {
    /// The event that ended the attempt.
    pub event: AttemptEvent,
    /// Human-readable result, including git's output if any.
    pub message: String,
    /// Bytes transferred.
    pub bytes: i64,
    /// The fileserver that caused the failure, if known. A failure at the source triggers
    /// verification of the source.
    pub blame: Option<FileserverId>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn final_states_have_no_transitions() {
        for state in AttemptState::ALL.iter().filter(|state| state.is_final()) {
            for event in AttemptEvent::ALL {
                assert_eq!(
                    state.transition(*event),
                    None,
                    "{state} must not transition on {event}"
                );
            }
        }
    }

    #[test]
    fn claim_requires_queued_and_expiry_requires_running() {
        assert_eq!(
            AttemptState::Queued.transition(AttemptEvent::Claim),
            Some(AttemptState::Running)
        );
        assert_eq!(AttemptState::Running.transition(AttemptEvent::Claim), None);
        assert_eq!(AttemptState::Queued.transition(AttemptEvent::ExpireLease), None);
    }
}
