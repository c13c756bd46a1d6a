//! Operation for the fleet status, including health codes.

use super::debug_rules;
use super::drains::{forecast_seconds, progress};
use super::error::AdminError;
use super::forecasts::{self, Outlook};
use super::goals::with_file_errors;
use super::health_checks::{self, HealthInputs};
use super::overrides;
use super::state::Admin;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;
use trued_api_types::{
    BacklogSummary, BackpressureStatus, CapacitySummary, CircuitBreakerStatus, ComponentStatus,
    DrainSummary, FileserverSummary, FleetStatus, GoalSummary, RoleCount, TrafficGroup,
    TrafficSort, TrafficSummary,
};
use trued_db::components::{self, ComponentHeartbeat};
use trued_db::drains::{self, Drain};
use trued_db::labels::{self, LabelOwner};
use trued_db::pauses::{self, Pause};
use trued_db::report::traffic::{self, TrafficFilter};
use trued_db::report::{BacklogCounts, tally};
use trued_db::{Database, circuit_breakers, fileservers, goals, inventory, pushes};
use trued_git::vulnerability_warning;
use trued_goals::Goal;
use trued_model::attempt::Step;
use trued_model::circuit_breaker::CircuitBreaker;
use trued_model::finding::FindingState;
use trued_model::fleet::{Fileserver, Health};
use trued_model::goal::{GoalHealthCode, GoalStatus};
use trued_model::grant::Role;
use trued_model::humanize::percent;
use trued_model::labels::Labels;
use trued_model::{DurationMs, Timestamp};

/// Timeout for reading the status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(8);
/// Number of retries after a broken connection. Every connection in the pool may be broken.
const MAX_RETRIES: usize = 20;
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Interval between the heartbeats of a controller, worker or router.
const HEARTBEAT_INTERVAL: DurationMs = 5_000;
/// After this long without a heartbeat, a component is down.
const HEARTBEAT_TIMEOUT: DurationMs = 20_000;

const MINUTE: DurationMs = 60_000;

/// Returns the fleet status.
///
/// # Errors
/// Fails on a database error.
pub async fn show(admin: &Admin) -> Result<FleetStatus, AdminError> {
    read(admin).await
}

