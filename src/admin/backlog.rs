//! Operation that lists the backlog.

use super::error::AdminError;
use super::forecasts::throughput;
use super::pagination::truncate_page;
use super::state::Admin;
use super::{fileservers, goals, overrides};
use serde::Deserialize;
use std::str::FromStr;
use trued_api_types::{BacklogList, BacklogRow};
use trued_db::goals::states;
use trued_db::report::backlog::BacklogCursor;
use trued_db::report::{self, BacklogFilter};
use trued_goals::Goal;
use trued_goals::library::GoalEntry;
use trued_model::goal::{GoalMode, GoalState, GoalStatus};
use trued_model::humanize::{format_count, format_list};
use utoipa::ToSchema;

/// Default page size.
const DEFAULT_PAGE_SIZE: i64 = 100;

/// Maximum page size.
const MAX_PAGE_SIZE: i64 = 10_000;

/// Maximum number of goals named in a message; the rest are counted.
const MAX_NAMES: usize = 3;

/// Filter and pagination parameters of the backlog.
#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BacklogQuery {
    goal: Option<String>,
    fileserver: Option<String>,
    state: Option<String>,
    limit: Option<i64>,
    after: Option<String>,
}

impl BacklogQuery {
    /// Builds the database filter. A fileserver ID is resolved to the name that findings are
    /// matched by.
    ///
    /// # Errors
    /// Fails if the state is invalid or the fileserver does not exist, or on a database error.
    pub async fn filter(&self, admin: &Admin) -> Result<BacklogFilter, AdminError> {
        let state = self.state.as_deref().map(str::parse).transpose();
        let state = state.map_err(|error: trued_model::keyword::UnknownKeyword| {
            AdminError::bad_request(error.to_string())
        })?;
        let fileserver = match self.fileserver.as_deref() {
            Some(name) => Some(fileservers::find(admin, name).await?.name),
            None => None,
        };
        Ok(BacklogFilter { goal: self.goal.clone(), fileserver, state })
    }

    /// Checks that the requested goal exists, so that a typo does not look like an empty backlog.
    ///
    /// # Errors
    /// Fails if the goal does not exist (suggesting a similar name), or on a database error.
    pub(super) async fn ensure_goal_exists(&self, admin: &Admin) -> Result<(), AdminError> {
        if let Some(goal) = &self.goal {
            overrides::find_goal_status(admin, goal).await?;
        }
        Ok(())
    }

    /// Explains an empty result for the requested goal when it does not mean that the goal is met.
    ///
    /// # Errors
    /// Same as [`BacklogQuery::ensure_goal_exists`].
    async fn explain_empty(&self, admin: &Admin) -> Result<Option<String>, AdminError> {
        let Some(name) = &self.goal else { return Ok(None) };
        let status = overrides::find_goal_status(admin, name).await?;
        let entries = goals::entries(admin).await?;
        let entry = entries.iter().find(|entry| entry.name == *name);
        Ok(empty_backlog_reason(&status, entry.and_then(|entry| entry.running.as_deref())))
    }

    /// Parses the pagination cursor, if any: a finding ID for snapshots, or a position for the
    /// list.
    pub(super) fn after<T: FromStr>(&self) -> Result<Option<T>, AdminError> {
        let Some(text) = self.after.as_deref().filter(|text| !text.is_empty()) else {
            return Ok(None);
        };
        let invalid_cursor = |_| {
            AdminError::bad_request(format!("after: {text:?} is not a cursor returned in `next`"))
        };
        text.parse().map(Some).map_err(invalid_cursor)
    }
}

/// Explains why a goal may be unmet although it has no findings in the backlog.
fn empty_backlog_reason(status: &GoalStatus, goal: Option<&Goal>) -> Option<String> {
    let name = &status.goal;
    let cause = match goal {
        Some(goal) if goal.repair.is_none() => "has no repair",
        Some(goal) if goal.mode == GoalMode::Observe => "is in observe mode",
        _ if status.state == GoalState::Unknown => {
            return Some(format!(
                "the state of goal {name} is unknown: `trued goal show {name}` shows why"
            ));
        }
        _ => return None,
    };
    Some(format!("goal {name} {cause}: `trued goal run {name}` lists its violations"))
}

