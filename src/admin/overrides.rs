//! Operations that pause goals and override their files at run time. Each change is stored in the
//! database and audited.

use super::error::AdminError;
use super::fileservers::with_audit;
use super::goals::{entry, goal_not_found, header_values, running};
use super::health_checks::muted;
use super::mutes;
use super::state::Admin;
use trued_api_types::{
    ChangeResponse, GoalPause, OverrideDetails, PauseGoalRequest, ResumeGoalRequest,
    SetOverridesRequest,
};
use trued_db::pauses::{self, Pause};
use trued_db::{Database, DatabaseError, goal_overrides, goals};
use trued_goals::overrides::{self, GoalOverride};
use trued_goals::value::Unit;
use trued_goals::{Goal, header};
use trued_model::goal::GoalStatus;
use trued_model::operator::Operator;
use trued_model::{DurationMs, Timestamp};

/// Maximum duration of a pause or mute. For anything longer, fix or delete the goal.
const MAX_PAUSE_DURATION: DurationMs = 366 * 86_400_000;

/// Maximum length in bytes of a reason or value.
const MAX_TEXT_BYTES: usize = 500;

/// Pauses a goal's repairs.
///
/// # Errors
/// Fails if the goal does not exist, if the reason or expiry is invalid, or on a database error.
pub async fn pause(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: PauseGoalRequest,
) -> Result<ChangeResponse, AdminError> {
    let status = find_goal_status(admin, &name).await?;
    let reason = validate_text("reason", &request.reason)?;
    let until = resolve_expiry("a pause", admin.db.now().await?, request.until, request.for_ms)?;
    let end = format_timestamp(until);
    let entries = (admin.hooks.goals)();
    let goal =
        entries.iter().find(|entry| entry.name == name).and_then(|entry| entry.running.as_deref());
    let note = no_repair_note(goal);
    if request.dry_run {
        let message = format!("goal {name} would be paused until {end}{note}");
        return Ok(ChangeResponse { message, changed: false });
    }
    let db = with_audit(
        admin,
        &operator,
        "goal.pause",
        &name,
        Some(reason),
        serde_json::json!({ "until": until }),
    );
    pauses::put(&db, &pauses::goal_key(&name), &operator.name, reason, Some(until)).await?;
    let running_version = match (&status.digest, &status.file_error) {
        (Some(_), _) => "it is still evaluated".to_owned(),
        (None, Some(error)) => format!("no version is running: {error}"),
        (None, None) => "no version is running yet".to_owned(),
    };
    let message = format!("goal {name} is paused until {end}; {running_version}{note}");
    Ok(ChangeResponse { message, changed: true })
}

/// For a goal without a repair, explains that pausing has no effect and how to mute its warning.
fn no_repair_note(goal: Option<&Goal>) -> String {
    let Some(goal) = goal.filter(|goal| goal.repair.is_none()) else { return String::new() };
    let note =
        "; it has no repair, so the pause has no effect and it still raises a warning while unmet";
    if muted::unmutable_code(goal.health).is_some() {
        return note.to_owned();
    }
    format!("{note}; mute it with {}", mutes::mute_command(&goal.name))
}

/// Resumes a paused goal.
///
/// # Errors
/// Fails if the goal does not exist, or on a database error.
pub async fn resume(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: ResumeGoalRequest,
) -> Result<ChangeResponse, AdminError> {
    find_goal_status(admin, &name).await?;
    let paused = find_pause(&pauses::all(&admin.db).await?, &name, None);
    if paused.is_none() || request.dry_run {
        let message = match paused {
            Some(_) => format!("goal {name} would be resumed"),
            None => format!("goal {name} is not paused"),
        };
        return Ok(ChangeResponse { message, changed: false });
    }
    let detail = serde_json::json!({ "was": paused });
    let db = with_audit(admin, &operator, "goal.resume", &name, request.reason.as_deref(), detail);
    pauses::end(&db, &pauses::goal_key(&name)).await?;
    Ok(ChangeResponse { message: format!("goal {name} is resumed"), changed: true })
}

