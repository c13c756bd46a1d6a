//! Why: for one subject, what each goal says, what its repair waits for, and what was done.

use super::problem::{Answer, Problem, did_you_mean};
use super::shapes::{GoalSays, Why};
use super::state::Api;
use super::{fileservers, repositories, steering};
use crate::database::pauses::Pause;
use crate::database::report::{About, BacklogRow, keyed, story};
use crate::database::{self, goals, pauses};
use crate::goal::library::Entry;
use crate::goal::schedule::Timetable;
use crate::model::Millis;
use crate::model::finding::Subject;
use crate::model::fleet::{Fileserver, Repository};
use crate::model::goal::{GoalState, GoalStatus, SubjectKind};
use axum::Json;
use axum::extract::{Query, State};
use serde::Deserialize;
use utoipa::ToSchema;

/// Open findings, and live attempts, in one story.
const MOST_OPEN: i64 = 200;

/// Ended attempts, and closed findings, in one story.
const MOST_ENDED: i64 = 50;

/// What is asked about.
#[derive(Debug, Clone, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Asked {
    subject: String,
}

/// What a text names.
enum Named {
    Repository(Repository),
    Replica(Repository, Fileserver),
    Fileserver(Fileserver),
}

/// `GET /api/v1/why?subject=`: a repository or fileserver by name or number, `REPOSITORY@FILESERVER`, or a
/// subject as findings show it, `key:…` too.
///
/// # Errors
/// When nothing is named so, or the engine fails.
pub async fn show(State(api): State<Api>, Query(asked): Query<Asked>) -> Answer<Why> {
    // A repository may be called so, too.
    if let Some(key @ Subject::Key(_)) = Subject::parse(&asked.subject)
        && repositories::look_up(&api, &asked.subject).await?.is_none()
    {
        return of_key(&api, &key.to_string()).await;
    }
    let named = resolve(&api, &asked.subject).await?;
    let about = named.about();
    let mut open = story::open(&api.db, about, MOST_OPEN + 1).await?;
    let more = i64::try_from(open.len()).is_ok_and(|count| count > MOST_OPEN);
    open.truncate(usize::try_from(MOST_OPEN).unwrap_or(usize::MAX));
    let states = goals::states(&api.db).await?;
    let entries = super::goals::entries(&api).await?;
    let mut attempts = story::live(&api.db, about, MOST_OPEN).await?;
    attempts.extend(story::ended(&api.db, about, MOST_ENDED).await?);
    let pauses = pauses::all(&api.db).await?;
    let flags = match named.repository() {
        Some(one) => story::flags(&api.db, one.id).await?,
        None => Vec::new(),
    };
    let came = match named.repository() {
        Some(one) => database::repositories::made_at(&api.db, one.id).await?,
        None => None,
    };
    let now = api.db.now().await?;
    let said = states.into_iter().map(|status| {
        let is_older = is_older(&status, came);
        let said = says(status, &open, more, &entries, &pauses);
        if is_older && said.findings.is_empty() { unasked(&api, said, &entries, now) } else { said }
    });
    Ok(Json(Why {
        subject: named.to_string(),
        id: named.subject().to_string(),
        now,
        goals: said.collect(),
        flags,
        attempts,
        closed: story::closed(&api.db, about, MOST_ENDED).await?,
        repository: match named.repository() {
            Some(one) => Some(repositories::shown(&api, one.clone()).await?),
            None => None,
        },
        fileserver: match named {
            Named::Fileserver(one) => Some(fileservers::shown(&api, one).await?),
            _ => None,
        },
    }))
}

/// The story of a plain text, `key:…`. Only goals about such texts are asked: to the others it means nothing.
async fn of_key(api: &Api, subject: &str) -> Answer<Why> {
    let open = keyed::open(&api.db, subject, MOST_OPEN).await?;
    let attempts = keyed::attempts(&api.db, subject, MOST_ENDED).await?;
    let closed = keyed::closed(&api.db, subject, MOST_ENDED).await?;
    if open.is_empty() && attempts.is_empty() && closed.is_empty() {
        let problem = Problem::not_found(format!("no goal has found anything about {subject:?}"));
        return Err(problem.hint("`trued goal run NAME` has the keys that a goal returns"));
    }
    let entries = super::goals::entries(api).await?;
    let is_about_keys = |name: &str| {
        let entry = entries.iter().find(|entry| entry.name == name);
        let running = entry.and_then(|entry| entry.running.as_ref());
        running.is_some_and(|goal| goal.subject == SubjectKind::Key)
    };
    let pauses = pauses::all(&api.db).await?;
    let mut states = goals::states(&api.db).await?;
    states.retain(|one| is_about_keys(&one.goal) || open.iter().any(|finding| finding.goal == one.goal));
    Ok(Json(Why {
        subject: subject.replacen(':', " ", 1),
        id: subject.to_owned(),
        now: api.db.now().await?,
        repository: None,
        fileserver: None,
        goals: states.into_iter().map(|status| says(status, &open, false, &entries, &pauses)).collect(),
        flags: Vec::new(),
        attempts,
        closed,
    }))
}

/// What a goal says, of what is open about a subject; `more`: not all of that was read.
fn says(
    status: GoalStatus,
    open: &[BacklogRow],
    more: bool,
    entries: &[Entry],
    pauses: &[Pause],
) -> GoalSays {
    let findings: Vec<_> = open.iter().filter(|finding| finding.goal == status.goal).cloned().collect();
    let entry = entries.iter().find(|entry| entry.name == status.goal);
    let runs = entry.and_then(|entry| entry.running.as_deref());
    let kept = runs.map_or(u64::MAX, |goal| goal.max_rows);
    GoalSays {
        unsure: if findings.is_empty() { unsure(&status, kept, more) } else { None },
        findings,
        paused: steering::of(pauses, &status.goal, runs),
        goal: status.goal,
        state: status.state,
        evaluated_at: status.evaluated_at,
        unasked: false,
        due_at: None,
    }
}

