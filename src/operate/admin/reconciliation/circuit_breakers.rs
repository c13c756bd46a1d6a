//! Operation that lets an operator approve a tripped circuit breaker.

use crate::change::{Change, changed};
use crate::error::{AdminError, did_you_mean};
use crate::reconciliation::goal_status::has_no_data;
use crate::reconciliation::loaded_goals::find_goal_status;
use crate::state::Admin;
use crate::validate::reason;
use serde_json::json;
use trued_api_types::{ApproveRequest, ChangeResponse};
use trued_db::{circuit_breakers, goals};
use trued_model::circuit_breaker::{name_for_goal, name_for_removals};
use trued_model::operator::Operator;

/// Releases a goal's circuit breakers, or one by name, until the cause clears. For a goal that is
/// `GOAL_NO_DATA`, accepts its empty population.
pub async fn approve(
    admin: &Admin,
    operator: Operator,
    request: ApproveRequest,
) -> Result<ChangeResponse, AdminError> {
    let reason = reason(&request.reason)?;
    let (target, names) = match (&request.goal, &request.breaker) {
        (Some(goal), None) => (goal.clone(), vec![name_for_goal(goal), name_for_removals(goal)]),
        (None, Some(breaker)) => (breaker.clone(), vec![breaker.clone()]),
        _ => {
            return Err(AdminError::bad_request("specify either a goal or a circuit breaker"));
        }
    };

    let all = circuit_breakers::all(&admin.db).await?;
    let tripped: Vec<String> =
        all.into_iter().filter(|breaker| breaker.tripped).map(|breaker| breaker.name).collect();
    let no_data_goal = match &request.goal {
        Some(goal) => Some(find_goal_status(admin, goal).await?).filter(has_no_data),
        None => None,
    };
    if no_data_goal.is_none() && !names.iter().any(|name| tripped.contains(name)) {
        return Err(not_tripped_error(&target, &tripped));
    }

    let effect = if no_data_goal.is_some() {
        "would be re-evaluated with an empty population allowed"
    } else {
        "would be approved: its held repairs could start"
    };
    let change = Change::new(&admin.db, &operator.name, Some(reason), request.dry_run);
    let preview = format!("{target} {effect}");
    let write = async {
        let released = circuit_breakers::approve(&admin.db, &names, &operator.name, reason).await?;
        if released.is_empty() && no_data_goal.is_none() {
            return Err(not_tripped_error(&target, &[]));
        }

        let mut messages = Vec::new();
        if !released.is_empty() {
            messages.push(format!(
                "circuit breaker {} released until its cause clears",
                released.join(", ")
            ));
        }
        if let Some(goal) = no_data_goal {
            let detail = json!({ "looked_at": goal.error });
            change.record("goal.approve", &goal.goal, detail).await?;
            goals::record_population(&admin.db, &goal.goal, None).await?;
            admin.trigger.evaluate(Some(&goal.goal));
            messages.push(format!(
                "goal {} may now have an empty population; re-evaluating",
                goal.goal
            ));
        }
        Ok(changed(messages.join("; ")))
    };
    change.apply(preview, write).await
}

fn not_tripped_error(target: &str, tripped: &[String]) -> AdminError {
    let problem = AdminError::not_found(format!("no circuit breaker is tripped for {target:?}"));
    match did_you_mean(target, tripped.iter().map(String::as_str)) {
        Some(hint) => problem.hint(hint),
        None if tripped.is_empty() => problem.hint("no circuit breakers are tripped"),
        None => problem.hint(format!("tripped circuit breakers: {}", tripped.join(", "))),
    }
}
