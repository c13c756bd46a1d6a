//! The fileserver page: charts, open findings, evacuation progress, replicas and the intent form.

use super::attempts::SubjectNames;
use super::chart::{Chart, ChartParams, requests, usage};
use super::filters;
use super::layout::{PageLayout, PageResult, page, url_encode};
use super::outcome::{BackLink, ConfirmationForm, done, render_confirmation};
use crate::auth::UiUser;
use crate::error::ApiError;
use askama::Template;
use axum::Form;
use axum::extract::{Path, Query, State};
use serde::Deserialize;
use trued_admin::fleet::drains;
use trued_admin::fleet::fileservers::{self, ReplicaPage};
use trued_admin::monitoring::trends;
use trued_admin::reconciliation::why;
use trued_admin::{Admin, ErrorKind, lookup};
use trued_api_types::Period;
use trued_api_types::{
    ChangeRequest, DrainDetails, FileserverDetails, SetIntentRequest, SubjectGoalResult,
    SubjectQuery, SubjectReport,
};
use trued_db::report::rows::BacklogRow;
use trued_model::fleet::{Health, Intent};
use trued_model::goal::GoalState;
use trued_model::id::RepositoryId;
use trued_model::keyword::UnknownKeyword;
use trued_model::units::percent;

/// Maximum number of open findings shown. The backlog page lists all of them.
const MAX_FINDINGS_SHOWN: usize = 20;
/// Replicas per page.
const PAGE_SIZE: i64 = 50;
/// The choice of the intent form that gives up an offline fileserver.
const LOST: &str = "lost";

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
    period: Period,
    charts: Vec<Chart>,
    /// Whether the charts of traffic cover less than `period`.
    is_shortened: bool,
    open: Vec<BacklogRow>,
    more: bool,
    unknown: String,
    names: SubjectNames,
    drain: Option<DrainDetails>,
    /// Whether it is offline, and not marked lost yet.
    can_be_lost: bool,
    percent: i64,
    stored: ReplicaPage,
    fileserver: FileserverDetails,
    report: SubjectReport,
}

/// `GET /fileservers/{name}?after=&period=`
pub async fn show(
    State(admin): State<Admin>,
    user: UiUser,
    Path(name): Path<String>,
    Query(params): Query<ReplicaListParams>,
    Query(charts): Query<ChartParams>,
) -> PageResult {
    let server = lookup::find_fileserver(&admin, &name).await?;
    let stored =
        fileservers::replica_page(&admin, &server, RepositoryId(params.after), PAGE_SIZE).await?;
    let period = charts.period();
    let history = trends::of_fileserver(&admin, server.id, period).await?;
    let traffic = &history.traffic;

    let subject = format!("fileserver:{}", server.id);
    let mut report = why::show(&admin, SubjectQuery { subject }).await?;
    let fileserver = report
        .fileserver
        .take()
        .ok_or_else(|| ApiError::not_found("the fileserver was removed during the request"))?;
    let drain = report.evacuation.take();

    let mut open = open_findings(&report);
    let more = open.len() > MAX_FINDINGS_SHOWN;
    open.truncate(MAX_FINDINGS_SHOWN);
    page(&FileserverPage {
        layout: PageLayout::new("/fileservers", &user),
        period,
        charts: vec![
            usage::requests(&traffic.points, traffic.period, "Requests"),
            requests::fileserver_errors(&traffic.points),
            requests::fileserver_latency(&traffic.points),
            usage::cpu(&traffic.points, traffic.period),
            usage::load(&history.machine),
            usage::disk(&history.machine),
        ],
        is_shortened: traffic.period != period,
        open,
        more,
        unknown: unknown_goals(&report),
        names: SubjectNames::load(&admin, &report.attempts).await?,
        can_be_lost: server.health == Health::Offline
            && server.intent != Intent::Retire
            && drain.as_ref().is_none_or(|drain| !drain.lost),
        percent: drain.as_ref().map_or(0, percent_evacuated),
        drain,
        stored,
        fileserver,
        report,
    })
}

fn percent_evacuated(drain: &DrainDetails) -> i64 {
    if drain.left == 0 { 100 } else { percent(drain.replicas - drain.left, drain.replicas) }
}

/// Returns a subject's open findings, most urgent first.
pub fn open_findings(report: &SubjectReport) -> Vec<BacklogRow> {
    let mut open: Vec<BacklogRow> =
        report.goals.iter().flat_map(|result| result.findings.iter().cloned()).collect();
    open.sort_by_key(|row| (std::cmp::Reverse(row.priority), row.id));
    open
}

/// Lists the goals whose result for a subject is unknown.
pub fn unknown_goals(report: &SubjectReport) -> String {
    let is_unknown = |result: &&SubjectGoalResult| {
        result.state == GoalState::Unknown || result.unknown_reason.is_some()
    };
    let unknown = report.goals.iter().filter(is_unknown);
    unknown.map(|result| result.goal.as_str()).collect::<Vec<_>>().join(", ")
}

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
pub async fn set_intent(
    State(admin): State<Admin>,
    user: UiUser,
    Path(name): Path<String>,
    Form(form): Form<IntentForm>,
) -> PageResult {
    let page_url = format!("/fileservers/{}", url_encode(&name));
    let back = BackLink::new(page_url.clone(), &name);
    let confirmed = form.confirm.as_deref().map(str::trim) == Some(name.as_str());
    let operator = user.operator.clone();
    let reason = Some(form.reason.clone());

    let changed = if form.intent == LOST {
        let request = ChangeRequest { reason, dry_run: !confirmed };
        drains::lost(&admin, operator, name.clone(), request).await?
    } else {
        let intent: Intent = form
            .intent
            .parse()
            .map_err(|error: UnknownKeyword| ApiError::bad_request(error.to_string()))?;
        let server = lookup::find_fileserver(&admin, &name).await?;
        let request = SetIntentRequest { intent, reason, dry_run: !confirmed };
        let changed = match fileservers::set_intent(&admin, operator, name.clone(), request).await {
            Err(error) if intent == Intent::Retire && error.kind == ErrorKind::Unsafe => {
                return Err(error.hint(way_to_retire(server.health)).into());
            }
            changed => changed?,
        };
        if server.intent == intent {
            return done(&user, changed, back);
        }
        changed
    };
    if confirmed {
        return done(&user, changed, back);
    }

    let next = ConfirmationForm {
        action: format!("{page_url}/intent"),
        verb: "Apply",
        confirm: name.clone(),
        mistyped: form.confirm,
        fields: vec![("intent", form.intent), ("reason", form.reason)],
    };
    render_confirmation(&user, changed.message, next, back)
}

fn way_to_retire(health: Health) -> &'static str {
    if health == Health::Offline {
        "If it will never return, go back and choose Lost. Retire it once it has no replicas."
    } else {
        "Go back and choose Evacuate. Retire it once it has no replicas."
    }
}
