//! Operations that list limits with their sources and override them at run time.

use crate::change::{Change, changed, unchanged};
use crate::error::{AdminError, did_you_mean};
use crate::state::Admin;
use crate::validate::reason;
use trued_api_types::{ChangeResponse, LimitDetails, LimitList, LimitSource, SetLimitRequest};
use trued_db::limits;
use trued_model::operator::Operator;
use trued_planner::limits::{EffectiveLimit, LimitError, LimitOverrides};

/// Lists all limits with their sources.
pub async fn list(admin: &Admin) -> Result<LimitList, AdminError> {
    Ok(LimitList { limits: rows(admin).await? })
}

/// Returns all limits with their effective values.
pub(crate) async fn rows(admin: &Admin) -> trued_db::Result<Vec<LimitDetails>> {
    let rows = limits::all(&admin.db).await?;
    let overrides = override_values(&rows);
    let definitions = admin.definitions.current();
    let known = LimitOverrides {
        repairs: &definitions.repairs,
        in_flight: admin.in_flight,
        overrides: &overrides,
    };
    Ok(known.all().into_iter().map(|effective| limit_details(effective, &rows)).collect())
}

/// Overrides a limit, or removes the override if no value is given.
pub async fn set(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: SetLimitRequest,
) -> Result<ChangeResponse, AdminError> {
    let reason = reason(&request.reason)?;
    admin.definitions.refresh().await?;
    let rows = limits::all(&admin.db).await?;
    let overrides = override_values(&rows);
    let definitions = admin.definitions.current();
    let known = LimitOverrides {
        repairs: &definitions.repairs,
        in_flight: admin.in_flight,
        overrides: &overrides,
    };

    let effective = known.effective(&name).ok_or_else(|| {
        let problem = to_admin_error(&LimitError::Unknown { name: name.clone() }, &known);
        if !definitions.goals.contains_key(&name) {
            return problem;
        }
        problem.hint(format!(
            "{name} is a goal: set its limits with `trued goal set {name} --param NAME=VALUE \
             --reason TEXT`"
        ))
    })?;
    let value = request
        .value
        .map(|text| known.parse_value(&name, &text))
        .transpose()
        .map_err(|error| to_admin_error(&error, &known))?;

    let owner = limit_source(&name, value.is_some());
    let new_value = value.unwrap_or(effective.configured);
    let message = format!("{name} is {new_value} ({owner}); it was {}", effective.value);
    let change = Change::new(&admin.db, &operator.name, Some(reason), request.dry_run);
    let preview = format!("{name} would be {new_value} ({owner}); it is {}", effective.value);
    let write = async {
        if !limits::set(&admin.db, &name, value, &operator.name, reason).await? {
            return Ok(unchanged(format!("{name} is already {new_value} ({owner})")));
        }
        Ok(changed(message))
    };
    change.apply(preview, write).await
}

fn override_values(rows: &[limits::LimitOverride]) -> Vec<(String, i64)> {
    rows.iter().map(|row| (row.name.clone(), row.value)).collect()
}

fn limit_source(name: &str, overridden: bool) -> LimitSource {
    if overridden {
        LimitSource::RunTime
    } else if name == trued_planner::limits::FLEET_IN_FLIGHT {
        LimitSource::Configuration
    } else {
        LimitSource::File
    }
}

fn limit_details(effective: EffectiveLimit, rows: &[limits::LimitOverride]) -> LimitDetails {
    let stored = rows.iter().find(|row| effective.overridden && row.name == effective.name);
    LimitDetails {
        owner: limit_source(&effective.name, effective.overridden),
        actor: stored.map(|row| row.actor.clone()),
        at: stored.map(|row| row.at),
        reason: stored.and_then(|row| row.reason.clone()),
        name: effective.name,
        value: effective.value,
        configured: effective.configured,
        allowed: effective.allowed,
    }
}

fn to_admin_error(error: &LimitError, known: &LimitOverrides<'_>) -> AdminError {
    let LimitError::Unknown { name } = error else {
        return AdminError::bad_request(error.to_string());
    };
    let names: Vec<String> = known.all().into_iter().map(|effective| effective.name).collect();
    let suggestion = did_you_mean(name, names.iter().map(String::as_str));
    AdminError::not_found(error.to_string())
        .hint(suggestion.unwrap_or_else(|| "list limits with `trued limits show`".to_owned()))
}
