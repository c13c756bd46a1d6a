//! The fileserver page: disk usage, open findings, evacuation progress and the intent form.

use super::super::auth::UiUser;
use super::super::error::ApiError;
use super::super::types::{DrainDetails, FileserverDetails, SubjectGoalResult, SetIntentRequest, SubjectReport};
use super::super::state::ApiState;
use super::super::{drains, fileservers, why};
use super::subject_names::SubjectNames;
use super::filters;
use super::layout::{PageLayout, PageResult, asked, url_encode, page};
use super::outcome::{ConfirmationForm, render_confirmation, done};
use trued_db::report::BacklogRow;
use trued_model::humanize::percent;
use trued_model::fleet::Intent;
use askama::Template;
use axum::extract::{Path, State};
use axum::{Form, Json};
use serde::Deserialize;

/// Maximum number of open findings shown. The backlog page lists all of them.
const MAX_FINDINGS_SHOWN: usize = 20;

#[derive(Template)]
#[template(path = "fileserver.html")]
struct FileserverPage {
    frame: PageLayout,
    open: Vec<BacklogRow>,
    more: bool,
    unknown: String,
    names: SubjectNames,
    drain: Option<DrainDetails>,
    percent: i64,
    fileserver: FileserverDetails,
    why: SubjectReport,
}

/// `GET /fileservers/{name}`
///
/// # Errors
/// Fails if the fileserver does not exist, or on a database error.
pub async fn show(State(api): State<ApiState>, user: UiUser, Path(name): Path<String>) -> PageResult {
    let about = format!("fileserver:{}", fileservers::find(&api, &name).await?.id);
    let mut why = why::show(State(api.clone()), asked(serde_json::json!({ "subject": about }))?).await?.0;
    let one = why.fileserver.take().ok_or_else(|| ApiError::not_found("the fileserver was removed during the request"))?;
    let drain = if one.row.intent == Intent::Serve {
        None
    } else {
        let query = asked(serde_json::json!({ "fileservers": one.row.name }))?;
        drains::list(State(api.clone()), query).await?.0.drains.pop()
    };
    let moved = drain.as_ref().map_or(0, |drain| drain.replicas - drain.left);
    let (mut open, unknown) = says(&why);
    let more = open.len() > MAX_FINDINGS_SHOWN;
    open.truncate(MAX_FINDINGS_SHOWN);
    page(&FileserverPage {
        frame: PageLayout::new("/fileservers", &user),
        open,
        more,
        unknown,
        names: SubjectNames::load(&api, &why.attempts).await?,
        percent: drain
            .as_ref()
            .map_or(0, |drain| if drain.left == 0 { 100 } else { percent(moved, drain.replicas) }),
        drain,
        fileserver: one,
        why,
    })
}

/// Returns a subject's open findings and the names of the goals whose result is unknown.
pub fn says(why: &SubjectReport) -> (Vec<BacklogRow>, String) {
    let mut open: Vec<BacklogRow> = why.goals.iter().flat_map(|goal_results| goal_results.findings.iter().cloned()).collect();
    open.sort_by_key(|row| (std::cmp::Reverse(row.priority), row.id));
    let is_unknown =
        |goal_results: &&SubjectGoalResult| goal_results.state == trued_model::goal::GoalState::Unknown || goal_results.unknown_reason.is_some();
    let unknown = why.goals.iter().filter(is_unknown);
    (open, unknown.map(|goal_results| goal_results.goal.as_str()).collect::<Vec<_>>().join(", "))
}

/// Fields of the intent form.
#[derive(Debug, Deserialize)]
pub struct IntentForm {
    intent: String,
    reason: String,
    /// The fileserver name, typed as confirmation.
    #[serde(default)]
    confirm: Option<String>,
}

/// `POST /fileservers/{name}/intent`: shows a preview with the feasibility check before applying
/// the change.
///
/// # Errors
/// Returns the errors of the API handler.
pub async fn set_intent(
    State(api): State<ApiState>,
    user: UiUser,
    Path(name): Path<String>,
    Form(form): Form<IntentForm>,
) -> PageResult {
    let intent: Intent = form
        .intent
        .parse()
        .map_err(|error: trued_model::token::UnknownWord| ApiError::bad_request(error.to_string()))?;
    let action = format!("/fileservers/{}", url_encode(&name));
    let back = (action.clone(), name.as_str());
    let confirmed = form.confirm.as_deref().map(str::trim) == Some(name.as_str());
    let request = SetIntentRequest { intent, reason: Some(form.reason.clone()), dry_run: !confirmed };
    let (who, path) = (user.operator.clone(), Path(name.clone()));
    let changed = fileservers::set_intent(State(api), who, path, Json(request)).await?.0;
    // The intent is already set, so no confirmation is needed.
    if confirmed || changed.message.ends_with("already") {
        return done(&user, changed, back);
    }
    let fields = vec![("intent", form.intent), ("reason", form.reason)];
    let next = ConfirmationForm { action: format!("{action}/intent"), verb: "Apply", confirm: name.clone(), fields };
    render_confirmation(&user, changed.message, next, back)
}
