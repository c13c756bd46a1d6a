//! Overrides of a goal's file, from the configuration or set at run time in the database.
//!
//! An override changes a goal's mode, schedule, circuit breaker or parameter values. The
//! configuration overrides the file, and the database overrides both. An override that no longer
//! matches the file is ignored and reported. This module does not store overrides.

use super::Goal;
use super::file::BreakerSetting;
use super::header;
use super::diagnostic::{did_you_mean, nearest};
use super::value::{Unit, ParamValue};
use trued_model::cron;
use trued_model::goal::GoalMode;
use std::collections::BTreeSet;
use std::str::FromStr;

/// Keys that can be overridden, in addition to `param.<name>`.
pub const OVERRIDABLE_KEYS: [&str; 3] = ["mode", "schedule", "brake"];

/// An override of one value in a goal's file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GoalOverride {
    /// Goal name.
    pub goal: String,
    /// `mode`, `schedule`, `brake` or `param.<name>`.
    pub name: String,
    /// The unparsed value.
    pub value: String,
    /// Human-readable origin of the override.
    pub origin: String,
}

impl GoalOverride {
    /// Normalizes a stored override. Numeric weekdays, which new overrides may not use, keep their
    /// original meaning.
    #[must_use]
    pub fn normalize_stored(self) -> Self {
        let named = (self.name == "schedule").then(|| cron::with_named_weekdays(&self.value)).flatten();
        Self { value: named.unwrap_or(self.value), ..self }
    }
}

/// Applies overrides to a goal. Also returns errors for the invalid ones.
#[must_use]
pub fn apply_overrides(goal: &Goal, overrides: &[GoalOverride]) -> (Goal, Vec<String>) {
    let (mut overridden, mut errors) = (goal.clone(), Vec::new());
    for entry in overrides.iter().filter(|entry| entry.goal == goal.name) {
        if let Err(reason) = apply_override(&mut overridden, &entry.name, &entry.value) {
            errors.push(format!("{} ({}): {reason}", entry.name, entry.origin));
        }
    }
    (overridden, errors)
}

/// Identifies the evaluated version: the file's digest, followed by `+` and a digest of the
/// overridden parameters if there are any.
#[must_use]
pub fn effective_digest(goal: &Goal) -> String {
    let written = |name: &str| header::param(&goal.text, name).and_then(|value| ParamValue::parse(value).ok());
    let changed = goal.params.iter().filter(|(name, value)| written(name).as_ref() != Some(*value));
    let changed: Vec<_> = changed.map(|(name, value)| format!("{name} = {value}")).collect();
    if changed.is_empty() {
        return goal.digest.clone();
    }
    format!("{}+{}", goal.digest, blake3::hash(changed.join("\n").as_bytes()).to_hex())
}

/// Returns one message for each unknown goal that has overrides, usually because of a typo.
#[must_use]
pub fn unknown_goal_errors(overrides: &[GoalOverride], goals: &[&str]) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let unknown = |entry: &&GoalOverride| !goals.contains(&entry.goal.as_str());
    let first = overrides.iter().filter(unknown).filter(|entry| seen.insert(entry.goal.as_str()));
    first
        .map(|entry| {
            let near = did_you_mean(&entry.goal, goals.iter().copied());
            let for_goal = overrides.iter().filter(|other| other.goal == entry.goal);
            let keys: BTreeSet<_> = for_goal.map(|entry| entry.name.as_str()).collect();
            let keys = keys.into_iter().collect::<Vec<_>>().join(", ");
            format!("{}: {keys} set for unknown goal \"{}\"{near}", entry.origin, entry.goal)
        })
        .collect()
}

/// Returns one message for each override that is invalid for its goal.
#[must_use]
pub fn invalid_override_errors<'a>(overrides: &[GoalOverride], goal: impl Fn(&str) -> Option<&'a Goal>) -> Vec<String> {
    let check = |entry: &GoalOverride| {
        let reason = apply_override(&mut goal(&entry.goal)?.clone(), &entry.name, &entry.value).err()?;
        Some(format!("{}: goal.{}.{}: {reason}", entry.origin, entry.goal, entry.name))
    };
    overrides.iter().filter_map(check).collect()
}

