//! The backlog page. The filter is kept in the URL.

use super::super::auth::UiUser;
use super::super::backlog;
use super::super::goals;
use super::super::types::BacklogList;
use super::super::state::ApiState;
use super::filters;
use super::layout::{PageLayout, PageResult, asked, next, page};
use trued_model::Millis;
use trued_model::humanize::format_count;
use trued_model::finding::FindingState;
use askama::Template;
use axum::extract::{Query, State};
use serde::Deserialize;

/// Rows per page.
const PAGE_SIZE: i64 = 100;

/// Backlog filter. Empty fields match everything.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct BacklogParams {
    /// Goal name.
    pub goal: String,
    /// Finding state.
    pub state: String,
    /// Fileserver name or ID.
    pub fileserver: String,
    /// Pagination cursor.
    pub after: String,
}

impl BacklogParams {
    /// Whether any filter is set.
    pub fn is_any(&self) -> bool {
        !(self.goal.is_empty() && self.state.is_empty() && self.fileserver.is_empty())
    }

    /// Returns the filter as query parameters.
    pub fn pairs(&self) -> [(&'static str, &str); 3] {
        [("goal", &self.goal), ("state", &self.state), ("fileserver", &self.fileserver)]
    }
}

#[derive(Template)]
#[template(path = "backlog.html")]
struct BacklogPage {
    frame: PageLayout,
    now: Millis,
    caption: String,
    goals: Vec<String>,
    states: &'static [&'static str],
    next: Option<String>,
    query: BacklogParams,
    list: BacklogList,
}

/// `GET /backlog?goal=&state=&fileserver=&after=`
///
/// # Errors
/// Fails if the goal, state or fileserver is unknown, or on a database error.
pub async fn list(State(api): State<ApiState>, user: UiUser, Query(params): Query<BacklogParams>) -> PageResult {
    let now = api.db.now().await?;
    let goals = goals::list(State(api.clone())).await?.0.goals;
    let query = serde_json::json!({
        "goal": params.goal, "state": params.state, "fileserver": params.fileserver, "after": params.after, "limit": PAGE_SIZE
    });
    let list = backlog::list(State(api), asked(query)?).await?.0;
    let [goal, state, fileserver] = params.pairs();
    page(&BacklogPage {
        frame: PageLayout::new("/backlog", &user),
        now,
        caption: format!(
            "{}{}",
            format_count(list.findings.len(), "finding"),
            if list.more { ", more on the next page" } else { "" }
        ),
        goals: goals.into_iter().filter(|details| details.repair.is_some()).map(|details| details.row.name).collect(),
        states: STATES,
        next: list.next.as_ref().map(|after| next("/backlog", &[goal, state, fileserver, ("after", after)])),
        query: params,
        list,
    })
}

/// Finding states, ordered by how much operator attention they need.
const STATES: &[&str] = &[
    FindingState::Stuck.as_str(),
    FindingState::Blocked.as_str(),
    FindingState::Running.as_str(),
    FindingState::Ready.as_str(),
    FindingState::Waiting.as_str(),
];
