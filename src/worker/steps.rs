//! Repair steps. Each step performs one safe action through agents and records the result.

use super::Worker;
use super::barrier::WriteBarrier;
use super::snapshot::{RepositorySnapshot, StepEndpoints};
use crate::completion::StepOutcome;
use std::time::Duration;
use trued_db::{prunes, repositories};
use trued_model::attempt::{Attempt, Step};
use trued_model::grant::Endpoint;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::wire::{ChecksumRequest, ChecksumResponse, OperationProgress};
use trued_rpc::{AgentClient, CallControl, CallError};

mod backup;
mod catch_up;
mod compare;
mod lfs;
mod mirror;
mod move_removed;
mod prune;
mod purge;
mod recover_push;
mod relocate;
mod remove;
mod repack;
mod replicate;
mod resume;
mod resync;
mod salvage;
mod scrub;
mod set_replication;
mod verify;

pub(super) use backup::{back_up, expire_backups, verify_backup};
pub(super) use lfs::{reconcile_lfs, scrub_lfs};
pub(super) use mirror::pull_mirror;
pub(super) use move_removed::move_removed;
pub(super) use purge::purge;
pub(super) use recover_push::recover_push;
pub(super) use set_replication::set_replication;

/// Interval between progress updates while waiting for a checksum.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The inputs of a step, other than the repository snapshot.
pub(super) struct StepContext<'a> {
    /// ID of the repository being repaired.
    pub(super) repository: RepositoryId,
    /// Provides the database, the agent client and the settings.
    pub(super) worker: &'a Worker,
    /// The claimed attempt.
    pub(super) attempt: &'a Attempt,
    /// Source and destination agents.
    pub(super) endpoints: &'a StepEndpoints,
    /// Cancellation, idle timeout and progress for long-running calls.
    pub(super) control: &'a CallControl,
    /// Delays pushes while a checksum is compared and recorded.
    pub(super) barrier: &'a WriteBarrier,
}

/// The result of a step. `Err` carries an outcome that ended the step early.
pub(super) type StepResult = Result<StepOutcome, StepOutcome>;

/// Runs the attempt's step.
pub(super) async fn run(ctx: &StepContext<'_>, snapshot: RepositorySnapshot) -> StepResult {
    if ctx.attempt.plan.step.transfers_data() {
        let (db, source) = (&ctx.worker.database, ctx.attempt.plan.source_id);
        prunes::inherit(db, ctx.repository, source, ctx.destination_id()).await?;
    }
    match ctx.attempt.plan.step {
        Step::Resync if ctx.endpoints.source.is_none() => salvage::salvage(ctx, snapshot).await,
        Step::Resync => resync::resync(ctx, snapshot).await,
        Step::Replicate => replicate::replicate(ctx, snapshot).await,
        Step::Move => relocate::move_replica(ctx, snapshot).await,
        Step::Verify => verify::verify(ctx, snapshot).await,
        Step::Scrub => scrub::scrub(ctx, snapshot).await,
        Step::Repack => repack::repack(ctx).await,
        Step::PurgeUnreachable => prune::prune(ctx, snapshot).await,
        Step::Resume => resume::resume(ctx, snapshot).await,
        Step::Remove => remove::remove(ctx, snapshot).await,
        Step::Purge => purge::purge(ctx.worker, ctx.attempt, ctx.control, ctx.barrier).await,
        Step::RecoverPush
        | Step::MoveRemoved
        | Step::SetReplication
        | Step::BackUp
        | Step::VerifyBackup
        | Step::ExpireBackups
        | Step::ReconcileLfs
        | Step::ScrubLfs
        | Step::PullMirror
        | Step::Exec => {
            Err(StepOutcome::Stale("the step does not apply to a single replica".into()))
        }
    }
}

