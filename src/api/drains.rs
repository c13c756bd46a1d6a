//! Endpoints that evacuate fileservers after a feasibility check, report progress and blockers, and
//! handle lost fileservers and replaced disks.

use super::fileservers::{find, with_audit, record_audit};
use super::forecasts;
use super::error::{ApiResult, MAX_REASON_BYTES, ApiError};
use super::types::{DrainBlocker, ChangeResponse, ChangeRequest, DrainList, DrainDetails, EvacuateRequest};
use super::state::ApiState;
use trued_db::audit::AuditEvent;
use trued_db::drains::{self, Drain, EvacuationTotals};
use trued_db::{Database, fileservers, flows};
use trued_model::Millis;
use trued_model::humanize::{format_count, truncate};
use trued_model::finding::Deferral;
use trued_model::fleet::{Fileserver, Health, Intent};
use trued_model::forecast::{Forecast, BacklogSample, forecast};
use trued_model::id::FileserverId;
use crate::auth::Authenticated;
use trued_model::operator::Operator;
use trued_planner::feasibility::{self, FeasibleEvacuation, InfeasibleEvacuation, EvacuationDemand};
use trued_planner::units::format_size;
use trued_planner::view::FleetView;
use axum::Json;
use axum::extract::{Path, Query, State};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use utoipa::ToSchema;

pub mod history;

/// Maximum number of findings examined for blockers. At most [`MAX_BLOCKERS`] are reported.
const MAX_FINDINGS_SCANNED: i64 = 500;
const MAX_BLOCKERS: usize = 50;

/// `POST /api/v1/drains`
///
/// # Errors
/// Fails if a fileserver does not exist, if the evacuation is infeasible (`unsafe`, with the
/// totals), or on a database error.
pub async fn begin(State(api): State<ApiState>, operator: Authenticated, Json(request): Json<EvacuateRequest>) -> ApiResult<ChangeResponse> {
    Ok(Json(evacuate(&api, &operator, &request).await?))
}

/// Starts evacuating the fileservers, all or none.
///
/// # Errors
/// Same as [`begin`].
pub async fn evacuate(api: &ApiState, operator: &Operator, request: &EvacuateRequest) -> Result<ChangeResponse, ApiError> {
    let mut targets = Vec::new();
    for name in &request.fileservers {
        let fileserver = find(api, name).await?;
        if fileserver.intent == Intent::Retire {
            return Err(ApiError::refused(format!("fileserver {} is retired", fileserver.name)));
        }
        // A fileserver that is already evacuating was checked when its evacuation started.
        if fileserver.intent != Intent::Evacuate {
            targets.push(fileserver);
        }
    }
    if targets.is_empty() {
        let message = format!("{} is being evacuated already", request.fileservers.join(", "));
        return Ok(ChangeResponse { message, changed: false });
    }
    let names: Vec<&str> = targets.iter().map(|fileserver| fileserver.name.as_str()).collect();
    let ids: Vec<FileserverId> = targets.iter().map(|fileserver| fileserver.id).collect();
    let names = names.join(", ");
    let view = view(api).await?;
    let (db, write) = (audited_db(api, operator, &targets, request.reason.as_deref()), !request.dry_run);
    let decided =
        drains::evacuate(&db, &ids, false, write, |leaving, totals| check_feasibility(&view, leaving, totals)).await?;
    let feasible = decided.map_err(|why| {
        ApiError::unsafe_now(format!("{names} cannot be evacuated: {why}"))
            .hint("add fileservers or disks, or return others to service; nothing was changed")
    })?;
    // Omit the placeable total: it assumes one replica per rack and would suggest that the disks
    // are full.
    let totals = format!("{} to move, enough free space is available", format_size(feasible.needed));
    if request.dry_run {
        let mut message = format!("{names} would be evacuated: {totals}");
        for fileserver in &targets {
            for DrainBlocker { subject, reason: why } in find_blockers(api, fileserver.id, &fileserver.name, fileserver.health).await? {
                let _ = write!(message, "\n{}  blocked by {subject}: {why}", fileserver.name);
            }
        }
        return Ok(ChangeResponse { message, changed: false });
    }
    (api.hooks.evaluate)(&["replicas-suffice".to_owned()]);
    Ok(ChangeResponse { message: format!("{names} is being evacuated: {totals}"), changed: true })
}

