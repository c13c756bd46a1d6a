//! Operations that list, show, run, check and evaluate goals.
//!
//! A goal that still runs after its file was deleted is shown from its text in the database.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::Deserialize;
use tokio::sync::mpsc;
use trued_api_types::{
    CheckGoalRequest, CheckGoalResponse, EvaluateGoalsRequest, EvaluateGoalsResponse, GoalDetails,
    GoalList, GoalRun, RunningVersion,
};
use trued_db::goals;
use trued_db::pauses::{self, Pause};
use trued_goals::dry_run::check_response;
use trued_goals::library::{self, CheckedGoal, GoalEntry};
use trued_goals::session::GoalEvaluator;
use trued_goals::{Goal, header, lint};
use trued_model::finding::Violation;
use trued_model::goal::GoalStatus;
use trued_runtime::telemetry::metrics::Metrics;
use utoipa::ToSchema;

use super::error::{AdminError, did_you_mean};
use super::state::Admin;
use super::status::goal_summary;
use super::{names, overrides};

/// Default number of rows returned by a goal run.
const DEFAULT_ROW_LIMIT: usize = 100;

/// Maximum number of rows returned by a goal run.
const MAX_ROW_LIMIT: usize = 10_000;

/// Maximum time an evaluation request waits for controllers to load a goal file.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(8);
const RELOAD_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Lists all goals with their states.
///
/// # Errors
/// Fails on a database error.
pub async fn list(admin: &Admin) -> Result<GoalList, AdminError> {
    let goals = load_goals(admin).await?;
    Ok(GoalList {
        goals: goals
            .into_iter()
            .map(|item| GoalDetails {
                sql: None,
                text: None,
                population: None,
                params: Vec::new(),
                ..item
            })
            .collect(),
    })
}

/// Returns one goal with its query.
///
/// # Errors
/// Fails if the goal does not exist, or on a database error.
pub async fn show(admin: &Admin, name: String) -> Result<GoalDetails, AdminError> {
    let goals = load_goals(admin).await?;
    let known: Vec<_> = goals.iter().map(|item| item.row.name.clone()).collect();
    let Some(mut found) = goals.into_iter().find(|item| item.row.name == name) else {
        return Err(goal_not_found(admin, &name, &known).await);
    };
    let entries = (admin.hooks.goals)();
    let goal =
        entries.iter().find(|entry| entry.name == name).and_then(|entry| entry.running.as_deref());
    found.settings = overrides::override_details(admin, goal, &name).await?;
    if goal.is_some_and(|goal| goal.schedule.is_none()) {
        found.default_schedule = admin.sampler.default_schedule.as_ref().map(ToString::to_string);
    }
    Ok(found)
}

async fn load_goals(admin: &Admin) -> Result<Vec<GoalDetails>, AdminError> {
    let mut entries = entries(admin).await?;
    let states = with_file_errors(goals::states(&admin.db).await?, &entries);
    let deleted_entries = deleted_goals(admin, &states, &entries).await?;
    entries.extend(deleted_entries);
    let pauses = pauses::all(&admin.db).await?;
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
            .or_else(|| path_from_error(status.file_error.as_deref()?).map(str::to_owned)),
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
    let other = |digest: &str, cause| RunningVersion {
        digest: digest.to_owned(),
        since: status.rolled_back_at,
        reason: cause,
        shown: digest == shown,
        without_file: entry.file_missing,
    };
    let has_reported_error =
        entry.error.is_some() || status.rolled_back_digest.as_ref() == Some(shown);
    match (&status.digest, &entry.error) {
        (Some(running_digest), _) if running_digest != shown => Some(other(
            running_digest,
            match &status.file_error {
                Some(error) if has_reported_error => {
                    latest_file_error(status, entry.error.as_ref().unwrap_or(error))
                }
                _ => "controllers load an edit within seconds".to_owned(),
            },
        )),
        // The controller polls the files more often than the API does.
        (_, Some(cause)) => Some(other(shown, latest_file_error(status, cause))),
        _ => None,
    }
}

/// Picks the file error to report. This process's error is usually the newer one, but only
/// controllers know about an edit that never finished an evaluation.
fn latest_file_error(status: &GoalStatus, error: &str) -> String {
    status
        .file_error
        .as_deref()
        .filter(|_| status.rolled_back_digest.is_some())
        .unwrap_or(error)
        .to_owned()
}

