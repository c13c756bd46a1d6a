//! Endpoints for bulk actions on the backlog, attempts and repairs.

use super::backlog::BacklogQuery;
use super::limits;
use super::history::{HistoryQuery, truncate_page};
use super::error::{ApiResult, ApiError, did_you_mean, reason};
use super::types::{
    AttemptList, BacklogIds, CancelAttemptRequest, ChangeResponse, BulkActionRequest, FinishedAttemptList, FindingDetails, BulkActionResponse, RepairList,
    RepairDetails,
};
use super::state::ApiState;
use trued_db::findings::ActionContext;
use trued_db::{attempts, findings, report};
use trued_model::Millis;
use trued_model::id::{AttemptId, FindingId};
use crate::auth::Authenticated;
use trued_model::operator::Operator;
use trued_planner::Repair;
use axum::Json;
use axum::extract::{Path, Query, State};
use serde::Deserialize;
use utoipa::ToSchema;

/// Number of IDs per snapshot page.
const ID_PAGE_SIZE: i64 = 20_000;
/// Maximum number of findings changed by one request.
const MAX_BULK_FINDINGS: usize = 20_000;
/// Maximum length in bytes of the filter description.
const MAX_FILTER_BYTES: usize = 2_000;
/// Maximum number of attempts in a list.
const MAX_LISTED_ATTEMPTS: i64 = 10_000;
/// Maximum number of attempts in a finding's history.
const MAX_HISTORY_ATTEMPTS: i64 = 200;
/// Default delay before cancelled findings are attempted again.
const DEFAULT_CANCEL_DELAY: Millis = 3_600_000;
const MAX_CANCEL_DELAY: Millis = 30 * 86_400_000;
/// Delay after an operator cancels a single attempt. Leaves time to postpone the finding further.
const ATTEMPT_CANCEL_DELAY: Millis = 60_000;

/// `GET /api/v1/backlog/ids`: lists the IDs of matching findings, paginated with `after`.
///
/// # Errors
/// Fails if the state is invalid, if the goal or fileserver does not exist, or on a database error.
pub async fn ids(State(api): State<ApiState>, Query(query): Query<BacklogQuery>) -> ApiResult<BacklogIds> {
    let after = query.after()?.unwrap_or(0);
    let ids = report::backlog::ids(&api.db, &query.filter(&api).await?, after, ID_PAGE_SIZE).await?;
    let is_last_page = i64::try_from(ids.len()).is_ok_and(|count| count < ID_PAGE_SIZE);
    if ids.is_empty() && after == 0 {
        query.ensure_goal_exists(&api).await?;
    }
    let next = ids.last().copied().filter(|_| !is_last_page);
    Ok(Json(BacklogIds { ids, next }))
}

/// `GET /api/v1/backlog/{id}`: returns an open or closed finding with its history.
///
/// # Errors
/// Fails if the finding does not exist, or on a database error.
pub async fn show(State(api): State<ApiState>, Path(id): Path<i64>) -> ApiResult<FindingDetails> {
    let found = report::activity::finding(&api.db, id).await?;
    let found = found.ok_or_else(|| ApiError::not_found(format!("finding {id} not found")))?;
    let attempts = report::activity::attempts_of(&api.db, id, MAX_HISTORY_ATTEMPTS).await?;
    let now = api.db.now().await?;
    Ok(Json(FindingDetails { now, open: found.open, closed: found.closed, evidence: found.evidence, attempts }))
}

/// `POST /api/v1/backlog/retry`: retries the selected findings that are stuck or backing off.
///
/// # Errors
/// Fails if the reason is missing, if there are too many findings, or on a database error.
pub async fn retry(State(api): State<ApiState>, operator: Authenticated, Json(request): Json<BulkActionRequest>) -> ApiResult<BulkActionResponse> {
    let (ids, by) = validate_selection(&operator, &request)?;
    Ok(Json(BulkActionResponse { moved: findings::retry(&api.db, &ids, by).await? }))
}

/// `POST /api/v1/backlog/cancel`: cancels the attempts of the selected findings and delays new
/// ones.
///
/// # Errors
/// Same as [`retry`].
pub async fn cancel(State(api): State<ApiState>, operator: Authenticated, Json(request): Json<BulkActionRequest>) -> ApiResult<BulkActionResponse> {
    let (ids, by) = validate_selection(&operator, &request)?;
    let wait = request.wait_ms.unwrap_or(DEFAULT_CANCEL_DELAY);
    if !(0..=MAX_CANCEL_DELAY).contains(&wait) {
        return Err(ApiError::bad_request("for: the duration must be between 0 and 30d".to_owned()));
    }
    Ok(Json(BulkActionResponse { moved: attempts::cancel_and_postpone(&api.db, &ids, wait, by).await? }))
}

/// `POST /api/v1/backlog/bump`: overrides the priority of the selected findings.
///
/// # Errors
/// Same as [`retry`].
pub async fn bump(State(api): State<ApiState>, operator: Authenticated, Json(request): Json<BulkActionRequest>) -> ApiResult<BulkActionResponse> {
    let (ids, by) = validate_selection(&operator, &request)?;
    let priority = request.priority.unwrap_or(999);
    if !(0..=999).contains(&priority) {
        return Err(ApiError::bad_request(format!("priority: {priority} is not between 0 and 999")));
    }
    Ok(Json(BulkActionResponse { moved: findings::bump(&api.db, &ids, priority, by).await? }))
}

