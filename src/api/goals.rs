//! Endpoints that list, show, run, check and evaluate goals.

use super::names;
use super::error::{ApiResult, ApiError, did_you_mean};
use super::types::{
    EvaluateGoalsResponse, CheckGoalRequest, CheckGoalResponse, EvaluateGoalsRequest, GoalList, GoalDetails, GoalRun, RunningVersion,
};
use super::state::ApiState;
use super::status::goal_summary;
use super::overrides;
use trued_db::goals;
use trued_db::pauses::{self, Pause};
use trued_goals::library::{GoalEntry, strays};
use trued_goals::{Goal, header, lint, dry_run};
use trued_model::finding::Violation;
use trued_model::goal::GoalStatus;
use trued_runtime::telemetry::metrics::Metrics;
use axum::Json;
use axum::extract::{Path, Query, State};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::{Path as FilePath, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use utoipa::ToSchema;

mod deleted;

/// Default number of rows returned by a goal run.
const DEFAULT_ROW_LIMIT: usize = 100;

/// Maximum number of rows returned by a goal run.
const MAX_ROW_LIMIT: usize = 10_000;

/// Maximum time an evaluation request waits for controllers to load a goal file.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(8);
const RELOAD_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// `GET /api/v1/goals`
///
/// # Errors
/// Fails on a database error.
pub async fn list(State(api): State<ApiState>) -> ApiResult<GoalList> {
    let goals = load_goals(&api).await?;
    Ok(Json(GoalList {
        goals: goals
            .into_iter()
            .map(|item| GoalDetails { sql: None, text: None, population: None, params: Vec::new(), ..item })
            .collect(),
        notes: ignored_file_notes(&api).await,
    }))
}

/// `GET /api/v1/goals/{name}`
///
/// # Errors
/// Fails if the goal does not exist, or on a database error.
pub async fn show(State(api): State<ApiState>, Path(name): Path<String>) -> ApiResult<GoalDetails> {
    let goals = load_goals(&api).await?;
    let known: Vec<_> = goals.iter().map(|item| item.row.name.clone()).collect();
    let Some(mut found) = goals.into_iter().find(|item| item.row.name == name) else {
        return Err(goal_not_found(&api, &name, &known).await);
    };
    let entries = (api.hooks.goals)();
    let goal = entries.iter().find(|entry| entry.name == name).and_then(|entry| entry.running.as_deref());
    found.settings = overrides::override_details(&api, goal, &name).await?;
    if goal.is_some_and(|goal| goal.schedule.is_none()) {
        found.default_schedule = api.sampler.default_schedule.as_ref().map(ToString::to_string);
    }
    Ok(Json(found))
}

async fn load_goals(api: &ApiState) -> Result<Vec<GoalDetails>, ApiError> {
    let mut entries = entries(api).await?;
    let states = with_file_errors(goals::states(&api.db).await?, &entries);
    let gone = deleted::deleted_goals(api, &states, &entries).await?;
    entries.extend(gone);
    let pauses = pauses::all(&api.db).await?;
    Ok(states
        .into_iter()
        .map(|status| {
            let entry = entries.iter().find(|entry| entry.name == status.goal);
            goal_details(status, entry, &pauses)
        })
        .collect())
}

fn goal_details(status: GoalStatus, entry: Option<&GoalEntry>, pauses: &[Pause]) -> GoalDetails {
    let goal = entry.and_then(|entry| entry.running.as_deref());
    GoalDetails {
        failures: status.failures,
        finished_at: status.finished_at,
        summary: goal.map(Goal::rendered_summary),
        subject: goal.map(|goal| goal.subject.to_string()),
        repair: goal.and_then(|goal| goal.repair.clone()),
        severity: goal.map(|goal| goal.severity),
        schedule: goal.and_then(|goal| goal.schedule.as_ref()).map(ToString::to_string),
        default_schedule: None,
        timeout_ms: goal.map(|goal| goal.timeout),
        path: goal
            .map(|goal| goal.path.display().to_string())
            .or_else(|| deleted::path_from_error(status.file_error.as_deref()?).map(str::to_owned)),
        population: goal.and_then(|goal| header_values(goal, "population").pop()),
        params: goal.map(|goal| header_values(goal, "param")).unwrap_or_default(),
        sql: goal.map(|goal| goal.sql.clone()),
        text: goal.map(|goal| goal.text.to_string()),
        settings: Vec::new(),
        other_version: entry.and_then(|entry| other_version(&status, entry)),
        row: goal_summary(status, pauses, goal),
    }
}

/// Returns the running version if it differs from the file on disk.
fn other_version(status: &GoalStatus, entry: &GoalEntry) -> Option<RunningVersion> {
    let shown = &entry.running.as_ref()?.digest;
    let other = |digest: &str, why| RunningVersion {
        digest: digest.to_owned(),
        since: status.rolled_back_at,
        reason: why,
        shown: digest == shown,
        without_file: entry.file_missing,
    };
    let has_reported_error = entry.error.is_some() || status.rolled_back_digest.as_ref() == Some(shown);
    match (&status.digest, &entry.error) {
        (Some(runs), _) if runs != shown => Some(other(
            runs,
            match &status.file_error {
                Some(error) if has_reported_error => latest_file_error(status, entry.error.as_ref().unwrap_or(error)),
                _ => "controllers load an edit within seconds".to_owned(),
            },
        )),
        // The controller polls the files more often than the API does.
        (_, Some(why)) => Some(other(shown, latest_file_error(status, why))),
        _ => None,
    }
}

/// Picks the file error to report. This process's error is usually the newer one, but only
/// controllers know about an edit that never finished an evaluation.
fn latest_file_error(status: &GoalStatus, error: &str) -> String {
    status.file_error.as_deref().filter(|_| status.rolled_back_digest.is_some()).unwrap_or(error).to_owned()
}

/// Like [`other_version`], but loads the goal's status first.
///
/// # Errors
/// Fails on a database error.
pub async fn other_version_of(api: &ApiState, entry: &GoalEntry) -> Result<Option<RunningVersion>, ApiError> {
    let known = goals::states(&api.db).await?.into_iter().find(|item| item.goal == entry.name);
    // A new goal may get a bad edit before any controller has loaded it.
    let status = known.unwrap_or_else(|| GoalStatus::new(&entry.name));
    Ok(other_version(&status, entry))
}

/// Returns all values of a key in the goal's header.
pub(super) fn header_values(goal: &Goal, key: &str) -> Vec<String> {
    let lines = header::read(&goal.text).map(|header| header.lines).unwrap_or_default();
    lines.iter().filter(|line| line.key == key).map(|line| line.value.to_owned()).collect()
}

/// Overlays this process's current file errors on the stored goal states, which controllers update
/// slightly later.
#[must_use]
pub fn with_file_errors(mut states: Vec<GoalStatus>, entries: &[GoalEntry]) -> Vec<GoalStatus> {
    for (entry, error) in entries.iter().filter_map(|entry| Some((entry, entry.error.as_ref()?))) {
        match states.iter_mut().find(|status| status.goal == entry.name) {
            Some(known) => known.file_error = Some(latest_file_error(known, error)),
            // For a goal that ran and was then removed, the database is authoritative.
            None if entry.running.is_none() => states.push(GoalStatus::invalid_file(&entry.name, error)),
            None => {}
        }
    }
    states.sort_by(|a, b| a.goal.cmp(&b.goal));
    states
}

/// Exports each goal's severity as a metric for alerting. Skips goals that are not in the database.
pub fn export_severities(metrics: &Metrics, entries: &[GoalEntry], states: &[GoalStatus]) {
    let known = |goal: &&Goal| states.iter().any(|item| item.goal == goal.name);
    for goal in entries.iter().filter_map(|entry| entry.running.as_deref()).filter(known) {
        metrics.severity(&goal.name, goal.severity);
    }
}

/// Builds the not-found error for a goal name.
pub async fn goal_not_found(api: &ApiState, name: &str, known: &[String]) -> ApiError {
    let entry = (api.hooks.goals)().into_iter().find(|entry| entry.name == name);
    if let Some(error) = entry.and_then(|entry| entry.error) {
        return ApiError::not_found(format!("no version of goal {name:?} is running: {error}"));
    }
    let (directory, goal) = (directory(api), name.to_owned());
    let find_hint = move || directory.and_then(|directory| unloaded_file_hint(&directory, &goal));
    let unloaded_file_hint = tokio::task::spawn_blocking(find_hint).await.ok().flatten();
    let problem = ApiError::not_found(format!("goal {name:?} not found"));
    if let Some(unloaded_file_hint) = unloaded_file_hint {
        return problem.hint(unloaded_file_hint);
    }
    match did_you_mean(name, known.iter().map(String::as_str)) {
        Some(hint) => problem.hint(hint),
        None => problem.hint(format!("available goals: {}", known.join(", "))),
    }
}

/// Infers the goals directory from the paths of running goals.
fn directory(api: &ApiState) -> Option<PathBuf> {
    let entries = (api.hooks.goals)();
    let of = |entry: &GoalEntry| Some(entry.running.as_ref()?.path.parent()?.to_owned());
    entries.iter().find_map(of)
}

/// Returns a hint if the goal's file exists but is not loaded yet, or is misplaced.
fn unloaded_file_hint(directory: &FilePath, goal: &str) -> Option<String> {
    // The name is untrusted input: prevent path traversal.
    if !goal.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_')) {
        return None;
    }
    let file = directory.join(format!("{goal}.sql"));
    if file.is_file() {
        let poll = "files are polled every few seconds (goals.poll): try again";
        return Some(format!("its file {} exists but is not loaded yet; {poll}", file.display()));
    }
    strays::astray(directory, goal).map(|path| strays::misplaced(&path, directory, goal))
}

