//! Decides which goals have a [budget](trued_db::budgets).

use std::collections::BTreeSet;

use trued_db::budgets::GoalBudget;
use trued_goals::overrides::effective_digest;
use trued_model::step::Step;

use crate::Definitions;

impl Definitions {
    /// Returns the budget of a goal that is not shipped and whose repair can be destructive.
    /// `harmless` names the programs that are not.
    pub fn budget_of(&self, name: &str, harmless: &BTreeSet<String>) -> Option<GoalBudget> {
        let goal = self.goals.get(name)?;
        let repair = self.repair_of(goal)?;
        let can_destroy = match repair.step {
            Step::SetReplication => true,
            Step::Exec => repair.program.as_ref().is_none_or(|program| !harmless.contains(program)),
            step => step.properties().is_destructive,
        };
        (can_destroy && !self.is_shipped(name)).then(|| GoalBudget {
            goal: name.to_owned(),
            digest: effective_digest(goal),
            revision: self.revision,
            per_day: goal.budget.per_day(),
            sets_factors: repair.step == Step::SetReplication,
        })
    }
}
