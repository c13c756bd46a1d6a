//! Decides what a change needs before it is applied: an admin, a confirmed number, or acceptances.
//!
//! Three simulated numbers decide: data deleted, redundancy lost, and cost. A simulation sees only
//! a sample and about a day, so one rule about files remains: only an admin changes what guards
//! data.

use trued_goals::Goal;
use trued_model::exception::Effect;
use trued_model::goal::GoalMode;
use trued_model::humanize::format_count;
use trued_model::revision::RiskKind;
use trued_model::simulation::{Fault, SimulationError, SimulationReport, Task};
use trued_planner::Repair;

use crate::meaning::same_timing;
use crate::{Definitions, Proposal};

impl Proposal {
    /// Completes the review with what the simulation of the change found. Reads nothing else.
    pub fn judge(&mut self, simulation: &Result<SimulationReport, SimulationError>) {
        match simulation {
            Ok(report) => {
                self.judge_outcome(report);
                self.judge_risks(report);
            }
            Err(error) => self.review.add_risk(RiskKind::Incomplete, error.to_string()),
        }
    }

    /// The part that needs no simulation, so that it also holds in an emergency.
    pub(crate) fn judge_files(&mut self) {
        for (name, old) in &self.current.goals {
            let is_kept = self.proposed.goals.get(name).is_some_and(|new| {
                // No preview shows which faults a goal will overlook.
                let is_confirmed = self.still_confirmed.contains(name) && !self.is_relied_on(old);
                (is_confirmed || self.proposed.acts_as_before(new, &self.current))
                    && same_timing(old, new)
            });
            if !is_kept && let Some(what) = self.guarded_as(old) {
                let new = self.proposed.goals.get(name);
                let is_of_data =
                    new.is_some_and(|new| new.text == old.text && new.data != old.data);
                let part = if is_of_data { "the data of " } else { "" };
                self.review.admin_reasons.push(format!("it changes {part}{name}, which is {what}"));
            }
        }

        let old = &self.current.policy.replication;
        let new = &self.proposed.policy.replication;
        let factors =
            [("default", old.default, new.default), ("minimum", old.minimum, new.minimum)];
        for (name, from, to) in factors {
            if to < from {
                let reason = format!("it lowers the {name} replication factor from {from} to {to}");
                self.review.add_destructive(0, reason);
            }
        }
        if new.minimum > old.minimum {
            self.review.admin_reasons.push("it raises the minimum replication factor".to_owned());
        }
        self.judge_repairs();
    }

    /// Limits can stop healing in effect, or speed up deletions, without any change to a goal.
    fn judge_repairs(&mut self) {
        let reasons = &mut self.review.admin_reasons;
        for limit in self.proposed.limits(&[]).all() {
            let name = limit.name;
            let value = limit.value.to_string();
            if self.current.widens_deletion(&name, &value) {
                reasons.push(format!("it raises {name}, which limits deletions"));
            }
            if self.current.hinders_healing(&Effect::Limit { name: name.clone(), value }) {
                reasons.push(format!("it lowers {name}, which limits healing or backups"));
            }
        }
        for (name, old) in &self.current.repairs.by_name {
            let Some(new) = self.proposed.repairs.get(name) else { continue };
            let is_retimed = old.deadline != new.deadline || old.retry != new.retry;
            if is_retimed && self.current.is_healing_repair(name) {
                reasons.push(format!("it changes the deadline or retries of the repair {name}"));
            }
        }
    }