/// Like [`other_version`], but loads the goal's status first.
///
/// # Errors
/// Fails on a database error.
pub async fn other_version_of(
    admin: &Admin,
    entry: &GoalEntry,
) -> Result<Option<RunningVersion>, AdminError> {
    let known = goals::states(&admin.db).await?.into_iter().find(|item| item.goal == entry.name);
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
            None if entry.running.is_none() => {
                states.push(GoalStatus::invalid_file(&entry.name, error));
            }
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
        metrics.set_goal_severity(&goal.name, goal.severity);
    }
}

/// Builds the not-found error for a goal name.
pub async fn goal_not_found(admin: &Admin, name: &str, known: &[String]) -> AdminError {
    let entry = (admin.hooks.goals)().into_iter().find(|entry| entry.name == name);
    if let Some(error) = entry.and_then(|entry| entry.error) {
        return AdminError::not_found(format!("no version of goal {name:?} is running: {error}"));
    }
    let (directory, goal) = (goals_directory(admin), name.to_owned());
    let find_hint = move || directory.and_then(|directory| unloaded_file_hint(&directory, &goal));
    let unloaded_file_hint = tokio::task::spawn_blocking(find_hint).await.ok().flatten();
    let problem = AdminError::not_found(format!("goal {name:?} not found"));
    if let Some(unloaded_file_hint) = unloaded_file_hint {
        return problem.hint(unloaded_file_hint);
    }
    match did_you_mean(name, known.iter().map(String::as_str)) {
        Some(hint) => problem.hint(hint),
        None => problem.hint(format!("available goals: {}", known.join(", "))),
    }
}

/// Infers the goals directory from the paths of running goals.
fn goals_directory(admin: &Admin) -> Option<PathBuf> {
    let entries = (admin.hooks.goals)();
    let parent_directory =
        |entry: &GoalEntry| Some(entry.running.as_ref()?.path.parent()?.to_owned());
    entries.iter().find_map(parent_directory)
}

/// Returns a hint if the goal's file exists but is not loaded yet.
fn unloaded_file_hint(directory: &Path, goal: &str) -> Option<String> {
    // The name is untrusted input: prevent path traversal.
    if !goal.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_')) {
        return None;
    }
    let file = directory.join(format!("{goal}.sql"));
    let poll = "files are polled every few seconds (goals.poll_interval): try again";
    file.is_file()
        .then(|| format!("its file {} exists but is not loaded yet; {poll}", file.display()))
}

/// Parses a goal file and prepares its query on the live database.
///
/// # Errors
/// Fails if the database is unreachable. Errors in the file are returned in the response.
pub async fn check(
    admin: &Admin,
    request: CheckGoalRequest,
) -> Result<CheckGoalResponse, AdminError> {
    let path = Path::new(&request.path);
    Ok(check_response(&admin.source, checked_goal(admin, path, &request.text).await?))
}

/// Checks a goal file. The inner result is the checked goal or the error in the file.
///
/// # Errors
/// Fails if the database cannot be queried.
pub async fn checked_goal(
    admin: &Admin,
    path: &Path,
    text: &str,
) -> Result<Result<CheckedGoal, String>, AdminError> {
    let repairs = admin.limits.repairs.snapshot().subjects();
    match library::check(path, text, &admin.source, &repairs).await {
        Ok(checked_goal) => Ok(Ok(checked_goal)),
        Err(problem) if problem.is_definition_error => Ok(Err(problem.message)),
        Err(problem) => Err(AdminError::failed(problem.message)),
    }
}

/// Triggers an immediate evaluation. Evaluations that start after the returned timestamp satisfy
/// the request.
///
/// # Errors
/// Fails if a goal does not exist, or on a database error.
pub async fn evaluate(
    admin: &Admin,
    request: EvaluateGoalsRequest,
) -> Result<EvaluateGoalsResponse, AdminError> {
    wait_for_reload(admin, &request.goals).await?;
    let known: Vec<_> = goals::states(&admin.db).await?.into_iter().map(|item| item.goal).collect();
    if let Some(unknown) = request.goals.iter().find(|name| !known.contains(name)) {
        return Err(goal_not_found(admin, unknown, &known).await);
    }
    let goals = if request.goals.is_empty() { known } else { request.goals };
    let at = admin.db.now().await?;
    (admin.hooks.evaluate)(&goals);
    Ok(EvaluateGoalsResponse { at, goals })
}

