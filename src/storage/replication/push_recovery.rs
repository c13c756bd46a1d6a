//! Recovers in-doubt pushes whose router is gone. Used by routers that find one in the write queue
//! and by workers.
//!
//! Recovery first takes over the push row, so that the old router can no longer close or
//! acknowledge it. It then fences every reachable replica, which makes their state final.
//! [`decide_recovery`] decides the outcome, and this module
//! applies it. Once a quorum matches, the rest get only limited time, so a hung replica does not
//! block pushes. Recovery is idempotent: if it is interrupted, the next caller takes over the row.

use std::time::Duration;

use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;
use trued_db::serving::pushes::{self, ClaimedPush, ClosedState, OwnPush, PushReplica};
use trued_db::{Database, DatabaseError};
use trued_model::checksum::Checksum;
use trued_model::fleet::{ReplicaState, quorum};
use trued_model::grant::Endpoint;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::push::{
    FencedVoter, InDoubtPush, RecoveryDecision, UnrecoverableReason, decide_recovery,
};
use trued_model::wire::push::FenceRequest;
use trued_model::wire::route::Empty;
use trued_model::wire::{
    OperationProgress, ReplicaIdentity, ResyncRequest, RpcErrorCode, calls, scope,
};
use trued_rpc::{AgentClient, CallControl, CallError, stalled};
use trued_runtime::telemetry::with_causes;

use crate::stragglers::StragglerWait;

pub use adopt::{AdoptionOutcome, adopt};

mod adopt;

/// Maximum takeovers in one recovery when agents have seen higher epochs.
const MAX_ROUNDS: usize = 3;

/// Timeouts for push recovery.
#[derive(Debug, Clone, Copy)]
pub struct RecoveryTimeouts {
    /// Lease duration of the push row during recovery.
    pub lease: Duration,
    /// Idle timeout for a voter that stops running pushes and reports its checksum. Also how long
    /// to wait for it once a quorum has responded.
    pub fence: Duration,
    /// How long to wait for the remaining replicas after a matching quorum has decided the push.
    pub straggler: Duration,
    /// Idle timeout for a voter that is catching up. Also how long to wait for it once a quorum
    /// matches.
    pub idle: Duration,
    /// How long a responsive voter may make no catch-up progress before it is left out. With
    /// `None`, the receiver of the progress reports enforces this.
    pub stall: Option<Duration>,
}

impl Default for RecoveryTimeouts {
    fn default() -> Self {
        Self {
            lease: Duration::from_secs(20),
            fence: Duration::from_secs(30),
            straggler: Duration::from_secs(2),
            idle: Duration::from_secs(15),
            stall: None,
        }
    }
}

/// Recovers in-doubt pushes.
#[derive(Debug, Clone, Copy)]
pub struct PushRecovery<'a> {
    pub database: &'a Database,
    pub agents: &'a AgentClient,
    /// The name recorded in the push row.
    pub owner: &'a str,
    pub timeouts: RecoveryTimeouts,
    /// Receives progress updates, for callers that detect stalls.
    pub progress: Option<&'a watch::Sender<Option<OperationProgress>>>,
}

/// The outcome of a recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecoveryOutcome {
    /// No open push has an expired lease, or another process took it over.
    NothingToDo,
    Committed,
    Aborted,
    /// Too few replicas responded. Contains a human-readable reason.
    Pending(String),
    /// An operator must decide. Contains a human-readable reason.
    NeedsOperator(String),
}