    /// Returns why only an admin may change or remove a goal that is in force.
    fn guarded_as(&self, goal: &Goal) -> Option<&'static str> {
        if goal.is_strict && goal.is_enforced_placement_rule() {
            return Some("a strict rule");
        }
        if goal.is_enforced_storage_limit() {
            return Some("a storage limit");
        }
        let repair = self.current.repair_of(goal)?;
        if self.is_relied_on(goal) {
            return Some("a goal that heals or backs up");
        }
        let only_raises = repair.step.sets_factor() && !goal.budget.declares_destruction();
        let deletes = repair.can_delete(&self.harmless_programs) && !only_raises;
        deletes.then_some("a goal that can delete")
    }

    /// An operator's extra scrubs and moves are not what the fleet relies on.
    fn is_relied_on(&self, goal: &Goal) -> bool {
        let restores = self.current.repair_of(goal).is_some_and(Repair::restores_redundancy);
        self.current.heals(goal) && (restores || self.current.is_builtin(&goal.name))
    }

    fn judge_outcome(&mut self, report: &SimulationReport) {
        let review = &mut self.review;
        // A goal that is known to be destructive has its count from the live database already.
        let deleted = report.count_deleted();
        if deleted > 0 && review.confirmation.is_none() {
            let live_rows = review.goals.iter().map(|goal| goal.rows).sum();
            let subjects = if report.sample.is_some() { live_rows } else { deleted };
            let reason = format!("it deletes {}", format_count(deleted, "subject"));
            review.add_destructive(subjects, reason);
        }

        let weakened = report.weakened.count;
        if weakened > 0 {
            let repositories = format_count(weakened, "repository");
            let reason = format!("it leaves {repositories} with fewer replicas, racks or zones");
            review.admin_reasons.push(reason);
            review.confirmation = review.confirmation.max(Some(weakened));
        }
        if let Some(sample) = report.sample.filter(|sample| sample.unexamined > 0) {
            let moved = format_count(sample.unexamined, "repository");
            let reason = format!("it moves {moved}, too many to tell whether any loses a zone");
            review.admin_reasons.push(reason);
            review.confirmation = review.confirmation.max(Some(sample.unexamined));
        }

        review.costs = report.excessive_costs();
        if !review.costs.is_empty() {
            review.confirmation = review.confirmation.max(Some(report.cost.repositories));
        }
    }

    fn judge_risks(&mut self, report: &SimulationReport) {
        let review = &mut self.review;
        for regression in &report.regressions {
            let is_backup = regression.fault == Fault::OutdatedBackup;
            let kind = if is_backup { RiskKind::StopsBackups } else { RiskKind::StopsHealing };
            review.add_risk(kind, regression.message.clone());
        }
        for timing in report.timings.iter().filter(|timing| timing.is_slower()) {
            let fault = match timing.task {
                Task::HealFileserver => Some(Fault::LostFileserver),
                Task::FinishPush => Some(Fault::InDoubtPush),
                Task::BackUpChange => Some(Fault::OutdatedBackup),
                Task::ScrubEverything => None,
            };
            // Whoever accepts that it stops need not also accept that it is slower.
            if report.regressions.iter().all(|regression| Some(regression.fault) != fault) {
                review.add_risk(RiskKind::Slower, timing.to_string());
            }
        }
        // Healing that is turned back on only reveals what an outage blocks anyway.
        let resumes_healing = |name: &str| {
            let runs = |definitions: &Definitions| {
                let goal = definitions.goals.get(name).filter(|_| definitions.is_shipped(name));
                goal.is_some_and(|goal| goal.mode == GoalMode::Repair && definitions.heals(goal))
            };
            runs(&self.proposed) && !runs(&self.current)
        };
        for group in report.blocked.iter().filter(|group| !resumes_healing(&group.goal)) {
            let findings = format_count(group.count, "finding");
            let message = format!("{findings} of {} cannot be repaired", group.goal);
            review.add_risk(RiskKind::Blocked, format!("{message}: {}", group.reason));
        }
        for conflict in &report.conflicts {
            let message = format!("{} disagree", conflict.goals.join(" and "));
            review.add_risk(RiskKind::Conflict, message);
        }
        for reason in &report.incomplete {
            review.add_risk(RiskKind::Incomplete, reason.clone());
        }
    }
}
