//! Finds what may keep the built-in goals that heal or back up from doing so.
//!
//! Each is compared with its shipped version, so moderate tuning and a return to it need nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use cron::TimeUnitSpec as _;
use trued_goals::file::GoalKind;
use trued_goals::value::{ParamValue, duration};
use trued_goals::{Goal, SqlEngine, header};
use trued_model::Millis;
use trued_model::revision::{DefinitionFiles, RevisionFiles, Risk, RiskKind};
use trued_model::step::{Purpose, Step};

use crate::Definitions;
use crate::meaning::same_logic;

/// The delays that tuning may cause, however short the shipped ones are.
const MAX_BACKUP_DELAY: Duration = Duration::from_hours(24);
const MAX_HEALING_DELAY: Duration = Duration::from_mins(1);
/// The factor by which tuning may move a parameter or limit from its shipped value.
pub(crate) const MAX_TUNING: i32 = 4;

/// Returns the definitions without the operator's files.
pub(crate) fn shipped_version(definitions: &Definitions) -> Definitions {
    let builtin = definitions.files.builtin.clone();
    let files = RevisionFiles { builtin, operator: DefinitionFiles::new() };
    // The built-in files are the same for both engines.
    Definitions::parse(0, files, SqlEngine::Sqlite)
}

/// Returns a risk for each obstacle that the change adds.
pub(crate) fn risks(current: &Definitions, proposed: &Definitions) -> Vec<Risk> {
    let shipped = shipped_version(proposed);
    let mut risks = Vec::new();
    for (name, original) in &shipped.goals {
        let Some(kind) = risk_of_stopping(&shipped, original) else { continue };
        let Some(goal) = proposed.goals.get(name) else { continue };
        let old = current.goals.get(name);
        let known = old.map(|old| obstacles(current, old, &shipped, original)).unwrap_or_default();
        let mut added = &obstacles(proposed, goal, &shipped, original) - &known;
        if !same_logic(original, goal) && old.is_none_or(|old| !same_logic(old, goal)) {
            added.insert("has an edited query or header, so it may overlook faults".to_owned());
        }
        risks.extend(added.iter().map(|what| Risk { kind, message: format!("{name} {what}") }));
    }
    risks
}

/// Returns whether the goal heals or backs up, whatever its mode. This also applies to exceptions.
pub(crate) fn risk_of_stopping(definitions: &Definitions, goal: &Goal) -> Option<RiskKind> {
    let step = definitions.repairs.get(goal.repair.as_deref()?)?.step;
    match step.properties().purpose {
        Purpose::Redundancy
        | Purpose::Availability
        | Purpose::Consistency
        | Purpose::Prevention => (goal.kind == GoalKind::Plain).then_some(RiskKind::StopsHealing),
        Purpose::Backup => Some(RiskKind::StopsBackups),
        Purpose::Cleanup | Purpose::Policy => None,
    }
}

/// Returns how `goal` is weaker than its `original`. Each item completes a sentence about it.
fn obstacles(
    definitions: &Definitions,
    goal: &Goal,
    shipped: &Definitions,
    original: &Goal,
) -> BTreeSet<String> {
    let has_repair = definitions.action_of(goal) == shipped.action_of(original);
    let Some(repair) = definitions.repair_of(goal).filter(|_| has_repair) else {
        return BTreeSet::from(["no longer runs its repair".to_owned()]);
    };

    let mut obstacles = BTreeSet::new();
    let can_wait = repair.spread || repair.step.is_optional(0);
    if let Some(window) = goal.window.as_ref().filter(|_| !can_wait) {
        obstacles.insert(format!("repairs only in the window {window}"));
    }
    if let Some(schedule) = goal.schedule.as_ref().filter(|schedule| !is_daily(schedule)) {
        obstacles.insert(format!("is not evaluated every day with the schedule {schedule}"));
    }
    // The default thresholds have a count and a share, of which the larger applies.
    if let Some(limit) = goal.circuit_breaker.limit()
        && original
            .circuit_breaker
            .limit()
            .is_none_or(|shipped| limit.count < shipped.count && limit.share < shipped.share)
    {
        obstacles.insert("has a circuit breaker that trips sooner".to_owned());
    }
    let max_delay = if repair.step == Step::BackUp { MAX_BACKUP_DELAY } else { MAX_HEALING_DELAY };
    for (name, value) in &goal.params {
        if !is_tuning(original, name, value, max_delay) {
            obstacles.insert(format!("has {name} = {value}, far from its built-in value"));
        }
    }
    obstacles
}

fn is_daily(schedule: &cron::Schedule) -> bool {
    schedule.days_of_week().is_all()
        && schedule.days_of_month().is_all()
        && schedule.months().is_all()
        && schedule.years().is_all()
}

/// Whether a parameter is near its shipped value. A duration is a delay, so it may be any shorter.
fn is_tuning(original: &Goal, name: &str, value: &ParamValue, max_delay: Duration) -> bool {
    let factor = i64::from(MAX_TUNING);
    let is_delay = header::param(&original.text, name).and_then(duration).is_some();
    match (original.params.get(name), value) {
        (Some(ParamValue::Integer(shipped)), ParamValue::Integer(value)) if is_delay => {
            *value <= (shipped * factor).max(Millis::from(max_delay).0)
        }
        (Some(ParamValue::Integer(shipped)), ParamValue::Integer(value)) => {
            *value >= shipped / factor
        }
        (Some(ParamValue::Fraction(shipped)), ParamValue::Fraction(value)) => {
            *value >= shipped / f64::from(MAX_TUNING)
        }
        (shipped, _) => shipped.is_none_or(|shipped| shipped == value),
    }
}