impl PushRecovery<'_> {
    /// Recovers a repository's open push if its lease has expired or it matches `own`. Agent
    /// failures are reported in the outcome.
    pub async fn recover(
        &self,
        id: RepositoryId,
        mut own: Option<OwnPush>,
    ) -> trued_db::Result<RecoveryOutcome> {
        for _ in 0..MAX_ROUNDS {
            let Some(takeover) =
                pushes::take_over(self.database, id, self.owner, own, self.timeouts.lease).await?
            else {
                return Ok(RecoveryOutcome::NothingToDo);
            };
            let span = tracing::info_span!(
                "push.recover",
                repository.id = %id,
                push.id = takeover.handle.id
            );
            let work = self.decide_and_apply(&takeover).instrument(span);
            let outcome = tokio::select! {
                outcome = work => outcome?,
                () = self.renew_lease(&takeover) => Some(RecoveryOutcome::NothingToDo),
            };
            if let Some(outcome) = outcome {
                return Ok(outcome);
            }
            // Retry with an epoch above those that the agents have seen.
            own = Some(OwnPush { id: takeover.handle.id, epoch: takeover.handle.epoch });
        }
        Ok(RecoveryOutcome::Pending(
            "agents keep reporting higher epochs than the database has issued".to_owned(),
        ))
    }

    /// Renews the lease. Returns when another process has taken over the push.
    async fn renew_lease(&self, takeover: &ClaimedPush) {
        loop {
            tokio::time::sleep(self.timeouts.lease / 3).await;
            let pushes::PushHandle { id, epoch, .. } = takeover.handle;
            let renewed = pushes::renew(self.database, id, epoch, self.timeouts.lease).await;
            // After a database error, the next renewal may still be in time.
            if matches!(renewed, Ok(false)) {
                return;
            }
        }
    }

    /// Fences the replicas and applies the decision. Returns `None` if agents had higher epochs, in
    /// which case the database's epoch has been raised.
    async fn decide_and_apply(
        &self,
        takeover: &ClaimedPush,
    ) -> trued_db::Result<Option<RecoveryOutcome>> {
        let Some(base) = takeover.repository.checksum else {
            let reason = "the database has no authoritative checksum";
            return Ok(Some(self.escalate(takeover, reason).await?));
        };
        let voter_count = takeover.repository.voter_count;
        let base_version = takeover.handle.base_version;
        let open = InDoubtPush { base_version, base, new: takeover.new, voter_count };
        let FenceRound { fenced, ahead } = self.fence(takeover, &open).await;
        if self.sync_push_epoch(takeover.repository.id, ahead).await? {
            return Ok(None);
        }

        let responses = FenceResponses { takeover, open: &open, fenced: &fenced };
        let outcome = match decide_recovery(&takeover.voters, &fenced, &open) {
            RecoveryDecision::Wait => RecoveryOutcome::Pending(responses.no_quorum_message()),
            RecoveryDecision::NeedsOperator(reason) => {
                self.escalate(takeover, &describe_unrecoverable(&reason, &takeover.replicas))
                    .await?
            }
            RecoveryDecision::Aborted { in_sync, .. } => {
                let in_sync = responses.with_followers(in_sync, &open.base);
                self.close(takeover, Resolution::Abort, &in_sync).await?
            }
            RecoveryDecision::Committed { lagging, in_sync, .. } => {
                self.commit(&responses, &lagging, in_sync).await?
            }
        };
        Ok(Some(outcome))
    }

    /// Raises the database's push epoch to the highest one that these agents have seen. Returns
    /// whether it was behind, which means that it was rolled back.
    async fn sync_push_epoch(
        &self,
        id: RepositoryId,
        ahead: Vec<&Endpoint>,
    ) -> trued_db::Result<bool> {
        let requests = ahead
            .into_iter()
            .map(|endpoint| self.agents.call(calls::GetEpochs, endpoint, id, &Empty));
        let responses = join_all(requests).await;
        let highest = responses.into_iter().flatten().map(|epochs| epochs.push).max();
        let raised = match highest {
            Some(highest) => pushes::advance_epoch(self.database, id, highest).await?,
            None => false,
        };
        if raised {
            tracing::warn!(
                repository.id = id.0,
                "agents have higher push epochs than the database; the database was rolled back"
            );
        }
        Ok(raised)
    }

    /// Fences every readable replica, including followers, which may also have the push.
    async fn fence<'t>(&self, takeover: &'t ClaimedPush, open: &InDoubtPush) -> FenceRound<'t> {
        // Include offline fileservers, because their recorded health may be out of date.
        let mut requests: FuturesUnordered<_> = takeover
            .replicas
            .iter()
            .filter(|replica| is_live_or_leaving(replica) && !replica.root_replaced)
            .map(|replica| self.fence_replica(takeover, replica))
            .collect();

        let mut straggler_wait = StragglerWait::new(self.timeouts.straggler);
        let mut fenced = Vec::new();
        let mut ahead = Vec::new();
        loop {
            let next = straggler_wait.next(&mut requests, is_decided(takeover, &fenced, open));
            // Further responses may save a catch-up, but are not worth waiting for a hung disk.
            let lacks_quorum =
                matches!(decide_recovery(&takeover.voters, &fenced, open), RecoveryDecision::Wait);
            let next = if lacks_quorum {
                next.await
            } else {
                tokio::time::timeout(self.timeouts.fence, next).await.unwrap_or(None)
            };
            match next {
                Some(FenceResult::Fenced(voter)) => fenced.push(voter),
                Some(FenceResult::Ahead(agent)) => ahead.push(agent),
                Some(FenceResult::Failed) => {}
                None => return FenceRound { fenced, ahead },
            }
        }
    }

    async fn fence_replica<'t>(
        &self,
        takeover: &ClaimedPush,
        replica: &'t PushReplica,
    ) -> FenceResult<'t> {
        let agent = &replica.endpoint;
        let voter = replica.id;
        let request = FenceRequest { epoch: takeover.fence_epoch() };
        let scope =
            scope::Epoch { repository: takeover.repository.id, epoch: takeover.handle.epoch };
        match self.agents.push_step(calls::Fence, agent, scope, &request, self.timeouts.fence).await
        {
            Ok(response) => FenceResult::Fenced(FencedVoter {
                voter,
                checksum: Some(response.checksum),
                journal_version: response.journal_version,
            }),
            Err(error) if is_corrupt_or_missing(&error) => {
                FenceResult::Fenced(FencedVoter { voter, checksum: None, journal_version: 0 })
            }
            Err(error) => {
                tracing::warn!(
                    error = with_causes(&error),
                    fileserver.name = agent.name,
                    "cannot fence replica"
                );
                if is_stale_epoch(&error) { FenceResult::Ahead(agent) } else { FenceResult::Failed }
            }
        }
    }

    /// Catches up lagging voters from one that has the push, and commits once a quorum matches.
    async fn commit(
        &self,
        responses: &FenceResponses<'_>,
        lagging: &[FileserverId],
        mut in_sync: Vec<FileserverId>,
    ) -> trued_db::Result<RecoveryOutcome> {
        let takeover = responses.takeover;
        let needed = quorum(takeover.repository.voter_count) as usize;
        let source = in_sync.iter().find_map(|id| endpoint_of(&takeover.replicas, *id)).cloned();
        if let Some(source) = source {
            let mut catch_ups: FuturesUnordered<_> =
                lagging.iter().map(|id| self.catch_up_replica(takeover, &source, *id)).collect();
            let mut straggler_wait = StragglerWait::new(self.timeouts.idle);
            while let Some(caught_up) =
                straggler_wait.next(&mut catch_ups, in_sync.len() >= needed).await
            {
                in_sync.extend(caught_up);
            }
        }

        if in_sync.len() < needed {
            let have = in_sync.len();
            return Ok(RecoveryOutcome::Pending(format!(
                "the push is on {have} of the {needed} replicas required, and no other replica \
                 can catch up now"
            )));
        }
        let in_sync = responses.with_followers(in_sync, &responses.open.new);
        self.close(takeover, Resolution::Commit, &in_sync).await
    }

    /// Resyncs a lagging voter from `source`. Returns its ID if it then has the push.
    async fn catch_up_replica(
        &self,
        takeover: &ClaimedPush,
        source: &Endpoint,
        id: FileserverId,
    ) -> Option<FileserverId> {
        let agent = endpoint_of(&takeover.replicas, id)?;
        let repository = &takeover.repository;
        let handle = takeover.handle;
        // The agent replaces a corrupt replica with the source's packs.
        trued_db::storage::prunes::inherit(self.database, repository.id, None, id)
            .await
            .inspect_err(|error| {
                tracing::warn!(
                    error = with_causes(error),
                    fileserver.name = agent.name,
                    "cannot record a pending prune; leaving the replica out"
                );
            })
            .ok()?;

        let request = ResyncRequest {
            identity: ReplicaIdentity {
                repository: repository.id,
                name: repository.name.clone(),
                object_format: repository.object_format,
                replication_factor: repository.replication_factor,
                version: handle.base_version + 1,
            },
            fence: Some(takeover.fence_epoch()),
            bytes_per_second: 0,
            rebuild: false,
            incremental: false,
            last_in_sync: repository.checksum,
            keep: Vec::new(),
        };
        let (progress, progress_rx) = watch::channel(None);
        let control = CallControl {
            cancel: CancellationToken::new(),
            idle_timeout: self.timeouts.idle,
            progress,
        };
        let transfer = scope::Transfer {
            repository: repository.id,
            epoch: handle.epoch,
            source: source.clone(),
        };

        // Move `control` into the call, so that progress forwarding ends with it.
        let call = async move {
            self.agents.run(calls::CatchUp, agent, transfer, &request, &control).await
        };
        let stalled = wait_for_stall(progress_rx.clone(), self.timeouts.stall);
        let work = async { tokio::join!(call, forward_progress(progress_rx, self.progress)) };
        let caught_up = tokio::select! {
            biased;
            (caught_up, ()) = work => caught_up,
            () = stalled => {
                tracing::warn!(
                    fileserver.name = agent.name,
                    "replica stalled while catching up to a committed push; leaving it out"
                );
                return None;
            }
        };

        match caught_up {
            Ok(response) => (response.checksum == takeover.new).then_some(id),
            Err(error) => {
                tracing::warn!(
                    error = with_causes(&error),
                    fileserver.name = agent.name,
                    "replica cannot catch up to a committed push"
                );
                None
            }
        }
    }

    /// Records the outcome and the replicas that match it, unless another process has taken over.
    async fn close(
        &self,
        takeover: &ClaimedPush,
        resolution: Resolution,
        in_sync: &[FileserverId],
    ) -> trued_db::Result<RecoveryOutcome> {
        let committed = resolution == Resolution::Commit;
        let checksum = if committed { Some(takeover.new) } else { takeover.repository.checksum };
        let checksum = checksum
            .ok_or_else(|| DatabaseError::InvalidData("no authoritative checksum".to_owned()))?;
        let state = if committed { ClosedState::Committed } else { ClosedState::Aborted };
        let closed = pushes::close_recovered(
            self.database,
            takeover.handle,
            state,
            &checksum,
            in_sync,
            self.owner,
        )
        .await?;
        if !closed {
            return Ok(RecoveryOutcome::NothingToDo);
        }
        tracing::info!(committed, replicas = in_sync.len(), "in-doubt push recovered");
        Ok(if committed { RecoveryOutcome::Committed } else { RecoveryOutcome::Aborted })
    }

    /// Marks the push as needing an operator.
    async fn escalate(
        &self,
        takeover: &ClaimedPush,
        reason: &str,
    ) -> trued_db::Result<RecoveryOutcome> {
        pushes::mark_undecided(self.database, takeover.handle, reason).await?;
        Ok(RecoveryOutcome::NeedsOperator(reason.to_owned()))
    }
}

