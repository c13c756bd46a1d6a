//! What a step works with: its attempt and, for a step on one replica, the agents involved.

use super::is_corrupt_or_missing;
use super::progress::report_phase;
use crate::Worker;
use crate::barrier::WriteBarrier;
use crate::cadence::Cadence;
use crate::outcome::StepOutcome;
use crate::snapshot::{Precondition, RepositorySnapshot, StepEndpoints};
use crate::strict_rules::StrictRules;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use trued_db::storage::{prunes, records, repositories};
use trued_model::attempt::Attempt;
use trued_model::finding::PriorityClass;
use trued_model::fleet::ReplicaState;
use trued_model::grant::Endpoint;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::step::Step;
use trued_model::wire::query::ContentsQuery;
use trued_model::wire::{
    ChecksumRequest, ChecksumResponse, ReplicaIdentity, StoredReplica, calls, scope,
};
use trued_revisions::Definitions;
use trued_rpc::{AgentClient, CallControl, CallError};

/// Interval between progress updates while waiting for a checksum.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before another try if pushes cannot be paused.
const UNPAUSED_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The inputs of every step.
#[derive(Clone, Copy)]
pub(crate) struct StepContext<'a> {
    /// Provides the database, the agent client and the settings.
    pub(crate) worker: &'a Worker,
    pub(crate) attempt: &'a Attempt,
    /// The definitions that validated the attempt. The worker's may be newer by now.
    pub(crate) definitions: &'a Definitions,
    /// Empty for a step that neither adds nor deletes a copy.
    pub(crate) rules: &'a StrictRules,
    /// Cancellation, idle timeout and progress for long-running calls.
    pub(crate) control: &'a CallControl,
    /// Delays pushes while a checksum is compared and recorded.
    pub(crate) barrier: &'a WriteBarrier,
    /// `None` if the attempt shares neither writes nor requests with others.
    pub(crate) cadence: Option<&'a Cadence>,
    /// Receives the target's description for the log, such as `team/tools on fs-2`.
    pub(crate) target: &'a OnceLock<String>,
}

impl<'a> StepContext<'a> {
    /// Returns the assignment's repository. The attempt is stale without one.
    pub(super) fn repository(self) -> Result<RepositoryId, StepOutcome> {
        let id = self.attempt.assignment.repository_id;
        id.ok_or_else(|| StepOutcome::Stale("the assignment has no repository".into()))
    }

    /// Starts a step on one replica of a live repository: loads a snapshot, and validates the
    /// assignment against it.
    pub(super) async fn load_replica(
        self,
        precondition: Precondition,
    ) -> Result<(ReplicaContext<'a>, RepositorySnapshot), StepOutcome> {
        let db = &self.worker.database;
        let assignment = &self.attempt.assignment;
        let repository = self.repository()?;
        let snapshot = RepositorySnapshot::load(db, repository, self.attempt)
            .await?
            .ok_or_else(StepOutcome::repository_gone)?;
        let endpoints = snapshot.validate_assignment(assignment, precondition)?;
        self.target.get_or_init(|| {
            format!("{} on {}", snapshot.repository.name, snapshot.name(endpoints.destination_id))
        });
        // A new replica inherits the mark when its row is inserted.
        if assignment.step.transfers_data() && !assignment.step.creates_replica() {
            prunes::inherit(db, repository, assignment.source_id, endpoints.destination_id).await?;
        }
        let is_maintenance = assignment.step.properties().scheduling.is_maintenance();
        let ctx = ReplicaContext {
            precondition,
            restores_redundancy: snapshot.lacks_replicas() && !is_maintenance,
            ..self.with_endpoints(repository, endpoints)
        };
        Ok((ctx, snapshot))
    }

    /// Starts a step that validates its own assignment, because its repository may be removed.
    pub(super) fn with_endpoints(
        self,
        repository: RepositoryId,
        endpoints: StepEndpoints,
    ) -> ReplicaContext<'a> {
        let Self { worker, attempt, definitions, rules, control, barrier, cadence, target } = self;
        let precondition: Precondition = |_, _| Ok(());
        ReplicaContext {
            worker,
            attempt,
            definitions,
            rules,
            control,
            barrier,
            cadence,
            target,
            repository,
            endpoints,
            precondition,
            restores_redundancy: false,
            saw_lfs_objects: AtomicBool::new(false),
        }
    }
}

