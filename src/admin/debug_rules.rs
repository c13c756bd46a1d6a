//! Operations that list, add and remove debug rules. Routers load the rules from the database.

use super::error::{AdminError, reason};
use super::fileservers::{self, with_audit};
use super::overrides::format_timestamp;
use super::repositories;
use super::state::Admin;
use serde_json::json;
use trued_api_types::{AddDebugRuleRequest, ChangeResponse, DebugRuleList, RemoveDebugRuleRequest};
use trued_db::debug_rules;
use trued_model::DurationMs;
use trued_model::client::Client;
use trued_model::debug_rule::{DebugAction, DebugRule, DebugRuleDefinition};
use trued_model::operator::Operator;

/// Longest lifetime of a rule: one hour.
const MAX_DURATION: DurationMs = 60 * 60 * 1_000;
/// Longest delay: one minute.
const MAX_DELAY: DurationMs = 60 * 1_000;

/// Lists the current rules.
///
/// # Errors
/// Fails on a database error.
pub async fn list(admin: &Admin) -> Result<DebugRuleList, AdminError> {
    Ok(DebugRuleList { now: admin.db.now().await?, rules: debug_rules::current(&admin.db).await? })
}

/// Returns one note per current rule, for the fleet status.
pub(super) async fn notes(admin: &Admin) -> Result<Vec<String>, AdminError> {
    let note = |rule: DebugRule| {
        let DebugRule { id, definition, expires_at, set_by, reason } = rule;
        let end = format_timestamp(expires_at);
        format!("debug rule {id}: {definition} until {end} ({set_by}: {reason})")
    };
    Ok(debug_rules::current(&admin.db).await?.into_iter().map(note).collect())
}

/// Adds a rule.
///
/// # Errors
/// Fails if the request is invalid, the repository or fileserver does not exist or there are too
/// many rules, or on a database error.
pub async fn add(
    admin: &Admin,
    operator: Operator,
    request: AddDebugRuleRequest,
) -> Result<ChangeResponse, AdminError> {
    let reason = reason(&request.reason)?;
    if !(1..=MAX_DURATION).contains(&request.for_ms) {
        return Err(AdminError::bad_request("a debug rule must last more than 0s and at most 1h"));
    }
    let definition = validate(admin, request.definition).await?;
    let expires_at = admin.db.now().await? + request.for_ms;
    let end = format_timestamp(expires_at);
    if request.dry_run {
        let message = format!("routers would {definition} until {end}");
        return Ok(ChangeResponse { message, changed: false });
    }
    let detail = json!({ "definition": definition, "until": expires_at });
    let subject = definition.to_string();
    let db = with_audit(admin, &operator, "debug-rule.add", &subject, Some(reason), detail);
    let id = debug_rules::add(&db, &definition, expires_at, &operator.name, reason).await?;
    let message = format!("added debug rule {id}: routers {definition} until {end}");
    Ok(ChangeResponse { message, changed: true })
}

/// Removes a rule. Idempotent.
///
/// # Errors
/// Fails on a database error.
pub async fn remove(
    admin: &Admin,
    operator: Operator,
    request: RemoveDebugRuleRequest,
) -> Result<ChangeResponse, AdminError> {
    let RemoveDebugRuleRequest { id, reason, dry_run } = request;
    let rules = debug_rules::current(&admin.db).await?;
    let Some(rule) = rules.into_iter().find(|rule| rule.id == id) else {
        let message = format!("debug rule {id} does not exist or has expired");
        return Ok(ChangeResponse { message, changed: false });
    };
    let subject = rule.definition.to_string();
    if !dry_run {
        let (reason, detail) = (reason.as_deref(), json!({ "id": id }));
        let db = with_audit(admin, &operator, "debug-rule.remove", &subject, reason, detail);
        debug_rules::remove(&db, id).await?;
    }
    let verb = if dry_run { "would remove" } else { "removed" };
    Ok(ChangeResponse { message: format!("{verb} debug rule {id}: {subject}"), changed: !dry_run })
}

/// Checks a definition and replaces its names with those that routers see.
async fn validate(
    admin: &Admin,
    mut definition: DebugRuleDefinition,
) -> Result<DebugRuleDefinition, AdminError> {
    let percent = definition.percent;
    if !(1..=100).contains(&percent) {
        return Err(AdminError::bad_request(format!(
            "a debug rule selects 1 to 100% of reads, not {percent}%"
        )));
    }
    match (definition.action, definition.delay_ms) {
        (DebugAction::Delay, Some(1..=MAX_DELAY))
        | (DebugAction::Log | DebugAction::Fail, None) => {}
        (DebugAction::Delay, _) => {
            return Err(AdminError::bad_request("the action delay needs a delay of 1ms to 1m"));
        }
        (action, Some(_)) => {
            return Err(AdminError::bad_request(format!("the action {action} takes no delay")));
        }
    }
    if let Some(user) = &mut definition.user {
        // Routers truncate user names, so the full name would never match.
        *user = Client::new(user, Client::default().address).user;
        if user.is_empty() {
            return Err(AdminError::bad_request("the user name must not be empty"));
        }
    }
    if let Some(name) = &mut definition.repository {
        *name = repositories::find(admin, name).await?.name;
    }
    if let Some(name) = &mut definition.fileserver {
        *name = fileservers::find(admin, name).await?.name;
    }
    Ok(definition)
}