/// Describes findings that get no repair, because an empty backlog alone would suggest that all
/// goals are met.
fn report_only_note(states: &[GoalStatus], entries: &[GoalEntry]) -> Option<String> {
    let is_report_only = |status: &&GoalStatus| {
        let entry = entries.iter().find(|entry| entry.name == status.goal);
        let goal = entry.and_then(|entry| entry.running.as_deref());
        status.findings > 0
            && goal.is_some_and(|goal| goal.repair.is_none() || goal.mode == GoalMode::Observe)
    };
    let found: Vec<_> = states.iter().filter(is_report_only).collect();
    let run = match found.as_slice() {
        [] => return None,
        [goal_status] => format!("`trued goal run {}`", goal_status.goal),
        many => {
            let names: Vec<_> = many.iter().map(|goal_status| goal_status.goal.as_str()).collect();
            format!("`trued goal run NAME` for {}", format_list(&names, MAX_NAMES))
        }
    };
    let all: i64 = found.iter().map(|goal_status| goal_status.findings).sum();
    let qualifier =
        if found.iter().any(|goal_status| goal_status.is_lower_bound) { "at least " } else { "" };
    let are = if all == 1 { "is" } else { "are" };
    Some(format!(
        "no repairs pending; {qualifier}{} {are} report-only: {run}",
        format_count(all, "finding")
    ))
}

/// Names the limits that slow down the attempts of the listed goals. Their findings name only the
/// concurrency limit that those attempts fill.
async fn throughput_note(admin: &Admin, rows: &[BacklogRow]) -> Result<Option<String>, AdminError> {
    let limits = throughput::binding_limits(admin, admin.db.now().await?).await?;
    let listed = limits.iter().filter(|(goal, _)| rows.iter().any(|row| row.goal == **goal));
    let notes: Vec<_> =
        listed.map(|(goal, limit)| format!("{goal} is limited by {limit}")).collect();
    Ok((!notes.is_empty()).then(|| notes.join("; ")))
}

/// Lists the open findings that need a repair.
///
/// # Errors
/// Fails if the state is invalid, if the goal or fileserver does not exist, or on a database error.
pub async fn list(admin: &Admin, query: BacklogQuery) -> Result<BacklogList, AdminError> {
    let filter = query.filter(admin).await?;
    let limit = query.limit.unwrap_or(DEFAULT_PAGE_SIZE).clamp(1, MAX_PAGE_SIZE);
    let rows = report::backlog::list(&admin.db, &filter, query.after()?, limit + 1).await?;
    let (findings, more) = truncate_page(rows, limit);
    let is_empty = findings.is_empty() && query.after.is_none();
    let note = match (is_empty, filter == BacklogFilter::default()) {
        (false, _) => throughput_note(admin, &findings).await?,
        (true, false) => query.explain_empty(admin).await?,
        (true, true) => report_only_note(&states(&admin.db).await?, &goals::entries(admin).await?),
    };
    let next = findings
        .last()
        .filter(|_| more)
        .map(|row| BacklogCursor { priority: row.priority, id: row.id }.to_string());
    Ok(BacklogList { findings, more, next, note })
}

/// Returns up to `limit` open findings of a goal with their evidence, including report-only ones.
/// They are sorted by priority, but selected by subject, which takes constant time.
///
/// # Errors
/// Fails on a database error.
pub async fn sample(
    admin: &Admin,
    goal: &str,
    limit: i64,
) -> Result<Vec<(BacklogRow, serde_json::Value)>, AdminError> {
    let mut rows = report::backlog::of_goal(&admin.db, goal, limit).await?;
    rows.sort_by_key(|(row, _)| (std::cmp::Reverse(row.priority), row.id));
    Ok(rows)
}
