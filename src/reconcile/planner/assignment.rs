//! Makes the assignment for one finding: step, source, destination, size and deadline.
//!
//! An assignment leaves no choices to the worker. If there is none, a deferral explains why. The
//! planner does not check whether the finding still applies; the worker re-runs the goal before
//! calling an agent.

use trued_model::attempt::{Assignment, SMALL_REPOSITORY};
use trued_model::finding::{Deferral, Finding, Ineligibility, PriorityClass};
use trued_model::fleet::{DiskState, Fileserver, Health, Intent, ReplicaState};
use trued_model::id::FileserverId;
use trued_model::placement::{RuleResult, Shift};
use trued_model::step::Step;
use trued_model::{ByteSize, Millis};

use crate::file::Repair;
use crate::placement::{self, PlacementRequest, Restrictions, Sharing};
use crate::safety::check_removal;
use crate::view::{FleetView, InFlightLoad, NoLoad, RepositoryView, is_available};

pub mod alternatives;
mod removed;
mod replication_factor;
mod restore;

/// Assigns the repair of a finding.
pub fn assign(
    finding: &Finding,
    repair: &Repair,
    fleet: &FleetView,
    seed: u64,
) -> Result<Assignment, Deferral> {
    assign_with_load(finding, repair, fleet, &NoLoad, seed)
}

/// Like [`assign`], but prefers sources and destinations that are not at their limits.
pub fn assign_with_load(
    finding: &Finding,
    repair: &Repair,
    fleet: &FleetView,
    in_flight: &dyn InFlightLoad,
    seed: u64,
) -> Result<Assignment, Deferral> {
    let subject = finding.subject.repository().and_then(|id| fleet.repositories.get(&id));
    if subject.is_some_and(|view| view.repository.record_version == 0)
        && repair.step.depends_on_policy()
    {
        return Err(Deferral::Unrecorded);
    }
    let assigner = || Assigner::new(finding, repair, fleet, in_flight);
    match repair.step {
        Step::Resync => assigner()?.assign_resync(),
        Step::Replicate => assigner()?.assign_replicate(seed),
        Step::Restore => restore::assign(&assigner()?, seed),
        Step::Move => assigner()?.assign_move(seed),
        Step::MoveRemoved => removed::assign(&assigner()?, seed),
        Step::Verify | Step::Scrub => assigner()?.assign_in_place(Assigner::subject_fileserver),
        Step::Repack => assigner()?.assign_in_place(Assigner::fileserver_with_space),
        Step::Resume => assigner()?.assign_in_place(Assigner::unfinished_fileserver),
        Step::Remove => assigner()?.assign_in_place(Assigner::removal_fileserver),
        Step::Purge | Step::PurgeUnreachable => assign_purge(finding, repair, fleet, in_flight),
        Step::SetReplication => replication_factor::assign(finding, repair, fleet),
        Step::PullMirror if finding.subject.repository().is_none() => Ok(assign_unbound(repair)),
        Step::RecoverPush
        | Step::BackUp
        | Step::VerifyBackup
        | Step::ExpireBackups
        | Step::ReconcileLfs
        | Step::ScrubLfs
        | Step::RemoveRepository
        | Step::PullMirror => assign_repository_wide(finding, repair, fleet),
        Step::Notify => Ok(assign_unbound(repair)),
        Step::Exec => assign_exec(finding, repair, fleet, in_flight),
    }
}

/// Assigns a step that selects its own replicas, so the assignment names no fileserver.
fn assign_repository_wide(
    finding: &Finding,
    repair: &Repair,
    fleet: &FleetView,
) -> Result<Assignment, Deferral> {
    let id = finding.subject.repository().ok_or_else(subject_missing)?;
    let bytes = match fleet.repositories.get(&id) {
        Some(view) => view.repository.bytes,
        None if repair.step.properties().outlives_repository => ByteSize::ZERO,
        None => return Err(subject_missing()),
    };
    Ok(Assignment {
        step: repair.step,
        repository_id: Some(id),
        source_id: None,
        destination_id: None,
        bytes: ByteSize::ZERO,
        deadline_ms: repair.deadline.for_bytes(bytes).into(),
        bytes_per_second: repair.throttle.bytes_per_second,
        write_lock: false,
        path: None,
        factor_change: None,
        moved_from: None,
        program: None,
    })
}

