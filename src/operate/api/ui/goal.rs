//! The goal list and the goal page: query, current rows, history and action forms.

use super::chart::{Chart, Series, Shape, Unit};
use super::finding::display_value;
use super::highlight::highlight;
use super::layout::{PageLayout, PageResult, non_empty, page, url_encode};
use super::outcome::{BackLink, done};
use super::{filters, help};
use crate::auth::UiUser;
use crate::error::ApiError;
use askama::Template;
use axum::Form;
use axum::extract::{Path, State};
use serde::Deserialize;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use trued_admin::reconciliation::{backlog, circuit_breakers, goal_tools, goals};
use trued_admin::{Admin, ErrorKind, exceptions};
use trued_api_types::{
    AddExceptionRequest, ApproveRequest, ChangeResponse, EvaluateGoalsRequest, GoalDetails,
    GoalGroup, GoalHistory, GoalPlan, HistoryQuery,
};
use trued_db::report::rows::{BacklogRow, EvaluationRow};
use trued_model::exception::Effect;
use trued_model::goal::{GoalMode, GoalState};
use trued_model::humanize::format_count;
use trued_model::{Millis, Timestamp};

/// Number of evaluations in the chart: over half a day at one every two minutes.
const CHART_EVALUATIONS: i64 = 500;
/// Maximum number of the query's rows shown.
const MAX_ROWS_SHOWN: i64 = 25;
/// Maximum number of evidence columns shown. The finding page has the others.
const MAX_COLUMNS_SHOWN: usize = 6;

const MILLIS_PER_MINUTE: i64 = 60_000;

/// The name and value of an evidence column.
type Cell = (String, String);

#[derive(Template)]
#[template(path = "goal.html")]
struct GoalPage {
    layout: PageLayout,
    documented: bool,
    is_observed: bool,
    sql: Vec<(&'static str, String)>,
    /// Names of the evidence columns.
    columns: Vec<String>,
    /// Each finding with a cell for each of `columns`.
    rows: Vec<(BacklogRow, Vec<Cell>)>,
    /// Whether the goal has more rows than are shown.
    partial: bool,
    chart: Option<Chart>,
    history: GoalHistory,
    goal: GoalDetails,
}

impl GoalPage {
    /// Returns each parameter as it is in force, and as the file declares it if that differs.
    fn params(&self) -> Vec<(String, Option<&str>)> {
        let in_force = |declared: &'_ str| {
            let name = declared.split('=').next()?.trim();
            Some(format!("{name} = {}", self.goal.settings.get(&format!("param.{name}"))?))
        };
        let params = self.goal.params.iter().map(|declared| match in_force(declared) {
            Some(set) => (set, Some(declared.as_str())),
            None => (declared.clone(), None),
        });
        params.collect()
    }
}

/// `GET /goals/{name}`
pub async fn show(
    State(admin): State<Admin>,
    user: UiUser,
    Path(name): Path<String>,
) -> PageResult {
    let goal = goals::show(&admin, name.clone()).await?;
    let query = HistoryQuery { before: None, limit: Some(CHART_EVALUATIONS) };
    let history = goal_tools::history(&admin, name.clone(), query).await?;
    let found = backlog::sample(&admin, &name, MAX_ROWS_SHOWN).await?;

    let all_columns: BTreeSet<&String> = found
        .iter()
        .filter_map(|(_, evidence)| evidence.as_object())
        .flat_map(serde_json::Map::keys)
        .collect();
    let columns: Vec<String> = all_columns.into_iter().take(MAX_COLUMNS_SHOWN).cloned().collect();
    let cells = |evidence: &serde_json::Value| -> Vec<Cell> {
        columns.iter().map(|column| (column.clone(), display_value(&evidence[column]))).collect()
    };
    let rows: Vec<_> = found.into_iter().map(|(row, evidence)| (row, cells(&evidence))).collect();

    page(&GoalPage {
        layout: PageLayout::new("/goals", &user),
        is_observed: observed_goals(&admin).contains(&name),
        documented: help::page_exists(&format!("goals/{name}")),
        sql: highlight(goal.sql.as_deref().unwrap_or_default(), admin.source.engine()),
        partial: i64::try_from(rows.len()).is_ok_and(|shown| shown < goal.row.findings),
        columns,
        rows,
        chart: chart(&history),
        history,
        goal,
    })
}

