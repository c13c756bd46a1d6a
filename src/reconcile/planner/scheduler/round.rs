//! The decisions of one dispatch round.
//!
//! [`schedule`] decides every finding in a snapshot. It never exceeds a limit, allows at most one
//! attempt per repository, and starts an attempt whenever one can start. It writes nothing. If the
//! database later rejects a decision, the next round decides again.

use super::limits::LimitTracker;
use super::order::FindingOrder;
use super::precedence::{
    DEPRIORITIZE_AFTER, displaces_optional, is_optional, preempts, restores_service,
};
use crate::assignment::assign_with_load;
use crate::view::FleetView;
use crate::{Repair, RepairSet};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use trued_model::Timestamp;
use trued_model::attempt::{Assignment, Attempt};
use trued_model::finding::{Deferral, Finding, Subject};
use trued_model::id::AttemptId;
use trued_model::step::Step;

/// 2^64 divided by the golden ratio, which spreads consecutive finding IDs over all bits of a seed.
const SEED_MULTIPLIER: u64 = 0x9E37_79B9_7F4A_7C15;

/// The input to a dispatch round.
#[derive(Debug, Clone)]
pub struct SchedulerInput<'a> {
    /// Ready findings from the head of each priority class, in any order.
    pub findings: &'a [Finding],
    pub fleet: &'a FleetView,
    /// Live attempts.
    pub running: &'a [Attempt],
    pub repairs: &'a RepairSet,
    /// Attempts scheduled in the last minute, by repair.
    pub started: &'a BTreeMap<String, u32>,
    /// Fleet-wide limit on attempts in flight. Last-replica repairs have a separate limit of the
    /// same size.
    pub fleet_in_flight: u32,
    /// Time of the snapshot.
    pub now: Timestamp,
    /// Seed for all random choices.
    pub seed: u64,
}

/// The decision for one finding.
#[derive(Debug, Clone, PartialEq)]
pub enum Decision {
    /// Start the repair.
    Start {
        /// Index in `findings`.
        finding: usize,
        assignment: Assignment,
    },
    /// Defer the repair.
    Defer {
        /// Index in `findings`.
        finding: usize,
        deferral: Deferral,
        /// When to reconsider the finding. `None` keeps it ready.
        until: Option<Timestamp>,
    },
    /// Cancel a preemptible attempt that blocks the finding. The next round decides the finding.
    Preempt {
        /// Index in `findings`. The finding stays ready.
        finding: usize,
        attempt: AttemptId,
    },
}

impl Decision {
    /// Returns the index of the decided finding.
    pub const fn finding(&self) -> usize {
        match self {
            Self::Start { finding, .. }
            | Self::Defer { finding, .. }
            | Self::Preempt { finding, .. } => *finding,
        }
    }
}

/// Returns how long to wait before reconsidering a deferred finding.
///
/// `None` keeps the finding ready, because a limit can free up at any moment. Such findings do not
/// starve others: each repair has its own queue head, and dispatch reads beyond the first batch of
/// a shared priority class. Other deferrals leave the head of the queue, so that blocked findings
/// do not hide runnable ones.
#[expect(clippy::match_same_arms, reason = "the last arm only completes the match")]
const fn recheck_delay(deferral: &Deferral) -> Option<Duration> {
    match deferral {
        Deferral::RepairAtLimit { .. }
        | Deferral::FileserverAtLimit { .. }
        | Deferral::RackAtLimit { .. }
        | Deferral::BytesAtLimit { .. }
        | Deferral::FleetAtLimit { .. } => None,
        Deferral::RepositoryBusy | Deferral::SubjectBusy | Deferral::Waiting { .. } => {
            Some(Duration::from_secs(5))
        }
        Deferral::FileserverDown { .. }
        | Deferral::QuorumAtRisk
        | Deferral::LastInZone
        | Deferral::Unrecorded
        | Deferral::AllowedReplicasNeeded { .. }
        | Deferral::ReplicaNeeded { .. } => Some(Duration::from_secs(10)),
        Deferral::NoSource
        | Deferral::NoDestination { .. }
        | Deferral::TooFewFileservers { .. }
        | Deferral::RuleUnavailable { .. }
        | Deferral::NoWebhook
        | Deferral::CoolingDown { .. } => Some(Duration::from_secs(15)),
        Deferral::NotEnoughSpace { .. } | Deferral::Stuck { .. } => Some(Duration::from_mins(1)),
        // The scheduler never gives these. Such a finding waits for what its reason names.
        Deferral::Paused { .. }
        | Deferral::Cancelled { .. }
        | Deferral::OutsideWindow { .. }
        | Deferral::BreakerTripped { .. }
        | Deferral::OverBudget { .. }
        | Deferral::Undone { .. }
        | Deferral::Notified => Some(Duration::from_mins(1)),
    }
}