/// Returns a database handle that writes one audit entry per fileserver when the drain starts.
fn audited_db(api: &ApiState, operator: &Operator, targets: &[Fileserver], reason: Option<&str>) -> Database {
    let reason = reason.map(|reason| truncate(reason, MAX_REASON_BYTES));
    targets.iter().fold(api.db.clone(), |db, fileserver| {
        let detail = serde_json::json!({ "was": fileserver.intent, "is": Intent::Evacuate });
        let (what, subject) = ("fileserver.evacuate", fileserver.name.as_str());
        db.with_audit(&AuditEvent { actor: &operator.name, action: what, subject, reason: reason.as_deref(), detail })
    })
}

fn check_feasibility(view: &FleetView, leaving: &[FileserverId], totals: &EvacuationTotals) -> Result<FeasibleEvacuation, InfeasibleEvacuation> {
    let need = EvacuationDemand {
        repositories: totals.repositories,
        replication_factor: u32::try_from(totals.max_replication_factor).unwrap_or(u32::MAX),
        bytes: totals.bytes,
        unique_bytes: totals.unique_bytes,
        largest: totals.largest_bytes,
        bytes_by_fileserver: totals.bytes_by_fileserver.iter().copied().collect(),
    };
    let leaving: BTreeSet<FileserverId> = leaving.iter().copied().collect();
    feasibility::check_evacuation(view, &leaving, &need)
}

async fn view(api: &ApiState) -> Result<FleetView, ApiError> {
    let all = fileservers::all(&api.db).await?;
    let mut view = FleetView {
        fileservers: all.into_iter().map(|fileserver| (fileserver.id, fileserver)).collect(),
        fill_limit: api.max_utilization,
        ..FleetView::default()
    };
    for flow in flows::all(&api.db).await? {
        *view.arriving.slot(flow.fileserver_id) = flow.arriving + flow.landed;
        *view.leaving.slot(flow.fileserver_id) = flow.leaving;
    }
    Ok(view)
}

/// Query parameters of the drain list.
#[derive(Debug, serde::Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DrainQuery {
    /// Comma-separated fileserver names. Defaults to all fileservers being evacuated.
    #[serde(default)]
    fileservers: String,
}

/// `GET /api/v1/drains`
///
/// # Errors
/// Fails if a fileserver does not exist, or on a database error.
pub async fn list(State(api): State<ApiState>, Query(query): Query<DrainQuery>) -> ApiResult<DrainList> {
    let mut ids = Vec::new();
    for name in query.fileservers.split_terminator(',') {
        ids.push(find(&api, name).await?.id);
    }
    let (mut rows, now) = (Vec::new(), api.db.now().await?);
    for drain in drains::all(&api.db).await? {
        if ids.is_empty() || ids.contains(&drain.id) {
            rows.push(row(&api, drain, now).await?);
        }
    }
    Ok(Json(DrainList { drains: rows }))
}

async fn row(api: &ApiState, drain: Drain, now: Millis) -> Result<DrainDetails, ApiError> {
    let (left, bytes) = api.sampler.usage(&api.db, drain.id).await?;
    let (_, estimate) = progress(&drain, &api.sampler.drain_history.samples(&drain, now), now);
    let [seconds_left, least_seconds_left, most_seconds_left] = forecast_seconds(estimate.filter(|_| left > 0));
    let mut blockers = Vec::new();
    if drain.lost_at.is_none() {
        let online = drain.health == Health::Online.as_str();
        blockers.extend(unreachable_blocker(&drain.name, online));
        if left > 0 {
            blockers.extend(retention_blocker(api, drain.id, &drain.name).await?);
        }
    }
    let (repair_blockers, bottleneck) = if left > 0 { repair_blockers(api, drain.id).await? } else { (Vec::new(), None) };
    blockers.extend(repair_blockers);
    Ok(DrainDetails {
        bottleneck,
        done: drain.is_done(left),
        name: drain.name,
        since: drain.since,
        replicas: drain.replicas.max(left),
        left,
        seconds_left,
        min_seconds_left: least_seconds_left,
        max_seconds_left: most_seconds_left,
        bytes,
        processes: drain.processes,
        lost: drain.lost_at.is_some(),
        moved_at: drain.moved_at,
        blockers,
    })
}