#[derive(Template)]
#[template(path = "explain.html")]
struct ExplainPage {
    layout: PageLayout,
    plan: GoalPlan,
}

/// `GET /goals/{name}/explain`
pub async fn explain(
    State(admin): State<Admin>,
    user: UiUser,
    Path(name): Path<String>,
) -> PageResult {
    let plan = goal_tools::explain(&admin, name).await?;
    page(&ExplainPage { layout: PageLayout::new("/goals", &user), plan })
}

/// Fields of the goal action forms. Each form uses a subset.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct GoalActionForm {
    reason: String,
    minutes: i64,
    over_budget: String,
}

fn back_link(name: &str) -> BackLink {
    BackLink::new(format!("/goals/{}", url_encode(name)), name)
}

/// `POST /goals/{name}/pause`
pub async fn pause(
    State(admin): State<Admin>,
    user: UiUser,
    Path(name): Path<String>,
    Form(form): Form<GoalActionForm>,
) -> PageResult {
    let for_ms =
        (form.minutes != 0).then(|| Millis(form.minutes.saturating_mul(MILLIS_PER_MINUTE)));
    let effect = Effect::Pause { goal: name.clone() };
    let request =
        AddExceptionRequest { effect, until: None, for_ms, reason: form.reason, dry_run: false };
    let changed = exceptions::add(&admin, user.operator.clone(), request).await?;
    done(&user, changed, back_link(&name))
}

/// `POST /goals/{name}/approve`
pub async fn approve(
    State(admin): State<Admin>,
    user: UiUser,
    Path(name): Path<String>,
    Form(form): Form<GoalActionForm>,
) -> PageResult {
    let confirm = non_empty(form.over_budget.trim()).map(|number| number.parse()).transpose();
    let confirm =
        confirm.map_err(|_| ApiError::bad_request("the number of repairs is not a number"))?;
    let request = ApproveRequest {
        goal: Some(name.clone()),
        breaker: None,
        confirm,
        reason: form.reason,
        dry_run: false,
    };
    let approved = circuit_breakers::approve(&admin, user.operator.clone(), request).await;
    let changed = approved.map_err(|error| match error.kind {
        ErrorKind::Unsafe => error.hint("Check the goal's rows. An admin can enter that number."),
        ErrorKind::NotFound if confirm.is_some() => error.hint("Leave the number empty."),
        _ => error,
    })?;
    done(&user, changed, back_link(&name))
}

/// `POST /goals/{name}/evaluate`
pub async fn evaluate(
    State(admin): State<Admin>,
    user: UiUser,
    Path(name): Path<String>,
) -> PageResult {
    let request = EvaluateGoalsRequest { goals: vec![name.clone()] };
    goals::evaluate(&admin, request).await?;
    let message = format!("evaluation of goal {name} requested; its page shows when it last ran");
    done(&user, ChangeResponse { message, changed: true }, back_link(&name))
}

/// Builds the chart. Returns `None` if there are fewer than two evaluations or none succeeded.
fn chart(history: &GoalHistory) -> Option<Chart> {
    let mut rows: Vec<&EvaluationRow> = history.evaluations.iter().rev().collect();
    rows.sort_by_key(|row| row.started_at);
    let counts = || rows.iter().filter(|row| row.error.is_none()).map(|row| row.findings);
    let latest = counts().next_back()?;
    let peak = counts().max()?;
    if rows.len() < 2 {
        return None;
    }

    let mut summary = format!(
        "{} now; peak of {peak} in {}",
        format_count(latest, "finding"),
        format_count(rows.len(), "evaluation")
    );
    let failures = rows.len() - counts().count();
    if failures > 0 {
        let _ = write!(summary, ", of which {failures} failed");
    }

    let findings = rows.iter().map(|row| row.error.is_none().then_some(row.findings)).collect();
    let failed = rows.iter().map(|row| row.error.is_some().then_some(0)).collect();
    Some(Chart {
        id: "findings",
        title: "Findings".to_owned(),
        summary,
        unit: Unit::Count,
        times: rows.iter().map(|row| row.started_at).collect(),
        series: vec![
            Series { label: "findings", colour: "amber", shape: Shape::Steps, values: findings },
            Series { label: "failed", colour: "red", shape: Shape::Points, values: failed },
        ],
    })
}

