//! Replaces a goal's mode, schedule, window, circuit breaker or parameter values, as `policy.toml`
//! does for a built-in goal.

use std::str::FromStr;

use trued_model::cron::{self, CronError};
use trued_model::goal::GoalMode;

use super::Goal;
use super::diagnostic::nearest;
use super::file::BreakerSetting;
use super::header;
use super::value::{DURATION_SYNTAX, ParamValue, Unit, ValueError};
use crate::window::{Window, WindowError};

/// Keys that can be overridden, in addition to `param.<name>`.
pub const OVERRIDABLE_KEYS: [&str; 4] = ["mode", "schedule", "window", "breaker"];

/// Why an override cannot be applied to a goal.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OverrideError {
    /// The goal has no such key. The message suggests one and lists the valid keys.
    #[error("{0}")]
    UnknownKey(String),
    /// The value of `mode` is invalid.
    #[error("\"{0}\" is not repair or observe")]
    Mode(String),
    /// The value of `schedule` is invalid.
    #[error("\"{0}\" is not cron with seconds, UTC, such as `0 */2 * * * *`; {1}")]
    Schedule(String, CronError),
    /// The value of `window` is invalid.
    #[error("\"{0}\" is not none or a window such as `SAT,SUN 22:00-06:00 Europe/Berlin`; {1}")]
    Window(String, WindowError),
    /// The value of `breaker` is invalid.
    #[error("\"{0}\" is not a count, a percentage such as 20%, both, or none")]
    Breaker(String),
    /// The value of this parameter cannot be parsed.
    #[error("{0}: {1}")]
    Param(String, ValueError),
    /// A parameter's type or unit differs from the file's. The message names both.
    #[error("{0}")]
    Mismatch(String),
}

/// Identifies the evaluated version: the file's digest, followed by `+` and a digest of the
/// overridden parameters and the data tables if there are any.
pub fn effective_digest(goal: &Goal) -> String {
    let written = |name: &str| {
        header::param(&goal.text, name).and_then(|value| ParamValue::parse(value).ok())
    };
    let changed = goal.params.iter().filter(|(name, value)| written(name).as_ref() != Some(*value));
    let changed = changed.map(|(name, value)| format!("{name} = {value}"));
    let data = goal.data.tables.iter().map(|table| table.digest.to_string());
    let changed: Vec<_> = changed.chain(data).collect();
    if changed.is_empty() {
        return goal.digest.clone();
    }
    format!("{}+{}", goal.digest, blake3::hash(changed.join("\n").as_bytes()).to_hex())
}

/// Returns the goal's overridable keys, as accepted by `set` and `unset`.
pub fn overridable_keys(goal: &Goal) -> impl Iterator<Item = String> + '_ {
    let params = goal.params.keys().map(|name| format!("param.{name}"));
    OVERRIDABLE_KEYS.iter().map(|name| (*name).to_owned()).chain(params)
}

/// Checks that a key can be overridden for this goal.
pub fn check_key(goal: &Goal, name: &str) -> Result<(), OverrideError> {
    let keys: Vec<_> = overridable_keys(goal).collect();
    if keys.iter().any(|key| key == name) {
        return Ok(());
    }

    // The likeliest mistake is a parameter name without its prefix, as it appears in the file.
    let bare = name.strip_prefix("param.").unwrap_or(name);
    let param = goal.params.get_key_value(bare).map(|(key, _)| key.as_str());
    let param = param.or_else(|| nearest(bare, goal.params.keys().map(String::as_str)));
    let suggestion = match param {
        Some(param) => Some(format!("param.{param}")),
        None => nearest(name, OVERRIDABLE_KEYS).map(str::to_owned),
    };
    let near = suggestion
        .map_or_else(String::new, |suggestion| format!("; did you mean \"{suggestion}\"?"));
    let message =
        format!("goal {} has no key \"{name}\"{near} (keys: {})", goal.name, keys.join(", "));
    Err(OverrideError::UnknownKey(message))
}

