//! Queries the strict placement rules again, just before a step adds or deletes a copy. Since the
//! attempt was queued, a rule may have been applied, or the repository renamed or labelled.

use std::collections::BTreeMap;
use std::sync::Arc;

use trued_db::Database;
use trued_db::policy::restrictions;
use trued_db::topology::fileservers;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::placement::RuleResult;
use trued_model::step::{Step, StrictRuleCheck};
use trued_revisions::Definitions;

use crate::Recheck;
use crate::outcome::StepOutcome;

/// The results of the strict rules for an attempt's repository.
#[derive(Debug, Default)]
pub(crate) struct StrictRules(Vec<RuleResult>);

impl StrictRules {
    pub(crate) fn are_needed(definitions: &Definitions, step: Step) -> bool {
        let Some(effect) = step.properties().placement else { return false };
        match effect.strict_rule_check {
            StrictRuleCheck::Never => false,
            StrictRuleCheck::IfAny => definitions.has_strict_row_rules(),
            StrictRuleCheck::Always => true,
        }
    }

    /// Queries the rules and records their results, so that a goal that reads the restrictions is
    /// rechecked against current ones. A rule that fails falls back to its last verdicts.
    pub(crate) async fn load(
        db: &Database,
        recheck: &dyn Recheck,
        definitions: &Definitions,
        ids: &[RepositoryId],
    ) -> trued_db::Result<BTreeMap<RepositoryId, Self>> {
        let rules = definitions.row_rules();
        let servers: Vec<_> = fileservers::all(db).await?.iter().map(|server| server.id).collect();
        let mut results: BTreeMap<_, _> =
            ids.iter().map(|id| (*id, definitions.invalid_rules.clone())).collect();
        for rule in &rules {
            // A slow rule that is not strict must not delay a repair. It keeps its verdicts.
            let mut found = if rule.is_strict {
                recheck.forbidden_placements(rule, ids).await
            } else {
                Err("not queried".to_owned())
            };
            for (id, of_repository) in &mut results {
                let forbidden = match &mut found {
                    Ok(found) => Ok(Arc::new(found.remove(id).unwrap_or_default())),
                    Err(error) => Err(Arc::from(error.as_str())),
                };
                of_repository.push(rule.rule_result(forbidden));
            }
        }

        restrictions::record(db, &results, &servers).await?;
        for of_repository in results.values_mut() {
            of_repository.retain(|rule| rule.is_strict);
        }
        restrictions::fall_back(db, &mut results, &servers).await?;
        Ok(results.into_iter().map(|(id, rules)| (id, Self(rules))).collect())
    }

    /// Returns whether a valid rule has failed. An invalid one always has an error.
    pub(crate) fn has_failed_query(&self, definitions: &Definitions) -> bool {
        self.0.iter().any(|rule| {
            rule.error.is_some()
                && definitions.invalid_rules.iter().all(|invalid| invalid.goal != rule.goal)
        })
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