/// Reads the fleet status. Returns a reduced status if the database is unreachable.
///
/// # Errors
/// Fails on any other database error.
pub async fn read(admin: &Admin) -> Result<FleetStatus, AdminError> {
    let db_error = admin.db.health().problem();
    if admin.db.health().is_down() {
        return Ok(status_without_database(admin, &db_error.unwrap_or_default()));
    }
    let reading = async {
        // Retry if the connection broke mid-query. The next connection may work or may be broken
        // too.
        for _ in 0..MAX_RETRIES {
            match read_all(admin, admin.db.health().problem().as_deref()).await {
                Err(_) if admin.db.health().problem().is_none() => {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                read => return read,
            }
        }
        read_all(admin, None).await
    };
    match tokio::time::timeout(STATUS_TIMEOUT, reading).await {
        Ok(Ok(status)) => Ok(status),
        Ok(Err(problem)) => match admin.db.health().problem() {
            Some(db_error) => Ok(status_without_database(admin, &db_error)),
            None => Err(problem),
        },
        Err(_) => {
            let db_error = admin.db.health().problem();
            Ok(status_without_database(
                admin,
                db_error.as_deref().unwrap_or("the database did not respond in time"),
            ))
        }
    }
}

/// Builds the status reported while the database is unavailable.
fn status_without_database(admin: &Admin, db_error: &str) -> FleetStatus {
    let (redis, repairs) = (admin.redis_error(), admin.limits.repairs.load_error());
    let missing_files = health_checks::missing_repair_files(admin);
    let inputs = HealthInputs {
        goals: &[],
        goal_codes: &BTreeMap::new(),
        goal_examples: &BTreeMap::new(),
        backlog: &BacklogCounts::default(),
        repositories: None,
        roles: &[],
        forecasts: &[],
        restoring_repairs: &[],
        key_errors: &[],
        fileservers: &[],
        drains: &[],
        breakers: &[],
        unknown_replicas: &[],
        ahead_of_database: &[],
        lost_lfs: &[],
        recent_pushes: pushes::RecentPushCounts::default(),
        saturated: &[],
        stalled: &[],
        overdue_goals: &[],
        invalid_overrides: &[],
        repair_file_error: repairs.as_deref(),
        missing_repair_files: &missing_files,
        database_error: Some(db_error),
        redis_error: redis.as_deref(),
        dependency_errors: &[],
        pauses: &[],
        now: 0,
    };
    FleetStatus {
        fleet_id: admin.fleet.clone(),
        roles: Vec::new(),
        repositories: None,
        capacity: CapacitySummary::default(),
        traffic: TrafficSummary::default(),
        goals: Vec::new(),
        backlog: BacklogSummary::default(),
        forecasts: Vec::new(),
        fileservers: Vec::new(),
        components: Vec::new(),
        drains: Vec::new(),
        breakers: Vec::new(),
        backpressure: None,
        health: health_checks::report(&inputs),
        notes: Vec::new(),
    }
}

async fn read_all(admin: &Admin, db_error: Option<&str>) -> Result<FleetStatus, AdminError> {
    (admin.hooks.reload_goals)().await;
    let counts = admin.sampler.backlog(&admin.db).await?;
    let all = fileservers::active(&admin.db).await?;
    let details = async {
        let traffic = recent_traffic(&admin.db).await?;
        Ok::<_, AdminError>((traffic, rows(admin, &all).await?, debug_rules::notes(admin).await?))
    };
    let (status, details) = tokio::join!(Box::pin(assess(admin, &counts, &all, db_error)), details);
    let (status, (traffic, fileservers, rules)) = (status?, details?);
    Ok(FleetStatus {
        traffic,
        fileservers,
        notes: [rules, collect_notes(admin), vulnerable_git_notes(&all)].concat(),
        ..status
    })
}

/// Builds the part of the status that the metrics share: everything except `traffic`,
/// `fileservers` and `notes`.
pub(super) async fn assess(
    admin: &Admin,
    counts: &BacklogCounts,
    all: &[Fileserver],
    db_error: Option<&str>,
) -> trued_db::Result<FleetStatus> {
    let db = &admin.db;
    let now = db.now().await?;
    let entries = (admin.hooks.goals)();
    // One sequence of these queries would exceed `STATUS_TIMEOUT` on a slow database. Three groups
    // run concurrently, which leaves most of the pool to the controller.
    let goal_facts = async {
        let states = with_file_errors(goals::states(db).await?, &entries);
        let overdue = health_checks::overdue_goals(admin, &states, now).await?;
        let outlooks = forecasts::outlooks(admin, now).await?;
        trued_db::Result::Ok((
            states,
            overdue,
            outlooks,
            overrides::invalid_overrides(admin).await?,
        ))
    };
    let control_facts = async {
        trued_db::Result::Ok((
            circuit_breakers::all(db).await?,
            circuit_breakers::held_counts(db).await?.into_iter().collect::<BTreeMap<_, _>>(),
            drains::all(db).await?,
            pauses::all(db).await?,
            components(admin, now).await?,
            components::key_errors(db, now - health_checks::KEY_ERROR_WINDOW).await?,
            components::saturated(db, now - health_checks::SATURATION_WINDOW).await?,
        ))
    };
    let repository_facts = async {
        trued_db::Result::Ok((
            admin.sampler.availability.counts(db).await?,
            inventory::count_unknown(db).await?,
            pushes::repositories_ahead_of_database(db).await?,
            pushes::recent_counts(db, now - health_checks::PUSH_FAILURE_WINDOW).await?,
            health_checks::stalled(db, counts, now).await?,
        ))
    };
    let facts = tokio::join!(goal_facts, control_facts, repository_facts);
    let (states, overdue, outlooks, invalid_overrides) = facts.0?;
    let (breakers, held, drains, pauses, components, key_errors, saturated) = facts.1?;
    let (repositories, unknown, ahead, recent_pushes, stalled) = facts.2?;
    let dependency_errors = components::dependency_errors(db, now - HEARTBEAT_TIMEOUT).await?;
    let is_expected = |server: &&Fileserver| !health_checks::is_retired_or_lost(server, &drains);
    let expected: Vec<&Fileserver> = all.iter().filter(is_expected).collect();
    let roles = role_counts(&components, &expected);
    let forecasts = forecasts::of_backlog(&outlooks);
    let goal_codes = health_checks::goal_codes(admin);
    let lost_lfs = health_checks::lost_lfs_examples(db, &states, &goal_codes).await?;
    let goal_examples = health_checks::goal_examples(db, &states, &goal_codes).await?;
    let (redis, repairs) = (admin.redis_error(), admin.limits.repairs.load_error());
    let missing_files = health_checks::missing_repair_files(admin);
    let inputs = HealthInputs {
        goals: &states,
        goal_codes: &goal_codes,
        goal_examples: &goal_examples,
        backlog: counts,
        repositories: repositories.as_ref(),
        roles: &roles,
        forecasts: &forecasts,
        restoring_repairs: &restoring_repairs(admin),
        key_errors: &key_errors,
        fileservers: all,
        drains: &drains,
        breakers: &breakers,
        unknown_replicas: &unknown,
        ahead_of_database: &ahead,
        lost_lfs: &lost_lfs,
        recent_pushes,
        saturated: &saturated,
        stalled: &stalled,
        overdue_goals: &overdue,
        invalid_overrides: &invalid_overrides,
        repair_file_error: repairs.as_deref(),
        missing_repair_files: &missing_files,
        database_error: db_error,
        redis_error: redis.as_deref(),
        dependency_errors: &dependency_errors,
        pauses: &pauses,
        now,
    };
    let health = health_checks::report(&inputs);
    let running_goal =
        |name: &str| entries.iter().find(|entry| entry.name == name)?.running.as_deref();
    let summary = |status: GoalStatus| {
        let running_goal = running_goal(&status.goal);
        goal_summary(status, &pauses, running_goal)
    };
    Ok(FleetStatus {
        fleet_id: admin.fleet.clone(),
        goals: states.into_iter().map(summary).collect(),
        roles,
        repositories,
        capacity: capacity(&expected),
        traffic: TrafficSummary::default(),
        backlog: backlog_summary(counts, &goal_codes, now),
        forecasts,
        fileservers: Vec::new(),
        components,
        drains: drains.iter().map(|item| drain_summary(admin, item, &outlooks, now)).collect(),
        breakers: breakers
            .into_iter()
            .filter(|item| !item.is_reset())
            .map(|item| breaker_status(item, &held))
            .collect(),
        backpressure: backpressure(admin),
        health,
        notes: Vec::new(),
    })
}

/// Returns the names of the repairs that add a missing replica or update a stale one.
fn restoring_repairs(admin: &Admin) -> Vec<String> {
    let repairs = admin.limits.repairs.snapshot();
    let restoring = repairs.by_name.values().filter(|repair| {
        matches!(repair.step, Step::Replicate | Step::Resync) && !repair.is_relocation()
    });
    restoring.map(|repair| repair.name.clone()).collect()
}

fn capacity(fileservers: &[&Fileserver]) -> CapacitySummary {
    let mut sum = CapacitySummary::default();
    for server in fileservers.iter().filter(|server| server.health != Health::Offline) {
        sum.total = sum.total.saturating_add(server.capacity);
        sum.used = sum.used.saturating_add(server.disk_used);
        sum.free = sum.free.saturating_add(server.disk_free);
        sum.max_utilization = sum.max_utilization.max(percent(server.disk_used, server.capacity));
    }
    sum
}

/// Sums the traffic of the current minute and the one before it.
async fn recent_traffic(db: &Database) -> trued_db::Result<TrafficSummary> {
    const MAX_OPERATIONS: i64 = 100;
    let now = db.now().await?;
    let since = now - now % MINUTE - MINUTE;
    let pushes = tally::pushes_since(db, since).await?;
    let mut sum = TrafficSummary { period_ms: now - since, pushes, ..TrafficSummary::default() };
    let filter = TrafficFilter { since, fileserver: None, sort: TrafficSort::Requests };
    for entry in traffic::heaviest(db, TrafficGroup::Operation, filter, MAX_OPERATIONS).await? {
        sum.requests = sum.requests.saturating_add(entry.totals.requests);
        sum.bytes = sum.bytes.saturating_add(entry.totals.bytes);
        sum.cache_hits = sum.cache_hits.saturating_add(entry.totals.cache_hits);
        sum.shed = sum.shed.saturating_add(entry.totals.shed);
    }
    Ok(sum)
}

/// Collects warnings that raise no health code.
fn collect_notes(admin: &Admin) -> Vec<String> {
    let mut notes = admin.db.health().warnings;
    notes.extend(admin.source.note().map(str::to_owned));
    notes
}

/// Returns one warning for each vulnerable version of git that fileservers run.
fn vulnerable_git_notes(fileservers: &[Fileserver]) -> Vec<String> {
    let mut by_warning: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for fileserver in fileservers {
        if let Some(warning) = fileserver.git_version.as_deref().and_then(vulnerability_warning) {
            by_warning.entry(warning).or_default().push(&fileserver.name);
        }
    }
    let describe = |(warning, names): (String, Vec<&str>)| {
        format!("{}: {warning}", trued_model::humanize::format_list(&names, 3))
    };
    by_warning.into_iter().map(describe).collect()
}

/// Returns the `sql` backpressure status while the controller is throttled.
fn backpressure(admin: &Admin) -> Option<BackpressureStatus> {
    let rate_percent = admin.rate_percent.load(Ordering::Relaxed);
    let db_health = admin.db.health();
    let millis = |time: Duration| DurationMs::try_from(time.as_millis()).unwrap_or(DurationMs::MAX);
    (rate_percent < 100).then(|| BackpressureStatus {
        name: "sql".to_owned(),
        rate_percent,
        round_trip_ms: db_health.round_trip.map(millis),
        lag_ms: millis(db_health.replication_lag),
    })
}

/// Returns the status of every controller, worker and router.
pub(super) async fn components(
    admin: &Admin,
    now: Timestamp,
) -> trued_db::Result<Vec<ComponentStatus>> {
    Ok(component_statuses(components::heartbeats(&admin.db).await?, &admin.component_id, now))
}

fn component_statuses(
    heartbeats: Vec<ComponentHeartbeat>,
    own_id: &str,
    now: Timestamp,
) -> Vec<ComponentStatus> {
    // While this controller cannot record its own heartbeat, the others cannot either.
    let own = heartbeats.iter().find(|heartbeat| heartbeat.id == own_id);
    let now = own.and_then(|own| own.seen_at).map_or(now, |at| now.min(at + HEARTBEAT_INTERVAL));
    let status = |heartbeat: ComponentHeartbeat| {
        let is_self = heartbeat.id == own_id;
        ComponentStatus {
            down: !is_self && heartbeat.seen_at.is_none_or(|at| now - at > HEARTBEAT_TIMEOUT),
            is_self,
            name: heartbeat.id,
            role: heartbeat.role,
            seen_at: heartbeat.seen_at,
        }
    };
    heartbeats.into_iter().map(status).collect()
}

/// Counts the controllers, routers or workers that are up and down.
pub(super) fn role_count(components: &[ComponentStatus], role: Role) -> RoleCount {
    let members = components.iter().filter(|component| component.role == role);
    count_members(role, members.map(|component| (&component.name, component.down)))
}

fn role_counts(components: &[ComponentStatus], fileservers: &[&Fileserver]) -> Vec<RoleCount> {
    let agents = fileservers.iter().map(|server| (&server.name, server.health == Health::Offline));
    [Role::Controller, Role::Router, Role::Worker]
        .into_iter()
        .map(|role| role_count(components, role))
        .chain([count_members(Role::Agent, agents)])
        .collect()
}

/// Counts `(name, is_down)` pairs.
fn count_members<'a>(role: Role, members: impl Iterator<Item = (&'a String, bool)>) -> RoleCount {
    let mut count = RoleCount { role, up: 0, down: Vec::new() };
    for (name, is_down) in members {
        if is_down {
            count.down.push(name.clone());
        } else {
            count.up += 1;
        }
    }
    count
}