/// Overrides settings of a goal's file.
///
/// Overrides can be unset even if the goal's file is missing or invalid.
///
/// # Errors
/// Fails if the goal or key does not exist, if a value is invalid, or on a database error.
pub async fn set(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: SetOverridesRequest,
) -> Result<ChangeResponse, AdminError> {
    let before = goal_overrides::all(&admin.db).await?;
    let found = match entry(admin, &name).await {
        // This process lists a deleted goal slightly longer than the database does. An override set
        // then would apply to a future goal of the same name.
        Ok(entry) if entry.file_missing => find_goal_status(admin, &name).await.map(|_| entry),
        found => found,
    };
    let running = found.and_then(|entry| running(&entry).cloned());
    let goal = match running {
        Err(_) if request.set.is_empty() && before.iter().any(|item| item.goal == name) => None,
        running => Some(running?),
    };
    let reason = validate_text("reason", &request.reason)?;
    if request.set.is_empty() && request.unset.is_empty() {
        return Err(AdminError::bad_request("no overrides were given")
            .hint("use --mode, --schedule, --breaker-threshold, --param or --unset"));
    }
    let mut candidate = goal.as_deref().cloned();
    for (key, value) in &request.set {
        validate_text("value", value)?;
        let Some(goal) = candidate.as_mut() else { continue };
        overrides::apply_override(goal, key, value)
            .map_err(|cause| invalid_override_error(goal, key, cause.to_string()))?;
        if is_negative_quantity(goal, key, value) {
            return Err(AdminError::bad_request(format!(
                "{key}: \"{value}\" must not be negative"
            )));
        }
    }
    let previous_value = |key: &str| {
        before
            .iter()
            .find(|item| item.goal == name && item.name == key)
            .map(|item| item.value.clone())
    };
    if let Some(key) = request.unset.iter().find(|key| previous_value(key).is_none()) {
        goal.as_deref()
            .map_or(Ok(()), |goal| overrides::check_key(goal, key))
            .map_err(|error| AdminError::bad_request(error.to_string()))?;
        return Err(not_overridden_error(&name, key, &before));
    }
    let mut summary: Vec<_> =
        request.set.iter().map(|(key, value)| format!("{key} = {value}")).collect();
    if let Some(last) = summary.last_mut() {
        last.push_str(if request.set.len() == 1 {
            " until it is unset"
        } else {
            " until they are unset"
        });
    }
    summary.extend(
        request
            .unset
            .iter()
            .map(|key| describe_fallback(goal.as_deref(), &admin.config_overrides, key)),
    );
    let summary = summary.join(", ") + no_effect_note(goal.as_deref(), &request.set);
    if request.dry_run {
        let message = format!("goal {name} would have {summary}");
        return Ok(ChangeResponse { message, changed: false });
    }
    for (key, value) in &request.set {
        let detail = serde_json::json!({ "name": key, "was": previous_value(key), "is": value });
        let db = with_audit(admin, &operator, "goal.set", &name, Some(reason), detail);
        goal_overrides::put(&db, &name, key, value, &operator.name, reason).await?;
    }
    for key in &request.unset {
        let detail = serde_json::json!({ "name": key, "was": previous_value(key), "is": null });
        let db = with_audit(admin, &operator, "goal.unset", &name, Some(reason), detail);
        goal_overrides::remove(&db, &name, key).await?;
    }
    // Evaluate now. Otherwise findings from the old value would look current until the next
    // scheduled run.
    (admin.hooks.evaluate)(std::slice::from_ref(&name));
    let follow_up = match goal {
        Some(_) => format!("re-evaluating now: `trued goal evaluate {name}` waits for the result"),
        None => "no version is running".to_owned(),
    };
    let message = format!("goal {name} has {summary}; {follow_up}");
    Ok(ChangeResponse { message, changed: true })
}

