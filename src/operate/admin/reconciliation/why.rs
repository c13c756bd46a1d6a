//! Operation that explains one subject: each goal's result, pending repairs and past attempts.

use crate::content::repositories;
use crate::error::{AdminError, did_you_mean};
use crate::fleet::{drains, fileservers};
use crate::loaded_goals::fresh_definitions;
use crate::lookup::{find_fileserver, find_fileserver_by_id, find_repository, look_up_repository};
use crate::pagination::truncate_page;
use crate::reconciliation::goal_status::find_pause;
use crate::state::Admin;
use std::sync::Arc;
use trued_api_types::{HealthCode, SubjectGoalResult, SubjectQuery, SubjectReport};
use trued_db::policy::{exceptions, storage_limits};
use trued_db::reconcile::goals;
use trued_db::report::events::{self, EventFilter};
use trued_db::report::rows::BacklogRow;
use trued_db::report::{TimelineSubject, keyed, replica_gaps, timeline};
use trued_goals::schedule::Timetable;
use trued_model::Timestamp;
use trued_model::event::EventKind;
use trued_model::exception::Exception;
use trued_model::finding::Subject;
use trued_model::fleet::{Fileserver, Repository};
use trued_model::goal::{GoalState, GoalStatus};
use trued_model::humanize::format_list;
use trued_model::published::owner_of;
use trued_revisions::Definitions;

/// Maximum number of open findings, and of active attempts, in a report.
const MAX_OPEN_ITEMS: i64 = 200;

/// Maximum number of finished attempts, and of closed findings, in a report.
const MAX_FINISHED_ITEMS: i64 = 50;

const MAX_EVENTS: u16 = 20;

/// A subject resolved to its database rows.
enum ResolvedSubject {
    Repository(Repository),
    Replica(Repository, Fileserver),
    Fileserver(Fileserver),
}

/// Explains a subject: a repository or fileserver name or ID, `REPOSITORY@FILESERVER`, or a subject
/// as shown in findings, including `owner:…` and `key:…`.
pub async fn show(admin: &Admin, query: SubjectQuery) -> Result<SubjectReport, AdminError> {
    // A repository with this name takes precedence.
    if let Some(key @ (Subject::Key(_) | Subject::Owner(_))) = Subject::parse(&query.subject)
        && look_up_repository(admin, &query.subject).await?.is_none()
    {
        return key_report(admin, &key).await;
    }

    let resolved = resolve(admin, &query.subject).await?;
    let timeline_subject = resolved.timeline_subject();
    let open = timeline::open(&admin.db, timeline_subject, MAX_OPEN_ITEMS + 1).await?;
    let (mut open, more) = truncate_page(open, MAX_OPEN_ITEMS);
    if let Some(repository) = resolved.repository() {
        let owner = Subject::Owner(owner_of(&repository.name).to_owned());
        open.extend(keyed::open(&admin.db, &owner.to_string(), MAX_OPEN_ITEMS).await?);
    }
    mark_refusals(admin, &mut open).await?;
    let states = goals::states(&admin.db).await?;
    let definitions = fresh_definitions(admin).await?;
    let mut attempts = timeline::live(&admin.db, timeline_subject, MAX_OPEN_ITEMS).await?;
    attempts.extend(timeline::finished(&admin.db, timeline_subject, MAX_FINISHED_ITEMS).await?);
    let exceptions = exceptions::all(&admin.db).await?;
    let flags = match resolved.repository() {
        Some(repository) => timeline::inventory_drift(&admin.db, repository.id).await?,
        None => Vec::new(),
    };
    let created_at = match resolved.repository() {
        Some(repository) => {
            trued_db::storage::repositories::created_at(&admin.db, repository.id).await?
        }
        None => None,
    };
    let now = admin.db.now().await?;

    let results = states.into_iter().map(|status| {
        let is_outdated = predates_repository(&status, created_at);
        let result = goal_result(status, &open, more, &definitions, &exceptions);
        if is_outdated && result.findings.is_empty() {
            mark_unevaluated(admin, result, &definitions, now)
        } else {
            result
        }
    });
    Ok(SubjectReport {
        subject: resolved.to_string(),
        id: resolved.subject().to_string(),
        now,
        goals: results.collect(),
        flags,
        attempts,
        closed: timeline::closed(&admin.db, timeline_subject, MAX_FINISHED_ITEMS).await?,
        gaps: match resolved.repository() {
            Some(repository) => replica_gaps::of(&admin.db, repository.id).await?,
            None => Vec::new(),
        },
        events: events::list(&admin.db, resolved.event_filter(), MAX_EVENTS).await?,
        repository: match resolved.repository() {
            Some(repository) => Some(repositories::details(admin, repository.clone()).await?),
            None => None,
        },
        evacuation: match &resolved {
            ResolvedSubject::Fileserver(server) => {
                drains::of_fileserver(admin, server.id, now).await?
            }
            _ => None,
        },
        fileserver: match resolved {
            ResolvedSubject::Fileserver(server) => Some(fileservers::details(admin, server).await?),
            _ => None,
        },
    })
}

