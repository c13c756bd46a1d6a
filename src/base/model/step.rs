//! The repair steps, and one table of their properties. The planner plans each step in `plan`, and
//! the worker runs it in `steps`.

use crate::finding::DESIRED_REPLICAS;
use crate::goal::SubjectKind;
use crate::keyword_enum;

keyword_enum!(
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
        /// Remove a repository, which can be undeleted until it is purged.
        RemoveRepository = "remove-repository",
        /// Send one event about the finding to the webhooks that match its goal.
        Notify = "notify",
        /// Run an operator-supplied program.
        Exec = "exec",
    }
);

/// From this priority on, a check follows up a suspected fault and is no longer optional.
const DUE_PRIORITY: i32 = 500;

impl Step {
    pub const fn properties(self) -> StepProperties {
        use Scheduling::{Background, Check, Maintenance, Preemptible, Uninterrupted};
        use StepProperties as Row;

        match self {
            Self::Resync => Row { transfers_data: true, ..Row::for_replica(Uninterrupted) },
            Self::Replicate => Row {
                transfers_data: true,
                creates_replica: true,
                ..Row::for_repository(Uninterrupted)
            },
            Self::Move => Row {
                transfers_data: true,
                creates_replica: true,
                ..Row::for_replica(Uninterrupted)
            },
            Self::MoveRemoved => Row {
                transfers_data: true,
                is_destructive: true,
                outlives_repository: true,
                ..Row::for_replica(Uninterrupted)
            },
            Self::Verify => Row::for_replica(Check),
            Self::Scrub | Self::Repack => Row::for_replica(Maintenance),
            Self::PurgeUnreachable => Row { is_destructive: true, ..Row::for_replica(Preemptible) },
            Self::Resume => Row::for_replica(Uninterrupted),
            Self::Remove => Row { is_destructive: true, ..Row::for_replica(Uninterrupted) },
            Self::Purge => Row {
                is_destructive: true,
                outlives_repository: true,
                ..Row::for_replica(Uninterrupted)
            },
            Self::RecoverPush | Self::PullMirror => Row::for_repository(Uninterrupted),
            Self::SetReplication => Row {
                required_column: Some(DESIRED_REPLICAS),
                ..Row::for_repository(Uninterrupted)
            },
            Self::BackUp | Self::ReconcileLfs => {
                Row { outlives_repository: true, ..Row::for_repository(Background) }
            }
            Self::VerifyBackup => {
                Row { outlives_repository: true, ..Row::for_repository(Maintenance) }
            }
            Self::ExpireBackups => Row {
                is_destructive: true,
                outlives_repository: true,
                ..Row::for_repository(Background)
            },
            Self::ScrubLfs => Row::for_repository(Maintenance),
            Self::RemoveRepository => {
                Row { is_destructive: true, ..Row::for_repository(Uninterrupted) }
            }
            Self::Notify => Row::new(None, Uninterrupted),
            Self::Exec => Row { runs_program: true, ..Row::new(None, Uninterrupted) },
        }
    }

    /// Whether the step restores data or availability after a fault, or records the fault for one
    /// that does.
    pub const fn heals(self) -> bool {
        matches!(
            self,
            Self::Resync
                | Self::Replicate
                | Self::Verify
                | Self::Resume
                | Self::RecoverPush
                | Self::ReconcileLfs
        )
    }

    /// Whether the step deletes data, or can lead to that: by a lower factor or through a program.
    pub const fn may_delete(self) -> bool {
        let properties = self.properties();
        properties.is_destructive || properties.runs_program || matches!(self, Self::SetReplication)
    }

    /// Returns whether the step is optional work at this priority. Optional work gives way to all
    /// other work, which is *due*.
    pub const fn is_optional(self, priority: i32) -> bool {
        matches!(self.properties().scheduling, Scheduling::Check | Scheduling::Maintenance)
            && priority < DUE_PRIORITY
    }
}

/// What goals, the planner, the queue and the worker need to know about a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools, reason = "independent columns of a table")]
pub struct StepProperties {
    /// The kind of subject that the step requires, or `None` if it accepts any.
    pub subject: Option<SubjectKind>,
    pub scheduling: Scheduling,
    /// The column that a goal must return to use the step, besides its subject.
    pub required_column: Option<&'static str>,
    /// Copies from a source to its destination. Those bytes count as used before they arrive.
    pub transfers_data: bool,
    /// Inserts a replica row in state `creating`, which is deleted on failure.
    pub creates_replica: bool,
    /// Removes data, so it runs only after a recheck has confirmed its finding.
    pub is_destructive: bool,
    /// Also runs after its repository was removed or purged.
    pub outlives_repository: bool,
    /// Runs an operator's program, which only some workers allow. A program reports no progress,
    /// enforces its own deadline, and may outlive its attempt for a moment.
    pub runs_program: bool,
}

impl StepProperties {
    const fn new(subject: Option<SubjectKind>, scheduling: Scheduling) -> Self {
        Self {
            subject,
            scheduling,
            required_column: None,
            transfers_data: false,
            creates_replica: false,
            is_destructive: false,
            outlives_repository: false,
            runs_program: false,
        }
    }

    const fn for_replica(scheduling: Scheduling) -> Self {
        Self::new(Some(SubjectKind::Replica), scheduling)
    }

    const fn for_repository(scheduling: Scheduling) -> Self {
        Self::new(Some(SubjectKind::Repository), scheduling)
    }
}

/// How a step gives way to other work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scheduling {
    /// Is never cancelled for another finding.
    Uninterrupted,
    /// May be cancelled for a more urgent finding.
    Preemptible,
    /// Preemptible, and [optional](Step::is_optional) at a low priority.
    Check,
    /// Not urgent, and may take hours, so such steps never occupy all of a worker's slots. They
    /// must be preemptible, because a queued attempt already reserves its repository.
    Background,
    /// Background work that only checks or tidies, so that it can be interrupted at any point and
    /// nothing waits for its result. It is optional at a low priority.
    Maintenance,
}

impl Scheduling {
    pub const fn is_preemptible(self) -> bool {
        !matches!(self, Self::Uninterrupted)
    }

    /// Includes maintenance.
    pub const fn is_background(self) -> bool {
        matches!(self, Self::Background | Self::Maintenance)
    }

    pub const fn is_maintenance(self) -> bool {
        matches!(self, Self::Maintenance)
    }
}
