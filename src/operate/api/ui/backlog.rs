//! The backlog page. The filter is kept in the URL.

mod order;

use super::attempts::AttemptPanels;
use super::filters;
use super::layout::{PageLayout, PageResult, non_empty, page, url_with_query};
use crate::auth::UiUser;
use askama::Template;
use axum::extract::{Query, State};
use order::Order;
use serde::Deserialize;
use trued_admin::reconciliation::backlog::BacklogSize;
use trued_admin::reconciliation::causes::{self, BacklogCause};
use trued_admin::reconciliation::{backlog, goals};
use trued_admin::{Admin, AdminError, ErrorKind};
use trued_api_types::{BacklogList, BacklogQuery};
use trued_model::Timestamp;
use trued_model::finding::FindingState;
use trued_model::humanize::{format_count, format_number};

const PAGE_SIZE: u16 = 100;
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
    /// A column, after `-` for the descending order. Empty for the order of urgency.
    pub sort: String,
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
            after: None,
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
    goals: Vec<String>,
    states: &'static [&'static str],
    query: BacklogParams,
    /// The error says what is wrong with the filter.
    matches: Result<Matches, String>,
    /// `None` under a filter, which does not apply to attempts.
    attempts: Option<AttemptPanels>,
}

/// The findings that pass the filter.
struct Matches {
    size: BacklogSize,
    causes: Vec<BacklogCause>,
    causes_caption: String,
    /// One page of them.
    list: BacklogList,
}

/// The heading of a column, which links to its next order.
struct Heading {
    title: &'static str,
    is_number: bool,
    /// The value of `aria-sort`.
    direction: Option<&'static str>,
    url: String,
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

    fn url(&self, sort: &str, after: &str) -> String {
        let [goal, state, fileserver] = self.query.pairs();
        url_with_query("/backlog", &[goal, state, fileserver, ("sort", sort), ("after", after)])
    }

    fn page_url(&self, after: &str) -> String {
        self.url(&self.query.sort, after)
    }

    fn headings(&self) -> Vec<Heading> {
        let current = Order::parse(&self.query.sort);
        let heading = |column: &'static order::Column| {
            let own = current.filter(|order| order.column.name == column.name);
            let (direction, next) = match own.map(|order| order.is_descending) {
                None => (None, column.name.to_owned()),
                Some(false) => (Some("ascending"), format!("-{}", column.name)),
                Some(true) => (Some("descending"), String::new()),
            };
            let url = self.url(&next, "");
            Heading { title: column.title, is_number: column.is_number, direction, url }
        };
        order::COLUMNS.iter().map(heading).collect()
    }

    fn caption(&self, matches: &Matches) -> String {
        let BacklogSize { findings, is_lower_bound } = matches.size;
        let at_least = if is_lower_bound { "at least " } else { "" };
        let shown = matches.list.findings.len();
        let total = format!("{shown} of {at_least}{}", format_number(findings));
        match Order::parse(&self.query.sort) {
            None => format!("{total}, most urgent first"),
            Some(_) if is_lower_bound || findings > backlog::MAX_PAGE_SIZE => format!(
                "{total}. Only the {} most urgent are sorted; a filter narrows them down",
                format_number(backlog::MAX_PAGE_SIZE)
            ),
            Some(order) => format!("{total}, all sorted by {}", order.column.name),
        }
    }
}

/// `GET /backlog?goal=&state=&fileserver=&sort=&after=`
pub async fn list(
    State(admin): State<Admin>,
    user: UiUser,
    Query(mut params): Query<BacklogParams>,
) -> PageResult {
    params.fileserver = params.fileserver.trim().to_owned();
    let matches = match load_matches(&admin, &params).await {
        Err(error) if error.kind == ErrorKind::NotFound => Err(error.message),
        matches => Ok(matches?),
    };
    // The backlog lists only findings that need a repair.
    let goals = goals::list(&admin).await?.goals.into_iter();
    let goals = goals.filter(|goal| goal.repair.is_some() || goal.row.name == params.goal);
    let attempts =
        if params.has_filter() { None } else { Some(AttemptPanels::load(&admin).await?) };

    page(&BacklogPage {
        layout: PageLayout::new("/backlog", &user),
        now: admin.db.now().await?,
        goals: goals.map(|goal| goal.row.name).collect(),
        states: STATES,
        query: params,
        matches,
        attempts,
    })
}

async fn load_matches(admin: &Admin, params: &BacklogParams) -> Result<Matches, AdminError> {
    let list = if let Some(order) = Order::parse(&params.sort) {
        let query = BacklogQuery { limit: Some(backlog::MAX_PAGE_SIZE), ..params.to_query() };
        order.page(backlog::list(admin, query).await?, &params.after, PAGE_SIZE.into())
    } else {
        let after = non_empty(&params.after);
        let query = BacklogQuery { limit: Some(PAGE_SIZE.into()), after, ..params.to_query() };
        backlog::list(admin, query).await?
    };

    let mut causes = causes::list(admin, &params.to_query()).await?;
    let mut causes_caption = format_count(causes.len(), "cause");
    if causes.len() > MAX_CAUSES_SHOWN {
        causes_caption = format!("The first {MAX_CAUSES_SHOWN} of {causes_caption}");
        causes.truncate(MAX_CAUSES_SHOWN);
    }
    let size = backlog::count(admin, &params.to_query()).await?;
    Ok(Matches { size, causes, causes_caption, list })
}