/// How a recovery closes its push.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Resolution {
    Commit,
    Abort,
}

/// The result of fencing one replica.
enum FenceResult<'a> {
    Fenced(FencedVoter),
    /// This agent has seen a higher epoch.
    Ahead(&'a Endpoint),
    Failed,
}

/// The result of fencing all replicas with one epoch.
struct FenceRound<'a> {
    fenced: Vec<FencedVoter>,
    /// The agents that have seen a higher epoch.
    ahead: Vec<&'a Endpoint>,
}

/// The replicas' fence responses for one push.
struct FenceResponses<'a> {
    takeover: &'a ClaimedPush,
    open: &'a InDoubtPush,
    fenced: &'a [FencedVoter],
}

impl FenceResponses<'_> {
    /// Adds the followers that have `checksum`. They stay in sync but never count towards the
    /// quorum.
    fn with_followers(
        &self,
        mut in_sync: Vec<FileserverId>,
        checksum: &Checksum,
    ) -> Vec<FileserverId> {
        let followers =
            self.fenced.iter().filter(|response| !self.takeover.voters.contains(&response.voter));
        let matching = followers.filter(|response| response.checksum.as_ref() == Some(checksum));
        in_sync.extend(matching.map(|response| response.voter));
        in_sync
    }

    fn no_quorum_message(&self) -> String {
        let reachable_voters = self
            .fenced
            .iter()
            .filter(|response| self.takeover.voters.contains(&response.voter))
            .count();
        let voters = self.takeover.voters.len();
        let needed = quorum(self.open.voter_count);
        format!(
            "{reachable_voters} of {voters} voters are reachable, {needed} are required to \
             recover the push"
        )
    }
}