#[derive(Template)]
#[template(path = "goals.html")]
struct GoalsPage {
    layout: PageLayout,
    now: Timestamp,
    sections: Vec<GoalSection>,
    observed: BTreeSet<String>,
}

/// The goals of one group, the most urgent first.
struct GoalSection {
    /// Lets a section stay open or closed when the page refreshes itself.
    id: usize,
    title: &'static str,
    is_open: bool,
    goals: Vec<GoalDetails>,
}

/// `GET /goals`
pub async fn list(State(admin): State<Admin>, user: UiUser) -> PageResult {
    let now = admin.db.now().await?;
    let mut list = goals::list(&admin).await?;
    list.goals.sort_by_key(|goal| (urgency(goal), goal.row.name.clone()));
    let mut sections = Vec::new();
    for (id, group) in GoalGroup::ALL.into_iter().enumerate() {
        let goals: Vec<_> =
            list.goals.iter().filter(|goal| goal.row.group == group).cloned().collect();
        let is_open =
            group != GoalGroup::Internal || goals.iter().any(|goal| goal.row.is_notable());
        if !goals.is_empty() {
            sections.push(GoalSection { id, title: group.title(), is_open, goals });
        }
    }
    let observed = observed_goals(&admin);
    page(&GoalsPage { layout: PageLayout::new("/goals", &user), now, sections, observed })
}

/// Returns the goals that have a repair, but only report.
fn observed_goals(admin: &Admin) -> BTreeSet<String> {
    let definitions = admin.definitions.current();
    let repairing = definitions.goals.iter().filter(|(_, goal)| goal.repair.is_some());
    let observed = repairing.filter(|(_, goal)| goal.mode == GoalMode::Observe);
    observed.map(|(name, _)| name.clone()).collect()
}

/// Sort key of the goal list. Lower values are more urgent.
fn urgency(goal: &GoalDetails) -> u8 {
    match goal.row.state {
        GoalState::Unknown => 0,
        _ if goal.row.error.is_some() => 1,
        GoalState::Unmet => 2,
        GoalState::Met | GoalState::Off if goal.row.is_paused() => 3,
        GoalState::Met => 4,
        GoalState::Off => 5,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(millis: i64, findings: i64, error: Option<&str>) -> EvaluationRow {
        let error = error.map(str::to_owned);
        EvaluationRow {
            id: millis,
            started_at: Timestamp::from_millis(millis),
            duration_ms: Millis(1),
            findings,
            opened: 0,
            closed: 0,
            changed: 0,
            error,
        }
    }

    fn chart_for(evaluations: Vec<EvaluationRow>) -> Option<Chart> {
        chart(&GoalHistory {
            goal: "a".into(),
            now: Timestamp::EPOCH,
            evaluations,
            next: None,
            note: None,
        })
    }

    #[test]
    fn draws_steps_and_marks_failures() {
        let chart = chart_for(vec![
            row(400, 0, None),
            row(300, 0, Some("timeout")),
            row(200, 10, None),
            row(0, 5, None),
        ]);
        let chart = chart.unwrap();
        assert_eq!(chart.times, [0, 200, 300, 400].map(Timestamp::from_millis));
        assert_eq!(chart.series[0].values, [Some(5), Some(10), None, Some(0)]);
        assert_eq!(chart.series[1].values, [None, None, Some(0), None]);
        assert_eq!(chart.summary, "0 findings now; peak of 10 in 4 evaluations, of which 1 failed");
    }

    #[test]
    fn needs_two_evaluations() {
        assert!(chart_for(vec![]).is_none());
        assert!(chart_for(vec![row(1, 1, None)]).is_none());
        assert!(chart_for(vec![row(2, 0, Some("x")), row(1, 0, Some("x"))]).is_none());
    }
}