/// Returns the blockers that an evacuation started now would have.
async fn find_blockers(
    api: &ApiState,
    id: FileserverId,
    name: &str,
    health: Health,
) -> Result<Vec<DrainBlocker>, ApiError> {
    let mut all: Vec<DrainBlocker> = unreachable_blocker(name, health == Health::Online).into_iter().collect();
    all.extend(retention_blocker(api, id, name).await?);
    all.extend(repair_blockers(api, id).await?.0);
    Ok(all)
}

fn unreachable_blocker(name: &str, online: bool) -> Option<DrainBlocker> {
    let why = "unreachable: its replicas cannot be removed and its running processes are unknown";
    (!online).then(|| DrainBlocker { subject: name.to_owned(), reason: why.to_owned() })
}

/// Returns the repairs that are blocked or failing, and the limit that defers most of the others.
async fn repair_blockers(api: &ApiState, id: FileserverId) -> Result<(Vec<DrainBlocker>, Option<String>), ApiError> {
    let found = api.sampler.blocking(&api.db, id, MAX_FINDINGS_SCANNED).await?;
    let bottleneck = forecasts::bottleneck_limit(found.iter().filter_map(|fileserver| fileserver.deferral.as_ref()));
    Ok((found.into_iter().filter_map(blocker).take(MAX_BLOCKERS).collect(), bottleneck))
}

/// Reports replicas of removed repositories that are retained for undelete. They do not block a
/// lost fileserver.
async fn retention_blocker(api: &ApiState, id: FileserverId, name: &str) -> Result<Option<DrainBlocker>, ApiError> {
    let copies = drains::count_removed(&api.db, id).await?;
    let why = || {
        let copies = format_count(copies, "copy");
        format!("{copies} of removed repositories, kept until the removals-finish retention period ends")
    };
    Ok((copies > 0).then(|| DrainBlocker { subject: name.to_owned(), reason: why() }))
}

/// Returns a blocker if the finding needs an operator. Limits and cooldowns clear by themselves;
/// repeated failures do not.
fn blocker(found: drains::DrainBlocker) -> Option<DrainBlocker> {
    let is_transient = |why: &Deferral| {
        matches!(
            why,
            Deferral::RepositoryBusy
                | Deferral::RepairAtLimit { .. }
                | Deferral::FileserverAtLimit { .. }
                | Deferral::RackAtLimit { .. }
                | Deferral::FleetAtLimit { .. }
                | Deferral::CoolingDown { .. }
                | Deferral::AwaitingConfirmation { .. }
        )
    };
    let fails = found.failure.map(|last_error| {
        let colon = if last_error.is_empty() { "" } else { ": " };
        format!("attempts are failing{colon}{last_error}")
    });
    let why = match found.deferral {
        Some(why) if is_transient(&why) && found.state != "stuck" => fails?,
        Some(why) => why.to_string(),
        None => fails.unwrap_or_else(|| format!("{} ({})", found.state, found.goal)),
    };
    Some(DrainBlocker { subject: format!("repository {}", found.repository), reason: why })
}