/// Returns where to look for a name that `trued status` prints, but that is not a subject.
fn explain_other_name(name: &str, fleet: &[Fileserver]) -> Option<String> {
    if let Some(code) = HealthCode::parse_ignoring_case(name) {
        return Some(format!(
            "{code} is a health code: `trued status` names what it affects, and \
             docs/runbook/{code}.md says what to do"
        ));
    }
    let is_there =
        |server: &&Fileserver| server.rack == name || server.zone.as_deref() == Some(name);
    let members: Vec<_> = fleet.iter().filter(is_there).map(|server| &server.name).collect();
    let first = members.first()?;
    Some(format!(
        "it is the rack or zone of {}; run `trued why {first}`, or `trued plan --lose {name}`",
        format_list(&members, 5)
    ))
}

/// Tells the findings that refuse growth now from those that are only reported.
async fn mark_refusals(admin: &Admin, open: &mut [BacklogRow]) -> Result<(), AdminError> {
    let limits = storage_limits::in_force(&admin.db).await?;
    for finding in open.iter_mut().filter(|finding| limits.contains(&finding.goal)) {
        finding.mark_as_refusing_growth();
    }
    Ok(())
}

/// Builds the report for a key or an owner. Includes only the goals about such subjects.
async fn key_report(admin: &Admin, key: &Subject) -> Result<SubjectReport, AdminError> {
    let subject = &key.to_string();
    let mut open = keyed::open(&admin.db, subject, MAX_OPEN_ITEMS).await?;
    mark_refusals(admin, &mut open).await?;
    let attempts = keyed::attempts(&admin.db, subject, MAX_FINISHED_ITEMS).await?;
    let closed = keyed::closed(&admin.db, subject, MAX_FINISHED_ITEMS).await?;
    if open.is_empty() && attempts.is_empty() && closed.is_empty() {
        let problem =
            AdminError::not_found(format!("no goal has reported a finding for {subject:?}"));
        return Err(
            problem.hint("`trued goal evaluate --dry-run NAME` lists the keys that a goal returns")
        );
    }
    let definitions = fresh_definitions(admin).await?;
    let is_about_keys =
        |name: &str| definitions.goals.get(name).is_some_and(|goal| goal.subject == key.kind());
    let exceptions = exceptions::all(&admin.db).await?;
    let mut states = goals::states(&admin.db).await?;
    states.retain(|status| {
        is_about_keys(&status.goal) || open.iter().any(|finding| finding.goal == status.goal)
    });
    Ok(SubjectReport {
        subject: subject.replacen(':', " ", 1),
        id: subject.clone(),
        now: admin.db.now().await?,
        repository: None,
        fileserver: None,
        evacuation: None,
        goals: states
            .into_iter()
            .map(|status| goal_result(status, &open, false, &definitions, &exceptions))
            .collect(),
        flags: Vec::new(),
        attempts,
        closed,
        gaps: Vec::new(),
        events: Vec::new(),
    })
}

