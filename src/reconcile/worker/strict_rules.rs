//! Queries the strict placement rules again, just before a step adds or deletes a copy. Since the
//! attempt was queued, a rule may have been applied, or the repository renamed or labelled.

use std::collections::BTreeMap;
use std::sync::Arc;

use trued_db::{fileservers, restrictions};
use trued_model::attempt::Plan;
use trued_model::id::FileserverId;
use trued_model::placement::RuleResult;
use trued_model::step::Step;
use trued_revisions::Definitions;

use crate::Worker;
use crate::outcome::StepOutcome;

/// The results of the strict rules for an attempt's repository.
#[derive(Debug, Default)]
pub(crate) struct StrictRules(Vec<RuleResult>);

impl StrictRules {
    /// Queries the rules and records their results, so that a goal that reads the restrictions is
    /// rechecked against current ones. A rule that fails falls back to its last verdicts.
    pub(crate) async fn load(
        worker: &Worker,
        definitions: &Definitions,
        plan: &Plan,
    ) -> trued_db::Result<Self> {
        let rules = definitions.placement_rules();
        let has_strict = rules.iter().any(|rule| rule.is_strict)
            || definitions.invalid_rules.iter().any(|rule| rule.is_strict);
        let is_needed = match plan.step {
            Step::Replicate | Step::Move | Step::MoveRemoved | Step::Resume | Step::Remove => {
                has_strict
            }
            // The verdict of a rule that was just turned off must not cause an early purge.
            Step::Purge => true,
            _ => false,
        };
        let Some(id) = plan.repository_id.filter(|_| is_needed) else { return Ok(Self::default()) };

        let db = &worker.database;
        let servers: Vec<_> = fileservers::all(db).await?.iter().map(|server| server.id).collect();
        let mut results = definitions.invalid_rules.clone();
        for rule in &rules {
            // A slow rule that is not strict must not delay a repair. It keeps its verdicts.
            let forbidden = if rule.is_strict {
                worker.recheck.forbidden_fileservers(rule, id).await
            } else {
                Err("not queried".to_owned())
            };
            results.push(rule.rule_result(forbidden.map(Arc::new).map_err(Arc::from)));
        }

        let mut results = BTreeMap::from([(id, results)]);
        restrictions::record(db, &results, &servers).await?;
        for of_repository in results.values_mut() {
            of_repository.retain(|rule| rule.is_strict);
        }
        restrictions::fall_back(db, &mut results, &servers).await?;
        Ok(Self(results.remove(&id).unwrap_or_default()))
    }

    pub(crate) fn allow(&self, fileserver: FileserverId) -> bool {
        self.0.iter().all(|rule| !rule.forbids(fileserver))
    }

    /// Ends the attempt unless a new copy may go to the fileserver.
    pub(crate) fn require_allowed(&self, fileserver: FileserverId) -> Result<(), StepOutcome> {
        let Some(rule) = self.0.iter().find(|rule| rule.forbids(fileserver)) else { return Ok(()) };
        let goal = &rule.goal;
        Err(StepOutcome::Stale(match &rule.error {
            Some(error) => format!("goal {goal} is not known to allow the destination: {error}"),
            None => format!("goal {goal} forbids the destination"),
        }))
    }
}