/// Returns a message for each file that looks like a goal but is ignored.
pub async fn ignored_file_notes(api: &ApiState) -> Vec<String> {
    let Some(directory) = directory(api) else { return Vec::new() };
    tokio::task::spawn_blocking(move || strays::strays(&directory)).await.unwrap_or_default()
}

/// `POST /api/v1/goals/check`: parses a goal file and prepares its query on the live database.
///
/// # Errors
/// Fails if the database is unreachable. Errors in the file are returned in the response.
pub async fn check(State(api): State<ApiState>, Json(request): Json<CheckGoalRequest>) -> ApiResult<CheckGoalResponse> {
    let path = FilePath::new(&request.path);
    Ok(Json(CheckGoalResponse::new(api.source.engine(), checked_goal(&api, path, &request.text).await?)))
}

/// Checks a goal file. The inner result is the checked goal or the error in the file.
///
/// # Errors
/// Fails if the database cannot be queried.
pub async fn checked_goal(
    api: &ApiState,
    path: &FilePath,
    text: &str,
) -> Result<Result<dry_run::CheckedGoal, String>, ApiError> {
    let repairs = api.limits.repairs.snapshot().subjects();
    match dry_run::check(path, text, &api.source, &repairs).await {
        Ok(checked_goal) => Ok(Ok(checked_goal)),
        Err(problem) if problem.is_definition_error => Ok(Err(problem.message)),
        Err(problem) => Err(ApiError::failed(problem.message)),
    }
}

