//! The goal page: findings, history, query, edit preview and action forms.

use super::super::auth::UiUser;
use super::super::error::ApiError;
use super::super::types::{
    ApproveRequest, ChangeResponse, DiffGoalRequest, EvaluateGoalsRequest, GoalDiff, GoalHistory, GoalDetails, GoalPlan, PauseGoalRequest,
    ResumeGoalRequest, SetOverridesRequest,
};
use super::super::state::ApiState;
use super::super::{backlog, circuit_breakers, goals, overrides, dry_run};
use super::chart::{self, HistoryChart};
use super::filters;
use super::layout::{PageLayout, PageResult, asked, page};
use super::help;
use super::outcome::{BackLink, done};
use trued_db::report::BacklogRow;
use trued_goals::dry_run::GoalDiffRow;
use askama::Template;
use axum::extract::{Path, State};
use axum::{Form, Json};
use serde::Deserialize;

/// Number of evaluations in the chart: over half a day at one every two minutes.
const CHART_EVALUATIONS: usize = 500;
/// Maximum number of findings shown. The backlog page lists all of them.
const MAX_FINDINGS_SHOWN: i64 = 10;
/// Maximum number of differences shown.
const MAX_DIFF_ROWS: usize = 50;

#[derive(Template)]
#[template(path = "goal.html")]
struct GoalPage {
    frame: PageLayout,
    documented: bool,
    rows: Vec<BacklogRow>,
    chart: Option<HistoryChart>,
    history: GoalHistory,
    goal: GoalDetails,
}

/// `GET /goals/{name}`
///
/// # Errors
/// Fails if the goal does not exist, or on a database error.
pub async fn show(State(api): State<ApiState>, user: UiUser, Path(name): Path<String>) -> PageResult {
    let goal = goals::show(State(api.clone()), Path(name.clone())).await?.0;
    let query = asked(serde_json::json!({ "limit": CHART_EVALUATIONS }))?;
    let history = dry_run::history(State(api.clone()), Path(name.clone()), query).await?.0;
    let rows = if goal.row.findings > 0 {
        let query = asked(serde_json::json!({ "goal": name, "limit": MAX_FINDINGS_SHOWN }))?;
        backlog::list(State(api), query).await?.0.findings
    } else {
        Vec::new()
    };
    page(&GoalPage {
        frame: PageLayout::new("/goals", &user),
        documented: help::page_exists(&format!("goals/{name}")),
        rows,
        chart: chart::chart(&history),
        history,
        goal,
    })
}

#[derive(Template)]
#[template(path = "explain.html")]
struct ExplainPage {
    frame: PageLayout,
    plan: GoalPlan,
}

/// `GET /goals/{name}/explain`
///
/// # Errors
/// Fails if the goal does not exist, or on a database error.
pub async fn explain(State(api): State<ApiState>, user: UiUser, name: Path<String>) -> PageResult {
    let plan = dry_run::explain(State(api), name).await?.0;
    page(&ExplainPage { frame: PageLayout::new("/goals", &user), plan })
}

/// Fields of the goal editor form.
#[derive(Debug, Deserialize)]
pub struct GoalEditForm {
    text: String,
}

#[derive(Template)]
#[template(path = "diff.html")]
struct DiffPage {
    frame: PageLayout,
    name: String,
    text: String,
    rows: Vec<(&'static str, String, GoalDiffRow)>,
    diff: GoalDiff,
}

/// `POST /goals/{name}/diff`: previews an edit without changing anything.
///
/// # Errors
/// Fails if the edited query fails, or on a database error.
pub async fn diff(
    State(api): State<ApiState>,
    user: UiUser,
    Path(name): Path<String>,
    Form(edit): Form<GoalEditForm>,
) -> PageResult {
    // Browsers submit CRLF line endings.
    let text = edit.text.replace("\r\n", "\n");
    let request = DiffGoalRequest { path: format!("{name}.sql"), text: text.clone(), limit: Some(MAX_DIFF_ROWS) };
    let mut diff = dry_run::diff(State(api), Json(request)).await?.0;
    let subject_name = |row: &GoalDiffRow| {
        let subject_id = row.subject.to_string();
        diff.names.get(&subject_id).cloned().unwrap_or(subject_id)
    };
    let change = |sign| match sign {
        '+' => "more",
        '-' => "fewer",
        _ => "changed",
    };
    let rows = diff.rows.iter().map(|row| (change(row.sign), subject_name(row), row.clone())).collect();
    diff.rows.clear();
    page(&DiffPage { frame: PageLayout::new("/goals", &user), name, text, rows, diff })
}

/// Fields of the goal action forms. Each form uses a subset.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct GoalActionForm {
    reason: String,
    minutes: i64,
    name: String,
    value: String,
}