/// Assigns a step without a repository. A notification thus neither waits for its repository's
/// attempt nor fences it with a new epoch.
fn assign_unbound(repair: &Repair) -> Assignment {
    Assignment {
        step: repair.step,
        repository_id: None,
        source_id: None,
        destination_id: None,
        bytes: ByteSize::ZERO,
        deadline_ms: repair.deadline.for_bytes(ByteSize::ZERO).into(),
        bytes_per_second: 0,
        write_lock: false,
        path: None,
        factor_change: None,
        moved_from: None,
        program: None,
    }
}

/// The inputs for the assignment of one finding about an existing repository.
struct Assigner<'a> {
    finding: &'a Finding,
    repair: &'a Repair,
    fleet: &'a FleetView,
    repository: &'a RepositoryView,
    in_flight: &'a dyn InFlightLoad,
    /// The step that the relational rules chose, if they have been asked.
    ruling: Option<Shift>,
}

impl<'a> Assigner<'a> {
    fn new(
        finding: &'a Finding,
        repair: &'a Repair,
        fleet: &'a FleetView,
        in_flight: &'a dyn InFlightLoad,
    ) -> Result<Self, Deferral> {
        let repository = finding
            .subject
            .repository()
            .and_then(|id| fleet.repositories.get(&id))
            .ok_or_else(subject_missing)?;
        let ruling = fleet.rulings.get(&finding.id).cloned().transpose()?;
        Ok(Self { finding, repair, fleet, repository, in_flight, ruling })
    }

    fn assign_resync(&self) -> Result<Assignment, Deferral> {
        self.assign_copy(self.fileserver_with_space()?)
    }

    fn assign_replicate(&self, seed: u64) -> Result<Assignment, Deferral> {
        if self.repair.is_relocation() {
            self.require_rule_results()?;
        }
        self.yielding_to_redundancy(|rules| match self.retain_leaving_replica(rules) {
            Some(assignment) => Ok(assignment),
            None => self.assign_copy(self.choose_destination(&self.request(rules), seed)?),
        })
    }

    fn assign_move(&self, seed: u64) -> Result<Assignment, Deferral> {
        self.require_rule_results()?;
        let assign_from = |from| -> Result<Assignment, Deferral> {
            let request = self.move_request(from, self.rule_results())?;
            let assignment = self.assign_copy(self.choose_destination(&request, seed)?)?;
            let is_subject = self.finding.subject.fileserver() == Some(from);
            Ok(Assignment { moved_from: (!is_subject).then_some(from), ..assignment })
        };
        let assignment = assign_from(self.replica_to_vacate()?).or_else(|deferral| {
            self.stand_ins().into_iter().find_map(|from| assign_from(from).ok()).ok_or(deferral)
        })?;
        // A loss is what breaks a rule such as "one replica on SSD". Moving a survivor would delay
        // the replacement, which can meet the rule as well.
        let factor = self.repository.repository.replication_factor as usize;
        if self.is_relational_move()
            && self.fleet.countable_fileservers(self.repository).len() < factor
        {
            let reason = "the missing replica is created first".to_owned();
            return Err(Deferral::Waiting { reason, waited_ms: Millis::ZERO });
        }
        Ok(assignment)
    }

    fn replica_to_vacate(&self) -> Result<FileserverId, Deferral> {
        let ruled = self.ruling.and_then(|shift| shift.from);
        ruled.or_else(|| self.finding.subject.fileserver()).ok_or_else(subject_missing)
    }

    fn required_destination(&self) -> Option<FileserverId> {
        self.ruling.and_then(|shift| shift.to).or(self.finding.hints.destination_id)
    }

    fn assign_copy(&self, destination: FileserverId) -> Result<Assignment, Deferral> {
        Ok(self.build_assignment(Some(self.choose_source(destination)?), destination))
    }

