//! Operation that lists the backlog.

use crate::error::AdminError;
use crate::forecasts::throughput;
use crate::loaded_goals::{find_goal_status, fresh_definitions};
use crate::lookup::find_fileserver;
use crate::pagination::end_page;
use crate::state::Admin;
use std::str::FromStr;
use std::sync::Arc;
use trued_api_types::{BacklogList, BacklogQuery, DEFAULT_PAGE_SIZE};
use trued_db::reconcile::goals::states;
use trued_db::report::backlog::BacklogCursor;
use trued_db::report::rows::BacklogRow;
use trued_db::report::{self, BacklogFilter};
use trued_goals::Goal;
use trued_model::goal::{GoalMode, GoalState, GoalStatus};
use trued_model::humanize::{format_count, format_list};
use trued_model::keyword::UnknownKeyword;
use trued_revisions::Definitions;

pub const MAX_PAGE_SIZE: i64 = 10_000;

/// Maximum number of goals named in a message; the rest are counted.
const MAX_NAMES: usize = 3;

/// Builds the database filter. A fileserver ID is resolved to the name that findings are
/// matched by.
pub async fn database_filter(
    admin: &Admin,
    query: &BacklogQuery,
) -> Result<BacklogFilter, AdminError> {
    let state = query
        .state
        .as_deref()
        .map(str::parse)
        .transpose()
        .map_err(|error: UnknownKeyword| AdminError::bad_request(error.to_string()))?;
    let fileserver = match query.fileserver.as_deref() {
        Some(name) => Some(find_fileserver(admin, name).await?.name),
        None => None,
    };
    Ok(BacklogFilter { goal: query.goal.clone(), fileserver, state })
}

/// Checks that the requested goal exists, so that a typo does not look like an empty backlog.
pub(crate) async fn ensure_goal_exists(
    admin: &Admin,
    query: &BacklogQuery,
) -> Result<(), AdminError> {
    if let Some(goal) = &query.goal {
        find_goal_status(admin, goal).await?;
    }
    Ok(())
}

/// Explains an empty result for the requested goal when it does not mean that the goal is met.
async fn explain_empty(admin: &Admin, query: &BacklogQuery) -> Result<Option<String>, AdminError> {
    let Some(name) = &query.goal else { return Ok(None) };
    let status = find_goal_status(admin, name).await?;
    let definitions = fresh_definitions(admin).await?;
    Ok(empty_backlog_reason(&status, definitions.goals.get(name).map(Arc::as_ref)))
}

/// Parses the pagination cursor, if any: a finding ID for snapshots, or a position for the
/// list.
pub(crate) fn parse_cursor<T: FromStr>(query: &BacklogQuery) -> Result<Option<T>, AdminError> {
    let Some(text) = query.after.as_deref().filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let invalid_cursor =
        |_| AdminError::bad_request(format!("after: {text:?} is not a cursor returned in `next`"));
    text.parse().map(Some).map_err(invalid_cursor)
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
    Some(format!(
        "goal {name} {cause}: `trued goal evaluate --dry-run {name}` lists its violations"
    ))
}

/// Describes findings that get no repair, because an empty backlog alone would suggest that all
/// goals are met.
fn report_only_note(states: &[GoalStatus], definitions: &Definitions) -> Option<String> {
    let is_report_only = |status: &&GoalStatus| {
        let goal = definitions.goals.get(&status.goal);
        status.findings > 0
            && goal.is_some_and(|goal| {
                !goal.is_enforced_storage_limit()
                    && (definitions.only_reports(goal) || goal.mode == GoalMode::Observe)
            })
    };
    let found: Vec<_> = states.iter().filter(is_report_only).collect();
    let command = match found.as_slice() {
        [] => return None,
        [goal_status] => format!("`trued goal evaluate --dry-run {}`", goal_status.goal),
        many => {
            let names: Vec<_> = many.iter().map(|goal_status| goal_status.goal.as_str()).collect();
            format!("`trued goal evaluate --dry-run NAME` for {}", format_list(&names, MAX_NAMES))
        }
    };

    let total: i64 = found.iter().map(|goal_status| goal_status.findings).sum();
    let qualifier =
        if found.iter().any(|goal_status| goal_status.is_lower_bound) { "at least " } else { "" };
    let verb = if total == 1 { "is" } else { "are" };
    Some(format!(
        "no repairs pending; {qualifier}{} {verb} report-only: {command}",
        format_count(total, "finding")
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
pub async fn list(admin: &Admin, query: BacklogQuery) -> Result<BacklogList, AdminError> {
    let filter = database_filter(admin, &query).await?;
    let limit = query.limit.unwrap_or(DEFAULT_PAGE_SIZE).clamp(1, MAX_PAGE_SIZE);
    let rows = report::backlog::list(&admin.db, &filter, parse_cursor(&query)?, limit + 1).await?;
    let (findings, next) = end_page(rows, limit, |row| {
        BacklogCursor { priority: row.priority, id: row.id }.to_string()
    });

    let is_empty = findings.is_empty() && query.after.is_none();
    let note = if !is_empty {
        throughput_note(admin, &findings).await?
    } else if filter == BacklogFilter::default() {
        let definitions = fresh_definitions(admin).await?;
        report_only_note(&states(&admin.db).await?, &definitions)
    } else {
        explain_empty(admin, &query).await?
    };

    Ok(BacklogList { findings, more: next.is_some(), next, note })
}

/// The number of findings that match a filter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BacklogSize {
    pub findings: i64,
    pub is_lower_bound: bool,
}

/// Counts all pages of [`list`].
pub async fn count(admin: &Admin, query: &BacklogQuery) -> Result<BacklogSize, AdminError> {
    let filter = database_filter(admin, query).await?;
    let ids = report::backlog::ids(&admin.db, &filter, 0, MAX_PAGE_SIZE).await?;
    let findings = i64::try_from(ids.len()).unwrap_or(MAX_PAGE_SIZE);
    let is_lower_bound = findings == MAX_PAGE_SIZE;
    if !is_lower_bound || filter.fileserver.is_some() {
        return Ok(BacklogSize { findings, is_lower_bound });
    }
    let counts = admin.snapshot.backlog(&admin.db).await?;
    let matching = counts.goals.iter().filter(|entry| {
        filter.goal.as_ref().is_none_or(|goal| *goal == entry.goal)
            && filter.state.is_none_or(|state| state == entry.state)
    });
    // The shared counts may be some seconds old.
    let counted: i64 = matching.map(|entry| entry.count).sum();
    Ok(BacklogSize { findings: counted.max(findings), is_lower_bound: counted < findings })
}

/// Returns up to `limit` open findings of a goal with their evidence, including report-only ones.
/// They are sorted by priority, but selected by subject, which takes constant time.
pub async fn sample(
    admin: &Admin,
    goal: &str,
    limit: i64,
) -> Result<Vec<(BacklogRow, serde_json::Value)>, AdminError> {
    let mut rows = report::backlog::of_goal(&admin.db, goal, limit).await?;
    rows.sort_by_key(|(row, _)| (std::cmp::Reverse(row.priority), row.id));
    Ok(rows)
}
