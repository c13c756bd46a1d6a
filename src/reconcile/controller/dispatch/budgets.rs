//! Limits the destructive repairs of goals that are not shipped to their
//! [budget](trued_db::reconcile::budgets).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use trued_db::reconcile::findings::{self, DeferredFinding};
use trued_db::reconcile::{budgets, programs};
use trued_db::{Database, Result};
use trued_model::attempt::Plan;
use trued_model::finding::{Deferral, Finding};
use trued_model::{Millis, Timestamp};
use trued_revisions::Definitions;

/// Time for which a finding leaves the queue after its charge was refused.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// The definitions that one round charges against.
pub(super) struct Budgets {
    definitions: Arc<Definitions>,
    harmless: BTreeSet<String>,
}

impl Budgets {
    pub(super) async fn load(db: &Database, definitions: Arc<Definitions>) -> Result<Self> {
        let runs_programs = definitions.goals.values().any(|goal| {
            definitions.repair_of(goal).is_some_and(|repair| repair.step.runs_program())
        });
        let harmless = if runs_programs { programs::harmless(db).await? } else { BTreeSet::new() };
        Ok(Self { definitions, harmless })
    }

    /// Takes findings out of the queue if their goal is in `selected` and has no budget left.
    /// Returns their number.
    pub(super) async fn defer_exhausted(&self, db: &Database, selected: &[Finding]) -> Result<u64> {
        let goals: BTreeSet<&str> = selected.iter().map(|finding| finding.goal.as_str()).collect();
        let mut deferred = 0;
        for goal in goals {
            if let Some(budget) = self.definitions.budget_of(goal, &self.harmless) {
                deferred += budgets::defer_if_exhausted(db, &budget).await?;
            }
        }
        Ok(deferred)
    }

    /// Charges the destructive plans and returns the plans that may start.
    pub(super) async fn charge(
        &self,
        db: &Database,
        mut planned: Vec<(Finding, Plan)>,
        now: Timestamp,
    ) -> Result<Vec<(Finding, Plan)>> {
        let mut refused = BTreeSet::new();
        let mut by_goal: BTreeMap<&str, Vec<&(Finding, Plan)>> = BTreeMap::new();
        for entry in &planned {
            let (finding, plan) = entry;
            if !plan.is_destructive() && !plan.step.runs_program() {
                continue;
            }
            if self.has_current_repair(finding) {
                by_goal.entry(&finding.goal).or_default().push(entry);
            } else {
                refused.insert(finding.id);
            }
        }
        for (goal, entries) in by_goal {
            let Some(budget) = self.definitions.budget_of(goal, &self.harmless) else { continue };
            let admitted = budgets::charge(db, &budget, &entries).await?;
            for (finding, _) in entries {
                if !admitted.contains(&finding.id) {
                    refused.insert(finding.id);
                }
            }
        }

        let deferral = Deferral::Waiting {
            reason: "waiting for the goal's budget or its next evaluation".to_owned(),
            waited_ms: Millis::from(Duration::ZERO),
        };
        let until = Some(now + RETRY_AFTER);
        let deferred: Vec<_> = refused
            .iter()
            .map(|&id| DeferredFinding { id, deferral: deferral.clone(), until })
            .collect();
        findings::defer(db, &deferred).await?;
        planned.retain(|(finding, _)| !refused.contains(&finding.id));
        Ok(planned)
    }

    /// A finding keeps the repair of its last evaluation, which may not be its goal's any more.
    fn has_current_repair(&self, finding: &Finding) -> bool {
        self.definitions.goals.get(&finding.goal).is_some_and(|goal| {
            self.definitions.repair_of(goal).is_some() && goal.repair == finding.repair
        })
    }
}
