//! Read-only operations for working on goals: run or explain a query, and list past evaluations.

use crate::error::AdminError;
use crate::loaded_goals::{find_goal, find_goal_status, fresh_definitions};
use crate::pagination::end_page;
use crate::state::Admin;
use std::path::Path;
use std::time::Duration;
use trued_api_types::{
    DEFAULT_QUERY_ROWS, GoalHistory, GoalPlan, HistoryQuery, QueryRequest, ViewList,
};
use trued_db::reconcile::goals;
use trued_goals::lint;
use trued_goals::session::GoalEvaluator;
use trued_model::goal::GoalStatus;
use trued_model::query::QueryResult;

const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Lists the views that queries may read.
pub async fn views(admin: &Admin) -> Result<ViewList, AdminError> {
    Ok(ViewList { views: with_data(admin).await?.views().await? })
}

/// Runs an operator's query on a connection of its own, so that no goal or push waits for one.
pub async fn query(admin: &Admin, request: QueryRequest) -> Result<QueryResult, AdminError> {
    let evaluator = with_data(admin).await?;
    let _slot = admin.review_slots.for_plan().await?;
    let path = Path::new(request.path.as_deref().unwrap_or("query"));
    let limit = request.limit.unwrap_or(DEFAULT_QUERY_ROWS);
    Ok(evaluator.query(path, &request.query, limit, QUERY_TIMEOUT).await?)
}

async fn with_data(admin: &Admin) -> Result<GoalEvaluator, AdminError> {
    Ok(admin.source.clone().with_data(fresh_definitions(admin).await?.data.clone()))
}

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
    let (evaluations, next) = end_page(rows, limit, |row| row.id);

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
