//! Page that lists all goals, those needing attention first.

use super::super::auth::UiUser;
use super::super::goals;
use super::super::types::{GoalList, GoalDetails, needs_attention};
use super::super::state::ApiState;
use super::filters;
use super::layout::{PageLayout, PageResult, page};
use trued_model::Millis;
use trued_model::goal::GoalState;
use askama::Template;
use axum::extract::State;

#[derive(Template)]
#[template(path = "goals.html")]
struct GoalsPage {
    frame: PageLayout,
    now: Millis,
    list: GoalList,
}

/// `GET /goals`
///
/// # Errors
/// Fails on a database error.
pub async fn list(State(api): State<ApiState>, user: UiUser) -> PageResult {
    let now = api.db.now().await?;
    let mut list = goals::list(State(api)).await?.0;
    list.goals.sort_by_key(|goal| (urgency(goal), goal.row.name.clone()));
    page(&GoalsPage { frame: PageLayout::new("/goals", &user), now, list })
}

fn urgency(goal: &GoalDetails) -> u8 {
    match goal.row.state {
        GoalState::Unknown => 0,
        _ if goal.row.error.is_some() => 1,
        GoalState::Unmet => 2,
        GoalState::Met if needs_attention(&goal.row) => 3,
        GoalState::Met => 4,
    }
}