/// `POST /api/v1/goals/evaluate`: triggers an immediate evaluation. Evaluations that start after
/// the returned timestamp satisfy the request.
///
/// # Errors
/// Fails if a goal does not exist, or on a database error.
pub async fn evaluate(State(api): State<ApiState>, Json(request): Json<EvaluateGoalsRequest>) -> ApiResult<EvaluateGoalsResponse> {
    wait_for_reload(&api, &request.goals).await?;
    let known: Vec<_> = goals::states(&api.db).await?.into_iter().map(|item| item.goal).collect();
    if let Some(unknown) = request.goals.iter().find(|name| !known.contains(name)) {
        return Err(goal_not_found(&api, unknown, &known).await);
    }
    let goals = if request.goals.is_empty() { known } else { request.goals };
    let at = api.db.now().await?;
    (api.hooks.evaluate)(&goals);
    Ok(Json(EvaluateGoalsResponse { at, goals }))
}

/// Waits until controllers have loaded the goal files that this process has, since the caller often
/// has just saved one. Controllers poll every few seconds. The wait is limited because files on
/// other machines may never match.
async fn wait_for_reload(api: &ApiState, names: &[String]) -> Result<(), ApiError> {
    (api.hooks.reload_goals)().await;
    let mut entries = (api.hooks.goals)();
    entries.retain(|entry| entry.error.is_none() && (names.is_empty() || names.contains(&entry.name)));
    let since = Instant::now();
    while since.elapsed() < RELOAD_TIMEOUT {
        let states = goals::states(&api.db).await?;
        let is_loaded = |entry: &GoalEntry| {
            let known = states.iter().find(|item| item.goal == entry.name);
            let digest = entry.running.as_ref().map(|goal| &goal.digest);
            known.is_some_and(|known| digest == known.digest.as_ref() || digest == known.rolled_back_digest.as_ref())
        };
        if entries.iter().all(is_loaded) {
            break;
        }
        tokio::time::sleep(RELOAD_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Query parameters of a goal run.
#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GoalRunQuery {
    limit: Option<usize>,
}

/// `GET /api/v1/goals/{name}/run?limit=`: returns the goal's current violations without storing
/// them.
///
/// # Errors
/// Fails if the goal does not exist or its query fails.
pub async fn run(
    State(api): State<ApiState>,
    Path(name): Path<String>,
    Query(query): Query<GoalRunQuery>,
) -> ApiResult<GoalRun> {
    let entry = entry(&api, &name).await?;
    let goal = running(&entry)?;
    let limit = query.limit.unwrap_or(DEFAULT_ROW_LIMIT).min(MAX_ROW_LIMIT);
    let (sender, receiver) = mpsc::channel(4);
    let (evaluated, rows) = tokio::join!(api.source.evaluate(goal, sender), collect_first(receiver, limit));
    let evaluated = evaluated.map_err(|problem| ApiError::failed(problem.message))?;
    let names = names::resolve(&api, rows.iter().map(|row| &row.subject)).await?;
    let (total, more) = (evaluated.rows, evaluated.truncated);
    let other_version = other_version_of(&api, &entry).await?;
    let remarks = lint::correctness_warnings(goal, api.source.engine());
    let settings = overrides::override_details(&api, Some(goal), &name).await?;
    let now = evaluated.now;
    Ok(Json(GoalRun { goal: name, now, rows, names, total, more, warnings: remarks, settings, other_version }))
}

/// Returns all goals from their current files with overrides applied. For an invalid file, returns
/// the version that controllers run.
///
/// # Errors
/// Fails on a database error.
pub async fn entries(api: &ApiState) -> Result<Vec<GoalEntry>, ApiError> {
    versions(api, |entry| entry.error.is_some()).await
}

/// Returns the version of a goal that controllers run, if any, regardless of its current file.
///
/// # Errors
/// Fails on a database error.
pub async fn running_version(api: &ApiState, name: &str) -> Result<Option<Arc<Goal>>, ApiError> {
    let entries = versions(api, |entry| entry.name == name).await?;
    Ok(entries.into_iter().find(|entry| entry.name == name).and_then(|entry| entry.running))
}

/// Returns all goals. Those selected by `as_run` get the version that controllers run, which may
/// differ from the one loaded here.
async fn versions(api: &ApiState, as_run: impl Fn(&GoalEntry) -> bool) -> Result<Vec<GoalEntry>, ApiError> {
    (api.hooks.reload_goals)().await;
    let mut entries = (api.hooks.goals)();
    if entries.iter().any(&as_run) {
        let states = goals::states(&api.db).await?;
        let runs = |entry: &GoalEntry| states.iter().find(|item| item.goal == entry.name)?.digest.clone();
        let loaded_digest = |entry: &GoalEntry| entry.running.as_ref().map(|goal| goal.digest.clone());
        let is_other =
            |entry: &&mut GoalEntry| as_run(entry) && runs(entry).is_some() && runs(entry) != loaded_digest(entry);
        let others: Vec<_> = entries.iter_mut().filter(is_other).collect();
        let texts = match others.as_slice() {
            [] => BTreeMap::new(),
            some => goals::definitions(&api.db, some.iter().map(|entry| entry.name.clone()).collect()).await?,
        };
        for entry in others {
            let path = entry
                .running
                .as_ref()
                .map_or_else(|| format!("{}.sql", entry.name).into(), |item| item.path.clone());
            let text = texts.get(&entry.name);
            let goal = text.and_then(|text| Goal::parse_stored(&path, text, api.source.engine()).ok());
            if let Some(goal) = goal.filter(|goal| runs(entry).as_ref() == Some(&goal.digest)) {
                entry.running = Some(Arc::new(goal));
            }
        }
    }
    let overrides = overrides::load_overrides(&api.db, &api.config_overrides).await?;
    Ok(entries.iter().map(|entry| entry.with_overrides(&overrides)).collect())
}

/// Returns one goal from [`entries`].
///
/// # Errors
/// Fails if the goal does not exist, or on a database error.
pub async fn entry(api: &ApiState, name: &str) -> Result<GoalEntry, ApiError> {
    let entries = entries(api).await?;
    let known: Vec<_> = entries.iter().map(|entry| entry.name.clone()).collect();
    match entries.into_iter().find(|entry| entry.name == name) {
        Some(entry) => Ok(entry),
        None => Err(goal_not_found(api, name, &known).await),
    }
}

/// Returns the running version of a goal.
///
/// # Errors
/// Fails if the goal has no valid version.
pub fn running(entry: &GoalEntry) -> Result<&Arc<Goal>, ApiError> {
    let none = || overrides::no_running_version_error(&entry.name, entry.error.as_deref());
    entry.running.as_ref().ok_or_else(none)
}

/// Keeps the first `limit` rows and drains the rest so that all rows are counted.
async fn collect_first(mut batches: mpsc::Receiver<Vec<Violation>>, limit: usize) -> Vec<Violation> {
    let mut rows = Vec::new();
    while let Some(batch) = batches.recv().await {
        let remaining = limit - rows.len();
        rows.extend(batch.into_iter().take(remaining));
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_at_unloaded_and_misplaced_files() {
        let goals = tempfile::tempdir().unwrap();
        let directory = goals.path();
        assert_eq!(unloaded_file_hint(directory, "x"), None);
        let uppercase_path = directory.join("x.SQL");
        std::fs::write(&uppercase_path, "").unwrap();
        let hint = unloaded_file_hint(directory, "x").unwrap();
        assert!(hint.starts_with(&format!("{} is where nobody looks", uppercase_path.display())), "{hint}");
        std::fs::write(directory.join("x.sql"), "").unwrap();
        let hint = unloaded_file_hint(directory, "x").unwrap();
        assert!(hint.contains("x.sql exists but is not loaded yet; files are polled every few"), "{hint}");
        assert_eq!(unloaded_file_hint(directory, "../x"), None);
    }
}