/// Waits until controllers have loaded the goal files that this process has, since the caller often
/// has just saved one. Controllers poll every few seconds. The wait is limited because files on
/// other machines may never match.
async fn wait_for_reload(admin: &Admin, names: &[String]) -> Result<(), AdminError> {
    (admin.hooks.reload_goals)().await;
    let mut entries = (admin.hooks.goals)();
    entries
        .retain(|entry| entry.error.is_none() && (names.is_empty() || names.contains(&entry.name)));
    let since = Instant::now();
    while since.elapsed() < RELOAD_TIMEOUT {
        let states = goals::states(&admin.db).await?;
        let is_loaded = |entry: &GoalEntry| {
            let known = states.iter().find(|item| item.goal == entry.name);
            let digest = entry.running.as_ref().map(|goal| &goal.digest);
            known.is_some_and(|known| {
                digest == known.digest.as_ref() || digest == known.rolled_back_digest.as_ref()
            })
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

/// Returns the goal's current violations without storing them.
///
/// # Errors
/// Fails if the goal does not exist or its query fails.
pub async fn run(admin: &Admin, name: String, query: GoalRunQuery) -> Result<GoalRun, AdminError> {
    let entry = entry(admin, &name).await?;
    let goal = running(&entry)?;
    let limit = query.limit.unwrap_or(DEFAULT_ROW_LIMIT).min(MAX_ROW_LIMIT);
    let (sender, receiver) = mpsc::channel(4);
    let evaluator = evaluator(admin).await?;
    let (evaluated, rows) =
        tokio::join!(evaluator.evaluate(goal, sender), collect_first(receiver, limit));
    let evaluated = evaluated.map_err(|problem| AdminError::failed(problem.message))?;
    let names = names::resolve(admin, rows.iter().map(|row| &row.subject)).await?;
    let (total, more) = (evaluated.rows, evaluated.truncated);
    let other_version = other_version_of(admin, &entry).await?;
    let warnings = lint::correctness_warnings(goal, admin.source.engine_of(&goal.text));
    let settings = overrides::override_details(admin, Some(goal), &name).await?;
    let now = evaluated.now;
    Ok(GoalRun { goal: name, now, rows, names, total, more, warnings, settings, other_version })
}

/// Returns an evaluator that, like a controller's, proposes no move that a placement rule forbids.
pub(super) async fn evaluator(admin: &Admin) -> Result<GoalEvaluator, AdminError> {
    let goals = entries(admin).await?.into_iter().filter_map(|entry| entry.running);
    let rules = goals.filter(|goal| goal.is_enforced_placement_rule()).collect();
    Ok(admin.source.clone().with_placement_rules(rules))
}

/// Returns all goals from their current files with overrides applied. For an invalid file, returns
/// the version that controllers run.
///
/// # Errors
/// Fails on a database error.
pub async fn entries(admin: &Admin) -> Result<Vec<GoalEntry>, AdminError> {
    load_entries(admin, |entry| entry.error.is_some()).await
}

/// Returns the version of a goal that controllers run, if any, regardless of its current file.
///
/// # Errors
/// Fails on a database error.
pub async fn running_version(admin: &Admin, name: &str) -> Result<Option<Arc<Goal>>, AdminError> {
    let entries = load_entries(admin, |entry| entry.name == name).await?;
    Ok(entries.into_iter().find(|entry| entry.name == name).and_then(|entry| entry.running))
}

/// Returns all goals. Those selected by `use_running_version` get the version that controllers run,
/// which may differ from the one loaded here.
async fn load_entries(
    admin: &Admin,
    use_running_version: impl Fn(&GoalEntry) -> bool,
) -> Result<Vec<GoalEntry>, AdminError> {
    (admin.hooks.reload_goals)().await;
    let mut entries = (admin.hooks.goals)();
    if entries.iter().any(&use_running_version) {
        let states = goals::states(&admin.db).await?;
        let running_digest =
            |entry: &GoalEntry| states.iter().find(|item| item.goal == entry.name)?.digest.clone();
        let loaded_digest =
            |entry: &GoalEntry| entry.running.as_ref().map(|goal| goal.digest.clone());
        let is_other = |entry: &&mut GoalEntry| {
            use_running_version(entry)
                && running_digest(entry).is_some()
                && running_digest(entry) != loaded_digest(entry)
        };
        let others: Vec<_> = entries.iter_mut().filter(is_other).collect();
        let texts = match others.as_slice() {
            [] => BTreeMap::new(),
            some => {
                goals::definitions(&admin.db, some.iter().map(|entry| entry.name.clone()).collect())
                    .await?
            }
        };
        for entry in others {
            let path = entry
                .running
                .as_ref()
                .map_or_else(|| format!("{}.sql", entry.name).into(), |item| item.path.clone());
            let text = texts.get(&entry.name);
            let goal = text.and_then(|text| Goal::parse(&path, text, admin.source.engine()).ok());
            if let Some(goal) =
                goal.filter(|goal| running_digest(entry).as_ref() == Some(&goal.digest))
            {
                entry.running = Some(Arc::new(goal));
            }
        }
    }
    let overrides = overrides::load_overrides(&admin.db, &admin.config_overrides).await?;
    Ok(entries.iter().map(|entry| entry.with_overrides(&overrides)).collect())
}

/// Returns one goal from [`entries`].
///
/// # Errors
/// Fails if the goal does not exist, or on a database error.
pub async fn entry(admin: &Admin, name: &str) -> Result<GoalEntry, AdminError> {
    let entries = entries(admin).await?;
    let known: Vec<_> = entries.iter().map(|entry| entry.name.clone()).collect();
    match entries.into_iter().find(|entry| entry.name == name) {
        Some(entry) => Ok(entry),
        None => Err(goal_not_found(admin, name, &known).await),
    }
}

/// Returns the running version of a goal.
///
/// # Errors
/// Fails if the goal has no valid version.
pub fn running(entry: &GoalEntry) -> Result<&Arc<Goal>, AdminError> {
    let none = || overrides::no_running_version_error(&entry.name, entry.error.as_deref());
    entry.running.as_ref().ok_or_else(none)
}

/// Keeps the first `limit` rows and drains the rest so that all rows are counted.
async fn collect_first(
    mut batches: mpsc::Receiver<Vec<Violation>>,
    limit: usize,
) -> Vec<Violation> {
    let mut rows = Vec::new();
    while let Some(batch) = batches.recv().await {
        let remaining = limit - rows.len();
        rows.extend(batch.into_iter().take(remaining));
    }
    rows
}

/// Returns goals that the database lists as running but that are missing from `entries`.
/// Controllers drop a goal slightly later than this process does.
///
/// # Errors
/// Fails on a database error.
async fn deleted_goals(
    admin: &Admin,
    states: &[GoalStatus],
    entries: &[GoalEntry],
) -> Result<Vec<GoalEntry>, AdminError> {
    let running = states.iter().filter(|status| status.digest.is_some());
    let deleted_goals: Vec<_> =
        running.filter(|status| entries.iter().all(|entry| entry.name != status.goal)).collect();
    if deleted_goals.is_empty() {
        return Ok(Vec::new());
    }
    let texts = goals::definitions(
        &admin.db,
        deleted_goals.iter().map(|status| status.goal.clone()).collect(),
    )
    .await?;
    let entry = |status: &GoalStatus| {
        let file = status.file_error.as_deref().and_then(path_from_error).map(str::to_owned);
        let file = file.unwrap_or_else(|| format!("{}.sql", status.goal));
        let text = texts.get(&status.goal)?;
        let goal = Goal::parse(Path::new(&file), text, admin.source.engine()).ok()?;
        Some(GoalEntry {
            name: status.goal.clone(),
            running: Some(Arc::new(goal)),
            ..GoalEntry::default()
        })
    };
    Ok(deleted_goals.into_iter().filter_map(entry).collect())
}

/// Extracts the file path at the start of an error message.
fn path_from_error(error: &str) -> Option<&str> {
    let end = error.find(".sql:")? + ".sql".len();
    error.get(..end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_at_unloaded_file() {
        let goals = tempfile::tempdir().unwrap();
        let directory = goals.path();
        assert_eq!(unloaded_file_hint(directory, "x"), None);
        std::fs::write(directory.join("x.sql"), "").unwrap();
        let hint = unloaded_file_hint(directory, "x").unwrap();
        assert!(
            hint.contains("x.sql exists but is not loaded yet; files are polled every few"),
            "{hint}"
        );
        assert_eq!(unloaded_file_hint(directory, "../x"), None);
    }

    #[test]
    fn extracts_path_from_error() {
        assert_eq!(path_from_error("goals/x.sql:7:12: no such column"), Some("goals/x.sql"));
        assert_eq!(path_from_error("cannot run goal queries"), None);
    }
}