/// Builds the error for an invalid override, with a usage hint.
fn invalid_override_error(goal: &Goal, key: &str, cause: String) -> AdminError {
    let problem = AdminError::bad_request(cause);
    let params: Vec<_> = goal.params.keys().collect();
    match (key, params.as_slice()) {
        ("mode", _) => problem.hint(
            "`--mode observe` reports without repairing; `trued goal pause` suspends repairs \
             temporarily; to remove the goal, delete its file and its fixture",
        ),
        (_, [only]) if key.strip_prefix("param.").is_some_and(|name| name != only.as_str()) => {
            problem.hint(format!("use --param {only}=VALUE"))
        }
        _ => problem,
    }
}

/// Whether the value is a negative size or duration.
fn is_negative_quantity(goal: &Goal, key: &str, value: &str) -> bool {
    let file_value = key.strip_prefix("param.").and_then(|name| header::param(&goal.text, name));
    file_value.and_then(Unit::of).is_some() && value.trim_start().starts_with('-')
}

/// Describes the value that applies after an override is unset, and its origin.
fn describe_fallback(goal: Option<&Goal>, configured: &[GoalOverride], key: &str) -> String {
    let Some(goal) = goal else { return format!("no override for {key}") };
    let is_applicable = |item: &&GoalOverride| {
        item.goal == goal.name
            && item.name == key
            && overrides::apply_override(&mut goal.clone(), key, &item.value).is_ok()
    };
    if let Some(item) = configured.iter().rfind(is_applicable) {
        return format!("{key} = {} again, from {}", item.value, item.origin);
    }
    let file_value = match key.strip_prefix("param.") {
        Some(param) => header::param(&goal.text, param).map(str::to_owned),
        None => header_values(goal, key).pop(),
    };
    file_value.map_or_else(
        || format!("the default {key} again"),
        |value| format!("{key} = {value} again, from its file"),
    )
}

/// Returns a note if repair settings are applied to a goal that has no repair.
fn no_effect_note(goal: Option<&Goal>, set: &[(String, String)]) -> &'static str {
    let affects_repairs =
        |(key, value): &(String, String)| key == "breaker" || (key == "mode" && value == "repair");
    if goal.is_some_and(|goal| goal.repair.is_none()) && set.iter().any(affects_repairs) {
        "; it has no repair, so its findings remain report-only"
    } else {
        ""
    }
}

/// Builds the error for a request about a goal with no running version.
#[must_use]
pub fn no_running_version_error(name: &str, error: Option<&str>) -> AdminError {
    let cause = error.map_or_else(String::new, |error| format!(": {error}"));
    AdminError::refused(format!("no version of goal {name} is running{cause}"))
        .hint(format!("fix its file; `trued goal show {name}` shows the error"))
}

fn not_overridden_error(name: &str, key: &str, all: &[goal_overrides::GoalOverride]) -> AdminError {
    let set: Vec<_> =
        all.iter().filter(|item| item.goal == name).map(|item| item.name.as_str()).collect();
    let hint = if set.is_empty() {
        format!(
            "it has no run-time overrides; `trued goal show {name}` shows the origin of each value"
        )
    } else {
        format!("current overrides: {}", set.join(", "))
    };
    AdminError::bad_request(format!("{key} of goal {name} was not set at run time")).hint(hint)
}

/// Returns all goal overrides: first those from the configuration, then those from the database.
///
/// # Errors
/// Fails on a database error.
pub async fn load_overrides(
    db: &Database,
    configured: &[GoalOverride],
) -> Result<Vec<GoalOverride>, DatabaseError> {
    let set = goal_overrides::all(db).await?.into_iter().map(|item| GoalOverride {
        origin: format!("set by {} on {}: {}", item.actor, format_timestamp(item.at), item.reason),
        goal: item.goal,
        name: item.name,
        value: item.value,
    });
    Ok(configured.iter().cloned().chain(set).collect())
}

