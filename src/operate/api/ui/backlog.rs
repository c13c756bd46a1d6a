//! The backlog page. The filter is kept in the URL.

use super::attempts::AttemptPanels;
use super::filters;
use super::layout::{PageLayout, PageResult, non_empty, page, url_with_query};
use crate::auth::UiUser;
use askama::Template;
use axum::extract::{Query, State};
use serde::Deserialize;
use trued_admin::Admin;
use trued_admin::reconciliation::causes::{self, BacklogCause};
use trued_admin::reconciliation::{backlog, goals};
use trued_api_types::{BacklogList, BacklogQuery};
use trued_model::Timestamp;
use trued_model::finding::FindingState;
use trued_model::humanize::format_count;

const PAGE_SIZE: i64 = 100;
const MAX_CAUSES_SHOWN: usize = 20;

/// Finding states, ordered by how much operator attention they need.
const STATES: &[&str] = &[
    FindingState::Stuck.as_str(),
    FindingState::Blocked.as_str(),
    FindingState::Running.as_str(),
    FindingState::Ready.as_str(),
    FindingState::Waiting.as_str(),
];

/// Backlog filter. Empty fields match everything.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct BacklogParams {
    pub goal: String,
    pub state: String,
    /// Fileserver name or ID.
    pub fileserver: String,
    /// Pagination cursor.
    pub after: String,
}

impl BacklogParams {
    pub fn has_filter(&self) -> bool {
        !(self.goal.is_empty() && self.state.is_empty() && self.fileserver.is_empty())
    }

    pub fn to_query(&self) -> BacklogQuery {
        BacklogQuery {
            goal: non_empty(&self.goal),
            fileserver: non_empty(&self.fileserver),
            state: non_empty(&self.state),
            limit: None,
            after: non_empty(&self.after),
        }
    }

    /// Returns the filter as query parameters.
    pub fn pairs(&self) -> [(&'static str, &str); 3] {
        [("goal", &self.goal), ("state", &self.state), ("fileserver", &self.fileserver)]
    }
}

#[derive(Template)]
#[template(path = "backlog.html")]
struct BacklogPage {
    layout: PageLayout,
    now: Timestamp,
    causes: Vec<BacklogCause>,
    causes_caption: String,
    caption: String,
    goals: Vec<String>,
    states: &'static [&'static str],
    next: Option<String>,
    query: BacklogParams,
    list: BacklogList,
    /// `None` under a filter, which does not apply to attempts.
    attempts: Option<AttemptPanels>,
}

impl BacklogPage {
    /// Returns the URL that narrows the filter to the goal and state of a cause.
    fn url_of(&self, cause: &BacklogCause) -> String {
        let filter = [
            ("goal", cause.first.goal.as_str()),
            ("state", cause.first.state.as_str()),
            ("fileserver", self.query.fileserver.as_str()),
        ];
        url_with_query("/backlog", &filter)
    }
}

/// `GET /backlog?goal=&state=&fileserver=&after=`
pub async fn list(
    State(admin): State<Admin>,
    user: UiUser,
    Query(params): Query<BacklogParams>,
) -> PageResult {
    let now = admin.db.now().await?;
    let goals = goals::list(&admin).await?.goals;
    let query = BacklogQuery { limit: Some(PAGE_SIZE), ..params.to_query() };
    let list = backlog::list(&admin, query).await?;

    let mut causes = causes::list(&admin, &params.to_query()).await?;
    let mut causes_caption = format_count(causes.len(), "cause");
    if causes.len() > MAX_CAUSES_SHOWN {
        causes_caption = format!("The first {MAX_CAUSES_SHOWN} of {causes_caption}");
        causes.truncate(MAX_CAUSES_SHOWN);
    }

    let more = if list.more { ", more on the next page" } else { "" };
    let caption = format!("{}{more}", format_count(list.findings.len(), "finding"));
    // The backlog lists only findings that need a repair.
    let goals_with_repair = goals.into_iter().filter(|details| details.repair.is_some());
    let [goal, state, fileserver] = params.pairs();
    let next = list
        .next
        .as_ref()
        .map(|after| url_with_query("/backlog", &[goal, state, fileserver, ("after", after)]));

    let attempts =
        if params.has_filter() { None } else { Some(AttemptPanels::load(&admin).await?) };

    page(&BacklogPage {
        layout: PageLayout::new("/backlog", &user),
        now,
        causes,
        causes_caption,
        caption,
        goals: goals_with_repair.map(|details| details.row.name).collect(),
        states: STATES,
        next,
        query: params,
        list,
        attempts,
    })
}
