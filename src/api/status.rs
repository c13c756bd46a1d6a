//! Endpoint for the fleet status, including health codes.

use super::health_checks::{self, HealthInputs};
use super::drains::{forecast_seconds, progress};
use super::forecasts;
use super::goals::{ignored_file_notes, with_file_errors};
use super::error::{ApiResult, ApiError};
use super::types::{BacklogSummary, CircuitBreakerStatus, DrainSummary, FileserverSummary, GoalSummary, ComponentStatus, BackpressureStatus, FleetStatus};
use super::state::ApiState;
use super::overrides;
use trued_db::drains::{self, Drain};
use trued_db::components::{self, ComponentHeartbeat};
use trued_db::pauses::{self, Pause};
use trued_db::report::BacklogCounts;
use trued_db::{circuit_breakers, fileservers, goals, inventory, pushes};
use trued_goals::Goal;
use trued_model::Millis;
use trued_model::circuit_breaker::CircuitBreaker;
use trued_model::finding::FindingState;
use trued_model::fleet::Fileserver;
use trued_model::goal::GoalStatus;
use axum::Json;
use axum::extract::State;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Timeout for reading the status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(8);
/// Number of retries after a broken connection. Every connection in the pool may be broken.
const MAX_RETRIES: usize = 20;
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Components send a heartbeat every 30 seconds. After this long without one they are reported as
/// down.
const HEARTBEAT_TIMEOUT: Millis = 120_000;

/// `GET /api/v1/status`
///
/// # Errors
/// Fails on a database error.
pub async fn show(State(api): State<ApiState>) -> ApiResult<FleetStatus> {
    Ok(Json(read(&api).await?))
}

/// Reads the fleet status. Returns a reduced status if the database is unreachable.
///
/// # Errors
/// Fails on any other database error.
pub async fn read(api: &ApiState) -> Result<FleetStatus, ApiError> {
    let db_error = api.db.health().problem();
    if api.db.health().is_down() {
        return Ok(status_without_database(api, &db_error.unwrap_or_default()));
    }
    let reading = async {
        // Retry if the connection broke mid-query. The next connection may work or may be broken
        // too.
        for _ in 0..MAX_RETRIES {
            match read_all(api, api.db.health().problem().as_deref()).await {
                Err(_) if api.db.health().problem().is_none() => tokio::time::sleep(RETRY_DELAY).await,
                read => return read,
            }
        }
        read_all(api, None).await
    };
    match tokio::time::timeout(STATUS_TIMEOUT, reading).await {
        Ok(Ok(status)) => Ok(status),
        Ok(Err(problem)) => match api.db.health().problem() {
            Some(db_error) => Ok(status_without_database(api, &db_error)),
            None => Err(problem),
        },
        Err(_) => {
            let db_error = api.db.health().problem();
            Ok(status_without_database(api, db_error.as_deref().unwrap_or("the database did not respond in time")))
        }
    }
}

/// Builds the status reported while the database is unavailable.
fn status_without_database(api: &ApiState, db_error: &str) -> FleetStatus {
    let (redis, repairs) = (api.redis_error(), api.limits.repairs.load_error());
    let without_file = health_checks::missing_repair_files(api);
    let facts = HealthInputs {
        goals: &[],
        backlog: &BacklogCounts::default(),
        fileservers: &[],
        drains: &[],
        brakes: &[],
        unknown_replicas: &[],
        ahead_of_database: &[],
        recent_pushes: pushes::RecentPushCounts::default(),
        stalled: &[],
        overdue_goals: &[],
        invalid_overrides: &[],
        repair_file_error: repairs.as_deref(),
        missing_repair_files: &without_file,
        database_error: Some(db_error),
        redis_error: redis.as_deref(),
        pauses: &[],
        now: 0,
    };
    FleetStatus {
        goals: Vec::new(),
        backlog: backlog(facts.backlog, 0),
        forecasts: Vec::new(),
        fileservers: Vec::new(),
        components: Vec::new(),
        drains: Vec::new(),
        breakers: Vec::new(),
        backpressure: None,
        health: health_checks::report(&facts),
        notes: Vec::new(),
    }
}