/// Returns whether the responses decide the push without any replica having to catch up.
fn is_decided(takeover: &ClaimedPush, fenced: &[FencedVoter], open: &InDoubtPush) -> bool {
    match decide_recovery(&takeover.voters, fenced, open) {
        RecoveryDecision::Committed { in_sync, .. } | RecoveryDecision::Aborted { in_sync, .. } => {
            in_sync.len() >= quorum(open.voter_count) as usize
        }
        RecoveryDecision::Wait | RecoveryDecision::NeedsOperator(_) => false,
    }
}

fn describe_unrecoverable(reason: &UnrecoverableReason, replicas: &[PushReplica]) -> String {
    match reason {
        UnrecoverableReason::DatabaseBehind(ahead) => {
            let names: Vec<&str> = ahead
                .iter()
                .filter_map(|id| endpoint_of(replicas, *id))
                .map(|endpoint| endpoint.name.as_str())
                .collect();
            format!("DATABASE_BEHIND: the database is behind the replicas on {}", names.join(", "))
        }
        UnrecoverableReason::TooFewMatching { matching, needed } => {
            format!(
                "{matching} voters have the refs from before or after the push, {needed} required"
            )
        }
    }
}

fn is_live_or_leaving(replica: &PushReplica) -> bool {
    matches!(replica.state, ReplicaState::Live | ReplicaState::Leaving)
}

