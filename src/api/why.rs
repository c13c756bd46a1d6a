//! Endpoint that explains one subject: each goal's result, pending repairs and past attempts.

use super::error::{ApiResult, ApiError, did_you_mean};
use super::types::{SubjectGoalResult, SubjectReport};
use super::state::ApiState;
use super::{fileservers, repositories, overrides};
use trued_db::pauses::Pause;
use trued_db::report::{TimelineSubject, BacklogRow, keyed, timeline};
use trued_db::{goals, pauses};
use trued_goals::library::GoalEntry;
use trued_goals::schedule::Timetable;
use trued_model::Millis;
use trued_model::finding::Subject;
use trued_model::fleet::{Fileserver, Repository};
use trued_model::goal::{GoalState, GoalStatus, SubjectKind};
use axum::Json;
use axum::extract::{Query, State};
use serde::Deserialize;
use utoipa::ToSchema;

/// Maximum number of open findings, and of active attempts, in a report.
const MAX_OPEN_ITEMS: i64 = 200;

/// Maximum number of finished attempts, and of closed findings, in a report.
const MAX_FINISHED_ITEMS: i64 = 50;

/// Query parameters that select the subject.
#[derive(Debug, Clone, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SubjectQuery {
    subject: String,
}

/// A subject resolved to its database rows.
enum ResolvedSubject {
    Repository(Repository),
    Replica(Repository, Fileserver),
    Fileserver(Fileserver),
}

/// `GET /api/v1/why?subject=`: accepts a repository or fileserver name or ID,
/// `REPOSITORY@FILESERVER`, or a subject as shown in findings, including `key:…`.
///
/// # Errors
/// Fails if the subject does not exist, or on a database error.
pub async fn show(State(api): State<ApiState>, Query(query): Query<SubjectQuery>) -> ApiResult<SubjectReport> {
    // A repository with this name takes precedence.
    if let Some(key @ Subject::Key(_)) = Subject::parse(&query.subject)
        && repositories::look_up(&api, &query.subject).await?.is_none()
    {
        return key_report(&api, &key.to_string()).await;
    }
    let resolved = resolve(&api, &query.subject).await?;
    let about = resolved.about();
    let mut open = timeline::open(&api.db, about, MAX_OPEN_ITEMS + 1).await?;
    let more = i64::try_from(open.len()).is_ok_and(|count| count > MAX_OPEN_ITEMS);
    open.truncate(usize::try_from(MAX_OPEN_ITEMS).unwrap_or(usize::MAX));
    let states = goals::states(&api.db).await?;
    let entries = super::goals::entries(&api).await?;
    let mut attempts = timeline::live(&api.db, about, MAX_OPEN_ITEMS).await?;
    attempts.extend(timeline::finished(&api.db, about, MAX_FINISHED_ITEMS).await?);
    let pauses = pauses::all(&api.db).await?;
    let flags = match resolved.repository() {
        Some(item) => timeline::inventory_drift(&api.db, item.id).await?,
        None => Vec::new(),
    };
    let created_at = match resolved.repository() {
        Some(item) => trued_db::repositories::created_at(&api.db, item.id).await?,
        None => None,
    };
    let now = api.db.now().await?;
    let result = states.into_iter().map(|status| {
        let predates_repository = predates_repository(&status, created_at);
        let result = goal_result(status, &open, more, &entries, &pauses);
        if predates_repository && result.findings.is_empty() { mark_unevaluated(&api, result, &entries, now) } else { result }
    });
    Ok(Json(SubjectReport {
        subject: resolved.to_string(),
        id: resolved.subject().to_string(),
        now,
        goals: result.collect(),
        flags,
        attempts,
        closed: timeline::closed(&api.db, about, MAX_FINISHED_ITEMS).await?,
        repository: match resolved.repository() {
            Some(item) => Some(repositories::details(&api, item.clone()).await?),
            None => None,
        },
        fileserver: match resolved {
            ResolvedSubject::Fileserver(item) => Some(fileservers::details(&api, item).await?),
            _ => None,
        },
    }))
}