async fn read_all(api: &ApiState, db_error: Option<&str>) -> Result<FleetStatus, ApiError> {
    let now = api.db.now().await?;
    (api.hooks.reload_goals)().await;
    let entries = (api.hooks.goals)();
    let states = with_file_errors(goals::states(&api.db).await?, &entries);
    let counts = api.sampler.backlog(&api.db).await?;
    let all = fileservers::all(&api.db).await?;
    let brakes = circuit_breakers::all(&api.db).await?;
    let held: BTreeMap<_, _> = circuit_breakers::held_counts(&api.db).await?.into_iter().collect();
    let rows = rows(api, &all).await?;
    let heartbeats = components::heartbeats(&api.db).await?;
    let drains = drains::all(&api.db).await?;
    let unknown = inventory::count_unknown(&api.db).await?;
    let lost = pushes::repositories_ahead_of_database(&api.db).await?;
    let pushed = pushes::recent_counts(&api.db, now - health_checks::PUSH_FAILURE_WINDOW).await?;
    let stalled = health_checks::stalled(&api.db, &counts, now).await?;
    let unattended = health_checks::overdue_goals(api, &states, now).await?;
    let unfit = overrides::invalid_overrides(api).await?;
    let (redis, repairs) = (api.redis_error(), api.limits.repairs.load_error());
    let without_file = health_checks::missing_repair_files(api);
    let pauses = pauses::all(&api.db).await?;
    let facts = HealthInputs {
        goals: &states,
        backlog: &counts,
        fileservers: &all,
        drains: &drains,
        brakes: &brakes,
        unknown_replicas: &unknown,
        ahead_of_database: &lost,
        recent_pushes: pushed,
        stalled: &stalled,
        overdue_goals: &unattended,
        invalid_overrides: &unfit,
        repair_file_error: repairs.as_deref(),
        missing_repair_files: &without_file,
        database_error: db_error,
        redis_error: redis.as_deref(),
        pauses: &pauses,
        now,
    };
    let health = health_checks::report(&facts);
    let running_goal = |name: &str| entries.iter().find(|entry| entry.name == name)?.running.as_deref();
    let summary = |status: GoalStatus| {
        let running_goal = running_goal(&status.goal);
        goal_summary(status, &pauses, running_goal)
    };
    Ok(FleetStatus {
        goals: states.into_iter().map(summary).collect(),
        backlog: backlog(&counts, now),
        forecasts: forecasts::rows(api, now).await?,
        fileservers: rows,
        components: heartbeats.into_iter().map(|item| component_status(item, &api.component_id, now)).collect(),
        drains: drains.iter().map(|item| drain_summary(api, item, now)).collect(),
        breakers: brakes.into_iter().filter(|item| !item.is_reset()).map(|item| breaker_status(item, &held)).collect(),
        backpressure: backpressure(api),
        health,
        notes: notes(api).await,
    })
}

/// Collects warnings that raise no health code.
async fn notes(api: &ApiState) -> Vec<String> {
    let mut notes = api.db.health().warnings;
    notes.extend(api.source.note().map(str::to_owned));
    notes.extend(ignored_file_notes(api).await);
    notes
}

/// Returns the `sql` backpressure status while the controller is throttled.
fn backpressure(api: &ApiState) -> Option<BackpressureStatus> {
    let pace = api.rate_percent.load(Ordering::Relaxed);
    let db_health = api.db.health();
    let millis = |time: Duration| Millis::try_from(time.as_millis()).unwrap_or(Millis::MAX);
    (pace < 100).then(|| BackpressureStatus {
        name: "sql".to_owned(),
        rate_percent: pace,
        round_trip_ms: db_health.round_trip.map(millis),
        lag_ms: millis(db_health.replication_lag),
    })
}