    /// Assigns a step that has no source, on the fileserver that `destination` returns.
    fn assign_in_place(
        &self,
        destination: fn(&Self) -> Result<FileserverId, Deferral>,
    ) -> Result<Assignment, Deferral> {
        Ok(self.build_assignment(None, destination(self)?))
    }

    fn build_assignment(
        &self,
        source_id: Option<FileserverId>,
        destination_id: FileserverId,
    ) -> Assignment {
        let repository = &self.repository.repository;
        let size = match self.repair.step {
            // These leave the LFS objects alone.
            Step::Resync | Step::Verify | Step::Scrub | Step::Repack => repository.bytes,
            _ => self.fleet.replica_bytes(repository),
        };
        // A resync may have to replace the destination's base as well.
        let source = source_id.filter(|_| self.repair.step != Step::Resync);
        let base = source.and_then(|id| self.repository.replica_on(id)?.base);
        let sharing = Sharing::of(base, self.fleet, self.in_flight);
        let mut bytes = sharing.needed_on(destination_id, size);
        // However little it adds, the copy of a large fork runs git, so it must not be batched.
        if size > SMALL_REPOSITORY {
            bytes = bytes.max(SMALL_REPOSITORY + ByteSize::new(1));
        }
        Assignment {
            step: self.repair.step,
            repository_id: Some(repository.id),
            source_id,
            destination_id: Some(destination_id),
            bytes,
            // The destination may turn out to lack the base.
            deadline_ms: self.repair.deadline.for_bytes(size).into(),
            bytes_per_second: self.repair.throttle.bytes_per_second,
            // Checks and maintenance never block pushes.
            write_lock: !self.repair.is_preemptible()
                && self.finding.ineffective >= self.repair.retry.lock_after,
            path: None,
            factor_change: None,
            moved_from: None,
            program: None,
        }
    }

    /// Returns the fileserver of the finding's replica.
    fn subject_fileserver(&self) -> Result<FileserverId, Deferral> {
        let id = self.finding.subject.fileserver().ok_or_else(subject_missing)?;
        let replica = self.repository.replica_on(id).ok_or_else(subject_missing)?;
        if !matches!(replica.state, ReplicaState::Live | ReplicaState::Leaving) {
            return Err(subject_missing());
        }
        self.check_available(id)
    }

    /// Returns the fileserver of an unfinished copy or removal.
    fn unfinished_fileserver(&self) -> Result<FileserverId, Deferral> {
        let id = self.finding.subject.fileserver().ok_or_else(subject_missing)?;
        let replica = self.repository.replica_on(id).ok_or_else(subject_missing)?;
        if !matches!(replica.state, ReplicaState::Creating | ReplicaState::Removing) {
            return Err(subject_missing());
        }
        self.check_available(id)
    }

    /// Returns the fileserver of the finding's replica if the other replicas are sufficient. A
    /// removal in progress continues, because it was checked when it started.
    fn removal_fileserver(&self) -> Result<FileserverId, Deferral> {
        let id = self.replica_to_vacate()?;
        match self.repository.replica_on(id).ok_or_else(subject_missing)?.state {
            ReplicaState::Creating => return Err(subject_missing()),
            ReplicaState::Removing => {}
            ReplicaState::Live | ReplicaState::Leaving => {
                check_removal(self.fleet, self.repository, id)?;
            }
        }
        self.check_available(id)
    }

    /// Like [`Self::subject_fileserver`], but waits while its disk is full.
    fn fileserver_with_space(&self) -> Result<FileserverId, Deferral> {
        let id = self.subject_fileserver()?;
        if self.fleet.fileservers.get(&id).is_some_and(|row| row.disk_state == DiskState::Full) {
            return Err(Deferral::NoDestination {
                causes: vec![(Ineligibility::other("with a full disk"), 1)],
            });
        }
        Ok(id)
    }

    /// Checks that a fileserver is online, has its original root directory and is below its limits.
    fn check_available(&self, id: FileserverId) -> Result<FileserverId, Deferral> {
        check_reachable(self.fleet, id)?;
        self.in_flight.limit_deferral(id).map_or(Ok(id), Err)
    }