/// `POST /api/v1/fileservers/{name}/lost`
///
/// # Errors
/// Fails if the fileserver does not exist or is online, or on a database error.
pub async fn lost(
    State(api): State<ApiState>,
    operator: Authenticated,
    Path(name): Path<String>,
    Json(request): Json<ChangeRequest>,
) -> ApiResult<ChangeResponse> {
    let fileserver = find(&api, &name).await?;
    if fileserver.health == Health::Online {
        return Err(ApiError::unsafe_now(format!("cannot mark fileserver {} as lost: it is online", fileserver.name))
            .hint("use `trued fileserver evacuate` for an online fileserver"));
    }
    if request.dry_run {
        let (replica_count, _) = drains::replica_usage(&api.db, fileserver.id).await?;
        let message = format!(
            "{} would be marked lost; its {replica_count} replicas would be forgotten once re-replicated",
            fileserver.name
        );
        return Ok(Json(ChangeResponse { message, changed: false }));
    }
    let detail = serde_json::json!({ "was": fileserver.intent });
    let db = with_audit(&api, &operator, "fileserver.lost", &fileserver.name, request.reason.as_deref(), detail);
    // Skip the feasibility check: the fileserver is gone whether or not the others have space.
    let done: Result<(), InfeasibleEvacuation> = drains::evacuate(&db, &[fileserver.id], true, true, |_, _| Ok(())).await?;
    done.map_err(|why| ApiError::failed(why.to_string()))?;
    (api.hooks.evaluate)(&["replicas-suffice".to_owned()]);
    let message = format!("fileserver {} marked lost: its replicas will be forgotten once re-replicated", fileserver.name);
    Ok(Json(ChangeResponse { message, changed: true }))
}

/// `POST /api/v1/fileservers/{name}/accept-empty`
///
/// # Errors
/// Fails if the fileserver does not exist, if its storage root has not changed, or on a database
/// error.
pub async fn accept_empty(
    State(api): State<ApiState>,
    operator: Authenticated,
    Path(name): Path<String>,
    Json(request): Json<ChangeRequest>,
) -> ApiResult<ChangeResponse> {
    let fileserver = find(&api, &name).await?;
    if fileserver.empty_since.is_none() {
        return Err(ApiError::refused(format!(
            "fileserver {}: its storage root has not changed",
            fileserver.name
        )));
    }
    let (replica_count, bytes) = drains::replica_usage(&api.db, fileserver.id).await?;
    if request.dry_run {
        let message = format!("{replica_count} replicas on {} would be rebuilt ({})", fileserver.name, format_size(bytes));
        return Ok(Json(ChangeResponse { message, changed: false }));
    }
    // Write the audit entry first: the change spans many transactions and may be interrupted
    // partway.
    let detail = serde_json::json!({ "replicas": replica_count });
    record_audit(&api, &operator, "fileserver.accept-empty", &fileserver.name, request.reason.as_deref(), detail).await?;
    let marked = drains::accept_empty(&api.db, fileserver.id).await?;
    (api.hooks.evaluate)(&["replicas-match".to_owned()]);
    let message =
        format!("fileserver {}: new storage root accepted, rebuilding {marked} replicas", fileserver.name);
    Ok(Json(ChangeResponse { message, changed: true }))
}

/// Checks that a fileserver stores no replicas and can be retired.
///
/// # Errors
/// Fails if it still stores a replica (`unsafe`), or on a database error.
pub async fn ensure_retirable(api: &ApiState, fileserver: &Fileserver) -> Result<(), ApiError> {
    let (replica_count, _) = drains::replica_usage(&api.db, fileserver.id).await?;
    if replica_count == 0 {
        return Ok(());
    }
    Err(ApiError::unsafe_now(format!("fileserver {} still stores {replica_count} replicas", fileserver.name))
        .hint(format!("trued fileserver evacuate {} --watch, then retire it", fileserver.name)))
}

/// Returns a drain's progress in percent and a forecast of its end. There is no forecast if no
/// replica has moved yet or all have.
#[must_use]
pub fn progress(drain: &Drain, samples: &[BacklogSample], now: Millis) -> (i64, Option<Forecast>) {
    let total = drain.replicas.max(drain.left).max(1);
    ((total - drain.left) * 100 / total, forecast(samples, now, 0))
}