/// Returns one decision per finding. Deterministic for the same input.
pub fn schedule(input: &SchedulerInput<'_>) -> Vec<Decision> {
    let mut round = DispatchRound::new(input);
    let mut order = FindingOrder::new(input.findings, input.seed);
    let mut decisions = Vec::with_capacity(input.findings.len());
    while let Some(next) = order.next() {
        let mut any_started = false;
        for finding in round.findings_decided_first(next).into_iter().chain([next]) {
            if !round.decided.insert(finding) {
                continue;
            }
            let decision =
                round.decide(finding).unwrap_or_else(|deferral| round.defer(finding, deferral));
            any_started |= matches!(decision, Decision::Start { .. });
            decisions.push(decision);
        }
        if any_started {
            order.use_slot();
        }
    }
    decisions
}

/// Returns the unit on which only one attempt may run at a time. A notification does not touch its
/// repository, so it excludes only another notification about the same subject.
fn exclusion_key(subject: &Subject, step: Step) -> Subject {
    if step.only_reports() && subject.repository().is_some() {
        return Subject::Key(subject.to_string());
    }
    subject.exclusion_key()
}

/// Groups findings by subject, for the subjects whose findings may be decided out of priority
/// order.
fn group_competing_findings(
    findings: &[Finding],
    repairs: &RepairSet,
) -> BTreeMap<Subject, Vec<usize>> {
    let reordered = findings.iter().filter(|finding| {
        finding.ineffective >= DEPRIORITIZE_AFTER
            || restores_service(finding, repairs)
            || is_optional(finding, repairs)
    });
    let mut competing: BTreeMap<Subject, Vec<usize>> =
        reordered.map(|finding| (finding.subject.exclusion_key(), Vec::new())).collect();
    if competing.is_empty() {
        return competing;
    }
    for (index, finding) in findings.iter().enumerate() {
        if let Some(indexes) = competing.get_mut(&finding.subject.exclusion_key()) {
            indexes.push(index);
        }
    }
    competing
}

/// The state of one dispatch round: usage of limits, reserved subjects and decided findings.
struct DispatchRound<'a> {
    input: &'a SchedulerInput<'a>,
    limits: LimitTracker<'a>,
    /// The live attempt of each repository, fileserver and key.
    attempts: BTreeMap<Subject, &'a Attempt>,
    /// Subjects reserved in this round by a start or a preemption.
    reserved: BTreeSet<Subject>,
    /// See [`group_competing_findings`].
    competing: BTreeMap<Subject, Vec<usize>>,
    /// Indexes of the findings that already have a decision.
    decided: BTreeSet<usize>,
}

impl<'a> DispatchRound<'a> {
    fn new(input: &'a SchedulerInput<'a>) -> Self {
        Self {
            input,
            limits: LimitTracker::new(
                input.fleet,
                input.fleet_in_flight,
                input.repairs,
                input.running,
                input.started,
            ),
            attempts: input
                .running
                .iter()
                .map(|attempt| (exclusion_key(&attempt.subject, attempt.assignment.step), attempt))
                .collect(),
            reserved: BTreeSet::new(),
            competing: group_competing_findings(input.findings, input.repairs),
            decided: BTreeSet::new(),
        }
    }

    /// Findings about the same subject that are decided before this one: those with fewer
    /// ineffective attempts, those that would preempt it as soon as it started, and the recovery of
    /// a push, without which no repair can record its result.
    fn findings_decided_first(&self, index: usize) -> Vec<usize> {
        let findings = self.input.findings;
        let finding = &findings[index];
        let Some(indexes) = self.competing.get(&finding.subject.exclusion_key()) else {
            return Vec::new();
        };

        let preemptible = self.repair_of(finding).is_ok_and(Repair::is_preemptible);
        let repairs = self.input.repairs;
        let recovers_push = |finding| repairs.step_of(finding) == Some(Step::RecoverPush);
        let goes_first = |other: &'a Finding| {
            (finding.ineffective >= DEPRIORITIZE_AFTER && other.ineffective < finding.ineffective)
                || ((preemptible || recovers_push(other)) && restores_service(other, repairs))
                || (is_optional(finding, repairs) && displaces_optional(other, repairs))
        };