fn component_status(heartbeat: ComponentHeartbeat, own_id: &str, now: Millis) -> ComponentStatus {
    ComponentStatus {
        down: heartbeat.seen_at.is_none_or(|at| now - at > HEARTBEAT_TIMEOUT),
        is_self: heartbeat.id == own_id,
        name: heartbeat.id,
        role: heartbeat.role,
        seen_at: heartbeat.seen_at,
    }
}

fn drain_summary(api: &ApiState, drain: &Drain, now: Millis) -> DrainSummary {
    let (percent, estimate) = progress(drain, &api.sampler.drain_history.samples(drain, now), now);
    let [seconds_left, least_seconds_left, most_seconds_left] = forecast_seconds(estimate);
    DrainSummary {
        name: drain.name.clone(),
        percent,
        left: drain.left,
        seconds_left,
        min_seconds_left: least_seconds_left,
        max_seconds_left: most_seconds_left,
        processes: drain.processes,
        lost: drain.lost_at.is_some(),
    }
}

fn breaker_status(brake: CircuitBreaker, held: &BTreeMap<String, i64>) -> CircuitBreakerStatus {
    CircuitBreakerStatus {
        held: held.get(&brake.name).copied().unwrap_or(0),
        name: brake.name,
        reason: brake.reason,
        since: brake.since,
        tripped: brake.tripped,
        approved_at: brake.approved_at,
    }
}

/// Returns fileserver summaries with replica counts.
///
/// # Errors
/// Fails on a database error.
pub async fn rows(api: &ApiState, all: &[Fileserver]) -> Result<Vec<FileserverSummary>, ApiError> {
    let counts: BTreeMap<_, _> = fileservers::replica_counts(&api.db).await?.into_iter().collect();
    Ok(all.iter().map(|fileserver| row(fileserver, counts.get(&fileserver.id).copied().unwrap_or(0))).collect())
}

fn row(fileserver: &Fileserver, replicas: i64) -> FileserverSummary {
    FileserverSummary {
        name: fileserver.name.clone(),
        rack: fileserver.rack.clone(),
        intent: fileserver.intent,
        health: fileserver.health,
        counts_for_replication: fileserver.counts_for_replication,
        replicas,
        disk_used: fileserver.disk_used,
        disk_free: fileserver.disk_free,
    }
}

/// Builds a goal's summary from its status, its pause and its running version, if any.
#[must_use]
pub fn goal_summary(status: GoalStatus, pauses: &[Pause], running_goal: Option<&Goal>) -> GoalSummary {
    GoalSummary {
        paused: overrides::find_pause(pauses, &status.goal, running_goal),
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

fn backlog(counts: &BacklogCounts, now: Millis) -> BacklogSummary {
    BacklogSummary {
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
    use trued_model::grant::Role;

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

    // Case 16: the reported total includes every open finding.
    #[test]
    fn backlog_total_includes_all_states() {
        let states: Vec<_> =
            FindingState::ALL.iter().zip([1, 20, 300, 4_000, 50_000]).map(|(s, n)| (*s, n)).collect();
        let summary = backlog(&BacklogCounts { states, ..BacklogCounts::default() }, 0);
        assert_eq!(summary.total, 54_321);
        assert_eq!(summary.waiting + summary.ready + summary.running + summary.held + summary.stuck, summary.total);
    }

    #[test]
    fn component_is_down_without_recent_heartbeat() {
        let row =
            |seen_at| component_status(ComponentHeartbeat { id: "c-1".into(), role: Role::Controller, seen_at }, "c-1", 1_000_000);
        assert!(row(Some(940_000)).is_self && !row(Some(940_000)).down);
        assert!(row(Some(870_000)).down && row(None).down);
    }

    #[test]
    fn falls_back_to_file_error() {
        let status =
            GoalStatus { file_error: Some("goals/a.sql:7:12: no".into()), ..goal("a", GoalState::Met, 0) };
        assert_eq!(goal_summary(status, &[], None).error.as_deref(), Some("goals/a.sql:7:12: no"));
    }
}
