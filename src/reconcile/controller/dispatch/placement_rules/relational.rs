//! Keeps a round's steps back until the relational rules have judged them.
//!
//! One round proposes the steps that its limits allow. A [`Judge`] rules on them in the background.
//! A later round plans them again from its own snapshot, with the fileservers that the judge chose.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;
use trued_goals::Goal;
use trued_goals::session::GoalEvaluator;
use trued_model::attempt::Plan;
use trued_model::finding::{Deferral, Finding};
use trued_model::id::RepositoryId;
use trued_model::placement::Shift;
use trued_planner::RepairSet;
use trued_planner::plan::alternatives::Necessity;
use trued_planner::scheduler::{Decision, SchedulerInput};
use trued_planner::view::FleetView;

use super::judge::{Judge, Judgement, Proposal, Ruling};
use super::{RESULT_TTL, RETRY_DELAY, restricted_repair};
use crate::ControllerContext;

/// The state of one version of the relational rules. Dropping it cancels their queries.
#[derive(Debug, Default)]
pub(crate) struct RelationalRules {
    rules: Vec<Arc<Goal>>,
    /// Keeps its sessions, because each step takes several short queries.
    evaluator: Option<GoalEvaluator>,
    running: JoinSet<Judgement>,
    /// The repositories of the running judgement.
    batch: BTreeSet<RepositoryId>,
    /// The rulings that no round has carried out, with their expiry.
    rulings: BTreeMap<RepositoryId, (Ruling, Instant)>,
    has_new_rulings: bool,
    /// Whether the last round left findings to the next one.
    needs_round: bool,
    /// Set while missing replicas are placed without the rules, which failed or fell behind.
    bypassed_until: Option<Instant>,
}

impl RelationalRules {
    /// Starts afresh if the rules have changed, expires rulings and collects new ones.
    pub(super) fn refresh(&mut self, rules: Vec<Arc<Goal>>, now: Instant) {
        if self.rules != rules {
            *self = Self { rules, ..Self::default() };
        }
        self.rulings.retain(|_, (_, expires_at)| now < *expires_at);
        self.bypassed_until.take_if(|until| *until <= now);
        if let Some(joined) = self.running.try_join_next() {
            self.store(joined, now);
        }
    }

    /// Waits for the running judgement, and returns whether another round has something to do.
    pub(super) async fn finish(&mut self) -> bool {
        if let Some(joined) = self.running.join_next().await {
            self.store(joined, Instant::now());
            self.needs_round = true;
        }
        std::mem::take(&mut self.needs_round)
    }

    fn store(&mut self, joined: Result<Judgement, JoinError>, now: Instant) {
        let judgement =
            joined.unwrap_or_else(|_| Judgement { delays_healing: true, ..Judgement::default() });
        if judgement.delays_healing {
            self.bypassed_until = Some(now + RETRY_DELAY);
        }
        for (id, ruling) in judgement.rulings {
            self.rulings.insert(id, (ruling, now + RESULT_TTL));
        }
        self.has_new_rulings = true;
        self.batch.clear();
    }

    /// Returns the repositories whose findings each round must read again.
    pub(super) fn waiting(&self) -> impl Iterator<Item = RepositoryId> {
        self.batch.iter().chain(self.rulings.keys()).copied()
    }

    /// Adds the rulings to `fleet`, and returns the findings that the round should decide. A mere
    /// proposal must not take the slot or the repository of a step that has just been judged.
    pub(crate) fn admit(
        &mut self,
        shared: &ControllerContext,
        fleet: &mut FleetView,
        mut findings: Vec<Finding>,
    ) -> Vec<Finding> {
        if self.rules.is_empty() {
            return findings;
        }
        fleet.relational_rules = self.rules.iter().map(|rule| rule.name.clone()).collect();
        let rulings = self.rulings.values();
        fleet.rulings = rulings.map(|(ruling, _)| (ruling.finding, ruling.step.clone())).collect();

        let repairs = shared.repairs();
        let has_new_rulings = std::mem::take(&mut self.has_new_rulings);
        let ruled = findings.iter().filter(|finding| fleet.rulings.contains_key(&finding.id));
        let ruled: BTreeSet<_> = ruled.map(|finding| finding.subject.repository()).collect();
        let selected = findings.len();
        findings.retain(|finding| match self.unjudged(finding, &repairs, fleet) {
            None => true,
            Some(Necessity::Urgent) => !has_new_rulings,
            Some(_) => !has_new_rulings && !ruled.contains(&finding.subject.repository()),
        });
        self.needs_round = has_new_rulings && findings.len() < selected;
        if self.needs_round {
            shared.trigger.dispatch();
        }
        findings
    }