impl StepContext<'_> {
    fn agents(&self) -> &AgentClient {
        &self.worker.agents
    }

    /// Loads a fresh snapshot. Returns `None` if the repository no longer exists.
    async fn load_snapshot(&self) -> trued_db::Result<Option<RepositorySnapshot>> {
        RepositorySnapshot::load(&self.worker.database, self.repository, self.attempt).await
    }

    /// Loads a fresh snapshot. The attempt is stale if the repository was removed.
    async fn current_snapshot(&self) -> Result<RepositorySnapshot, StepOutcome> {
        let snapshot =
            self.load_snapshot().await?.filter(|snapshot| snapshot.repository.removed_at.is_none());
        snapshot.ok_or_else(|| StepOutcome::Stale("the repository was removed".into()))
    }

    /// Raises the write barrier after a push invalidated try number `round`. The barrier is
    /// released by [`Self::resume_pushes`] or when the attempt ends. Ends the attempt as a wait if
    /// the open push does not close.
    async fn pause_pushes(&self, round: u32) -> Result<(), StepOutcome> {
        let phase = format!("retrying after a concurrent push (try {round})");
        self.control.progress.send_replace(Some(OperationProgress { phase, bytes: 0, total: 0 }));
        if !self.barrier.raise(&self.worker.database, self.repository, self.epoch()).await? {
            tokio::time::sleep(self.worker.rng.jitter(Duration::from_millis(100))).await;
        }
        Ok(())
    }

    /// Releases the write barrier. Call this before work that may take long.
    async fn resume_pushes(&self) {
        self.barrier.release(&self.worker.database).await;
    }

    fn repository(&self) -> RepositoryId {
        self.repository
    }

    /// Returns the fileserver whose replica is modified or inspected.
    fn destination_id(&self) -> FileserverId {
        self.endpoints.destination_id
    }

    fn epoch(&self) -> i64 {
        self.attempt.epoch
    }

    /// Returns the source of the transfer. Only called for plans that have one.
    fn source(&self) -> Result<&Endpoint, StepOutcome> {
        self.endpoints
            .source
            .as_ref()
            .ok_or_else(|| StepOutcome::Stale("the plan has no source".into()))
    }

    /// Maps an error from a transfer RPC to an outcome.
    fn transfer_error(&self, error: CallError) -> StepOutcome {
        StepOutcome::from_rpc_error(error, self.attempt.plan.source_id)
    }

    /// Requests a checksum, fenced at the last closed push, within the configured timeout. The
    /// agent reports no progress meanwhile, so this function does, to avoid the stall timeout.
    async fn checksum(
        &self,
        endpoint: &Endpoint,
        push_epoch: i64,
    ) -> Result<ChecksumResponse, CallError> {
        let after = self.worker.settings.checksum_timeout;
        let request = ChecksumRequest { fence: Some(push_epoch) };
        let response = tokio::time::timeout(
            after,
            self.agents().checksum(endpoint, self.repository(), &request),
        );
        tokio::pin!(response);
        let mut waited = Duration::ZERO;
        loop {
            match tokio::time::timeout(PROGRESS_INTERVAL, &mut response).await {
                Ok(Ok(response)) => return response,
                Ok(Err(_)) => {
                    return Err(CallError::TimedOut { fileserver: endpoint.name.clone(), after });
                }
                Err(_) => waited += PROGRESS_INTERVAL,
            }
            let phase =
                format!("waiting for the checksum of {} ({} s)", endpoint.name, waited.as_secs());
            self.control.progress.send_replace(Some(OperationProgress {
                phase,
                bytes: 0,
                total: 0,
            }));
        }
    }

    /// Returns the repository name that the agent has stored next to the destination replica.
    /// Returns `None` if there is no readable name or if it is a former name of this repository.
    /// IDs can be reused after a database rollback, so the replica may belong to another
    /// repository.
    async fn stored_repository_name(&self) -> Result<Option<String>, StepOutcome> {
        let (endpoint, id) = (&self.endpoints.destination, self.repository());
        let page = self.agents().contents(endpoint, RepositoryId(id.0 - 1), 1).await;
        let page = page.map_err(|error| StepOutcome::from_rpc_error(error, None))?;
        let entry = page.replicas.into_iter().find(|entry| entry.repository == id);
        let Some(identity) = entry.and_then(|entry| entry.identity) else { return Ok(None) };
        let is_former_name =
            repositories::had_name(&self.worker.database, id, &identity.name).await?;
        Ok(Some(identity.name).filter(|_| !is_former_name))
    }

    /// Confirms with the source agent that its replica still has the authoritative checksum, and
    /// returns the current snapshot. The replica may have been corrupted since planning.
    ///
    /// The check is repeated after a concurrent push. If pushes invalidate every round, the attempt
    /// ends as ineffective. Only ineffective attempts count towards the write lock, which is needed
    /// when pushes arrive faster than the checksum can be computed.
    ///
    /// # Errors
    /// Returns the attempt's outcome if the source cannot be confirmed.
    async fn confirm_source(
        &self,
        snapshot: &RepositorySnapshot,
    ) -> Result<RepositorySnapshot, StepOutcome> {
        let mut snapshot = snapshot.clone();
        for round in 1..=self.worker.settings.max_rounds {
            if self.check_source(&snapshot).await? {
                self.resume_pushes().await;
                return Ok(snapshot);
            }
            self.pause_pushes(round).await?;
            let current = self.load_snapshot().await?;
            snapshot = current
                .ok_or_else(|| StepOutcome::Stale("the repository no longer exists".into()))?;
            // The source may have missed that push. The plan is then stale, and the source is not
            // blamed.
            snapshot.validate_plan(&self.attempt.plan)?;
        }
        let message = "concurrent pushes interrupted every check of the source";
        if self.attempt.plan.step == Step::Move {
            // A move is optional, so abandon the new replica instead of blocking pushes for it.
            return Err(StepOutcome::failed(message));
        }
        Err(StepOutcome::Succeeded {
            message: format!("{message}; the next evaluation will recheck"),
            bytes: 0,
        })
    }

    /// Checks the source's checksum. Returns `false` if a concurrent push makes the result
    /// inconclusive.
    async fn check_source(&self, snapshot: &RepositorySnapshot) -> Result<bool, StepOutcome> {
        let blame = self.attempt.plan.source_id;
        match self.checksum(self.source()?, snapshot.fence).await {
            Ok(response) if Some(response.checksum) == snapshot.repository.checksum => Ok(true),
            Ok(_) => {
                if snapshot.is_outdated(&self.worker.database).await? {
                    return Ok(false);
                }
                let message =
                    format!("{} no longer has the authoritative checksum", self.source()?.name);
                Err(StepOutcome::BadSource { message, blame })
            }
            Err(CallError::Rejected(rejection)) if is_corrupt_or_missing(rejection.code) => {
                Err(StepOutcome::BadSource {
                    message: format!("source replica: {}", rejection.message),
                    blame,
                })
            }
            Err(error) => Err(StepOutcome::from_rpc_error(error, blame)),
        }
    }
}

/// Whether an RPC error code means that the replica is corrupt or missing.
fn is_corrupt_or_missing(code: trued_model::wire::RpcErrorCode) -> bool {
    use trued_model::wire::RpcErrorCode::{Corrupt, NotFound};
    matches!(code, Corrupt | NotFound)
}