impl GoalActionForm {
    fn why(&self) -> Option<String> {
        Some(self.reason.trim().to_owned()).filter(|reason| !reason.is_empty())
    }
}

fn back(name: &str) -> BackLink<'_> {
    (format!("/goals/{}", super::layout::url_encode(name)), name)
}

/// `POST /goals/{name}/pause`
///
/// # Errors
/// Returns the errors of the API handler.
pub async fn pause(
    State(api): State<ApiState>,
    user: UiUser,
    Path(name): Path<String>,
    Form(form): Form<GoalActionForm>,
) -> PageResult {
    let for_ms = Some(form.minutes.saturating_mul(60_000));
    let request = PauseGoalRequest { until: None, for_ms, reason: form.reason, dry_run: false };
    let changed = overrides::pause(State(api), user.operator.clone(), Path(name.clone()), Json(request)).await?.0;
    done(&user, changed, back(&name))
}

/// `POST /goals/{name}/resume`
///
/// # Errors
/// Returns the errors of the API handler.
pub async fn resume(
    State(api): State<ApiState>,
    user: UiUser,
    Path(name): Path<String>,
    Form(form): Form<GoalActionForm>,
) -> PageResult {
    let request = ResumeGoalRequest { reason: form.why(), dry_run: false };
    let changed = overrides::resume(State(api), user.operator.clone(), Path(name.clone()), Json(request)).await?.0;
    done(&user, changed, back(&name))
}

/// `POST /goals/{name}/approve`
///
/// # Errors
/// Returns the errors of the API handler.
pub async fn approve(
    State(api): State<ApiState>,
    user: UiUser,
    Path(name): Path<String>,
    Form(form): Form<GoalActionForm>,
) -> PageResult {
    let request = ApproveRequest { goal: Some(name.clone()), breaker: None, reason: form.reason, dry_run: false };
    let changed = circuit_breakers::approve(State(api), user.operator.clone(), Json(request)).await?.0;
    done(&user, changed, back(&name))
}

/// `POST /goals/{name}/evaluate`
///
/// # Errors
/// Returns the errors of the API handler.
pub async fn evaluate(State(api): State<ApiState>, user: UiUser, Path(name): Path<String>) -> PageResult {
    let request = EvaluateGoalsRequest { goals: vec![name.clone()] };
    let _ = goals::evaluate(State(api), Json(request)).await?;
    let message = format!("evaluation of goal {name} requested; its page shows when it last ran");
    done(&user, ChangeResponse { message, changed: true }, back(&name))
}

/// `POST /goals/{name}/settings`
///
/// # Errors
/// Returns the errors of the API handler.
pub async fn set(
    State(api): State<ApiState>,
    user: UiUser,
    Path(name): Path<String>,
    Form(form): Form<GoalActionForm>,
) -> PageResult {
    let key = form.name.trim().to_owned();
    if key.is_empty() {
        return Err(ApiError::bad_request("the setting name is required").hint("mode, schedule, brake, param.NAME"));
    }
    let (set, unset) = match form.value.trim() {
        "" => (vec![], vec![key]),
        value => (vec![(key, value.to_owned())], vec![]),
    };
    let request = SetOverridesRequest { set, unset, reason: form.reason, dry_run: false };
    let changed = overrides::set(State(api), user.operator.clone(), Path(name.clone()), Json(request)).await?.0;
    done(&user, changed, back(&name))
}