/// Builds the report for a `key:…` subject. Includes only goals that are about keys.
async fn key_report(api: &ApiState, subject: &str) -> ApiResult<SubjectReport> {
    let open = keyed::open(&api.db, subject, MAX_OPEN_ITEMS).await?;
    let attempts = keyed::attempts(&api.db, subject, MAX_FINISHED_ITEMS).await?;
    let closed = keyed::closed(&api.db, subject, MAX_FINISHED_ITEMS).await?;
    if open.is_empty() && attempts.is_empty() && closed.is_empty() {
        let problem = ApiError::not_found(format!("no goal has reported a finding for {subject:?}"));
        return Err(problem.hint("`trued goal run NAME` lists the keys that a goal returns"));
    }
    let entries = super::goals::entries(api).await?;
    let is_about_keys = |name: &str| {
        let entry = entries.iter().find(|entry| entry.name == name);
        let running = entry.and_then(|entry| entry.running.as_ref());
        running.is_some_and(|goal| goal.subject == SubjectKind::Key)
    };
    let pauses = pauses::all(&api.db).await?;
    let mut states = goals::states(&api.db).await?;
    states.retain(|item| is_about_keys(&item.goal) || open.iter().any(|finding| finding.goal == item.goal));
    Ok(Json(SubjectReport {
        subject: subject.replacen(':', " ", 1),
        id: subject.to_owned(),
        now: api.db.now().await?,
        repository: None,
        fileserver: None,
        goals: states.into_iter().map(|status| goal_result(status, &open, false, &entries, &pauses)).collect(),
        flags: Vec::new(),
        attempts,
        closed,
    }))
}

/// Builds one goal's result from the subject's open findings. `more` means that `open` was
/// truncated.
fn goal_result(
    status: GoalStatus,
    open: &[BacklogRow],
    more: bool,
    entries: &[GoalEntry],
    pauses: &[Pause],
) -> SubjectGoalResult {
    let findings: Vec<_> = open.iter().filter(|finding| finding.goal == status.goal).cloned().collect();
    let entry = entries.iter().find(|entry| entry.name == status.goal);
    let running_goal = entry.and_then(|entry| entry.running.as_deref());
    let row_limit = running_goal.map_or(u64::MAX, |goal| goal.max_rows);
    SubjectGoalResult {
        unknown_reason: if findings.is_empty() { uncertainty_reason(&status, row_limit, more) } else { None },
        findings,
        paused: overrides::find_pause(pauses, &status.goal, running_goal),
        goal: status.goal,
        state: status.state,
        evaluated_at: status.evaluated_at,
        not_evaluated: false,
        due_at: None,
    }
}

/// Whether the goal's last result predates the repository. Always false for an unknown goal, which
/// has no result.
fn predates_repository(status: &GoalStatus, created_at: Option<Millis>) -> bool {
    status.state != GoalState::Unknown
        && status.finished_at.zip(created_at).is_some_and(|(finished, created_at)| finished < created_at)
}

/// Marks a result as not yet evaluated, with the next scheduled evaluation if known.
fn mark_unevaluated(api: &ApiState, result: SubjectGoalResult, entries: &[GoalEntry], now: Millis) -> SubjectGoalResult {
    let entry = entries.iter().find(|entry| entry.name == result.goal);
    let running_goal = entry.and_then(|entry| entry.running.as_deref());
    let (default_schedule, repairs) = (api.sampler.default_schedule.as_ref(), api.limits.repairs.snapshot());
    let times = running_goal.and_then(|goal| Timetable::for_goal(goal, default_schedule, &repairs.preemptible_names()));
    let due_at = times.and_then(|times| times.after(now).next());
    SubjectGoalResult { not_evaluated: true, due_at, unknown_reason: None, ..result }
}

/// Explains why a goal with no finding for the subject may still be unmet for it: the goal's rows
/// or the subject's findings were truncated.
fn uncertainty_reason(status: &GoalStatus, row_limit: u64, more: bool) -> Option<String> {
    if status.state != GoalState::Unmet {
        return None;
    }
    if status.is_lower_bound || u64::try_from(status.findings).is_ok_and(|found| found > row_limit) {
        return Some("it returns more rows than are stored (max-rows)".to_owned());
    }
    more.then(|| format!("more than {MAX_OPEN_ITEMS} findings are open for this subject"))
}