    /// Retains a leaving replica that is needed again. The assignment has no source and
    /// copies nothing. Its fileserver cannot take a new replica, so this may be the only option.
    /// Not used for a last replica, because retaining it adds no redundancy.
    fn retain_leaving_replica(&self, rules: &[RuleResult]) -> Option<Assignment> {
        let request = self.request(rules);
        let id = placement::find_retainable_replica(
            self.fleet,
            self.repository,
            &request,
            self.in_flight,
        )?;
        let permitted = self.required_destination().is_none_or(|permitted| permitted == id)
            && self.finding.priority_class != PriorityClass::LastReplica;
        permitted.then(|| Assignment { bytes: ByteSize::ZERO, ..self.build_assignment(None, id) })
    }

    fn rule_results(&self) -> &[RuleResult] {
        self.fleet.rules_for(self.repository)
    }

    /// Returns a deferral if a placement rule cannot be evaluated.
    fn require_rule_results(&self) -> Result<(), Deferral> {
        first_failure(self.rule_results()).map_or(Ok(()), Err)
    }

    /// Builds the placement request for one more replica.
    fn request<'r>(&'r self, rules: &'r [RuleResult]) -> PlacementRequest<'r> {
        let hints = &self.finding.hints;
        let size = self.fleet.replica_bytes(&self.repository.repository);
        let bytes = hints.bytes.unwrap_or_default().max(size);
        let restrictions = Restrictions {
            spread: self.repair.spread,
            rules,
            destinations: &hints.destination_ids,
            utilization_limit: hints.utilization_limit,
        };
        PlacementRequest::additional_replica(self.fleet, self.repository, bytes, restrictions)
            .with_sharing(Sharing::of(self.repository.base(), self.fleet, self.in_flight))
    }

    /// Chooses the destination of an additional replica.
    fn replicate_destination(&self, seed: u64) -> Result<FileserverId, Deferral> {
        self.yielding_to_redundancy(|rules| self.choose_destination(&self.request(rules), seed))
    }

    /// Whether an additional replica would make up for a missing or stale one.
    fn restores_redundancy(&self) -> bool {
        let mut in_sync = self.fleet.countable_fileservers(self.repository);
        in_sync.retain(|server| {
            self.repository.replica_on(server.id).is_some_and(|replica| replica.in_sync)
        });
        let is_short = in_sync.len() < self.repository.repository.replication_factor as usize;
        self.finding.priority_class == PriorityClass::LastReplica
            || (is_short && !self.repair.is_relocation())
    }

    /// Places an additional replica under all rules. A missing replica goes to a forbidden
    /// fileserver rather than nowhere, unless the rule is strict.
    fn yielding_to_redundancy<T>(
        &self,
        place: impl Fn(&[RuleResult]) -> Result<T, Deferral>,
    ) -> Result<T, Deferral> {
        let strict = placement::strict_rules(self.rule_results());
        let mut chosen = place(self.rule_results());
        if matches!(chosen, Err(Deferral::NoDestination { .. })) && self.restores_redundancy() {
            chosen = place(&strict);
        }
        chosen.map_err(|deferral| match deferral {
            // A failing strict rule excludes fileservers that it may allow once it works again.
            Deferral::NoDestination { .. } => first_failure(&strict).unwrap_or(deferral),
            other => other,
        })
    }

