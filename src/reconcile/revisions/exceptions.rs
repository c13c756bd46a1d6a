//! How exceptions combine with a revision. They outlive revisions, so they are judged again
//! whenever they are used.

use std::cmp::Ordering;

use trued_goals::Goal;
use trued_goals::file::GoalKind;
use trued_model::exception::{Effect, Exception};
use trued_model::step::{Purpose, Step};
use trued_planner::limits::{FLEET_IN_FLIGHT, LimitOverrides};

use crate::Definitions;

impl Definitions {
    /// Returns the lasting limits, overridden by the result of [`Self::temporary_limits`].
    pub fn limits<'a>(&'a self, overrides: &'a [(String, i64)]) -> LimitOverrides<'a> {
        let in_flight = self.policy.fleet_in_flight;
        LimitOverrides { repairs: &self.repairs, in_flight, overrides }
    }

    /// Returns the names and values of the temporary limits that apply to this revision.
    pub fn temporary_limits(&self, exceptions: &[Exception]) -> Vec<(String, i64)> {
        let applicable = |exception: &Exception| {
            let Effect::Limit { name, value } = &exception.effect else { return None };
            let number = self.limits(&[]).parse_value(name, value).ok()?;
            (!self.widens_deletion(name, value)).then(|| (name.clone(), number))
        };
        exceptions.iter().filter_map(applicable).collect()
    }

    /// Whether the value would let a repair that deletes exceed its lasting limit.
    pub fn widens_deletion(&self, limit: &str, value: &str) -> bool {
        self.step_of_limit(limit).is_some_and(Step::may_delete)
            && self.compare_limit(limit, value) == Some(Ordering::Greater)
    }

    /// Whether the effect stops or slows healing or backups. Any lower limit counts, because a low
    /// enough one is as good as a pause.
    pub fn hinders_healing(&self, effect: &Effect) -> bool {
        match effect {
            Effect::Pause { goal } => self.goals.get(goal).is_some_and(|goal| self.heals(goal)),
            Effect::Limit { name, value } => {
                let repair = name.split('.').next().unwrap_or(name);
                (name == FLEET_IN_FLIGHT || self.is_healing_repair(repair))
                    && self.compare_limit(name, value) == Some(Ordering::Less)
            }
            Effect::Mute { .. } | Effect::Quota { .. } | Effect::Debug { .. } => false,
        }
    }

    /// Whether the goal heals or backs up, whatever its mode. Rules and balancing do not.
    pub(crate) fn heals(&self, goal: &Goal) -> bool {
        let purpose = self.step_of_goal(&goal.name).map(|step| step.properties().purpose);
        goal.kind == GoalKind::Plain
            && purpose.is_some_and(|purpose| !matches!(purpose, Purpose::Cleanup | Purpose::Policy))
    }

    /// Whether a goal that heals or backs up uses the repair.
    pub(crate) fn is_healing_repair(&self, repair: &str) -> bool {
        let mut users = self.goals.values().filter(|goal| goal.repair.as_deref() == Some(repair));
        users.any(|goal| self.heals(goal))
    }

    /// Whether the goal's repair may delete, so that only an operator may end its pause.
    pub fn pause_never_expires(&self, goal: &str) -> bool {
        self.step_of_goal(goal).is_some_and(Step::may_delete)
    }

    /// Ignores the goal's mode, which may change during a pause.
    fn step_of_goal(&self, goal: &str) -> Option<Step> {
        let repair = self.goals.get(goal)?.repair.as_deref()?;
        Some(self.repairs.get(repair)?.step)
    }

    fn step_of_limit(&self, limit: &str) -> Option<Step> {
        let (repair, _) = limit.split_once('.')?;
        Some(self.repairs.get(repair)?.step)
    }

    /// Compares a value with the lasting one. Zero means unlimited.
    fn compare_limit(&self, limit: &str, value: &str) -> Option<Ordering> {
        let lasting = self.limits(&[]);
        let extent = |number: i64| if number == 0 { i64::MAX } else { number };
        let value = lasting.parse_value(limit, value).ok()?;
        Some(extent(value).cmp(&extent(lasting.effective(limit)?.value)))
    }
}