/// Whether what a goal last said is from before the repository came. An unknown one says nothing anyway.
fn is_older(status: &GoalStatus, came: Option<Millis>) -> bool {
    status.state != GoalState::Unknown
        && status.finished_at.zip(came).is_some_and(|(finished, came)| finished < came)
}

/// What such a goal says: nothing yet, and when it is asked, where its schedule is known.
fn unasked(api: &Api, said: GoalSays, entries: &[Entry], now: Millis) -> GoalSays {
    let entry = entries.iter().find(|entry| entry.name == said.goal);
    let runs = entry.and_then(|entry| entry.running.as_deref());
    let (usual, repairs) = (api.sampler.usual.as_ref(), api.limited.repairs.now());
    let times = runs.and_then(|goal| Timetable::of(goal, usual, &repairs.yielding()));
    let due_at = times.and_then(|times| times.after(now).next());
    GoalSays { unasked: true, due_at, unsure: None, ..said }
}

/// Why a goal of which nothing is listed here may not hold here all the same: of what it returned not all is kept, or of
/// what is open here not all was read.
fn unsure(status: &GoalStatus, kept: u64, more: bool) -> Option<String> {
    if status.state != GoalState::Unmet {
        return None;
    }
    if status.at_least || u64::try_from(status.findings).is_ok_and(|found| found > kept) {
        return Some("it returns more than is kept (max-rows)".to_owned());
    }
    more.then(|| format!("more than {MOST_OPEN} findings are open here"))
}

impl Named {
    fn about(&self) -> About {
        match self {
            Self::Repository(one) => About::Repository(one.id),
            Self::Replica(one, server) => About::Replica(one.id, server.id),
            Self::Fileserver(server) => About::Fileserver(server.id),
        }
    }

    fn subject(&self) -> Subject {
        match self {
            Self::Repository(one) => Subject::Repository(one.id),
            Self::Replica(one, server) => Subject::Replica(one.id, server.id),
            Self::Fileserver(server) => Subject::Fileserver(server.id),
        }
    }

    fn repository(&self) -> Option<&Repository> {
        match self {
            Self::Repository(one) | Self::Replica(one, _) => Some(one),
            Self::Fileserver(_) => None,
        }
    }
}

impl std::fmt::Display for Named {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Repository(one) => write!(f, "repository {}", one.name),
            Self::Replica(one, server) => write!(f, "replica of {} on {}", one.name, server.name),
            Self::Fileserver(server) => write!(f, "fileserver {}", server.name),
        }
    }
}

async fn resolve(api: &Api, text: &str) -> Result<Named, Problem> {
    match Subject::parse(text) {
        Some(Subject::Repository(id)) => return repository(api, &id.to_string()).await,
        Some(Subject::Fileserver(id)) => return Ok(Named::Fileserver(fileservers::numbered(api, id).await?)),
        Some(Subject::Replica(id, server)) => {
            let one = repositories::find(api, &id.to_string()).await?;
            return Ok(Named::Replica(one, fileservers::numbered(api, server).await?));
        }
        Some(Subject::Key(_)) | None => {}
    }
    if let Some(one) = repositories::look_up(api, text).await? {
        return Ok(Named::Repository(one));
    }
    let all = database::fileservers::all(&api.db).await?;
    if let Some(one) = all.iter().find(|one| one.name == text) {
        return Ok(Named::Fileserver(one.clone()));
    }
    if let Some((name, server)) = text.rsplit_once('@') {
        let one = repositories::find(api, name).await?;
        return Ok(Named::Replica(one, fileservers::find(api, server).await?));
    }
    if let Some(hint) = did_you_mean(text, all.iter().map(|one| one.name.as_str())) {
        let message = format!("{text:?} is neither a repository nor a fileserver");
        return Err(Problem::not_found(message).hint(hint));
    }
    repository(api, text).await
}

async fn repository(api: &Api, name: &str) -> Result<Named, Problem> {
    Ok(Named::Repository(repositories::find(api, name).await?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_goal_of_which_not_all_is_kept_or_read_is_not_known_to_hold() {
        let unmet = GoalStatus { state: GoalState::Unmet, findings: 9, ..GoalStatus::new("a") };
        assert_eq!(unsure(&unmet, 9, false), None);
        assert!(unsure(&unmet, 8, false).unwrap().contains("max-rows"));
        assert!(unsure(&unmet, 9, true).unwrap().contains("more than 200"));
        let cut = GoalStatus { at_least: true, ..unmet.clone() };
        assert!(unsure(&cut, 9, false).is_some());
        let met = GoalStatus { state: GoalState::Met, findings: 0, ..unmet };
        assert_eq!(unsure(&met, 9, true), None, "it holds everywhere");
    }

    #[test]
    fn what_a_goal_said_before_a_repository_came_is_not_about_it() {
        let met = GoalStatus { state: GoalState::Met, finished_at: Some(20), ..GoalStatus::new("a") };
        assert!(is_older(&met, Some(21)) && !is_older(&met, Some(20)) && !is_older(&met, None));
        assert!(!is_older(&GoalStatus { state: GoalState::Unknown, ..met }, Some(21)), "it is unknown");
    }
}