        let mut before: Vec<usize> =
            indexes.iter().copied().filter(|other| goes_first(&findings[*other])).collect();
        before.sort_by_key(|other| {
            let rival = &findings[*other];
            (!recovers_push(rival), rival.ineffective, Reverse(rival.priority), *other)
        });
        before
    }

    /// Assigns the finding at `index` and reserves its limits, or returns why it must wait.
    fn decide(&mut self, index: usize) -> Result<Decision, Deferral> {
        let finding = &self.input.findings[index];
        let repair = self.repair_of(finding)?;
        if finding.next_at > self.input.now {
            return Err(Deferral::CoolingDown { until: Some(finding.next_at) });
        }
        let blocking_attempt = self.blocking_attempt(finding, repair)?;
        if let Some(deferral) = self.limits.exhausted(finding, repair) {
            return Err(deferral);
        }

        // Derive a per-finding seed that is stable across replays.
        let seed = self.input.seed ^ finding.id.0.unsigned_abs().wrapping_mul(SEED_MULTIPLIER);
        let in_flight = self.limits.load(finding.priority_class, repair);
        let assignment = assign_with_load(finding, repair, self.input.fleet, &in_flight, seed)?;

        // A preemption reserves its slot too. Otherwise one free slot would cancel maintenance in
        // many repositories.
        self.limits.reserve(finding, repair, &assignment)?;
        self.reserved.insert(exclusion_key(&finding.subject, repair.step));
        Ok(match blocking_attempt {
            Some(attempt) => Decision::Preempt { finding: index, attempt },
            None => Decision::Start { finding: index, assignment },
        })
    }

    fn repair_of(&self, finding: &Finding) -> Result<&'a Repair, Deferral> {
        let stuck = |reason| Deferral::Stuck { reason };
        let name =
            finding.repair.as_ref().ok_or_else(|| stuck("the goal has no repair".to_owned()))?;
        let repair = self
            .input
            .repairs
            .get(name)
            .ok_or_else(|| stuck(format!("repair {name} is not defined")))?;
        let kind = finding.subject.kind();
        match repair.subject {
            Some(required) if required != kind => {
                Err(stuck(format!("repair {name} applies to a {required}, not to a {kind}")))
            }
            _ => Ok(repair),
        }
    }

    /// Returns the attempt that must be preempted first, if any.
    ///
    /// # Errors
    /// Returns a deferral if the subject has an attempt that this finding cannot preempt.
    fn blocking_attempt(
        &self,
        finding: &Finding,
        repair: &Repair,
    ) -> Result<Option<AttemptId>, Deferral> {
        let subject = exclusion_key(&finding.subject, repair.step);
        let busy = || match subject {
            Subject::Repository(_) => Deferral::RepositoryBusy,
            _ => Deferral::SubjectBusy,
        };
        if self.reserved.contains(&subject) {
            return Err(busy());
        }
        let Some(attempt) = self.attempts.get(&subject) else { return Ok(None) };
        if preempts(finding, repair, attempt, self.input.repairs)
            && !self.is_obsolete(finding, repair)
        {
            Ok(Some(attempt.id))
        } else {
            Err(busy())
        }
    }

    /// Whether the replica has changed since the evaluation, so that the worker's recheck would
    /// drop the attempt.
    fn is_obsolete(&self, finding: &Finding, repair: &Repair) -> bool {
        let Subject::Replica(repository, fileserver) = finding.subject else { return false };
        let replica = self
            .input
            .fleet
            .repositories
            .get(&repository)
            .and_then(|view| view.replica_on(fileserver));
        replica.is_some_and(|replica| {
            repair.step == if replica.in_sync { Step::Resync } else { Step::Verify }
        })
    }

    fn defer(&self, finding: usize, deferral: Deferral) -> Decision {
        let until = match &deferral {
            Deferral::CoolingDown { until: Some(until) } => Some(*until),
            other => recheck_delay(other).map(|wait| self.input.now + wait),
        };
        Decision::Defer { finding, deferral, until }
    }
}

#[cfg(test)]
mod tests;