/// Builds one goal's result from the subject's open findings. `more` means that `open` was
/// truncated.
fn goal_result(
    status: GoalStatus,
    open: &[BacklogRow],
    more: bool,
    definitions: &Definitions,
    exceptions: &[Exception],
) -> SubjectGoalResult {
    let findings: Vec<_> =
        open.iter().filter(|finding| finding.goal == status.goal).cloned().collect();
    let running_goal = definitions.goals.get(&status.goal).map(Arc::as_ref);
    let row_limit = running_goal.map_or(u64::MAX, |goal| definitions.max_findings(goal));
    SubjectGoalResult {
        unknown_reason: if findings.is_empty() {
            uncertainty_reason(&status, row_limit, more)
        } else {
            None
        },
        findings,
        paused: find_pause(exceptions, &status.goal, running_goal),
        goal: status.goal,
        state: status.state,
        evaluated_at: status.evaluated_at,
        not_evaluated: false,
        due_at: None,
    }
}

/// Whether the goal's last result predates the repository. Always false for an unknown goal, which
/// has no result.
fn predates_repository(status: &GoalStatus, created_at: Option<Timestamp>) -> bool {
    status.state != GoalState::Unknown
        && status
            .finished_at
            .zip(created_at)
            .is_some_and(|(finished, created_at)| finished < created_at)
}

/// Marks a result as not yet evaluated, with the next scheduled evaluation if known.
fn mark_unevaluated(
    admin: &Admin,
    result: SubjectGoalResult,
    definitions: &Definitions,
    now: Timestamp,
) -> SubjectGoalResult {
    let running_goal = definitions.goals.get(&result.goal).map(Arc::as_ref);
    let default_schedule = admin.default_schedule.as_ref();
    let repairs = &definitions.repairs;
    let timetable = running_goal
        .and_then(|goal| Timetable::for_goal(goal, default_schedule, &repairs.preemptible_names()));
    let due_at = timetable.and_then(|timetable| timetable.after(now).next());
    SubjectGoalResult { not_evaluated: true, due_at, unknown_reason: None, ..result }
}

/// Explains why a goal with no finding for the subject may still be unmet for it: the goal's rows
/// or the subject's findings were truncated.
fn uncertainty_reason(status: &GoalStatus, row_limit: u64, more: bool) -> Option<String> {
    if status.state != GoalState::Unmet {
        return None;
    }
    if status.is_lower_bound || u64::try_from(status.findings).is_ok_and(|found| found > row_limit)
    {
        return Some("it returns more rows than are stored".to_owned());
    }
    more.then(|| format!("more than {MAX_OPEN_ITEMS} findings are open for this subject"))
}

impl ResolvedSubject {
    fn timeline_subject(&self) -> TimelineSubject {
        match self {
            Self::Repository(repository) => TimelineSubject::Repository(repository.id),
            Self::Replica(repository, server) => TimelineSubject::Replica(repository.id, server.id),
            Self::Fileserver(server) => TimelineSubject::Fileserver(server.id),
        }
    }

    fn event_filter(&self) -> EventFilter<'_> {
        let (name, kinds) = match self {
            Self::Repository(repository) | Self::Replica(repository, _) => {
                (&repository.name, &[EventKind::Action][..])
            }
            Self::Fileserver(server) => {
                (&server.name, &[EventKind::Fileserver, EventKind::Action][..])
            }
        };
        EventFilter { subject: Some(name), kinds, ..EventFilter::default() }
    }

    fn subject(&self) -> Subject {
        match self {
            Self::Repository(repository) => Subject::Repository(repository.id),
            Self::Replica(repository, server) => Subject::Replica(repository.id, server.id),
            Self::Fileserver(server) => Subject::Fileserver(server.id),
        }
    }

    fn repository(&self) -> Option<&Repository> {
        match self {
            Self::Repository(repository) | Self::Replica(repository, _) => Some(repository),
            Self::Fileserver(_) => None,
        }
    }
}

