//! Recovers in-doubt pushes whose router is gone. Used by routers that find one in the write queue
//! and by workers.
//!
//! Recovery first takes over the push row, so that the old router can no longer close or
//! acknowledge it. It then fences every reachable replica, which makes their state final.
//! [`decide_recovery`](trued_model::push::decide_recovery) decides the outcome, and this module
//! applies it. Once a quorum matches, the rest get only limited time, so a hung replica does not
//! block pushes. Recovery is idempotent: if it is interrupted, the next caller takes over the row.

use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use trued_db::pushes::{self, ClaimedPush, PushReplica};
use trued_db::{Database, DatabaseError};
use trued_model::DurationMs;
use trued_model::fleet::{ReplicaState, quorum};
use trued_model::grant::Endpoint;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::push::{
    FencedVoter, InDoubtPush, RecoveryDecision, UnrecoverableReason, decide_recovery as decide,
};
use trued_model::wire::push::FenceRequest;
use trued_model::wire::{OperationProgress, ReplicaIdentity, ResyncRequest, RpcErrorCode};
use trued_rpc::{AgentClient, CallControl, CallError, stalled};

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
    /// The metadata database.
    pub database: &'a Database,
    /// Agent client.
    pub agents: &'a AgentClient,
    /// The name recorded in the push row.
    pub owner: &'a str,
    /// Timeouts.
    pub timeouts: RecoveryTimeouts,
    /// Receives progress updates, for callers that detect stalls.
    pub progress: Option<&'a watch::Sender<Option<OperationProgress>>>,
}

/// The outcome of a recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecoveryOutcome {
    /// No open push has an expired lease, or another process took it over.
    NothingToDo,
    /// The push was committed.
    Committed,
    /// The push was aborted.
    Aborted,
    /// Too few replicas responded. Contains a human-readable reason.
    Pending(String),
    /// An operator must decide. Contains a human-readable reason.
    NeedsOperator(String),
}

