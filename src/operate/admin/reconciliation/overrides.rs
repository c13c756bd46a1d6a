//! Operations that pause goals and override their files at run time. Each change is stored in the
//! database and audited.

use crate::change::{Change, changed, unchanged};
use crate::error::{AdminError, check_role};
use crate::expiry::{format_timestamp, resolve_expiry};
use crate::monitoring::health_checks::muted;
use crate::monitoring::mutes;
use crate::reconciliation::goal_status::find_pause;
use crate::reconciliation::loaded_goals::{
    evaluator, find_goal, find_goal_status, fresh_definitions, header_values,
};
use crate::state::Admin;
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::Arc;
use trued_api_types::{
    ChangeResponse, OverrideDetails, PauseGoalRequest, ResumeGoalRequest, SetOverridesRequest,
};
use trued_db::goal_overrides::{self, AllowanceChange, OverrideChange};
use trued_db::pauses;
use trued_goals::overrides::{self, GoalOverride};
use trued_goals::value::Unit;
use trued_goals::{Goal, header};
use trued_model::humanize::format_count;
use trued_model::operator::{Operator, OperatorRole};
use trued_model::revision::ChangeReview;
use trued_revisions::{Definitions, check_confirmation, review_overrides};

/// Maximum length in bytes of a reason or value.
const MAX_TEXT_BYTES: usize = 500;