    /// Builds the placement request for a move.
    fn move_request<'r>(
        &'r self,
        moved_from: FileserverId,
        rules: &'r [RuleResult],
    ) -> Result<PlacementRequest<'r>, Deferral> {
        self.repository
            .replica_on(moved_from)
            .filter(|replica| replica.state == ReplicaState::Live)
            .ok_or_else(subject_missing)?;
        let from = self.fleet.fileservers.get(&moved_from).ok_or_else(subject_missing)?;
        Ok(self.request(rules).replacing(from, self.is_relational_move()))
    }

    /// Chooses the required destination, else an unfinished replica that is still eligible, else a
    /// new placement.
    fn choose_destination(
        &self,
        request: &PlacementRequest<'_>,
        seed: u64,
    ) -> Result<FileserverId, Deferral> {
        let fleet = self.fleet;
        let repository = self.repository;
        let in_flight = self.in_flight;
        let check = |id| placement::check_destination(fleet, request, in_flight, id);
        if let Some(id) = self.required_destination() {
            if repository
                .replica_on(id)
                .is_some_and(|replica| replica.state != ReplicaState::Creating)
            {
                return Err(Deferral::NoDestination {
                    causes: vec![(Ineligibility::HasReplica, 1)],
                });
            }
            return check(id).and_then(|()| in_flight.limit_deferral(id).map_or(Ok(id), Err));
        }

        let unfinished =
            repository.replicas.iter().filter(|replica| replica.state == ReplicaState::Creating);
        let resumable = unfinished.map(|replica| replica.fileserver_id).find(|id| {
            check(*id).is_ok() && placement::is_worth_resuming(fleet, request, in_flight, *id)
        });
        match resumable {
            Some(id) => in_flight.limit_deferral(id).map_or(Ok(id), Err),
            None => placement::choose_with_load(fleet, request, in_flight, seed),
        }
    }

    /// Chooses the least used reachable source that has the authoritative checksum. A hinted source
    /// comes first and a quiesced one last. Unverified replicas are used only if there is no
    /// verified one.
    fn choose_source(&self, destination: FileserverId) -> Result<FileserverId, Deferral> {
        let mut sources = self.possible_sources(destination);
        if sources.is_empty() {
            return Err(Deferral::NoSource);
        }

        // Resume from the same source, because another source has different pack files.
        let unfinished =
            self.repository.replica_on(destination).and_then(|replica| replica.copied_from);
        let hint = self.finding.hints.source_id.or(unfinished);
        let usage = |id| {
            self.fleet.recent_sources.get(id).saturating_add(self.in_flight.source_attempts(id))
        };

        // An evacuating fileserver can be the source of every transfer and is never a destination,
        // so it has free slots when the others do not. Wait for them rather than give it more than
        // its share.
        let fair_share = sources
            .iter()
            .filter(|server| server.intent == Intent::Serve)
            .map(|server| usage(server.id))
            .max();
        if let Some(share) =
            fair_share.filter(|_| self.finding.priority_class != PriorityClass::LastReplica)
        {
            sources.retain(|server| {
                server.intent != Intent::Evacuate
                    || hint == Some(server.id)
                    || usage(server.id) <= share
            });
        }

        // Only a source that links the base passes the sharing on.
        let base = self.repository.base().map(|base| base.id);
        let base_on = |id| Some(self.repository.replica_on(id)?.base?.id);

        let throttled = sources.iter().find_map(|server| self.in_flight.limit_deferral(server.id));
        sources.retain(|server| self.in_flight.limit_deferral(server.id).is_none());
        sources
            .into_iter()
            .min_by_key(|server| {
                let not_hinted = hint != Some(server.id);
                (
                    not_hinted,
                    server.intent == Intent::Quiesce,
                    base_on(server.id) != base,
                    usage(server.id),
                    self.in_flight.active_attempts(server.id),
                    server.load,
                    server.id,
                )
            })
            .map(|server| server.id)
            .ok_or_else(|| throttled.unwrap_or(Deferral::NoSource))
    }

    /// Returns the reachable fileservers with the authoritative checksum: those whose replica is
    /// verified, or all of them if none is.
    fn possible_sources(&self, destination: FileserverId) -> Vec<&'a Fileserver> {
        let mut sources: Vec<&Fileserver> = self
            .repository
            .replicas
            .iter()
            .filter(|replica| {
                self.repository.is_authoritative(replica) && replica.fileserver_id != destination
            })
            .filter_map(|replica| self.fleet.fileservers.get(&replica.fileserver_id))
            .filter(|fileserver| is_available(fileserver))
            .collect();
        if sources.iter().any(|server| self.is_verified(server.id)) {
            sources.retain(|server| self.is_verified(server.id));
        }
        sources
    }

    fn is_verified(&self, fileserver_id: FileserverId) -> bool {
        self.repository
            .replica_on(fileserver_id)
            .is_some_and(|replica| replica.verified_at.is_some())
    }
}

