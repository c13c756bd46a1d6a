//! Operations that list, add and remove debug rules. Routers load the rules from the database.

use crate::change::{Change, changed, unchanged};
use crate::error::AdminError;
use crate::expiry::format_timestamp;
use crate::lookup::{find_fileserver, find_repository};
use crate::state::Admin;
use crate::validate::{positive_duration, reason};
use serde_json::json;
use std::time::Duration;
use trued_api_types::{AddDebugRuleRequest, ChangeResponse, DebugRuleList, RemoveDebugRuleRequest};
use trued_db::debug_rules;
use trued_model::client::Client;
use trued_model::debug_rule::{DebugAction, DebugRule, DebugRuleDefinition};
use trued_model::operator::Operator;

const MAX_DURATION: Duration = Duration::from_hours(1);

const MAX_DELAY: Duration = Duration::from_mins(1);

/// Lists the current rules.
pub async fn list(admin: &Admin) -> Result<DebugRuleList, AdminError> {
    Ok(DebugRuleList { now: admin.db.now().await?, rules: debug_rules::current(&admin.db).await? })
}

/// Returns one note per current rule, for the fleet status.
pub(crate) async fn notes(admin: &Admin) -> Result<Vec<String>, AdminError> {
    let note = |rule: DebugRule| {
        let DebugRule { id, definition, expires_at, set_by, reason } = rule;
        let end = format_timestamp(expires_at);
        format!("debug rule {id}: {definition} until {end} ({set_by}: {reason})")
    };
    Ok(debug_rules::current(&admin.db).await?.into_iter().map(note).collect())
}

pub async fn add(
    admin: &Admin,
    operator: Operator,
    request: AddDebugRuleRequest,
) -> Result<ChangeResponse, AdminError> {
    let reason = reason(&request.reason)?;
    let Some(lifetime) = positive_duration(request.for_ms, MAX_DURATION) else {
        return Err(AdminError::bad_request("a debug rule must last more than 0s and at most 1h"));
    };
    let definition = validate(admin, request.definition).await?;
    debug_rules::check_limit(&admin.db).await?;
    let expires_at = admin.db.now().await? + lifetime;
    let end = format_timestamp(expires_at);

    let change = Change::new(&admin.db, &operator.name, Some(reason), request.dry_run);
    let preview = format!("routers would {definition} until {end}");
    let write = async {
        let detail = json!({ "definition": definition, "until": expires_at });
        let subject = definition.to_string();
        let db = change.audited("debug-rule.add", &subject, detail);
        let id = debug_rules::add(&db, &definition, expires_at, &operator.name, reason).await?;
        let message = format!("added debug rule {id}: routers {definition} until {end}");
        Ok(changed(message))
    };
    change.apply(preview, write).await
}

/// Removes a rule. Idempotent.
pub async fn remove(
    admin: &Admin,
    operator: Operator,
    request: RemoveDebugRuleRequest,
) -> Result<ChangeResponse, AdminError> {
    let RemoveDebugRuleRequest { id, reason, dry_run } = request;
    let rules = debug_rules::current(&admin.db).await?;
    let Some(rule) = rules.into_iter().find(|rule| rule.id == id) else {
        let message = format!("debug rule {id} does not exist or has expired");
        return Ok(unchanged(message));
    };
    let subject = rule.definition.to_string();

    let change = Change::new(&admin.db, &operator.name, reason.as_deref(), dry_run);
    let preview = format!("would remove debug rule {id}: {subject}");
    let write = async {
        let db = change.audited("debug-rule.remove", &subject, json!({ "id": id }));
        if !debug_rules::remove(&db, id).await? {
            return Ok(unchanged(format!("debug rule {id} does not exist or has expired")));
        }
        Ok(changed(format!("removed debug rule {id}: {subject}")))
    };
    change.apply(preview, write).await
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
        (DebugAction::Delay, Some(delay)) if positive_duration(delay, MAX_DELAY).is_some() => {}
        (DebugAction::Log | DebugAction::Fail, None) => {}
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
        *name = find_repository(admin, name).await?.name;
    }
    if let Some(name) = &mut definition.fileserver {
        *name = find_fileserver(admin, name).await?.name;
    }
    Ok(definition)
}