fn endpoint_of(replicas: &[PushReplica], id: FileserverId) -> Option<&Endpoint> {
    replicas.iter().find(|replica| replica.id == id).map(|replica| &replica.endpoint)
}

/// Returns whether the error means that the replica is corrupt or missing, which counts as a
/// response.
fn is_corrupt_or_missing(error: &CallError) -> bool {
    let CallError::Rejected(rejection) = error else { return false };
    matches!(rejection.code, RpcErrorCode::Corrupt | RpcErrorCode::NotFound)
}

/// Returns whether the error means that the agent has seen a higher epoch.
fn is_stale_epoch(error: &CallError) -> bool {
    matches!(error, CallError::Rejected(rpc_error) if rpc_error.code == RpcErrorCode::StaleEpoch)
}

/// Forwards one replica's progress changes until its call ends. Agents report every second even
/// when hung, so each replica is compared with its own last report. Otherwise alternating reports
/// from two hung replicas would look like progress.
async fn forward_progress(
    mut updates: watch::Receiver<Option<OperationProgress>>,
    sink: Option<&watch::Sender<Option<OperationProgress>>>,
) {
    let mut last = None;
    while updates.changed().await.is_ok() {
        let current = updates.borrow_and_update().clone();
        if current != last {
            if let Some(sink) = sink {
                sink.send_replace(current.clone());
            }
            last = current;
        }
    }
}

/// Completes when there has been no progress for the timeout. Never completes without one.
async fn wait_for_stall(
    updates: watch::Receiver<Option<OperationProgress>>,
    timeout: Option<Duration>,
) {
    match timeout {
        Some(timeout) => stalled(updates, timeout).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::ByteSize;

    #[tokio::test]
    async fn forwards_progress_but_not_repeats_from_hung_replicas() {
        let (to, mut received) = watch::channel(None);
        let (first_sender, first_progress) = watch::channel(None);
        let (second_sender, second_progress) = watch::channel(None);
        let copying = |bytes| {
            Some(OperationProgress {
                phase: "copying packs".into(),
                bytes: ByteSize::new(bytes),
                total: ByteSize::new(9),
            })
        };
        let reporting = async {
            let mut changes = Vec::new();
            for (first, second) in [(1, 5), (1, 5), (1, 5), (2, 5), (2, 5)] {
                first_sender.send_replace(copying(first));
                second_sender.send_replace(copying(second));
                // Let both forwarders run before checking.
                for _ in 0..10 {
                    tokio::task::yield_now().await;
                }
                changes.push(received.has_changed().unwrap());
                received.mark_unchanged();
            }
            drop((first_sender, second_sender));
            changes
        };
        let (changes, (), ()) = tokio::join!(
            reporting,
            forward_progress(first_progress, Some(&to)),
            forward_progress(second_progress, Some(&to))
        );
        assert_eq!(changes, [true, false, false, true, false]);
    }
}