fn drain_summary(
    admin: &Admin,
    drain: &Drain,
    outlooks: &[Outlook],
    now: Timestamp,
) -> DrainSummary {
    let samples = admin.sampler.drain_history.samples(drain, now);
    let (percent, estimate) = progress(drain, &samples, outlooks, now);
    let [seconds_left, min_seconds_left, max_seconds_left] = forecast_seconds(estimate);
    DrainSummary {
        name: drain.name.clone(),
        percent,
        left: drain.left,
        seconds_left,
        min_seconds_left,
        max_seconds_left,
        processes: drain.processes,
        lost: drain.lost_at.is_some(),
    }
}

fn breaker_status(breaker: CircuitBreaker, held: &BTreeMap<String, i64>) -> CircuitBreakerStatus {
    CircuitBreakerStatus {
        held: held.get(&breaker.name).copied().unwrap_or(0),
        name: breaker.name,
        reason: breaker.reason,
        since: breaker.since,
        tripped: breaker.tripped,
        approved_at: breaker.approved_at,
    }
}

/// Returns fileserver summaries with replica counts and labels.
///
/// # Errors
/// Fails on a database error.
pub async fn rows(admin: &Admin, all: &[Fileserver]) -> Result<Vec<FileserverSummary>, AdminError> {
    let counts: BTreeMap<_, _> =
        fileservers::replica_counts(&admin.db).await?.into_iter().collect();
    let ids = all.iter().map(|fileserver| fileserver.id.0).collect();
    let mut labels = labels::of(&admin.db, LabelOwner::Fileserver, ids).await?;
    Ok(all
        .iter()
        .map(|fileserver| {
            let replicas = counts.get(&fileserver.id).copied().unwrap_or(0);
            let labels = labels.remove(&fileserver.id.0).unwrap_or_default();
            fileserver_summary(fileserver, replicas, labels)
        })
        .collect())
}