/// Returns the goal's overridable keys, as accepted by `set` and `unset`.
fn keys(goal: &Goal) -> impl Iterator<Item = String> + '_ {
    let params = goal.params.keys().map(|name| format!("param.{name}"));
    OVERRIDABLE_KEYS.iter().map(|name| (*name).to_owned()).chain(params)
}

/// Checks that a key can be overridden for this goal.
///
/// # Errors
/// Returns a suggestion and the list of valid keys.
pub fn check_key(goal: &Goal, name: &str) -> Result<(), String> {
    let keys: Vec<_> = keys(goal).collect();
    if keys.iter().any(|key| key == name) {
        return Ok(());
    }
    // The likeliest mistake is a parameter name without its prefix, as it appears in the file.
    let bare = name.strip_prefix("param.").unwrap_or(name);
    let param = goal.params.get_key_value(bare).map(|(check_key, _)| check_key.as_str());
    let param = param.or_else(|| nearest(bare, goal.params.keys().map(String::as_str)));
    let suggestion = match param {
        Some(param) => Some(format!("param.{param}")),
        None => nearest(name, OVERRIDABLE_KEYS).map(str::to_owned),
    };
    let near = suggestion.map_or_else(String::new, |suggestion| format!("; did you mean \"{suggestion}\"?"));
    Err(format!("goal {} has no key \"{name}\"{near} (keys: {})", goal.name, keys.join(", ")))
}

/// Applies one override.
///
/// # Errors
/// Fails if the key is unknown or the value is invalid for it.
pub fn apply_override(goal: &mut Goal, name: &str, value: &str) -> Result<(), String> {
    match name {
        "mode" => {
            goal.mode = GoalMode::from_str(value).map_err(|_| format!("\"{value}\" is not repair or observe"))?;
        }
        "schedule" => goal.schedule = Some(schedule(value)?),
        "brake" => {
            goal.circuit_breaker = BreakerSetting::parse(value)
                .ok_or_else(|| format!("\"{value}\" is not a count, a percentage such as 20%, both, or none"))?;
        }
        _ => return param(goal, name, value),
    }
    Ok(())
}

fn schedule(value: &str) -> Result<::cron::Schedule, String> {
    cron::parse(value)
        .map_err(|reason| format!("\"{value}\" is not cron with seconds, UTC, such as `0 */2 * * * *`; {reason}"))
}

