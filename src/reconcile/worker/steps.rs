//! Repair steps. Each performs one safe action through agents and records the result. It must be
//! safe to interrupt and to repeat.

use crate::outcome::StepOutcome;
use context::ReplicaContext;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use trued_model::step::Step;
use trued_model::wire::RpcErrorCode;

// One module for each step.
mod back_up;
mod exec;
mod expire_backups;
mod lost_record;
mod move_removed;
mod move_replica;
mod notify;
mod pull_mirror;
mod purge;
mod purge_unreachable;
mod reconcile_lfs;
mod recover_push;
mod remove;
mod remove_repository;
mod repack;
mod replicate;
mod restore;
mod resume;
mod resync;
mod resync_request;
mod scrub;
mod scrub_lfs;
mod set_replication;
mod verify;
mod verify_backup;

// What the steps are built from.
mod backup;
mod catch_up;
mod compare;
mod context;
mod lfs;
mod lfs_copies;
mod progress;
mod redundancy;

pub(super) use context::StepContext;
pub use exec::ProgramRunner;

/// The result of a step. `Err` carries an outcome that ended the step early.
pub(super) type StepResult = Result<StepOutcome, StepOutcome>;

/// Runs the attempt's step. Each future is boxed, so that an attempt holds only its own.
pub(super) fn run(step: StepContext<'_>) -> BoxFuture<'_, StepResult> {
    match step.attempt.assignment.step {
        Step::Resync => resync::run(step).boxed(),
        Step::Replicate => replicate::run(step).boxed(),
        Step::Restore => restore::run(step).boxed(),
        Step::Move => move_replica::run(step).boxed(),
        Step::MoveRemoved => move_removed::run(step).boxed(),
        Step::Verify => verify::run(step).boxed(),
        Step::Scrub => scrub::run(step).boxed(),
        Step::Repack => repack::run(step).boxed(),
        Step::PurgeUnreachable => purge_unreachable::run(step).boxed(),
        Step::Resume => resume::run(step).boxed(),
        Step::Remove => remove::run(step).boxed(),
        Step::Purge => purge::run(step).boxed(),
        Step::RecoverPush => recover_push::run(step).boxed(),
        Step::SetReplication => set_replication::run(step).boxed(),
        Step::BackUp => back_up::run(step).boxed(),
        Step::VerifyBackup => verify_backup::run(step).boxed(),
        Step::ExpireBackups => expire_backups::run(step).boxed(),
        Step::ReconcileLfs => reconcile_lfs::run(step).boxed(),
        Step::ScrubLfs => scrub_lfs::run(step).boxed(),
        Step::PullMirror => pull_mirror::run(step).boxed(),
        Step::RemoveRepository => remove_repository::run(step).boxed(),
        Step::Notify => notify::run(step).boxed(),
        Step::Exec => exec::run(step).boxed(),
    }
}

const fn is_corrupt_or_missing(code: RpcErrorCode) -> bool {
    matches!(code, RpcErrorCode::Corrupt | RpcErrorCode::NotFound)
}