/// Converts a forecast to seconds: likely, minimum and maximum.
#[must_use]
pub fn forecast_seconds(estimate: Option<Forecast>) -> [Option<i64>; 3] {
    let all = [estimate.map(|estimate| estimate.likely), estimate.map(|estimate| estimate.earliest), estimate.and_then(|estimate| estimate.most)];
    all.map(|time| time.map(|time| time / 1_000))
}

#[cfg(test)]
mod tests {
    use super::history::DrainHistory;
    use super::*;

    pub(super) fn drain() -> Drain {
        Drain {
            id: FileserverId(1),
            name: "fs-1".into(),
            health: "online".into(),
            since: 1_000,
            replicas: 200,
            left: 0,
            moved_at: 5_000,
            lost_at: None,
            processes: 0,
            seen_at: Some(6_000),
            working: false,
        }
    }

    // Case 8: a drain is not complete while something runs there.
    #[test]
    fn drain_is_done_only_after_idle_status() {
        assert!(drain().is_done(0));
        assert!(!Drain { processes: 1, ..drain() }.is_done(0));
        assert!(
            !Drain { seen_at: Some(4_000), ..drain() }.is_done(0),
            "the status predates the last replica's removal"
        );
        assert!(!Drain { health: "offline".into(), ..drain() }.is_done(0), "running processes are unknown");
        assert!(!drain().is_done(1) && !Drain { left: 1, ..drain() }.is_done(0));
        let lost = Drain { health: "offline".into(), lost_at: Some(1), ..drain() };
        assert!(lost.is_done(0));
    }

    #[test]
    fn progress_reports_percent_and_time_left() {
        let progress = |drain: &Drain| progress(drain, &DrainHistory::default().samples(drain, 61_000), 61_000);
        let (percent, estimate) = progress(&Drain { left: 100, ..drain() });
        let estimate = estimate.unwrap();
        assert_eq!((percent, estimate.likely), (50, 60_000));
        assert!(estimate.earliest < 45_000 && estimate.most.is_some_and(|most| most > 90_000), "a single sample gives a wide range");
        assert_eq!(progress(&Drain { left: 200, ..drain() }), (0, None));
        assert_eq!(progress(&drain()), (100, None));
        let [likely, least, most] = forecast_seconds(Some(estimate));
        assert!(likely == Some(60) && least < likely && most > likely, "{least:?} to {most:?}");
    }

    #[test]
    fn transient_deferral_is_not_a_blocker() {
        let found = |state: &str, deferral| drains::DrainBlocker {
            repository: "big".into(),
            goal: "replicas-suffice".into(),
            state: state.into(),
            deferral,
            failure: None,
        };
        assert!(blocker(found("ready", Some(Deferral::RepositoryBusy))).is_none());
        let full = Deferral::NotEnoughSpace { needed: 5, placeable: 1 };
        let named = blocker(found("waiting", Some(full))).unwrap();
        assert_eq!(
            (named.subject.as_str(), named.reason.as_str()),
            ("repository big", "needs 5 B, 1 B can be placed")
        );
        assert_eq!(blocker(found("held", None)).unwrap().reason, "held (replicas-suffice)");
    }

    #[test]
    fn failing_repair_is_a_blocker_with_last_error() {
        let found = |failure: &str, deferral| drains::DrainBlocker {
            repository: "big".into(),
            goal: "replicas-suffice".into(),
            state: "waiting".into(),
            deferral,
            failure: Some(failure.into()),
        };
        let waits = Some(Deferral::CoolingDown { until: Some(9) });
        let why = |found| blocker(found).unwrap().reason;
        assert_eq!(why(found("the disk is read-only", waits)), "attempts are failing: the disk is read-only");
        assert_eq!(why(found("", None)), "attempts are failing");
        let full = Some(Deferral::NotEnoughSpace { needed: 5, placeable: 1 });
        assert_eq!(why(found("no room", full)), "needs 5 B, 1 B can be placed", "the current deferral takes precedence");
    }
}
