//! Operations that evacuate fileservers after a feasibility check, report progress and blockers,
//! and handle lost fileservers and replaced disks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use parking_lot::Mutex;
use trued_api_types::{
    ChangeRequest, ChangeResponse, DrainBlocker, DrainDetails, DrainList, EvacuateRequest,
};
use trued_db::audit::AuditEvent;
use trued_db::drains::{self, Drain, EvacuationTotals};
use trued_db::{Database, fileservers, flows};
use trued_model::attempt::Step;
use trued_model::fleet::{Fileserver, Health, Intent};
use trued_model::forecast::{BacklogSample, Forecast, forecast};
use trued_model::goal::GoalEvent;
use trued_model::humanize::{format_count, format_size, truncate};
use trued_model::id::FileserverId;
use trued_model::operator::Operator;
use trued_model::{DurationMs, Timestamp};
use trued_planner::feasibility::{
    self, EvacuationDemand, FeasibleEvacuation, InfeasibleEvacuation,
};
use trued_planner::view::FleetView;
use utoipa::ToSchema;

use super::error::{AdminError, MAX_REASON_BYTES};
use super::fileservers::{find, record_audit, with_audit};
use super::forecasts::{self, Outlook};
use super::health_checks::STALLED_AFTER;
use super::state::Admin;

/// Maximum number of findings examined for blockers. At most [`MAX_BLOCKERS`] are reported.
const MAX_FINDINGS_SCANNED: i64 = 500;
const MAX_BLOCKERS: usize = 50;

/// Starts evacuating all of the given fileservers, or none.
///
/// # Errors
/// Fails if a fileserver does not exist, if the evacuation is infeasible (`unsafe`, with the
/// totals), or on a database error.
pub async fn begin(
    admin: &Admin,
    operator: Operator,
    request: EvacuateRequest,
) -> Result<ChangeResponse, AdminError> {
    evacuate(admin, &operator, &request).await
}