/// Returns a message for each override that targets an unknown goal or has an invalid value.
///
/// # Errors
/// Fails on a database error.
pub async fn invalid_overrides(admin: &Admin) -> Result<Vec<String>, DatabaseError> {
    let entries = (admin.hooks.goals)();
    let names: Vec<_> = entries.iter().map(|entry| entry.name.as_str()).collect();
    let goal = |name: &str| entries.iter().find(|entry| entry.name == name)?.running.as_deref();
    let overrides = load_overrides(&admin.db, &admin.config_overrides).await?;
    let mut invalid_overrides = overrides::unknown_goal_errors(&overrides, &names);
    invalid_overrides.extend(overrides::invalid_override_errors(&overrides, goal));
    Ok(invalid_overrides)
}

/// Returns one goal's overrides as listed by `show`.
///
/// # Errors
/// Fails on a database error.
pub async fn override_details(
    admin: &Admin,
    goal: Option<&Goal>,
    name: &str,
) -> Result<Vec<OverrideDetails>, AdminError> {
    let overrides = load_overrides(&admin.db, &admin.config_overrides).await?;
    let goal_overrides: Vec<_> = overrides.into_iter().filter(|item| item.goal == name).collect();
    let override_details = goal_overrides.iter().enumerate().map(|(index, item)| {
        let later = goal_overrides[index + 1..].iter().find(|other| other.name == item.name);
        let validation_error = goal.and_then(|goal| {
            overrides::apply_override(&mut goal.clone(), &item.name, &item.value).err()
        });
        let error = validation_error
            .map(|error| error.to_string())
            .or_else(|| later.map(|later| format!("superseded: {}", later.origin)));
        OverrideDetails {
            name: item.name.clone(),
            value: item.value.clone(),
            origin: item.origin.clone(),
            error,
        }
    });
    Ok(override_details.collect())
}

/// Returns the goal's pause, if any. `running_goal` determines whether it has any effect.
#[must_use]
pub fn find_pause(pauses: &[Pause], goal: &str, running_goal: Option<&Goal>) -> Option<GoalPause> {
    let pause = pauses.iter().find(|pause| pause.goal() == Some(goal))?;
    Some(GoalPause {
        by: pause.actor.clone(),
        reason: pause.reason.clone(),
        until: pause.until,
        since: pause.at,
        no_effect: running_goal.is_some_and(|goal| goal.repair.is_none()),
    })
}

/// Returns the status of a goal.
///
/// # Errors
/// Fails if the goal does not exist (suggesting a similar name), or on a database error.
pub async fn find_goal_status(admin: &Admin, name: &str) -> Result<GoalStatus, AdminError> {
    let mut states = goals::states(&admin.db).await?;
    if let Some(at) = states.iter().position(|item| item.goal == name) {
        return Ok(states.swap_remove(at));
    }
    let known: Vec<_> = states.into_iter().map(|item| item.goal).collect();
    Err(goal_not_found(admin, name, &known).await)
}

/// Computes and validates the expiry of a pause or mute from a timestamp or a duration.
pub(super) fn resolve_expiry(
    label: &str,
    now: Timestamp,
    until: Option<Timestamp>,
    for_ms: Option<DurationMs>,
) -> Result<Timestamp, AdminError> {
    let until = for_ms.map_or(until, |length| Some(now.saturating_add(length)));
    let until = until.ok_or_else(|| {
        AdminError::bad_request(format!("{label} needs an expiry"))
            .hint("use --until 2026-03-01T08:00:00Z or --for 2h")
    })?;
    if until <= now {
        let now = format_timestamp(now);
        return Err(AdminError::bad_request(format!(
            "{label} must expire in the future; it is {now} (UTC) now"
        )));
    }
    if until - now > MAX_PAUSE_DURATION {
        return Err(AdminError::bad_request(format!("{label} must expire within a year")));
    }
    Ok(until)
}