fn param(goal: &mut Goal, name: &str, value: &str) -> Result<(), String> {
    check_key(goal, name)?;
    let new = ParamValue::parse(value).map_err(|reason| format!("{name}: {reason}"))?;
    let param = name.strip_prefix("param.").unwrap_or(name);
    let Some(old) = goal.params.get_mut(param) else { return Ok(()) };
    if std::mem::discriminant(old) != std::mem::discriminant(&new) {
        let kind = old.kind();
        return Err(format!("\"{value}\" does not match the type of param {param} in the file: {kind}"));
    }
    let written = header::param(&goal.text, param);
    if let (Some(new_unit), Some(file_unit)) = (Unit::of(value), written.and_then(Unit::of))
        && new_unit != file_unit
    {
        let (new_unit, file_unit) = (new_unit.describe(), file_unit.describe());
        let written = written.unwrap_or_default();
        return Err(format!("\"{value}\" is {new_unit}, and param {param} is {file_unit} in the file: {written}"));
    }
    *old = new;
    goal.overridden_params.insert(param.to_owned(), value.to_owned());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_goal_is_reported_once_with_suggestion() {
        let of = |goal: &str, name: &str| GoalOverride { goal: goal.into(), ..setting(name, "x") };
        let overrides =
            [of("replicas-mach", "mode"), of("replicas-mach", "brake"), of("replicas-match", "mode")];
        let message = unknown_goal_errors(&overrides, &["disks-balance", "replicas-match"]);
        assert_eq!(message.len(), 1, "{message:?}");
        let expected =
            "brake, mode set for unknown goal \"replicas-mach\"; did you mean \"replicas-match\"?";
        assert!(message[0].ends_with(expected), "{message:?}");
    }
    use crate::SqlEngine;
    use std::path::Path;

    fn goal() -> Goal {
        let text = "-- goal: x\n-- summary: X.\n-- subject: key\n-- repair: mend\n-- param: age = 7d\n--\nSELECT 'a' AS key WHERE :age > 0\n";
        Goal::parse(Path::new("x.sql"), text, SqlEngine::Sqlite).unwrap()
    }

    fn setting(name: &str, value: &str) -> GoalOverride {
        GoalOverride { goal: "x".into(), name: name.into(), value: value.into(), origin: "trued.toml:3".into() }
    }

    #[test]
    fn last_override_wins() {
        let file = goal();
        let overrides = [
            setting("mode", "observe"),
            setting("brake", "5, 1%"),
            setting("param.age", "1d"),
            setting("param.age", "2d"),
            setting("schedule", "0 0 3 * * *"),
            GoalOverride { goal: "y".into(), ..setting("mode", "repair") },
        ];
        let (overridden, errors) = apply_overrides(&file, &overrides);
        assert_eq!(errors, Vec::<String>::new());
        assert_eq!((overridden.mode, overridden.params["age"].clone()), (GoalMode::Observe, ParamValue::Integer(2 * 86_400_000)));
        assert_eq!(overridden.circuit_breaker, BreakerSetting::Above { count: Some(5), share: Some(0.01) });
        assert!(overridden.schedule.is_some() && file.schedule.is_none());
        assert_eq!(overridden.digest, file.digest);
    }

    #[test]
    fn effective_digest_covers_overridden_parameters() {
        let file = goal();
        let with = |name: &str, value: &str| effective_digest(&apply_overrides(&file, &[setting(name, value)]).0);
        assert_eq!(effective_digest(&file), file.digest);
        for same in [with("param.age", "7d"), with("param.age", "168h"), with("mode", "observe")] {
            assert_eq!(same, file.digest);
        }
        let (entry, other) = (with("param.age", "1d"), with("param.age", "2d"));
        assert!(entry.starts_with(&format!("{}+", file.digest)) && entry != other, "{entry} {other}");
    }

    #[test]
    fn stored_numeric_weekdays_are_normalized() {
        let overridden = setting("schedule", "0 0 3 * * 2-6");
        assert_eq!(apply_overrides(&goal(), std::slice::from_ref(&overridden)).1.len(), 1, "a new override should be rejected");
        assert_eq!(overridden.normalize_stored(), setting("schedule", "0 0 3 * * MON-FRI"));
        for other in [setting("schedule", "0 0 3 * * SUN"), setting("param.age", "0 0 3 * * 2")] {
            assert_eq!(other.clone().normalize_stored(), other);
        }
    }

    #[test]
    fn invalid_override_is_ignored_and_reported() {
        let invalid = [
            ("mode", "sleep", "not repair or observe"),
            ("schedule", "* * * * *", "seconds, which come first"),
            ("brake", "much", "a count, a percentage"),
            ("param.aeg", "1d", "no key \"param.aeg\"; did you mean \"param.age\"?"),
            ("param.age", "soon", "does not match the type"),
            ("param.age", "5MiB", "is a size, and param age is a duration in the file: "),
            ("mod", "observe", "did you mean \"mode\"?"),
        ];
        for (name, value, message) in invalid {
            let (overridden, errors) = apply_overrides(&goal(), &[setting(name, value)]);
            assert_eq!(overridden, goal(), "{name}");
            assert!(errors[0].contains(message) && errors[0].contains("trued.toml:3"), "{errors:?}");
        }
    }

    #[test]
    fn unknown_key_lists_keys_and_suggestion() {
        for (name, suggestion) in
            [("age", "param.age"), ("aeg", "param.age"), ("param.agee", "param.age"), ("brak", "brake")]
        {
            let message = check_key(&goal(), name).unwrap_err();
            let keys = "(keys: mode, schedule, brake, param.age)";
            assert_eq!(message, format!("goal x has no key \"{name}\"; did you mean \"{suggestion}\"? {keys}"));
        }
        assert!(!check_key(&goal(), "xyzzy").unwrap_err().contains("did you mean"));
        for name in ["mode", "schedule", "brake", "param.age"] {
            assert_eq!(check_key(&goal(), name), Ok(()));
        }
    }
}