/// Starts evacuating the fileservers, all or none.
///
/// # Errors
/// Same as [`begin`].
pub async fn evacuate(
    admin: &Admin,
    operator: &Operator,
    request: &EvacuateRequest,
) -> Result<ChangeResponse, AdminError> {
    let mut targets = Vec::new();
    for name in &request.fileservers {
        let fileserver = find(admin, name).await?;
        if fileserver.intent == Intent::Retire {
            return Err(AdminError::refused(format!("fileserver {} is retired", fileserver.name)));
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
    let view = load_fleet_view(admin).await?;
    let (db, write) =
        (audited_db(admin, operator, &targets, request.reason.as_deref()), !request.dry_run);
    let decided = drains::evacuate(&db, &ids, false, write, |leaving, totals| {
        check_feasibility(&view, leaving, totals)
    })
    .await?;
    let feasible = decided.map_err(|cause| {
        AdminError::unsafe_now(format!("{names} cannot be evacuated: {cause}"))
            .hint("add fileservers or disks, or return others to service; nothing was changed")
    })?;
    // Omit the placeable total: it assumes one replica per rack and would suggest that the disks
    // are full.
    let totals =
        format!("{} to move, enough free space is available", format_size(feasible.needed));
    if request.dry_run {
        let mut message = format!("{names} would be evacuated: {totals}");
        for fileserver in &targets {
            for DrainBlocker { subject, reason: cause } in
                find_blockers(admin, fileserver.id, &fileserver.name, fileserver.health).await?
            {
                let _ = write!(message, "\n{}  blocked by {subject}: {cause}", fileserver.name);
            }
        }
        return Ok(ChangeResponse { message, changed: false });
    }
    (admin.hooks.raise)(GoalEvent::FileserverChanged);
    Ok(ChangeResponse { message: format!("{names} is being evacuated: {totals}"), changed: true })
}

/// Returns a database handle that writes one audit entry per fileserver when the drain starts.
fn audited_db(
    admin: &Admin,
    operator: &Operator,
    targets: &[Fileserver],
    reason: Option<&str>,
) -> Database {
    let reason = reason.map(|reason| truncate(reason, MAX_REASON_BYTES));
    targets.iter().fold(admin.db.clone(), |db, fileserver| {
        let detail = serde_json::json!({ "was": fileserver.intent, "is": Intent::Evacuate });
        let (action, subject) = ("fileserver.evacuate", fileserver.name.as_str());
        db.with_audit(&AuditEvent {
            actor: &operator.name,
            action,
            subject,
            reason: reason.as_deref(),
            detail,
        })
    })
}

/// Checks that the remaining fileservers can store the replicas of those in `leaving`.
fn check_feasibility(
    view: &FleetView,
    leaving: &[FileserverId],
    totals: &EvacuationTotals,
) -> Result<FeasibleEvacuation, InfeasibleEvacuation> {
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

/// Loads the planner's view of all fileservers, including transfers in progress.
async fn load_fleet_view(admin: &Admin) -> Result<FleetView, AdminError> {
    let all = fileservers::all(&admin.db).await?;
    let mut view = FleetView {
        fileservers: all.into_iter().map(|fileserver| (fileserver.id, fileserver)).collect(),
        max_utilization: admin.max_utilization,
        ..FleetView::default()
    };
    for flow in flows::all(&admin.db).await? {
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

/// Lists evacuations with their progress and blockers.
///
/// # Errors
/// Fails if a fileserver does not exist, or on a database error.
pub async fn list(admin: &Admin, query: DrainQuery) -> Result<DrainList, AdminError> {
    let mut ids = Vec::new();
    for name in query.fileservers.split_terminator(',') {
        ids.push(find(admin, name).await?.id);
    }
    let (mut rows, now) = (Vec::new(), admin.db.now().await?);
    let outlooks = forecasts::outlooks(admin, now).await?;
    for drain in drains::all(&admin.db).await? {
        if ids.is_empty() || ids.contains(&drain.id) {
            rows.push(drain_details(admin, drain, &outlooks, now).await?);
        }
    }
    Ok(DrainList { drains: rows })
}

/// Returns the progress and blockers of one fileserver's evacuation, if it has one.
pub(crate) async fn of_fileserver(
    admin: &Admin,
    id: FileserverId,
    now: Timestamp,
) -> Result<Option<DrainDetails>, AdminError> {
    match drains::all(&admin.db).await?.into_iter().find(|drain| drain.id == id) {
        Some(drain) => {
            let outlooks = forecasts::outlooks(admin, now).await?;
            drain_details(admin, drain, &outlooks, now).await.map(Some)
        }
        None => Ok(None),
    }
}

async fn drain_details(
    admin: &Admin,
    drain: Drain,
    outlooks: &[Outlook],
    now: Timestamp,
) -> Result<DrainDetails, AdminError> {
    let (left, bytes) = admin.sampler.usage(&admin.db, drain.id).await?;
    let samples = admin.sampler.drain_history.samples(&drain, now);
    let (_, estimate) = progress(&drain, &samples, outlooks, now);
    let mut blockers = Vec::new();
    if drain.lost_at.is_none() {
        let online = drain.health == Health::Online.as_str();
        blockers.extend(unreachable_blocker(&drain.name, online));
    }
    let (repair_blockers, bottleneck) =
        if left > 0 { repair_blockers(admin, drain.id).await? } else { (Vec::new(), None) };
    blockers.extend(repair_blockers);
    let serving = || outlooks.iter().filter(|outlook| outlook.serves_drains && left > 0);
    // The findings of an observed goal have no repair, so the search for blockers skips them.
    blockers.extend(serving().filter(|outlook| outlook.is_observed).map(|outlook| DrainBlocker {
        subject: format!("goal {}", outlook.forecast.goal),
        reason: "it is in observe mode, so its findings are not repaired".to_owned(),
    }));
    let bottleneck = serving().find_map(|outlook| outlook.throughput_limit.clone()).or(bottleneck);
    let [seconds_left, min_seconds_left, max_seconds_left] =
        forecast_seconds(estimate.filter(|_| left > 0 && blockers.is_empty()));
    Ok(DrainDetails {
        bottleneck,
        done: drain.is_done(left),
        name: drain.name,
        since: drain.since,
        replicas: drain.replicas.max(left),
        left,
        seconds_left,
        min_seconds_left,
        max_seconds_left,
        bytes,
        processes: drain.processes,
        lost: drain.lost_at.is_some(),
        moved_at: drain.moved_at,
        blockers,
    })
}

/// Returns the blockers that an evacuation started now would have.
async fn find_blockers(
    admin: &Admin,
    id: FileserverId,
    name: &str,
    health: Health,
) -> Result<Vec<DrainBlocker>, AdminError> {
    let mut all: Vec<DrainBlocker> =
        unreachable_blocker(name, health == Health::Online).into_iter().collect();
    all.extend(repair_blockers(admin, id).await?.0);
    Ok(all)
}

fn unreachable_blocker(name: &str, online: bool) -> Option<DrainBlocker> {
    let cause = "unreachable: its replicas cannot be removed and its running processes are unknown";
    (!online).then(|| DrainBlocker { subject: name.to_owned(), reason: cause.to_owned() })
}

/// Returns the repairs that are blocked or failing, and the limit that defers most of the others.
async fn repair_blockers(
    admin: &Admin,
    id: FileserverId,
) -> Result<(Vec<DrainBlocker>, Option<String>), AdminError> {
    // A drain needs replacement replicas, not better placed or additional ones.
    let repairs = admin.limits.repairs.snapshot();
    let unrelated = repairs
        .by_name
        .values()
        .filter(|repair| repair.is_relocation() || repair.step == Step::SetReplication);
    let ignored: Vec<&str> = unrelated.map(|repair| repair.name.as_str()).collect();
    let found = admin.sampler.blocking(&admin.db, id, &ignored, MAX_FINDINGS_SCANNED).await?;
    let bottleneck =
        forecasts::bottleneck_limit(found.iter().filter_map(|finding| finding.deferral.as_ref()));
    Ok((found.into_iter().filter_map(finding_blocker).take(MAX_BLOCKERS).collect(), bottleneck))
}

/// Returns a blocker if the finding needs an operator. Limits and cooldowns clear by themselves;
/// repeated failures do not.
fn finding_blocker(found: drains::DrainBlocker) -> Option<DrainBlocker> {
    let fails = found.failure.map(|last_error| {
        let colon = if last_error.is_empty() { "" } else { ": " };
        format!("attempts are failing{colon}{last_error}")
    });
    let cause = match found.deferral {
        Some(cause) if cause.is_transient() && found.state != "stuck" => fails?,
        Some(cause) => cause.to_string(),
        None => fails.unwrap_or_else(|| format!("{} ({})", found.state, found.goal)),
    };
    Some(DrainBlocker { subject: format!("repository {}", found.repository), reason: cause })
}

/// Marks a fileserver as permanently lost.
///
/// # Errors
/// Fails if the fileserver does not exist or is online, or on a database error.
pub async fn lost(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: ChangeRequest,
) -> Result<ChangeResponse, AdminError> {
    let fileserver = find(admin, &name).await?;
    if fileserver.health == Health::Online {
        return Err(AdminError::unsafe_now(format!(
            "cannot mark fileserver {} as lost: it is online",
            fileserver.name
        ))
        .hint("use `trued fileserver evacuate` for an online fileserver"));
    }
    if request.dry_run {
        let (replica_count, _) = drains::replica_usage(&admin.db, fileserver.id).await?;
        let message = format!(
            "{} would be marked lost; its {replica_count} replicas would be forgotten once \
             re-replicated",
            fileserver.name
        );
        return Ok(ChangeResponse { message, changed: false });
    }
    let detail = serde_json::json!({ "was": fileserver.intent });
    let db = with_audit(
        admin,
        &operator,
        "fileserver.lost",
        &fileserver.name,
        request.reason.as_deref(),
        detail,
    );
    // Skip the feasibility check: the fileserver is gone whether or not the others have space.
    let done: Result<(), InfeasibleEvacuation> =
        drains::evacuate(&db, &[fileserver.id], true, true, |_, _| Ok(())).await?;
    done.map_err(|cause| AdminError::failed(cause.to_string()))?;
    (admin.hooks.raise)(GoalEvent::FileserverChanged);
    let message = format!(
        "fileserver {} marked lost: its replicas will be forgotten once re-replicated",
        fileserver.name
    );
    Ok(ChangeResponse { message, changed: true })
}

/// Confirms a disk replacement so that its replicas are rebuilt.
///
/// # Errors
/// Fails if the fileserver does not exist, if its storage root has not changed, or on a database
/// error.
pub async fn accept_empty(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: ChangeRequest,
) -> Result<ChangeResponse, AdminError> {
    let fileserver = find(admin, &name).await?;
    if fileserver.empty_since.is_none() {
        return Err(AdminError::refused(format!(
            "fileserver {}: its storage root has not changed",
            fileserver.name
        )));
    }
    let (replica_count, bytes) = drains::replica_usage(&admin.db, fileserver.id).await?;
    if request.dry_run {
        let message = format!(
            "{replica_count} replicas on {} would be rebuilt ({})",
            fileserver.name,
            format_size(bytes)
        );
        return Ok(ChangeResponse { message, changed: false });
    }
    // Write the audit entry first: the change spans many transactions and may be interrupted
    // partway.
    let detail = serde_json::json!({ "replicas": replica_count });
    record_audit(
        admin,
        &operator,
        "fileserver.accept-empty",
        &fileserver.name,
        request.reason.as_deref(),
        detail,
    )
    .await?;
    let marked = drains::accept_empty(&admin.db, fileserver.id).await?;
    (admin.hooks.raise)(GoalEvent::ReplicaStale);
    let message = format!(
        "fileserver {}: new storage root accepted, rebuilding {marked} replicas",
        fileserver.name
    );
    Ok(ChangeResponse { message, changed: true })
}

/// Checks that a fileserver stores no replicas and can be retired.
///
/// # Errors
/// Fails if it still stores a replica (`unsafe`), or on a database error.
pub async fn ensure_retirable(admin: &Admin, fileserver: &Fileserver) -> Result<(), AdminError> {
    let (replica_count, _) = drains::replica_usage(&admin.db, fileserver.id).await?;
    if replica_count == 0 {
        return Ok(());
    }
    let name = &fileserver.name;
    let hint = format!("trued fileserver evacuate {name} --watch, then retire it");
    let replicas = format_count(replica_count, "replica");
    Err(AdminError::unsafe_now(format!("fileserver {name} still stores {replicas}")).hint(hint))
}

/// A drain may move no replica for this long without losing its forecast.
const MIN_IDLE_TIME: DurationMs = 10_000;

/// Returns a drain's progress in percent and a forecast of its end. There is no forecast if no
/// replica has moved yet or all have, or if the drain is stalled or blocked.
pub(super) fn progress(
    drain: &Drain,
    samples: &[BacklogSample],
    outlooks: &[Outlook],
    now: Timestamp,
) -> (i64, Option<Forecast>) {
    let total = drain.replicas.max(drain.left).max(1);
    // Replicas move in batches, so a long drain has longer pauses.
    let max_idle = ((drain.moved_at - drain.since) / 4).clamp(MIN_IDLE_TIME, STALLED_AFTER);
    let is_reachable = drain.lost_at.is_some() || drain.health == Health::Online.as_str();
    let mut estimate =
        forecast(samples, now, 0).filter(|_| is_reachable && now - drain.moved_at <= max_idle);
    for outlook in outlooks.iter().filter(|outlook| outlook.serves_drains) {
        estimate = estimate.filter(|_| outlook.forecast.blocked.is_none()).map(|found| {
            outlook.start_limit.map_or(found, |limit| found.limited(drain.left, limit))
        });
    }
    ((total - drain.left) * 100 / total, estimate)
}

/// Converts a forecast to seconds: likely, minimum and maximum.
#[must_use]
pub fn forecast_seconds(estimate: Option<Forecast>) -> [Option<i64>; 3] {
    let all = [
        estimate.map(|estimate| estimate.likely),
        estimate.map(|estimate| estimate.earliest),
        estimate.and_then(|estimate| estimate.latest),
    ];
    all.map(|time| time.map(|time| time / 1_000))
}

/// Minimum interval between samples. Replicas move in batches, as goals are evaluated.
const SAMPLE_INTERVAL: DurationMs = 120_000;

/// Samples kept per drain: one hour's worth.
const MAX_SAMPLES: usize = 30;

/// `(time, replicas remaining)` samples of one drain.
type DrainSamples = Vec<(Timestamp, i64)>;

/// Progress samples of each drain.
///
/// Goals have their evaluation history for this, but the database stores only a drain's start and
/// current state. After a restart the forecast therefore has a wider range at first.
#[derive(Debug, Default)]
pub struct DrainHistory(Mutex<BTreeMap<FileserverId, DrainSamples>>);

impl DrainHistory {
    /// Records a sample if one is due, and returns the drain's progress from its start until now.
    #[must_use]
    pub fn samples(&self, drain: &Drain, now: Timestamp) -> Vec<BacklogSample> {
        let total = drain.replicas.max(drain.left);
        let mut points = vec![(drain.since, total)];
        let mut all = self.0.lock();
        let stored = all.entry(drain.id).or_default();
        // Discard samples from an earlier drain of the same fileserver.
        stored.retain(|(at, _)| *at > drain.since);
        points.extend(stored.iter().copied().filter(|(at, _)| now - at >= SAMPLE_INTERVAL));
        if now - stored.last().map_or(drain.since, |(at, _)| *at) >= SAMPLE_INTERVAL {
            stored.push((now, drain.left));
            let old = stored.len().saturating_sub(MAX_SAMPLES);
            stored.drain(..old);
        }
        points.push((now, drain.left));
        let mut before = total;
        let to_sample = |(at, left): (Timestamp, i64)| {
            let completed = before - left;
            before = left;
            BacklogSample { at, left, completed: completed.max(0), added: (-completed).max(0) }
        };
        points.into_iter().map(to_sample).collect()
    }
}

#[cfg(test)]
mod tests {
    use trued_model::finding::Deferral;
    use trued_model::forecast::Forecast;
    use trued_model::rng::Rng;

    use super::{DrainHistory, progress, *};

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

    // A drain is not complete while something runs there.
    #[test]
    fn drain_is_done_only_after_idle_status() {
        assert!(drain().is_done(0));
        assert!(!Drain { processes: 1, ..drain() }.is_done(0));
        assert!(
            !Drain { seen_at: Some(4_000), ..drain() }.is_done(0),
            "the status predates the last replica's removal"
        );
        assert!(
            !Drain { health: "offline".into(), ..drain() }.is_done(0),
            "running processes are unknown"
        );
        assert!(!drain().is_done(1) && !Drain { left: 1, ..drain() }.is_done(0));
        let lost = Drain { health: "offline".into(), lost_at: Some(1), ..drain() };
        assert!(lost.is_done(0));
    }

    #[test]
    fn progress_reports_percent_and_time_left() {
        let progress = |drain: &Drain| {
            let drain = &Drain { moved_at: 61_000, ..drain.clone() };
            progress(drain, &DrainHistory::default().samples(drain, 61_000), &[], 61_000)
        };
        let (percent, estimate) = progress(&Drain { left: 100, ..drain() });
        let estimate = estimate.unwrap();
        assert_eq!((percent, estimate.likely), (50, 60_000));
        assert!(
            estimate.earliest < 45_000 && estimate.latest.is_some_and(|most| most > 90_000),
            "a single sample gives a wide range"
        );
        assert_eq!(progress(&Drain { left: 200, ..drain() }), (0, None));
        assert_eq!(progress(&drain()), (100, None));
        let [likely, least, most] = forecast_seconds(Some(estimate));
        assert!(likely == Some(60) && least < likely && most > likely, "{least:?} to {most:?}");
    }

    #[test]
    fn stalled_blocked_or_limited_drain_has_no_optimistic_forecast() {
        let moving = Drain { replicas: 30, left: 20, ..drain() };
        let likely = |drain: &Drain, outlooks: &[Outlook], now| {
            let samples = DrainHistory::default().samples(drain, now);
            progress(drain, &samples, outlooks, now).1.map(|estimate| estimate.likely)
        };
        assert_eq!(likely(&moving, &[], 6_000), Some(10_000));
        assert_eq!(likely(&moving, &[], 16_000), None, "nothing has moved for 11 s");
        assert_eq!(likely(&Drain { health: "offline".into(), ..moving.clone() }, &[], 6_000), None);
        let outlook = |blocked: Option<&str>| Outlook {
            forecast: trued_api_types::GoalForecast {
                blocked: blocked.map(str::to_owned),
                ..trued_api_types::GoalForecast::default()
            },
            serves_drains: true,
            is_observed: false,
            throughput_limit: None,
            start_limit: Some(2),
        };
        assert_eq!(likely(&moving, &[outlook(None)], 6_000), Some(600_000));
        assert_eq!(likely(&moving, &[outlook(Some("no space"))], 6_000), None);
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
        assert!(finding_blocker(found("ready", Some(Deferral::RepositoryBusy))).is_none());
        let full = Deferral::NotEnoughSpace { needed: 5, placeable: 1 };
        let named = finding_blocker(found("waiting", Some(full))).unwrap();
        assert_eq!(
            (named.subject.as_str(), named.reason.as_str()),
            ("repository big", "needs 5 B, only 1 B available")
        );
        assert_eq!(finding_blocker(found("held", None)).unwrap().reason, "held (replicas-suffice)");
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
        let cause = |found| finding_blocker(found).unwrap().reason;
        assert_eq!(
            cause(found("the disk is read-only", waits)),
            "attempts are failing: the disk is read-only"
        );
        assert_eq!(cause(found("", None)), "attempts are failing");
        let full = Some(Deferral::NotEnoughSpace { needed: 5, placeable: 1 });
        assert_eq!(
            cause(found("disk full", full)),
            "needs 5 B, only 1 B available",
            "the current deferral takes precedence"
        );
    }

    /// Simulates draining 600 replicas, up to four every ten seconds. Returns each step's forecast
    /// and the end time.
    fn simulate_drain(seed: u64) -> (Vec<(Timestamp, i64, Forecast)>, Timestamp) {
        let (rng, history) = (Rng::new(seed), DrainHistory::default());
        let (mut now, mut left): (Timestamp, i64) = (0, 600);
        let mut forecasts = Vec::new();
        while left > 0 {
            now += 10_000;
            left = (left - rng.up_to(4)).max(0);
            let drain = Drain { since: 0, replicas: 600, left, moved_at: now, ..drain() };
            let (_, forecast) = progress(&drain, &history.samples(&drain, now), &[], now);
            forecasts.extend(forecast.map(|forecast| (now, left, forecast)));
        }
        (forecasts, now)
    }

    #[test]
    fn forecast_range_contains_end_and_narrows() {
        let (mut all, mut within) = (0, 0);
        for seed in 0..20 {
            let (forecasts, end) = simulate_drain(seed);
            for (now, _, estimate) in &forecasts {
                let remaining = end - now;
                all += 1;
                within += usize::from(
                    estimate.earliest <= remaining
                        && estimate.latest.is_none_or(|most| remaining <= most),
                );
            }
            let width = |estimate: &Forecast| {
                estimate.latest.map_or(Timestamp::MAX, |most| {
                    (most - estimate.earliest) * 100 / estimate.likely.max(1)
                })
            };
            let first = forecasts
                .iter()
                .find(|(now, ..)| *now >= SAMPLE_INTERVAL)
                .map(|(.., estimate)| width(estimate))
                .unwrap();
            let half = forecasts
                .iter()
                .find(|(_, left, _)| *left <= 300)
                .map(|(.., estimate)| width(estimate))
                .unwrap();
            assert!(first > half * 3 / 2, "{first} %, then {half} %");
        }
        assert!(within * 100 >= all * 90, "{within} of {all} ended within their range");
    }

    #[test]
    fn restarted_drain_has_no_history() {
        let history = DrainHistory::default();
        let at = |since, left, now| history.samples(&Drain { since, left, ..drain() }, now).len();
        assert_eq!(
            (
                at(0, 200, SAMPLE_INTERVAL),
                at(0, 150, 2 * SAMPLE_INTERVAL),
                at(0, 100, 3 * SAMPLE_INTERVAL)
            ),
            (2, 3, 4)
        );
        assert_eq!(at(0, 100, 3 * SAMPLE_INTERVAL + 1), 4, "no new sample within the interval");
        assert_eq!(at(4 * SAMPLE_INTERVAL, 200, 5 * SAMPLE_INTERVAL), 2);
    }
}