fn fileserver_summary(fileserver: &Fileserver, replicas: i64, labels: Labels) -> FileserverSummary {
    FileserverSummary {
        name: fileserver.name.clone(),
        rack: fileserver.rack.clone(),
        intent: fileserver.intent,
        health: fileserver.health,
        counts_for_replication: fileserver.counts_for_replication,
        replicas,
        disk_used: fileserver.disk_used,
        disk_free: fileserver.disk_free,
        weight: fileserver.weight,
        labels,
    }
}

/// Builds a goal's summary from its status, its pause and its running version, if any.
#[must_use]
pub fn goal_summary(
    status: GoalStatus,
    pauses: &[Pause],
    running_goal: Option<&Goal>,
) -> GoalSummary {
    GoalSummary {
        paused: overrides::find_pause(pauses, &status.goal, running_goal),
        health: running_goal.and_then(|goal| goal.health),
        no_version: status.file_error.is_some() && status.digest.is_none(),
        file_error: status.file_error.clone(),
        name: status.goal,
        state: status.state,
        findings: status.findings,
        is_lower_bound: status.is_lower_bound,
        evaluated_at: status.evaluated_at,
        duration_ms: status.duration_ms,
        error: status.error.or(status.file_error),
    }
}

fn backlog_summary(
    counts: &BacklogCounts,
    goal_codes: &BTreeMap<String, GoalHealthCode>,
    now: Timestamp,
) -> BacklogSummary {
    let is_routine = |goal: &str| goal_codes.get(goal) == Some(&GoalHealthCode::Routine);
    let routine = counts.goals.iter().filter(|entry| is_routine(&entry.goal));
    BacklogSummary {
        routine: routine.map(|entry| entry.count).sum(),
        total: counts.total(),
        waiting: counts.of(FindingState::Waiting),
        ready: counts.of(FindingState::Ready),
        running: counts.of(FindingState::Running),
        held: counts.of(FindingState::Blocked),
        stuck: counts.of(FindingState::Stuck),
        oldest_seconds: counts.oldest.map(|oldest| (now - oldest).max(0) / 1_000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::goal::GoalState;

    fn goal(name: &str, state: GoalState, findings: i64) -> GoalStatus {
        GoalStatus {
            goal: name.into(),
            state,
            findings,
            is_lower_bound: false,
            evaluated_at: Some(1),
            finished_at: Some(1),
            duration_ms: Some(2),
            error: None,
            failures: 0,
            file_error: None,
            digest: None,
            completed_digest: None,
            rolled_back_digest: None,
            rolled_back_at: None,
        }
    }

    // The reported total includes every open finding.
    #[test]
    fn backlog_total_includes_all_states() {
        let states: Vec<_> = FindingState::ALL
            .iter()
            .zip([1, 20, 300, 4_000, 50_000])
            .map(|(s, n)| (*s, n))
            .collect();
        let counts = BacklogCounts { states, ..BacklogCounts::default() };
        let summary = backlog_summary(&counts, &BTreeMap::new(), 0);
        assert_eq!(summary.total, 54_321);
        assert_eq!(
            summary.waiting + summary.ready + summary.running + summary.held + summary.stuck,
            summary.total
        );
    }

    #[test]
    fn component_is_down_without_recent_heartbeat() {
        let is_down = |own, other| {
            let heartbeats = [("c-1", own), ("c-2", other)].map(|(id, seen_at)| {
                ComponentHeartbeat { id: id.into(), role: Role::Controller, seen_at }
            });
            let all = component_statuses(heartbeats.into(), "c-1", 100_000);
            assert!(all[0].is_self && !all[0].down);
            all[1].down
        };
        assert!(!is_down(Some(99_000), Some(85_000)));
        assert!(is_down(Some(99_000), Some(75_000)) && is_down(Some(99_000), None));
        assert!(!is_down(Some(40_000), Some(38_000)), "the database accepted no heartbeat");
    }

    #[test]
    fn falls_back_to_file_error() {
        let status = GoalStatus {
            file_error: Some("goals/a.sql:7:12: no".into()),
            ..goal("a", GoalState::Met, 0)
        };
        assert_eq!(goal_summary(status, &[], None).error.as_deref(), Some("goals/a.sql:7:12: no"));
    }
}
