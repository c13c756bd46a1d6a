//! The backlog as a list.

use super::problem::{Answer, Problem};
use super::shapes::BacklogList;
use super::state::Api;
use super::{fileservers, goals, steering};
use crate::database::goals::states;
use crate::database::report::backlog::Urgency;
use crate::database::report::{self, BacklogFilter};
use crate::goal::Goal;
use crate::goal::library::Entry;
use crate::model::amount::{counted, listed};
use crate::model::goal::{GoalState, GoalStatus, Mode};
use axum::Json;
use axum::extract::{Query, State};
use serde::Deserialize;
use std::str::FromStr;
use utoipa::ToSchema;

/// Rows in one answer where nobody says how many.
const USUAL: i64 = 100;

/// Most rows in one answer.
const MOST: i64 = 10_000;

/// Names of goals in one sentence; the others are counted.
const NAMED: usize = 3;

/// What is asked for.
#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Asked {
    goal: Option<String>,
    fileserver: Option<String>,
    state: Option<String>,
    limit: Option<i64>,
    after: Option<String>,
}

impl Asked {
    /// What is meant. Findings are looked for by their fileserver's name, and people may say its number.
    ///
    /// # Errors
    /// When the state is not one, there is no such fileserver, or the engine fails.
    pub(super) async fn filter(&self, api: &Api) -> Result<BacklogFilter, Problem> {
        let state = self.state.as_deref().map(str::parse).transpose();
        let state = state
            .map_err(|error: crate::model::token::UnknownWord| Problem::bad_request(error.to_string()))?;
        let fileserver = match self.fileserver.as_deref() {
            Some(name) => Some(fileservers::find(api, name).await?.name),
            None => None,
        };
        Ok(BacklogFilter { goal: self.goal.clone(), fileserver, state })
    }

    /// Whether the goal that is asked for is there at all: nothing that is found of a slip is no good news.
    ///
    /// # Errors
    /// When there is no such goal, with the nearest name, or the engine fails.
    pub(super) async fn exists(&self, api: &Api) -> Result<(), Problem> {
        if let Some(goal) = &self.goal {
            steering::known(api, goal).await?;
        }
        Ok(())
    }

    /// Why there is nothing of the goal that is asked for, where that is no sign that all is well.
    ///
    /// # Errors
    /// As [`Asked::exists`].
    async fn why_none(&self, api: &Api) -> Result<Option<String>, Problem> {
        let Some(name) = &self.goal else { return Ok(None) };
        let status = steering::known(api, name).await?;
        let entries = goals::entries(api).await?;
        let entry = entries.iter().find(|entry| entry.name == *name);
        Ok(why_none(&status, entry.and_then(|entry| entry.running.as_deref())))
    }

    /// What it goes on after, if that is said: a number in a snapshot, a place in the list.
    pub(super) fn after<T: FromStr>(&self) -> Result<Option<T>, Problem> {
        let Some(text) = self.after.as_deref().filter(|text| !text.is_empty()) else { return Ok(None) };
        let odd = |_| Problem::bad_request(format!("after: {text:?} is not what `next` said"));
        text.parse().map(Some).map_err(odd)
    }
}

fn why_none(status: &GoalStatus, goal: Option<&Goal>) -> Option<String> {
    let name = &status.goal;
    let why = match goal {
        Some(goal) if goal.repair.is_none() => "has no repair",
        Some(goal) if goal.mode == Mode::Observe => "only observes",
        _ if status.state == GoalState::Unknown => {
            return Some(format!(
                "nobody knows whether goal {name} holds: `trued goal show {name}` says why"
            ));
        }
        _ => return None,
    };
    Some(format!("goal {name} {why}: `trued goal run {name}` lists what it returns"))
}

/// What is found and waits for no repair: an empty backlog alone looks as if all were well.
fn only_listed(states: &[GoalStatus], entries: &[Entry]) -> Option<String> {
    let lists = |status: &&GoalStatus| {
        let entry = entries.iter().find(|entry| entry.name == status.goal);
        let goal = entry.and_then(|entry| entry.running.as_deref());
        status.findings > 0 && goal.is_some_and(|goal| goal.repair.is_none() || goal.mode == Mode::Observe)
    };
    let found: Vec<_> = states.iter().filter(lists).collect();
    let run = match found.as_slice() {
        [] => return None,
        [one] => format!("`trued goal run {}`", one.goal),
        many => {
            let names: Vec<_> = many.iter().map(|one| one.goal.as_str()).collect();
            format!("`trued goal run NAME` of {}", listed(&names, NAMED))
        }
    };
    let all: i64 = found.iter().map(|one| one.findings).sum();
    let bound = if found.iter().any(|one| one.at_least) { "at least " } else { "" };
    let are = if all == 1 { "is" } else { "are" };
    Some(format!("nothing needs a repair; {bound}{} {are} only listed: {run}", counted(all, "finding")))
}

/// `GET /api/v1/backlog?goal=&fileserver=&state=&limit=&after=`
///
/// # Errors
/// When the state is not one, there is no such goal or fileserver, or the engine fails.
pub async fn list(State(api): State<Api>, Query(asked): Query<Asked>) -> Answer<BacklogList> {
    let filter = asked.filter(&api).await?;
    let limit = asked.limit.unwrap_or(USUAL).clamp(1, MOST);
    let mut findings = report::backlog::list(&api.db, &filter, asked.after()?, limit + 1).await?;
    let is_empty = findings.is_empty() && asked.after.is_none();
    let note = match (is_empty, filter == BacklogFilter::default()) {
        (false, _) => None,
        (true, false) => asked.why_none(&api).await?,
        (true, true) => only_listed(&states(&api.db).await?, &goals::entries(&api).await?),
    };
    let more = i64::try_from(findings.len()).is_ok_and(|count| count > limit);
    findings.truncate(usize::try_from(limit).unwrap_or(usize::MAX));
    let next = findings
        .last()
        .filter(|_| more)
        .map(|row| Urgency { priority: row.priority, id: row.id }.to_string());
    Ok(Json(BacklogList { findings, more, next, note }))
}