fn validate_selection<'a>(operator: &'a Operator, request: &'a BulkActionRequest) -> Result<(Vec<FindingId>, ActionContext<'a>), ApiError> {
    if request.ids.len() > MAX_BULK_FINDINGS {
        return Err(ApiError::bad_request(format!(
            "{} findings in one request; the maximum is {MAX_BULK_FINDINGS}",
            request.ids.len()
        )));
    }
    if request.filter.len() > MAX_FILTER_BYTES {
        return Err(ApiError::bad_request(format!("the filter exceeds {MAX_FILTER_BYTES} bytes")));
    }
    let by = ActionContext { who: &operator.name, reason: reason(&request.reason)?, filter: &request.filter };
    Ok((request.ids.iter().map(|id| FindingId(*id)).collect(), by))
}

/// Pagination parameters of the attempt list.
#[derive(Debug, Clone, Copy, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AttemptQuery {
    /// Return only attempts with an ID above this one.
    after: Option<i64>,
    /// Maximum number of attempts to return.
    limit: Option<i64>,
}

/// `GET /api/v1/attempts?after=&limit=`: lists queued and running attempts by ID.
///
/// # Errors
/// Fails on a database error.
pub async fn attempts(State(api): State<ApiState>, Query(query): Query<AttemptQuery>) -> ApiResult<AttemptList> {
    let limit = query.limit.unwrap_or(MAX_LISTED_ATTEMPTS).clamp(1, MAX_LISTED_ATTEMPTS);
    let attempts = report::activity::live(&api.db, query.after.unwrap_or(0), limit + 1).await?;
    let (attempts, more) = truncate_page(attempts, limit);
    Ok(Json(AttemptList { now: api.db.now().await?, attempts, more }))
}

/// `GET /api/v1/attempts/ended?before=&limit=`: lists finished attempts by descending ID.
///
/// # Errors
/// Fails on a database error.
pub async fn ended(State(api): State<ApiState>, Query(query): Query<HistoryQuery>) -> ApiResult<FinishedAttemptList> {
    let limit = query.limit();
    let (attempts, more) = truncate_page(report::activity::finished(&api.db, query.before(), limit + 1).await?, limit);
    let next = attempts.last().filter(|_| more).map(|row| row.id);
    Ok(Json(FinishedAttemptList { now: api.db.now().await?, attempts, next }))
}

/// `POST /api/v1/attempts/{id}/cancel`: cancels an attempt and delays its finding by one minute.
///
/// # Errors
/// Fails if the attempt does not exist, if the reason is missing, or on a database error.
pub async fn cancel_attempt(
    State(api): State<ApiState>,
    operator: Authenticated,
    Path(id): Path<i64>,
    Json(request): Json<CancelAttemptRequest>,
) -> ApiResult<ChangeResponse> {
    let by = ActionContext { who: &operator.name, reason: reason(&request.reason)?, filter: "" };
    if request.dry_run {
        return Ok(Json(ChangeResponse { message: format!("attempt {id} would be cancelled"), changed: false }));
    }
    if attempts::cancel_one(&api.db, AttemptId(id), ATTEMPT_CANCEL_DELAY, by).await? {
        let message = format!("attempt {id} is cancelled; its worker stops at the next lease renewal");
        return Ok(Json(ChangeResponse { message, changed: true }));
    }
    Err(ApiError::not_found(format!("attempt {id} is not queued or running")).hint("list attempts with trued attempts"))
}

/// `GET /api/v1/repairs`: lists all repairs with their effective limits.
///
/// # Errors
/// Fails on a database error.
pub async fn repairs(State(api): State<ApiState>) -> ApiResult<RepairList> {
    let in_flight = report::activity::in_flight(&api.db).await?;
    let limits = limits::rows(&api).await?;
    let row = |repair: &Repair| {
        let prefix = format!("{}.", repair.name);
        RepairDetails {
            name: repair.name.clone(),
            summary: repair.summary.clone(),
            subject: repair.subject.to_string(),
            step: repair.step.to_string(),
            exec: repair.exec.clone(),
            in_flight: in_flight.iter().find(|(name, _)| *name == repair.name).map_or(0, |(_, count)| *count),
            limits: limits.iter().filter(|limit| limit.name.starts_with(&prefix)).cloned().collect(),
            deadline_ms: repair.deadline.base_ms,
            per_gib_ms: repair.deadline.per_gib_ms,
            first_ms: repair.retry.first_ms,
            max_ms: repair.retry.max_ms,
            lock_after: repair.retry.lock_after,
            stuck_after: repair.retry.stuck_after,
        }
    };
    let definitions = api.limits.repairs.snapshot();
    Ok(Json(RepairList { repairs: definitions.by_name.values().map(|definition| row(definition)).collect() }))
}

/// `GET /api/v1/repairs/{name}`
///
/// # Errors
/// Fails if the repair does not exist, or on a database error.
pub async fn repair(State(api): State<ApiState>, Path(name): Path<String>) -> ApiResult<RepairDetails> {
    let Json(list) = repairs(State(api)).await?;
    let suggestion = did_you_mean(&name, list.repairs.iter().map(|row| row.name.as_str()));
    let found = list.repairs.into_iter().find(|row| row.name == name);
    found.map(Json).ok_or_else(|| {
        let problem = ApiError::not_found(format!("repair {name} not found"));
        problem.hint(suggestion.unwrap_or_else(|| "list repairs with trued repair list".to_owned()))
    })
}