/// Applies one override.
pub fn apply_override(goal: &mut Goal, name: &str, value: &str) -> Result<(), OverrideError> {
    match name {
        "mode" => {
            goal.mode =
                GoalMode::from_str(value).map_err(|_| OverrideError::Mode(value.to_owned()))?;
        }
        "schedule" => {
            let invalid = |error| OverrideError::Schedule(value.to_owned(), error);
            goal.schedule = Some(cron::parse(value).map_err(invalid)?);
        }
        "window" => {
            let invalid = |error| OverrideError::Window(value.to_owned(), error);
            goal.window = Window::parse_optional(value).map_err(invalid)?;
        }
        "breaker" => {
            goal.circuit_breaker = BreakerSetting::parse(value)
                .ok_or_else(|| OverrideError::Breaker(value.to_owned()))?;
        }
        _ => return override_param(goal, name, value),
    }
    Ok(())
}

fn override_param(goal: &mut Goal, name: &str, value: &str) -> Result<(), OverrideError> {
    check_key(goal, name)?;
    let new =
        ParamValue::parse(value).map_err(|error| OverrideError::Param(name.to_owned(), error))?;
    let param = name.strip_prefix("param.").unwrap_or(name);
    let Some(old) = goal.params.get_mut(param) else { return Ok(()) };
    if std::mem::discriminant(old) != std::mem::discriminant(&new) {
        let kind = old.kind();
        return Err(OverrideError::Mismatch(format!(
            "\"{value}\" does not match the type of param {param} in the file: {kind}"
        )));
    }

    let written = header::param(&goal.text, param);
    if let Some(new_unit) = Unit::of(value)
        && let Some(file_unit) = written.and_then(Unit::of)
        && new_unit != file_unit
    {
        let new_unit = new_unit.describe();
        let file_unit = file_unit.describe();
        let written = written.unwrap_or_default();
        return Err(OverrideError::Mismatch(format!(
            "\"{value}\" is {new_unit}, and param {param} is {file_unit} in the file: {written}"
        )));
    }

    let unit = written.and_then(Unit::of);
    if unit.is_some() && value.starts_with('-') {
        return Err(OverrideError::Mismatch(format!("\"{value}\" must not be negative")));
    }
    // A retention of 90 would be 90 milliseconds.
    if unit == Some(Unit::Time) && Unit::of(value).is_none() && value != "0" {
        return Err(OverrideError::Mismatch(format!("\"{value}\" is not {DURATION_SYNTAX}")));
    }

    *old = new;
    goal.overridden_params.insert(param.to_owned(), value.to_owned());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SqlEngine;
    use std::path::Path;
    use trued_model::Timestamp;
    use trued_model::goal::Severity;

    fn goal() -> Goal {
        let text = "-- summary: X.\n-- repair: copy\n\
             -- param: age = 7d\n--\nSELECT 'a' AS key WHERE :age > 0\n";
        Goal::parse(Path::new("x.sql"), text, SqlEngine::Sqlite).unwrap()
    }

    fn with_value(goal: &Goal, name: &str, value: &str) -> Goal {
        let mut goal = goal.clone();
        apply_override(&mut goal, name, value).unwrap();
        goal
    }

    #[test]
    fn overrides_replace_the_values_of_the_file() {
        let file = goal();
        let mut overridden = file.clone();
        for (name, value) in [
            ("mode", "observe"),
            ("breaker", "5, 1%"),
            ("param.age", "2d"),
            ("schedule", "0 0 3 * * *"),
        ] {
            apply_override(&mut overridden, name, value).unwrap();
        }
        assert_eq!(overridden.mode, GoalMode::Observe);
        assert_eq!(overridden.params["age"].clone(), ParamValue::Integer(2 * 86_400_000));
        assert_eq!(
            overridden.circuit_breaker,
            BreakerSetting::Above { count: Some(5), share: Some(0.01) }
        );
        assert!(overridden.schedule.is_some() && file.schedule.is_none());
        assert_eq!(overridden.digest, file.digest);
    }

    #[test]
    fn effective_digest_covers_overridden_parameters() {
        let file = goal();
        let with = |name: &str, value: &str| effective_digest(&with_value(&file, name, value));
        assert_eq!(effective_digest(&file), file.digest);
        for same in [with("param.age", "7d"), with("param.age", "168h"), with("mode", "observe")] {
            assert_eq!(same, file.digest);
        }
        let entry = with("param.age", "1d");
        let other = with("param.age", "2d");
        assert!(
            entry.starts_with(&format!("{}+", file.digest)) && entry != other,
            "{entry} {other}"
        );
    }

    #[test]
    fn window_override_replaces_or_clears_the_header() {
        let text = goal().text.replace("-- param", "-- window: 01:00-05:00 UTC\n-- param");
        let file = Goal::parse(Path::new("x.sql"), &text, SqlEngine::Sqlite).unwrap();
        let midnight = Timestamp::EPOCH;
        assert!(file.window_deferral(midnight).is_some());
        for (name, value) in
            [("window", "23:00-01:00 UTC"), ("window", "none"), ("mode", "observe")]
        {
            let overridden = with_value(&file, name, value);
            assert_eq!(overridden.window_deferral(midnight), None, "{value}");
        }
    }

    #[test]
    fn findings_are_routine_until_the_window_has_been_open_for_a_while() {
        let mut goal = with_value(&goal(), "window", "01:00-05:00 UTC");
        let minute = |minutes: i64| Timestamp::from_secs(minutes * 60);
        for waiting in [0, 60, 69, 300] {
            assert_eq!(goal.severity_at(minute(waiting)), Severity::Routine);
        }
        assert_eq!(goal.severity_at(minute(70)), Severity::Normal);

        goal.severity = Severity::LfsLost;
        assert_eq!(goal.severity_at(minute(0)), goal.severity, "a window hides no health code");
    }

    #[test]
    fn invalid_override_changes_nothing() {
        let invalid = [
            ("mode", "sleep", "not repair or observe"),
            ("schedule", "* * * * *", "the fields are second (0-59), minute"),
            ("window", "01:00-05:00 Berlin", "not an IANA time zone"),
            ("breaker", "much", "a count, a percentage"),
            ("param.aeg", "1d", "no key \"param.aeg\"; did you mean \"param.age\"?"),
            ("param.age", "soon", "does not match the type"),
            ("param.age", "5MiB", "is a size, and param age is a duration in the file: "),
            ("param.age", "-1", "must not be negative"),
            ("param.age", "90", "is not a duration"),
            ("schedule", "0 0 3 * * 2-6", "weekdays must be names"),
            ("mod", "observe", "did you mean \"mode\"?"),
        ];
        for (name, value, message) in invalid {
            let mut overridden = goal();
            let error = apply_override(&mut overridden, name, value).unwrap_err().to_string();
            assert_eq!(overridden, goal(), "{name}");
            assert!(error.contains(message), "{error}");
        }
    }

    #[test]
    fn unknown_key_lists_keys_and_suggestion() {
        for (name, suggestion) in [
            ("age", "param.age"),
            ("aeg", "param.age"),
            ("param.agee", "param.age"),
            ("breakr", "breaker"),
        ] {
            let message = check_key(&goal(), name).unwrap_err().to_string();
            let keys = "(keys: mode, schedule, window, breaker, param.age)";
            assert_eq!(
                message,
                format!("goal x has no key \"{name}\"; did you mean \"{suggestion}\"? {keys}")
            );
        }
        assert!(!check_key(&goal(), "xyzzy").unwrap_err().to_string().contains("did you mean"));
        for name in ["mode", "schedule", "breaker", "param.age"] {
            assert_eq!(check_key(&goal(), name), Ok(()));
        }
    }
}