/// Pauses a goal's repairs.
pub async fn pause(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: PauseGoalRequest,
) -> Result<ChangeResponse, AdminError> {
    let definitions = fresh_definitions(admin).await?;
    find_goal_status(admin, &name).await?;
    let reason = validate_text("reason", &request.reason)?;
    let until = resolve_expiry("a pause", admin.db.now().await?, request.until, request.for_ms)?;
    let end = format_timestamp(until);

    let note = no_repair_note(definitions.written.get(&name).map(Arc::as_ref));
    let change = Change::new(&admin.db, &operator.name, Some(reason), request.dry_run);
    let preview = format!("goal {name} would be paused until {end}{note}");
    let write = async {
        let db = change.audited("goal.pause", &name, json!({ "until": until }));
        pauses::put(&db, &pauses::goal_key(&name), &operator.name, reason, Some(until)).await?;
        let message = format!("goal {name} is paused until {end}; it is still evaluated{note}");
        Ok(changed(message))
    };
    change.apply(preview, write).await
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

pub async fn resume(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: ResumeGoalRequest,
) -> Result<ChangeResponse, AdminError> {
    find_goal_status(admin, &name).await?;
    let paused = find_pause(&pauses::all(&admin.db).await?, &name, None);
    if paused.is_none() {
        return Ok(unchanged(format!("goal {name} is not paused")));
    }

    let change = Change::new(&admin.db, &operator.name, request.reason.as_deref(), request.dry_run);
    let preview = format!("goal {name} would be resumed");
    let write = async {
        let detail = json!({ "was": paused });
        let db = change.audited("goal.resume", &name, detail);
        if !pauses::end(&db, &pauses::goal_key(&name)).await? {
            return Ok(unchanged(format!("goal {name} is not paused")));
        }
        Ok(changed(format!("goal {name} is resumed")))
    };
    change.apply(preview, write).await
}

/// Overrides settings of a goal's file.
///
/// If the goal is destructive afterwards, an admin must confirm the number of its subjects.
/// Overrides can be unset even if the goal is gone or invalid.
pub async fn set(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: SetOverridesRequest,
) -> Result<ChangeResponse, AdminError> {
    let definitions = fresh_definitions(admin).await?;
    let all_before = definitions.override_values();
    let before = all_before.get(&name).cloned().unwrap_or_default();
    let goal = definitions.written.get(&name).map(Arc::as_ref);
    if !request.set.is_empty() || before.is_empty() {
        find_goal(&definitions, &name)?;
    }

    let reason = validate_text("reason", &request.reason)?;
    if request.set.is_empty() && request.unset.is_empty() {
        return Err(AdminError::bad_request("no overrides were given")
            .hint("use --mode, --schedule, --window, --breaker-threshold, --param or --unset"));
    }
    check_values(goal, &request.set)?;
    check_unset(goal, &name, &request.unset, &before)?;

    // Observing is the emergency brake, so it must not wait for a query or fail with one.
    let only_observes = request.unset.is_empty()
        && request.set.iter().all(|(key, value)| key == "mode" && value == "observe");
    let mut warnings = String::new();
    let allowance = if goal.is_none() || only_observes {
        AllowanceChange::Keep
    } else {
        let review = review_request(admin, &definitions, &name, &request).await?;
        for warning in &review.warnings {
            warnings.push_str("; warning: ");
            warnings.push_str(warning);
        }
        confirm(&operator, &name, &review, request.confirm)?
    };

    let summary = describe_request(goal, &request);
    let change = Change::new(&admin.db, &operator.name, Some(reason), request.dry_run);
    let preview = format!("goal {name} would have {summary}{warnings}");
    let write = async {
        let detail = |key: &str, value: Option<&str>| json!({ "name": key, "was": before.get(key), "is": value });
        let mut db = admin.db.clone();
        for (key, value) in &request.set {
            db = change.also_audited(&db, "goal.set", &name, detail(key, Some(value)));
        }
        for key in &request.unset {
            db = change.also_audited(&db, "goal.unset", &name, detail(key, None));
        }
        let reviewed = OverrideChange {
            goal: &name,
            revision: definitions.revision,
            before: &all_before,
            set: &request.set,
            unset: &request.unset,
            allowance,
            actor: &operator.name,
            reason,
        };
        goal_overrides::change(&db, reviewed).await?;

        // Evaluate now. Otherwise findings from the old value would look current until the next
        // scheduled run.
        admin.trigger.evaluate(Some(&name));
        let follow_up = match goal {
            Some(_) => {
                format!("re-evaluating now: `trued goal evaluate {name}` waits for the result")
            }
            None => "no version is running".to_owned(),
        };
        let message = format!("goal {name} has {summary}; {follow_up}{warnings}");
        Ok(changed(message))
    };
    change.apply(preview, write).await
}

fn check_unset(
    goal: Option<&Goal>,
    name: &str,
    unset: &[String],
    before: &BTreeMap<String, String>,
) -> Result<(), AdminError> {
    let Some(key) = unset.iter().find(|key| !before.contains_key(*key)) else { return Ok(()) };
    if let Some(goal) = goal {
        overrides::check_key(goal, key)
            .map_err(|error| AdminError::bad_request(error.to_string()))?;
    }
    Err(not_overridden_error(name, key, before))
}

/// Reviews the goal with the overrides that it has after the request.
async fn review_request(
    admin: &Admin,
    definitions: &Arc<Definitions>,
    name: &str,
    request: &SetOverridesRequest,
) -> Result<ChangeReview, AdminError> {
    let mut after = definitions.overrides.clone();
    for (key, value) in &request.set {
        after.retain(|setting| setting.goal != name || setting.name != *key);
        after.push(GoalOverride {
            goal: name.to_owned(),
            name: key.clone(),
            value: value.clone(),
            origin: "this request".to_owned(),
        });
    }
    after.retain(|setting| setting.goal != name || !request.unset.contains(&setting.name));

    let _slot = admin.review_slots.for_change().await?;
    let evaluator = evaluator(admin, definitions);
    Ok(review_overrides(&admin.db, &evaluator, Arc::clone(definitions), name, after).await?)
}

/// Checks the caller's role and confirmation against the review.
fn confirm(
    operator: &Operator,
    name: &str,
    review: &ChangeReview,
    confirmed: Option<u64>,
) -> Result<AllowanceChange, AdminError> {
    if !review.errors.is_empty() {
        return Err(AdminError::bad_request(review.errors.join("; ")));
    }
    let Some(subjects) = review.confirmation else {
        let was_run = !review.goals.is_empty();
        return Ok(if was_run { AllowanceChange::Revoke } else { AllowanceChange::Keep });
    };
    check_role(operator, OperatorRole::Admin)?;
    check_confirmation(Some(subjects), confirmed).map_err(|_| {
        let effect = review.goals.iter().find_map(|preview| preview.destructive.as_ref());
        let description = effect.map_or("is destructive", |effect| effect.description.as_str());
        let affected = format_count(subjects, "subject");
        AdminError::unsafe_now(format!("goal {name} {description}; this change affects {affected}"))
            .hint(format!("if that is intended, repeat the command with --confirm {subjects}"))
    })?;
    Ok(AllowanceChange::Grant(subjects))
}

/// Validates new values by applying them in order to a copy of the goal.
fn check_values(goal: Option<&Goal>, set: &[(String, String)]) -> Result<(), AdminError> {
    let mut trial = goal.cloned();
    for (key, value) in set {
        validate_text("value", value)?;
        let Some(goal) = trial.as_mut() else { continue };
        overrides::apply_override(goal, key, value)
            .map_err(|cause| invalid_override_error(goal, key, cause.to_string()))?;
        if is_negative_quantity(goal, key, value) {
            return Err(AdminError::bad_request(format!(
                "{key}: \"{value}\" must not be negative"
            )));
        }
    }
    Ok(())
}

/// Describes the values that a goal has once the request is applied.
fn describe_request(goal: Option<&Goal>, request: &SetOverridesRequest) -> String {
    let mut parts: Vec<_> =
        request.set.iter().map(|(key, value)| format!("{key} = {value}")).collect();
    if let Some(last) = parts.last_mut() {
        let is_single = request.set.len() == 1;
        last.push_str(if is_single { " until it is unset" } else { " until they are unset" });
    }
    parts.extend(request.unset.iter().map(|key| describe_fallback(goal, key)));
    parts.join(", ") + no_effect_note(goal, &request.set)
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
fn describe_fallback(goal: Option<&Goal>, key: &str) -> String {
    let Some(goal) = goal else { return format!("no override for {key}") };
    let file_value = match key.strip_prefix("param.") {
        Some(param) => header::param(&goal.text, param).map(str::to_owned),
        None => header_values(goal, key).pop(),
    };
    match file_value {
        Some(value) => format!("{key} = {value} again, from its file"),
        None => format!("the default {key} again"),
    }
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

fn not_overridden_error(name: &str, key: &str, before: &BTreeMap<String, String>) -> AdminError {
    let set: Vec<_> = before.keys().map(String::as_str).collect();
    let hint = if set.is_empty() {
        format!(
            "it has no run-time overrides; `trued goal show {name}` shows the origin of each value"
        )
    } else {
        format!("current overrides: {}", set.join(", "))
    };
    AdminError::bad_request(format!("{key} of goal {name} was not set at run time")).hint(hint)
}

/// Returns a message for each override that targets an unknown goal or has an invalid value.
pub fn invalid_overrides(definitions: &Definitions) -> Vec<String> {
    let names: Vec<_> = definitions.written.keys().map(String::as_str).collect();
    let goal = |name: &str| definitions.written.get(name).map(Arc::as_ref);
    let mut errors = overrides::unknown_goal_errors(&definitions.overrides, &names);
    errors.extend(overrides::invalid_override_errors(&definitions.overrides, goal));
    errors
}

/// Returns one goal's overrides as listed by `show`.
pub fn override_details(definitions: &Definitions, name: &str) -> Vec<OverrideDetails> {
    let goal = definitions.written.get(name);
    let settings = definitions.overrides.iter().filter(|setting| setting.goal == name);
    let details = settings.map(|setting| {
        let error = goal.and_then(|goal| {
            overrides::apply_override(&mut Goal::clone(goal), &setting.name, &setting.value).err()
        });
        OverrideDetails {
            name: setting.name.clone(),
            value: setting.value.clone(),
            origin: setting.origin.clone(),
            error: error.map(|error| error.to_string()),
        }
    });
    details.collect()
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
        let past = resolve_expiry(
            "a mute",
            trued_model::Timestamp::from_secs(60),
            Some(trued_model::Timestamp::from_millis(5)),
            None,
        )
        .unwrap_err();
        assert!(past.message.contains("it is 1970-01-01 00:01:00Z"), "{past:?}");
    }

    #[test]
    fn unset_reports_fallback_value_and_origin() {
        let text = "-- goal: x\n-- summary: X.\n-- subject: key\n-- mode: observe\n\
             -- param: size = 1GiB\n--\nSELECT 'a' AS key WHERE :size > 0;\n";
        let goal = Goal::parse(std::path::Path::new("x.sql"), text, SqlEngine::Sqlite).unwrap();
        let summary = |key: &str| describe_fallback(Some(&goal), key);
        assert_eq!(summary("param.size"), "param.size = 1GiB again, from its file");
        assert_eq!(summary("mode"), "mode = observe again, from its file");
        assert_eq!(summary("breaker"), "the default breaker again");
        assert_eq!(describe_fallback(None, "mode"), "no override for mode");
    }
}