impl PushRecovery<'_> {
    /// Recovers a repository's open push if its lease has expired or it matches `own`, an ID and
    /// epoch.
    ///
    /// # Errors
    /// Fails on database errors. Agent failures are reported in the outcome.
    pub async fn recover(
        &self,
        id: RepositoryId,
        own: Option<(i64, i64)>,
    ) -> trued_db::Result<RecoveryOutcome> {
        let mut own = own;
        for _ in 0..MAX_ROUNDS {
            let Some(takeover) =
                pushes::take_over(self.database, id, self.owner, own, self.lease_ms()).await?
            else {
                return Ok(RecoveryOutcome::NothingToDo);
            };
            let span = tracing::info_span!("push.recover", repository.id = %id, push.id = takeover.handle.id);
            let work = tracing::Instrument::instrument(self.decide_and_apply(&takeover), span);
            let outcome = tokio::select! {
                outcome = work => outcome?,
                () = self.renew_lease(&takeover) => Some(RecoveryOutcome::NothingToDo),
            };
            match outcome {
                Some(outcome) => return Ok(outcome),
                // Retry with an epoch above those that the agents have seen.
                None => own = Some((takeover.handle.id, takeover.handle.epoch)),
            }
        }
        Ok(RecoveryOutcome::Pending(
            "agents keep reporting higher epochs than the database has issued".to_owned(),
        ))
    }

    fn lease_ms(&self) -> DurationMs {
        DurationMs::try_from(self.timeouts.lease.as_millis()).unwrap_or(DurationMs::MAX)
    }

    /// Renews the lease. Returns when another process has taken over the push.
    async fn renew_lease(&self, takeover: &ClaimedPush) {
        loop {
            tokio::time::sleep(self.timeouts.lease / 3).await;
            let (id, epoch) = (takeover.handle.id, takeover.handle.epoch);
            if matches!(pushes::renew(self.database, id, epoch, self.lease_ms()).await, Ok(false)) {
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
            return self
                .escalate(takeover, "the database has no authoritative checksum")
                .await
                .map(Some);
        };
        let (voter_count, base_version) =
            (takeover.repository.voter_count, takeover.handle.base_version);
        let open = InDoubtPush { base_version, base, new: takeover.new, voter_count };
        let (fenced, ahead) = self.fence(takeover, &open).await;
        if self.sync_push_epoch(takeover.repository.id, ahead).await? {
            return Ok(None);
        }
        let responses = FenceResponses { takeover, open: &open, fenced: &fenced };
        let outcome = match decide(&takeover.voters, &fenced, &open) {
            RecoveryDecision::Wait => RecoveryOutcome::Pending(responses.no_quorum_message()),
            RecoveryDecision::NeedsOperator(reason) => {
                self.escalate(takeover, &describe_unrecoverable(&reason, &takeover.replicas))
                    .await?
            }
            RecoveryDecision::Aborted { in_sync, .. } => {
                let in_sync = responses.with_followers(in_sync, &open.base);
                self.close(takeover, false, &in_sync).await?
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
        let requests = ahead.into_iter().map(|endpoint| self.agents.epochs(endpoint, id));
        let highest = join_all(requests)
            .await
            .into_iter()
            .filter_map(Result::ok)
            .map(|highest| highest.push)
            .max();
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

    /// Fences every readable replica, including followers, which may also have the push. Agents
    /// that have seen a higher epoch are returned separately.
    async fn fence<'t>(
        &self,
        takeover: &'t ClaimedPush,
        open: &InDoubtPush,
    ) -> (Vec<FencedVoter>, Vec<&'t Endpoint>) {
        let is_readable = |replica: &&PushReplica| {
            matches!(replica.state, ReplicaState::Live | ReplicaState::Leaving)
        };
        // Include offline fileservers, because their recorded health may be out of date.
        let requests = takeover
            .replicas
            .iter()
            .filter(is_readable)
            .filter(|replica| !replica.root_replaced)
            .map(|replica| async move {
                let request = FenceRequest { epoch: takeover.fence_epoch() };
                let (to, id) = (&replica.endpoint, takeover.repository.id);
                let call = self
                    .agents
                    .fence(to, id, takeover.handle.epoch, &request, self.timeouts.fence)
                    .await;
                let (voter, unusable) = (
                    replica.id,
                    FencedVoter { voter: replica.id, checksum: None, journal_version: 0 },
                );
                match call {
                    Ok(response) => {
                        let (checksum, journal_version) =
                            (Some(response.checksum), response.journal_version);
                        (Some(FencedVoter { voter, checksum, journal_version }), None)
                    }
                    Err(error) if is_corrupt_or_missing(&error) => (Some(unusable), None),
                    Err(error) => {
                        let ahead = is_stale_epoch(&error).then_some(&replica.endpoint);
                        let error = &error as &dyn std::error::Error;
                        tracing::info!(
                            error,
                            fileserver.name = replica.endpoint.name,
                            "cannot fence replica"
                        );
                        (None, ahead)
                    }
                }
            });
        let mut requests: FuturesUnordered<_> = requests.collect();
        let mut straggler_wait = StragglerWait::new(self.timeouts.straggler);
        let (mut fenced, mut ahead): (Vec<FencedVoter>, Vec<&Endpoint>) = (Vec::new(), Vec::new());
        loop {
            let next = straggler_wait.next(&mut requests, is_decided(takeover, &fenced, open));
            // Further responses may save a catch-up, but are not worth waiting for a hung disk.
            let next = if matches!(decide(&takeover.voters, &fenced, open), RecoveryDecision::Wait)
            {
                next.await
            } else {
                tokio::time::timeout(self.timeouts.fence, next).await.unwrap_or(None)
            };
            let Some((response, higher_epoch)) = next else { break };
            fenced.extend(response);
            ahead.extend(higher_epoch);
        }
        (fenced, ahead)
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
        self.close(takeover, true, &in_sync).await
    }

    /// Resyncs a lagging voter from `source`. Returns its ID if it then has the push.
    async fn catch_up_replica(
        &self,
        takeover: &ClaimedPush,
        source: &Endpoint,
        id: FileserverId,
    ) -> Option<FileserverId> {
        let to = endpoint_of(&takeover.replicas, id)?;
        let (repository, handle) = (&takeover.repository, takeover.handle);
        // The agent rebuilds a corrupt replica from the source's packs.
        trued_db::prunes::inherit(self.database, repository.id, None, id).await.ok()?;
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
        };
        let (progress, progress_rx) = watch::channel(None);
        let control = CallControl {
            cancel: CancellationToken::new(),
            idle_timeout: self.timeouts.idle,
            progress,
        };
        // Move `control` into the call, so that progress forwarding ends with it.
        let call = async move {
            self.agents.catch_up(to, source, repository.id, handle.epoch, &request, &control).await
        };
        let stalled = wait_for_stall(progress_rx.clone(), self.timeouts.stall);
        let work = async { tokio::join!(call, forward_progress(progress_rx, self.progress)) };
        let caught_up = tokio::select! {
            biased;
            (caught_up, ()) = work => caught_up,
            () = stalled => {
                tracing::warn!(
                    fileserver.name = to.name,
                    "replica stalled while catching up to a committed push; leaving it out"
                );
                return None;
            }
        };
        match caught_up {
            Ok(response) => (response.checksum == takeover.new).then_some(id),
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(
                    error,
                    fileserver.name = to.name,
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
        committed: bool,
        in_sync: &[FileserverId],
    ) -> trued_db::Result<RecoveryOutcome> {
        let checksum = if committed { Some(takeover.new) } else { takeover.repository.checksum };
        let checksum = checksum
            .ok_or_else(|| DatabaseError::InvalidData("no authoritative checksum".to_owned()))?;
        let closed = pushes::close_recovered(
            self.database,
            takeover.handle,
            committed,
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
        checksum: &trued_model::checksum::Checksum,
    ) -> Vec<FileserverId> {
        let follows = |response: &&FencedVoter| !self.takeover.voters.contains(&response.voter);
        let matches_checksum =
            |response: &&FencedVoter| response.checksum.as_ref() == Some(checksum);
        in_sync.extend(
            self.fenced
                .iter()
                .filter(follows)
                .filter(matches_checksum)
                .map(|response| response.voter),
        );
        in_sync
    }

    fn no_quorum_message(&self) -> String {
        let reachable_voters = self
            .fenced
            .iter()
            .filter(|response| self.takeover.voters.contains(&response.voter))
            .count();
        let (voters, needed) = (self.takeover.voters.len(), quorum(self.open.voter_count));
        format!(
            "{reachable_voters} of {voters} voters are reachable, {needed} are required to \
             recover the push"
        )
    }
}

/// Returns whether the responses decide the push without any replica having to catch up.
fn is_decided(takeover: &ClaimedPush, fenced: &[FencedVoter], open: &InDoubtPush) -> bool {
    match decide(&takeover.voters, fenced, open) {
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

fn endpoint_of(replicas: &[PushReplica], id: FileserverId) -> Option<&Endpoint> {
    replicas.iter().find(|replica| replica.id == id).map(|replica| &replica.endpoint)
}

/// Returns whether the error means that the replica is corrupt or missing, which counts as a
/// response.
fn is_corrupt_or_missing(error: &CallError) -> bool {
    matches!(error, CallError::Rejected(rpc_error) if matches!(rpc_error.code, RpcErrorCode::Corrupt | RpcErrorCode::NotFound))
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
    to: Option<&watch::Sender<Option<OperationProgress>>>,
) {
    let mut last = None;
    while updates.changed().await.is_ok() {
        let current = updates.borrow_and_update().clone();
        if current != last {
            if let Some(to) = to {
                to.send_replace(current.clone());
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

/// Tracks the deadline for stragglers.
pub(crate) struct StragglerWait {
    started: Instant,
    min_wait: Duration,
    until: Option<Instant>,
}

impl StragglerWait {
    /// Starts the timer. Once there are enough responses, stragglers get the elapsed time or
    /// `min_wait`, whichever is longer.
    pub(crate) fn new(min_wait: Duration) -> Self {
        Self { started: Instant::now(), min_wait, until: None }
    }

    /// Returns the next response, or `None` if all have arrived or the deadline has passed.
    /// `enough` is whether the earlier responses suffice.
    pub(crate) async fn next<F: Future>(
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn forwards_progress_but_not_repeats_from_hung_replicas() {
        let (to, mut received) = watch::channel(None);
        let ((first_sender, first_progress), (second_sender, second_progress)) =
            (watch::channel(None), watch::channel(None));
        let copying =
            |bytes| Some(OperationProgress { phase: "copying packs".into(), bytes, total: 9 });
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