/// Trims `text` and checks its length. `label` names it in the error.
fn validate_text<'a>(label: &str, text: &'a str) -> Result<&'a str, AdminError> {
    let text = text.trim();
    if text.is_empty() || text.len() > MAX_TEXT_BYTES {
        return Err(AdminError::bad_request(format!(
            "the {label} must be 1 to {MAX_TEXT_BYTES} bytes long"
        )));
    }
    Ok(text)
}

/// Formats a timestamp in UTC for messages.
pub(super) fn format_timestamp(at: Timestamp) -> String {
    chrono::DateTime::from_timestamp_millis(at)
        .unwrap_or_default()
        .format("%Y-%m-%d %H:%M:%SZ")
        .to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_goals::SqlEngine;

    #[test]
    fn notes_repair_settings_on_goal_without_repair() {
        let text = "-- goal: x\n-- summary: X.\n-- subject: key\n--\nSELECT 'a' AS key;\n";
        let listed = Goal::parse(std::path::Path::new("x.sql"), text, SqlEngine::Sqlite).unwrap();
        let repaired = Goal { repair: Some("mend".into()), ..listed.clone() };
        let set = |key: &str, value: &str| [(key.to_owned(), value.to_owned())];
        for affects_repairs in [set("breaker", "5"), set("mode", "repair")] {
            assert!(no_effect_note(Some(&listed), &affects_repairs).contains("it has no repair"));
            assert_eq!(no_effect_note(Some(&repaired), &affects_repairs), "");
        }
        assert_eq!(no_effect_note(Some(&listed), &set("mode", "observe")), "");
    }

    #[test]
    fn invalid_override_gets_usage_hint() {
        let text = "-- goal: x\n-- summary: X.\n-- subject: key\n-- param: size = 1GiB\n--\n\
                    SELECT 'a' AS key WHERE :size > 0;\n";
        let goal = Goal::parse(std::path::Path::new("x.sql"), text, SqlEngine::Sqlite).unwrap();
        for (key, hint) in [("param.max", "use --param size=VALUE"), ("mode", "`--mode observe`")] {
            let hinted =
                invalid_override_error(&goal, key, "no".to_owned()).hint.unwrap_or_default();
            assert!(hinted.contains(hint), "{key}: {hinted}");
        }
        assert_eq!(invalid_override_error(&goal, "param.size", "no".to_owned()).hint, None);
        assert!(
            is_negative_quantity(&goal, "param.size", "-1")
                && !is_negative_quantity(&goal, "param.size", "0")
        );
        let past = resolve_expiry("a mute", 60_000, Some(5), None).unwrap_err();
        assert!(past.message.contains("it is 1970-01-01 00:01:00Z"), "{past:?}");
    }

    #[test]
    fn unset_reports_fallback_value_and_origin() {
        let text = "-- goal: x\n-- summary: X.\n-- subject: key\n-- mode: observe\n\
             -- param: size = 1GiB\n--\nSELECT 'a' AS key WHERE :size > 0;\n";
        let goal = Goal::parse(std::path::Path::new("x.sql"), text, SqlEngine::Sqlite).unwrap();
        let summary = |key: &str| describe_fallback(Some(&goal), &[], key);
        assert_eq!(summary("param.size"), "param.size = 1GiB again, from its file");
        assert_eq!(summary("mode"), "mode = observe again, from its file");
        assert_eq!(summary("breaker"), "the default breaker again");
        let set = |value: &str, line: u32| GoalOverride {
            goal: "x".into(),
            name: "param.size".into(),
            value: value.into(),
            origin: format!("trued.toml:{line}"),
        };
        let configured = [set("2GiB", 3), set("soon", 4)];
        let message = describe_fallback(Some(&goal), &configured, "param.size");
        assert_eq!(
            message, "param.size = 2GiB again, from trued.toml:3",
            "an invalid override is ignored"
        );
        assert_eq!(describe_fallback(None, &configured, "mode"), "no override for mode");
    }
}
