//! Read-only operations for working on goals: explain the query and list past evaluations.

use crate::error::AdminError;
use crate::pagination::truncate_page;
use crate::reconciliation::loaded_goals::{find_goal, find_goal_status, fresh_definitions};
use crate::state::Admin;
use trued_api_types::{GoalHistory, GoalPlan, HistoryQuery};
use trued_db::goals;
use trued_goals::lint;
use trued_model::goal::GoalStatus;

/// Returns the plan of a goal's query.
pub async fn explain(admin: &Admin, name: String) -> Result<GoalPlan, AdminError> {
    let definitions = fresh_definitions(admin).await?;
    let goal = find_goal(&definitions, &name)?;
    let plan = admin.source.plan(goal).await?;
    // Report exactly the warnings that checking the file would.
    let lint::PlanWarnings { warnings, ignored } =
        lint::lint_plan(goal, admin.source.engine(), &plan);
    let engine = admin.source.engine().as_str().to_owned();
    Ok(GoalPlan { goal: name, engine, plan, warnings, ignored })
}

/// Lists a goal's evaluations, newest first.
pub async fn history(
    admin: &Admin,
    name: String,
    query: HistoryQuery,
) -> Result<GoalHistory, AdminError> {
    let limit = query.limit();
    let rows = goals::evaluation_history(&admin.db, &name, query.before(), limit + 1).await?;
    let (evaluations, more) = truncate_page(rows, limit);
    let next = evaluations.last().filter(|_| more).map(|row| row.id);

    let mut note = None;
    if evaluations.is_empty() {
        note = Some(explain_empty_history(&find_goal_status(admin, &name).await?));
    }
    Ok(GoalHistory { goal: name, now: admin.db.now().await?, evaluations, next, note })
}

/// Explains why a goal has no evaluations, because an empty list would suggest that nothing is
/// wrong.
fn explain_empty_history(status: &GoalStatus) -> String {
    let name = &status.goal;
    if status.evaluated_at.is_some() {
        format!("goal {name} has no retained evaluations")
    } else {
        format!("goal {name} has not been evaluated yet; run trued goal evaluate {name}")
    }
}
