//! Decides which goals have a [budget](trued_db::reconcile::budgets).

use std::collections::BTreeSet;

use trued_db::reconcile::budgets::GoalBudget;
use trued_goals::overrides::effective_digest;

use crate::Definitions;

impl Definitions {
    /// Returns the budget of a goal that is not shipped and whose repair can be destructive.
    /// `harmless` names the programs that are not.
    pub fn budget_of(&self, name: &str, harmless: &BTreeSet<String>) -> Option<GoalBudget> {
        let goal = self.goals.get(name)?;
        let repair = self.repair_of(goal)?;
        (repair.can_delete(harmless) && !self.is_shipped(name)).then(|| GoalBudget {
            goal: name.to_owned(),
            digest: effective_digest(goal),
            revision: self.revision,
            per_day: goal.budget.per_day(),
            sets_factors: repair.step.sets_factor(),
        })
    }
}