    /// Returns the necessity of a finding's step, unless it can start without a further ruling.
    fn unjudged(
        &self,
        finding: &Finding,
        repairs: &RepairSet,
        fleet: &FleetView,
    ) -> Option<Necessity> {
        let necessity = Necessity::of(finding, restricted_repair(repairs, finding)?, fleet)?;
        let is_bypassed = necessity == Necessity::Urgent && self.bypassed_until.is_some();
        (!is_bypassed && !fleet.rulings.contains_key(&finding.id)).then_some(necessity)
    }

    /// Returns the decisions that can be stored, and has the others judged. Their findings stay
    /// ready.
    pub(crate) fn withhold(
        &mut self,
        shared: &ControllerContext,
        input: &SchedulerInput<'_>,
        decisions: Vec<Decision>,
    ) -> Vec<Decision> {
        if self.rules.is_empty() {
            return decisions;
        }
        let mut proposals = BTreeMap::new();
        let mut started = Vec::new();
        let mut kept = Vec::new();
        for decision in decisions {
            let finding = &input.findings[decision.finding()];
            let Some(id) = finding.subject.repository() else {
                kept.push(decision);
                continue;
            };
            if let Some(proposal) = self.proposal(input, &decision) {
                proposals.insert(id, proposal);
                continue;
            }
            match &decision {
                // The repository is not busy yet, and the proposal may be refused.
                Decision::Defer { deferral: Deferral::RepositoryBusy, .. }
                    if proposals.contains_key(&id) =>
                {
                    continue;
                }
                Decision::Start { plan, .. } => {
                    if let Some(shift) = Shift::of(&finding.subject, plan) {
                        started.push(shift);
                        self.rulings.remove(&id);
                    }
                }
                Decision::Defer { until: Some(_), .. }
                    if input.fleet.rulings.contains_key(&finding.id) =>
                {
                    self.rulings.remove(&id);
                }
                Decision::Defer { .. } | Decision::Preempt { .. } => {}
            }
            kept.push(decision);
        }
        if self.running.is_empty() && !proposals.is_empty() {
            self.start_judging(shared, input, proposals, started);
        }
        kept
    }

    fn proposal(&self, input: &SchedulerInput<'_>, decision: &Decision) -> Option<Proposal> {
        let finding = &input.findings[decision.finding()];
        let repair = restricted_repair(input.repairs, finding)?;
        let propose = |plan: &Plan| {
            Some(Proposal {
                necessity: self.unjudged(finding, input.repairs, input.fleet)?,
                planned: Shift::of(&finding.subject, plan)?,
                finding: finding.clone(),
                repair: repair.clone(),
            })
        };
        match decision {
            Decision::Start { plan, .. } => propose(plan),
            // A step that is refused again and again must not cancel maintenance each time.
            Decision::Preempt { .. } => {
                propose(&trued_planner::plan::plan(finding, repair, input.fleet, input.seed).ok()?)
            }
            Decision::Defer { .. } => None,
        }
    }

    fn start_judging(
        &mut self,
        shared: &ControllerContext,
        input: &SchedulerInput<'_>,
        proposals: BTreeMap<RepositoryId, Proposal>,
        started: Vec<Shift>,
    ) {
        self.batch = proposals.keys().copied().collect();
        self.rulings.retain(|id, _| !proposals.contains_key(id));
        let running = input.running.iter();
        let running = running.filter_map(|attempt| Shift::of(&attempt.subject, &attempt.plan));
        let accepted = self.rulings.values().filter_map(|(ruling, _)| ruling.step.clone().ok());
        let evaluator =
            self.evaluator.get_or_insert_with(|| shared.source.clone().with_session_reuse());
        let judge = Judge {
            evaluator: evaluator.clone(),
            definitions: shared.definitions.current(),
            fleet: input.fleet.clone(),
            in_flight: running.chain(started).chain(accepted).collect(),
            seed: input.seed,
            started_at: Instant::now(),
        };
        let trigger = shared.trigger.clone();
        self.running.spawn(async move {
            let judgement = judge.rule_on(proposals.into_values().collect()).await;
            trigger.dispatch();
            judgement
        });
    }
}