impl std::fmt::Display for ResolvedSubject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Repository(repository) => write!(f, "repository {}", repository.name),
            Self::Replica(repository, server) => {
                write!(f, "replica of {} on {}", repository.name, server.name)
            }
            Self::Fileserver(server) => write!(f, "fileserver {}", server.name),
        }
    }
}

/// Resolves the subject syntax that [`show`] accepts, except for keys.
async fn resolve(admin: &Admin, text: &str) -> Result<ResolvedSubject, AdminError> {
    match Subject::parse(text) {
        Some(Subject::Repository(id)) => return resolve_repository(admin, &id.to_string()).await,
        Some(Subject::Fileserver(id)) => {
            return Ok(ResolvedSubject::Fileserver(find_fileserver_by_id(admin, id).await?));
        }
        Some(Subject::Replica(id, server)) => {
            let repository = find_repository(admin, &id.to_string()).await?;
            return Ok(ResolvedSubject::Replica(
                repository,
                find_fileserver_by_id(admin, server).await?,
            ));
        }
        Some(Subject::Key(_) | Subject::Owner(_)) | None => {}
    }

    if let Some(repository) = look_up_repository(admin, text).await? {
        return Ok(ResolvedSubject::Repository(repository));
    }
    let all = trued_db::topology::fileservers::all(&admin.db).await?;
    if let Some(server) = all.iter().find(|server| server.name == text) {
        return Ok(ResolvedSubject::Fileserver(server.clone()));
    }
    if let Some((name, server)) = text.rsplit_once('@') {
        let repository = find_repository(admin, name).await?;
        return Ok(ResolvedSubject::Replica(repository, find_fileserver(admin, server).await?));
    }
    let near = || did_you_mean(text, all.iter().map(|server| server.name.as_str()));
    if let Some(hint) = explain_other_name(text, &all).or_else(near) {
        let message = format!("{text:?} is neither a repository nor a fileserver");
        return Err(AdminError::not_found(message).hint(hint));
    }
    resolve_repository(admin, text).await
}

async fn resolve_repository(admin: &Admin, name: &str) -> Result<ResolvedSubject, AdminError> {
    Ok(ResolvedSubject::Repository(find_repository(admin, name).await?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_results_are_uncertain() {
        let unmet = GoalStatus { state: GoalState::Unmet, findings: 9, ..GoalStatus::new("a") };
        assert_eq!(uncertainty_reason(&unmet, 9, false), None);
        assert!(uncertainty_reason(&unmet, 8, false).unwrap().contains("than are stored"));
        assert!(uncertainty_reason(&unmet, 9, true).unwrap().contains("more than 200"));
        let truncated = GoalStatus { is_lower_bound: true, ..unmet.clone() };
        assert!(uncertainty_reason(&truncated, 9, false).is_some());
        let met = GoalStatus { state: GoalState::Met, findings: 0, ..unmet };
        assert_eq!(uncertainty_reason(&met, 9, true), None, "the goal is met for all subjects");
    }

    #[test]
    fn ignores_evaluation_older_than_repository() {
        let met = GoalStatus {
            state: GoalState::Met,
            finished_at: Some(Timestamp::from_millis(20)),
            ..GoalStatus::new("a")
        };
        let created = |millis| Some(Timestamp::from_millis(millis));
        assert!(predates_repository(&met, created(21)));
        assert!(!predates_repository(&met, created(20)));
        assert!(!predates_repository(&met, None));
        assert!(
            !predates_repository(&GoalStatus { state: GoalState::Unknown, ..met }, created(21)),
            "an unknown goal has no result"
        );
    }
}