/// A [`StepContext`] for a step that modifies or inspects one replica.
pub(super) struct ReplicaContext<'a> {
    pub(super) worker: &'a Worker,
    pub(super) attempt: &'a Attempt,
    definitions: &'a Definitions,
    pub(super) rules: &'a StrictRules,
    pub(super) control: &'a CallControl,
    pub(super) barrier: &'a WriteBarrier,
    cadence: Option<&'a Cadence>,
    target: &'a OnceLock<String>,
    pub(super) repository: RepositoryId,
    pub(super) endpoints: StepEndpoints,
    precondition: Precondition,
    /// Follows from the replicas when the step began, because one goal finds both the replicas that
    /// were lost and those that are evacuated.
    restores_redundancy: bool,
    /// Whether an agent has reported LFS objects with a checksum.
    saw_lfs_objects: AtomicBool,
}

impl ReplicaContext<'_> {
    /// Checks the assignment again, against a newer snapshot.
    pub(super) fn validate_assignment(
        &self,
        snapshot: &RepositorySnapshot,
    ) -> Result<StepEndpoints, StepOutcome> {
        snapshot.validate_assignment(&self.attempt.assignment, self.precondition)
    }

    /// Returns the context for running another step as part of this one.
    pub(super) const fn step_context(&self) -> StepContext<'_> {
        let Self { worker, attempt, definitions, rules, control, barrier, cadence, target, .. } =
            *self;
        StepContext { worker, attempt, definitions, rules, control, barrier, cadence, target }
    }

    /// Whether the replicas have LFS objects, by the database or by a checksum of this attempt. A
    /// database that went back may have forgotten all of them.
    pub(super) fn has_lfs_copies(&self, snapshot: &RepositorySnapshot) -> bool {
        snapshot.has_lfs_copies || self.saw_lfs_objects.load(Ordering::Relaxed)
    }

    pub(super) fn has_strict_rules(&self) -> bool {
        self.definitions.has_strict_row_rules()
    }

    pub(super) fn agents(&self) -> &AgentClient {
        &self.worker.agents
    }

    /// Returns the client for calls that can share a request with those of other attempts. Once a
    /// push has interfered, the attempt leaves the batch, so that pushes never wait for one.
    pub(super) fn batching_agents(&self) -> AgentClient {
        if self.cadence.is_some() && !self.barrier.was_needed() {
            self.agents().batched()
        } else {
            self.agents().clone()
        }
    }

    /// Whether the work yields to clients: it neither restores redundancy nor keeps pushes waiting.
    pub(super) fn is_background(&self) -> bool {
        self.attempt.priority_class != PriorityClass::LastReplica
            && !self.restores_redundancy
            && !self.attempt.assignment.write_lock
            && self.barrier.is_released()
    }

    /// On a busy worker, briefly waits for other attempts with which to share the next statements.
    /// Once a push has interfered, it never waits, because that would prolong the write barrier.
    pub(super) async fn wait_for_batch(&self) {
        if let Some(cadence) = self.cadence
            && !self.barrier.was_needed()
        {
            cadence.next_beat().await;
        }
    }

    /// Loads a fresh snapshot. Returns `None` if the repository no longer exists.
    pub(super) async fn load_snapshot(&self) -> trued_db::Result<Option<RepositorySnapshot>> {
        RepositorySnapshot::load(&self.worker.database, self.repository, self.attempt).await
    }

    /// Loads a fresh snapshot, and checks the assignment against it.
    pub(super) async fn revalidate(&self) -> Result<RepositorySnapshot, StepOutcome> {
        let snapshot = self.load_snapshot().await?.ok_or_else(StepOutcome::repository_gone)?;
        self.validate_assignment(&snapshot)?;
        Ok(snapshot)
    }

    /// Loads a fresh snapshot. The attempt is stale if the repository was removed.
    pub(super) async fn current_snapshot(&self) -> Result<RepositorySnapshot, StepOutcome> {
        let snapshot =
            self.load_snapshot().await?.filter(|snapshot| snapshot.repository.removed_at.is_none());
        snapshot.ok_or_else(|| StepOutcome::Stale("the repository was removed".into()))
    }

    /// Raises the write barrier after a push invalidated try number `round`. The barrier is
    /// released by [`Self::resume_pushes`] or when the attempt ends. Ends the attempt as a wait if
    /// the open push does not close.
    pub(super) async fn pause_pushes(&self, round: u32) -> Result<(), StepOutcome> {
        let phase = format!("retrying after a concurrent push (try {round})");
        report_phase(&self.control.progress, phase);
        if !self.barrier.raise(&self.worker.database, self.repository, self.epoch()).await? {
            tokio::time::sleep(self.worker.rng.jitter(UNPAUSED_RETRY_DELAY)).await;
        }
        Ok(())
    }

    /// Releases the write barrier. Call this before work that may take long.
    pub(super) async fn resume_pushes(&self) {
        self.barrier.release(&self.worker.database).await;
    }

    /// Returns the fileserver whose replica is modified or inspected.
    pub(super) fn destination_id(&self) -> FileserverId {
        self.endpoints.destination_id
    }

    pub(super) fn epoch(&self) -> i64 {
        self.attempt.epoch
    }

    /// Returns the scope of an agent call under this attempt's epoch.
    pub(super) fn scope(&self) -> scope::Epoch {
        scope::Epoch { repository: self.repository, epoch: self.epoch() }
    }

    /// Like [`Self::scope`], for a call that copies from `source`.
    pub(super) fn transfer_from(&self, source: &Endpoint) -> scope::Transfer {
        scope::Transfer { repository: self.repository, epoch: self.epoch(), source: source.clone() }
    }

    /// Returns the source of the transfer. Only called for assignments that have one.
    pub(super) fn source(&self) -> Result<&Endpoint, StepOutcome> {
        self.endpoints
            .source
            .as_ref()
            .ok_or_else(|| StepOutcome::Stale("the assignment has no source".into()))
    }

    /// Maps an error from a transfer RPC to an outcome.
    pub(super) fn transfer_error(&self, error: CallError) -> StepOutcome {
        StepOutcome::from_rpc_error(error, self.attempt.assignment.source_id)
    }

    /// Requests a checksum, fenced at the last closed push, within the configured timeout. The
    /// agent reports no progress meanwhile, so this function does, to avoid the stall timeout.
    pub(super) async fn checksum(
        &self,
        endpoint: &Endpoint,
        push_epoch: i64,
    ) -> Result<ChecksumResponse, CallError> {
        let timeout = self.worker.settings.checksum_timeout;
        let request = ChecksumRequest { fence: Some(push_epoch) };
        let agents = self.batching_agents();
        let response = tokio::time::timeout(
            timeout,
            agents.call(calls::ComputeChecksum, endpoint, self.repository, &request),
        );
        tokio::pin!(response);

        let mut waited = Duration::ZERO;
        loop {
            match tokio::time::timeout(PROGRESS_INTERVAL, &mut response).await {
                Ok(Ok(response)) => {
                    let has_lfs_objects =
                        response.as_ref().is_ok_and(|found| found.has_lfs_objects);
                    self.saw_lfs_objects.fetch_or(has_lfs_objects, Ordering::Relaxed);
                    return response;
                }
                Ok(Err(_)) => {
                    return Err(CallError::TimedOut {
                        fileserver: endpoint.name.clone(),
                        after: timeout,
                    });
                }
                Err(_) => waited += PROGRESS_INTERVAL,
            }
            let phase =
                format!("waiting for the checksum of {} ({} s)", endpoint.name, waited.as_secs());
            report_phase(&self.control.progress, phase);
        }
    }

    /// Returns the repository name that the agent has stored next to the destination replica.
    /// Returns `None` if there is no readable name or if it is a former name of this repository.
    /// IDs can be reused after a database rollback, so the replica may belong to another
    /// repository.
    pub(super) async fn stored_repository_name(&self) -> Result<Option<String>, StepOutcome> {
        let id = self.repository;
        let stored = self.stored_identity(&self.endpoints.destination).await?;
        let Some(identity) = stored else { return Ok(None) };
        let is_former_name =
            repositories::had_name(&self.worker.database, id, &identity.name).await?;
        Ok(if is_former_name { None } else { Some(identity.name) })
    }

    /// Returns the identity that an agent has stored next to its replica, even a corrupt one.
    pub(super) async fn stored_identity(
        &self,
        endpoint: &Endpoint,
    ) -> Result<Option<ReplicaIdentity>, StepOutcome> {
        Ok(self.stored_replica(endpoint).await?.and_then(|replica| replica.identity))
    }

    pub(super) async fn stored_replica(
        &self,
        endpoint: &Endpoint,
    ) -> Result<Option<StoredReplica>, StepOutcome> {
        let id = self.repository;
        // The listing starts after the given ID, so this replica comes first if it exists.
        let query = ContentsQuery { after: RepositoryId(id.0 - 1), limit: 1 };
        let page =
            self.agents().call(calls::ListContents, endpoint, scope::Fileserver, &query).await;
        let page = page.map_err(|error| StepOutcome::from_rpc_error(error, None))?;

        Ok(page.replicas.into_iter().find(|entry| entry.repository == id))
    }

    /// Confirms with the source agent that its replica still has the authoritative checksum, and
    /// returns the current snapshot. The replica may have been corrupted since dispatch.
    ///
    /// The check is repeated after a concurrent push. If pushes invalidate every round, the attempt
    /// ends as ineffective. Only ineffective attempts count towards the write lock, which is needed
    /// when pushes arrive faster than the checksum can be computed.
    pub(super) async fn confirm_source(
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
            // The source may have missed that push. The assignment is then stale, and the source is
            // not blamed.
            snapshot = self.revalidate().await?;
        }

        let message = "concurrent pushes interrupted every check of the source";
        if self.attempt.assignment.step == Step::Move {
            // A move is optional, so abandon the new replica instead of blocking pushes for it.
            return Err(StepOutcome::failed(message));
        }
        Err(StepOutcome::succeeded(format!("{message}; the next evaluation will recheck")))
    }

    /// Refuses a new copy if the database lacks the source's record, whose labels may forbid it.
    /// Unlike the check of all replicas, this covers a slow source and an unknown key.
    async fn check_source_record(
        &self,
        snapshot: &RepositorySnapshot,
        stored: i64,
    ) -> Result<(), StepOutcome> {
        let destination = snapshot.replica(self.destination_id());
        let is_new = destination.is_none_or(|replica| replica.state == ReplicaState::Creating);
        let is_known = stored == 0 || stored == snapshot.repository.record_version;
        if !is_new || is_known || !self.has_strict_rules() {
            return Ok(());
        }
        let db = &self.worker.database;
        let ids = [self.repository];
        if records::lineages(db, &ids).await?.values().any(|known| known.includes(stored)) {
            return Ok(());
        }
        // The delivery finds out whether the record is authentic.
        records::outbox::resend(db, &ids).await?;
        let source = &self.source()?.name;
        let message = format!("{source} has labels or settings that the database lacks");
        Err(StepOutcome::Failed { message, blame: self.attempt.assignment.source_id })
    }

    /// Checks the source's checksum. Returns `false` if a concurrent push makes the result
    /// inconclusive.
    pub(super) async fn check_source(
        &self,
        snapshot: &RepositorySnapshot,
    ) -> Result<bool, StepOutcome> {
        let blame = self.attempt.assignment.source_id;
        match self.checksum(self.source()?, snapshot.fence).await {
            Ok(response) if Some(response.checksum) == snapshot.repository.checksum => {
                self.check_source_record(snapshot, response.record_version).await?;
                Ok(true)
            }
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
