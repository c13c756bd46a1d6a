//! Decides what a change needs before it is applied: an admin, a confirmed number, or acceptances.
//!
//! A simulation shows the outcome, but its sample can miss a rare repository and its standard
//! faults a rare fault. The files are therefore judged too.

use trued_goals::Goal;
use trued_model::exception::Effect;
use trued_model::humanize::format_count;
use trued_model::revision::RiskKind;
use trued_model::simulation::{Fault, SimulationError, SimulationReport};
use trued_model::step::Step;

use crate::meaning::same_timing;
use crate::{Proposal, healing};

impl Proposal {
    /// Completes the review with what the simulation of the change found. Reads nothing else.
    pub fn judge(&mut self, simulation: &Result<SimulationReport, SimulationError>) {
        match simulation {
            Ok(report) => {
                self.judge_deletions(report);
                self.judge_risks(report);
            }
            Err(error) => self.review.add_risk(RiskKind::Incomplete, error.to_string()),
        }
    }

    /// The part that needs no simulation, so that it also holds in an emergency.
    pub(crate) fn judge_files(&mut self) {
        for (name, old) in &self.current.goals {
            let is_kept = self.proposed.goals.get(name).is_some_and(|new| {
                self.proposed.acts_as_before(new, &self.current) && same_timing(old, new)
            });
            if !is_kept && let Some(what) = self.guarded_as(old) {
                self.review.admin_reasons.push(format!("it changes {name}, which is {what}"));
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
        self.review.risks.extend(healing::risks(&self.current, &self.proposed));
        self.judge_repairs();
    }

    /// Limits can stop healing in effect, or speed up deletions, without any change to a goal.
    fn judge_repairs(&mut self) {
        let shipped = healing::shipped_version(&self.proposed);
        let reasons = &mut self.review.admin_reasons;
        for limit in self.proposed.limits(&[]).all() {
            let name = limit.name;
            let value = limit.value.to_string();
            if self.current.widens_deletion(&name, &value) {
                reasons.push(format!("it raises {name}, which limits deletions"));
            }
            let times = |factor: i32| Effect::Limit {
                name: name.clone(),
                value: limit.value.saturating_mul(factor.into()).to_string(),
            };
            if self.current.hinders_healing(&times(1))
                && shipped.hinders_healing(&times(healing::MAX_TUNING))
            {
                reasons.push(format!("it lowers {name} so far that healing or backups may stall"));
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
        let only_raises = repair.step.sets_factor() && !goal.budget.declares_destruction();
        let deletes = repair.can_delete(&self.harmless_programs) && !only_raises;
        deletes.then_some("a goal that can delete")
    }

    /// Covers what the change makes other goals delete, unless it is known to be destructive.
    fn judge_deletions(&mut self, report: &SimulationReport) {
        // Healing and moving can leave a surplus replica, whose removal costs no redundancy.
        let removes_surplus = |name: &str| {
            let goal = self.proposed.goals.get(name).filter(|_| self.proposed.is_shipped(name));
            let repair = goal.and_then(|goal| self.proposed.repair_of(goal));
            repair.is_some_and(|repair| repair.step == Step::Remove)
        };
        let deleted = report.deleted.iter().filter(|group| !removes_surplus(&group.goal));
        let simulated = report.lowered + deleted.map(|group| group.count).sum::<u64>();
        if simulated == 0 || self.review.confirmation.is_some() {
            return;
        }

        // A sample gives only an estimate, which an operator cannot confirm.
        let live_rows = self.review.goals.iter().map(|goal| goal.rows).sum();
        let subjects = if report.sample.is_some() { live_rows } else { simulated };
        let affected = format_count(simulated, "subject");
        let reason = format!("in the simulation, {affected} would be deleted or lose redundancy");
        self.review.add_destructive(subjects, reason);
    }

    fn judge_risks(&mut self, report: &SimulationReport) {
        let review = &mut self.review;
        for regression in &report.regressions {
            let is_backup = regression.fault == Fault::OutdatedBackup;
            let kind = if is_backup { RiskKind::StopsBackups } else { RiskKind::StopsHealing };
            review.add_risk(kind, regression.message.clone());
        }
        // Healing that is turned back on only reveals what an outage blocks anyway.
        let resumes_healing =
            |name: &str| {
                self.proposed.goals.get(name).is_some_and(|goal| {
                    self.proposed.is_shipped(name)
                        && healing::risk_of_stopping(&self.proposed, goal).is_some()
                        && !self.current.goals.get(name).is_some_and(|old| {
                            old.mode == goal.mode && self.current.is_shipped(name)
                        })
                })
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