impl ResolvedSubject {
    fn about(&self) -> TimelineSubject {
        match self {
            Self::Repository(repo) => TimelineSubject::Repository(repo.id),
            Self::Replica(repo, server) => TimelineSubject::Replica(repo.id, server.id),
            Self::Fileserver(server) => TimelineSubject::Fileserver(server.id),
        }
    }

    fn subject(&self) -> Subject {
        match self {
            Self::Repository(repo) => Subject::Repository(repo.id),
            Self::Replica(repo, server) => Subject::Replica(repo.id, server.id),
            Self::Fileserver(server) => Subject::Fileserver(server.id),
        }
    }

    fn repository(&self) -> Option<&Repository> {
        match self {
            Self::Repository(repo) | Self::Replica(repo, _) => Some(repo),
            Self::Fileserver(_) => None,
        }
    }
}

impl std::fmt::Display for ResolvedSubject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Repository(repo) => write!(f, "repository {}", repo.name),
            Self::Replica(repo, server) => write!(f, "replica of {} on {}", repo.name, server.name),
            Self::Fileserver(server) => write!(f, "fileserver {}", server.name),
        }
    }
}

async fn resolve(api: &ApiState, text: &str) -> Result<ResolvedSubject, ApiError> {
    match Subject::parse(text) {
        Some(Subject::Repository(id)) => return repository(api, &id.to_string()).await,
        Some(Subject::Fileserver(id)) => return Ok(ResolvedSubject::Fileserver(fileservers::find_by_id(api, id).await?)),
        Some(Subject::Replica(id, server)) => {
            let item = repositories::find(api, &id.to_string()).await?;
            return Ok(ResolvedSubject::Replica(item, fileservers::find_by_id(api, server).await?));
        }
        Some(Subject::Key(_)) | None => {}
    }
    if let Some(item) = repositories::look_up(api, text).await? {
        return Ok(ResolvedSubject::Repository(item));
    }
    let all = trued_db::fileservers::all(&api.db).await?;
    if let Some(item) = all.iter().find(|item| item.name == text) {
        return Ok(ResolvedSubject::Fileserver(item.clone()));
    }
    if let Some((name, server)) = text.rsplit_once('@') {
        let item = repositories::find(api, name).await?;
        return Ok(ResolvedSubject::Replica(item, fileservers::find(api, server).await?));
    }
    if let Some(hint) = did_you_mean(text, all.iter().map(|item| item.name.as_str())) {
        let message = format!("{text:?} is neither a repository nor a fileserver");
        return Err(ApiError::not_found(message).hint(hint));
    }
    repository(api, text).await
}

async fn repository(api: &ApiState, name: &str) -> Result<ResolvedSubject, ApiError> {
    Ok(ResolvedSubject::Repository(repositories::find(api, name).await?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_results_are_uncertain() {
        let unmet = GoalStatus { state: GoalState::Unmet, findings: 9, ..GoalStatus::new("a") };
        assert_eq!(uncertainty_reason(&unmet, 9, false), None);
        assert!(uncertainty_reason(&unmet, 8, false).unwrap().contains("max-rows"));
        assert!(uncertainty_reason(&unmet, 9, true).unwrap().contains("more than 200"));
        let truncated = GoalStatus { is_lower_bound: true, ..unmet.clone() };
        assert!(uncertainty_reason(&truncated, 9, false).is_some());
        let met = GoalStatus { state: GoalState::Met, findings: 0, ..unmet };
        assert_eq!(uncertainty_reason(&met, 9, true), None, "the goal is met for all subjects");
    }

    #[test]
    fn ignores_evaluation_older_than_repository() {
        let met = GoalStatus { state: GoalState::Met, finished_at: Some(20), ..GoalStatus::new("a") };
        assert!(predates_repository(&met, Some(21)) && !predates_repository(&met, Some(20)) && !predates_repository(&met, None));
        assert!(!predates_repository(&GoalStatus { state: GoalState::Unknown, ..met }, Some(21)), "an unknown goal has no result");
    }
}
