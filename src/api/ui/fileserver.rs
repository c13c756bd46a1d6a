//! The fileserver page: disk usage, open findings, evacuation progress, replicas and the intent
//! form.

use super::super::auth::UiUser;
use super::super::error::ApiError;
use super::attempts::SubjectNames;
use super::filters;
use super::layout::{PageLayout, PageResult, page, parse_query, url_encode};
use super::outcome::{ConfirmationForm, done, render_confirmation};
use askama::Template;
use axum::Form;
use axum::extract::{Path, Query, State};
use serde::Deserialize;
use trued_admin::fileservers::ReplicaPage;
use trued_admin::{Admin, fileservers, why};
use trued_api_types::{
    BacklogRow, DrainDetails, FileserverDetails, SetIntentRequest, SubjectGoalResult, SubjectReport,
};
use trued_model::fleet::Intent;
use trued_model::humanize::percent;
use trued_model::id::RepositoryId;

/// Maximum number of open findings shown. The backlog page lists all of them.
const MAX_FINDINGS_SHOWN: usize = 20;
/// Replicas per page.
const PAGE_SIZE: i64 = 50;

/// Pagination of the replica list.
#[derive(Debug, Deserialize)]
pub struct ReplicaListParams {
    /// The last repository ID of the previous page.
    #[serde(default)]
    after: i64,
}

#[derive(Template)]
#[template(path = "fileserver.html")]
struct FileserverPage {
    layout: PageLayout,
    open: Vec<BacklogRow>,
    more: bool,
    unknown: String,
    names: SubjectNames,
    drain: Option<DrainDetails>,
    percent: i64,
    stored: ReplicaPage,
    fileserver: FileserverDetails,
    report: SubjectReport,
}

/// `GET /fileservers/{name}?after=`
///
/// # Errors
/// Fails if the fileserver does not exist, or on a database error.
pub async fn show(
    State(admin): State<Admin>,
    user: UiUser,
    Path(name): Path<String>,
    Query(params): Query<ReplicaListParams>,
) -> PageResult {
    let server = fileservers::find(&admin, &name).await?;
    let stored =
        fileservers::replica_page(&admin, &server, RepositoryId(params.after), PAGE_SIZE).await?;
    let subject = format!("fileserver:{}", server.id);
    let mut report =
        why::show(&admin, parse_query(serde_json::json!({ "subject": subject }))?).await?;
    let fileserver = report
        .fileserver
        .take()
        .ok_or_else(|| ApiError::not_found("the fileserver was removed during the request"))?;
    let drain = report.evacuation.take();
    let moved = drain.as_ref().map_or(0, |drain| drain.replicas - drain.left);
    let (mut open, unknown) = summarize_goals(&report);
    let more = open.len() > MAX_FINDINGS_SHOWN;
    open.truncate(MAX_FINDINGS_SHOWN);
    page(&FileserverPage {
        layout: PageLayout::new("/fileservers", &user),
        open,
        more,
        unknown,
        names: SubjectNames::load(&admin, &report.attempts).await?,
        percent: drain
            .as_ref()
            .map_or(0, |drain| if drain.left == 0 { 100 } else { percent(moved, drain.replicas) }),
        drain,
        stored,
        fileserver,
        report,
    })
}

/// Returns a subject's open findings and the names of the goals whose result is unknown.
pub fn summarize_goals(report: &SubjectReport) -> (Vec<BacklogRow>, String) {
    let mut open: Vec<BacklogRow> =
        report.goals.iter().flat_map(|result| result.findings.iter().cloned()).collect();
    open.sort_by_key(|row| (std::cmp::Reverse(row.priority), row.id));
    let is_unknown = |result: &&SubjectGoalResult| {
        result.state == trued_model::goal::GoalState::Unknown || result.unknown_reason.is_some()
    };
    let unknown = report.goals.iter().filter(is_unknown);
    (open, unknown.map(|result| result.goal.as_str()).collect::<Vec<_>>().join(", "))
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
/// Returns the errors of the admin operation.
pub async fn set_intent(
    State(admin): State<Admin>,
    user: UiUser,
    Path(name): Path<String>,
    Form(form): Form<IntentForm>,
) -> PageResult {
    let intent: Intent =
        form.intent.parse().map_err(|error: trued_model::keyword::UnknownKeyword| {
            ApiError::bad_request(error.to_string())
        })?;
    let action = format!("/fileservers/{}", url_encode(&name));
    let back = (action.clone(), name.as_str());
    let confirmed = form.confirm.as_deref().map(str::trim) == Some(name.as_str());
    let is_unchanged = fileservers::find(&admin, &name).await?.intent == intent;
    let request =
        SetIntentRequest { intent, reason: Some(form.reason.clone()), dry_run: !confirmed };
    let changed =
        fileservers::set_intent(&admin, user.operator.clone(), name.clone(), request).await?;
    if confirmed || is_unchanged {
        return done(&user, changed, back);
    }
    let fields = vec![("intent", form.intent), ("reason", form.reason)];
    let next = ConfirmationForm {
        action: format!("{action}/intent"),
        verb: "Apply",
        confirm: name.clone(),
        fields,
    };
    render_confirmation(&user, changed.message, next, back)
}