/// Returns the deferral for the first rule that cannot be evaluated.
fn first_failure(rules: &[RuleResult]) -> Option<Deferral> {
    rules.iter().find_map(|rule| {
        let error = rule.error.as_ref()?.to_string();
        Some(Deferral::RuleUnavailable { goal: rule.goal.clone(), error })
    })
}

/// Checks that a fileserver is online and has its original root directory.
fn check_reachable(fleet: &FleetView, id: FileserverId) -> Result<(), Deferral> {
    let fileserver = fleet.fileservers.get(&id).ok_or_else(subject_missing)?;
    if fileserver.health != Health::Online {
        return Err(Deferral::FileserverDown { fileserver: fileserver.name.clone() });
    }
    if fileserver.empty_since.is_some() {
        // The disk may be unmounted. Writing to the mount point would mask the real data.
        return Err(Deferral::NoDestination {
            causes: vec![(Ineligibility::other("with an empty root"), 1)],
        });
    }
    Ok(())
}

/// Returns the deferral for a subject that no longer exists. The next evaluation closes its
/// finding.
fn subject_missing() -> Deferral {
    Deferral::NoDestination {
        causes: vec![(Ineligibility::other("no longer storing this replica"), 1)],
    }
}

/// Assigns an operator-supplied program. The finding gives the subject, and the repair names the
/// program. The fileserver need not be reachable, since the program may be meant to handle that.
fn assign_exec(
    finding: &Finding,
    repair: &Repair,
    fleet: &FleetView,
    in_flight: &dyn InFlightLoad,
) -> Result<Assignment, Deferral> {
    let repository_id = finding.subject.repository();
    let destination_id = finding.subject.fileserver();
    let repository = repository_id
        .map(|id| fleet.repositories.get(&id).ok_or_else(subject_missing))
        .transpose()?;
    if let Some(id) = destination_id {
        fleet.fileservers.get(&id).ok_or_else(subject_missing)?;
        in_flight.limit_deferral(id).map_or(Ok(()), Err)?;
    }
    let size = repository.map_or(ByteSize::ZERO, |view| view.repository.bytes);
    Ok(Assignment {
        step: Step::Exec,
        repository_id,
        source_id: None,
        destination_id,
        bytes: ByteSize::ZERO,
        deadline_ms: repair.deadline.for_bytes(size).into(),
        bytes_per_second: 0,
        write_lock: repository_id.is_some() && finding.ineffective >= repair.retry.lock_after,
        path: None,
        factor_change: None,
        moved_from: None,
        program: repair.program.clone(),
    })
}

/// Assigns the purge of the quarantined replica named by the goal, or else of the replica at its
/// normal path. The repository may exist only as a tombstone. Also assigns `purge-unreachable`,
/// which likewise needs no replica row.
///
/// This rejects only removals that the database shows to be unsafe. The worker checks the
/// other replicas' agents again before it removes anything.
fn assign_purge(
    finding: &Finding,
    repair: &Repair,
    fleet: &FleetView,
    in_flight: &dyn InFlightLoad,
) -> Result<Assignment, Deferral> {
    let (Some(repository_id), Some(destination_id)) =
        (finding.subject.repository(), finding.subject.fileserver())
    else {
        return Err(subject_missing());
    };
    check_reachable(fleet, destination_id)?;
    if let Some(deferral) = in_flight.limit_deferral(destination_id) {
        return Err(deferral);
    }
    let bytes = finding.hints.bytes.unwrap_or_default();
    Ok(Assignment {
        step: repair.step,
        repository_id: Some(repository_id),
        source_id: None,
        destination_id: Some(destination_id),
        bytes,
        deadline_ms: repair.deadline.for_bytes(bytes).into(),
        bytes_per_second: 0,
        write_lock: false,
        path: finding.hints.path.clone(),
        factor_change: None,
        moved_from: None,
        program: None,
    })
}

#[cfg(test)]
mod tests;
