//! Operation for the fleet status, including health codes.

mod facts;
mod notes;
mod sections;

use crate::error::AdminError;
use crate::fleet::fileservers::summaries;
use crate::loaded_goals::{severities, sync_files, warning_goals};
use crate::monitoring::health_checks::{self, HealthInputs, gather};
use crate::reconciliation::goal_status::{goal_summary, slowed_goals};
use crate::state::Admin;
use crate::{forecasts, liveness};
use facts::{ControlFacts, GoalFacts, RepositoryFacts};
use sections::{
    backlog_summary, backpressure, breaker_status, capacity, drain_summary, recent_traffic,
};
use std::sync::Arc;
use std::time::Duration;
use trued_api_types::{
    BacklogSummary, CapacitySummary, FileserverSummary, FleetStatus, TrafficSummary,
};
use trued_db::access::component_status::{dependency_errors, heartbeats};
use trued_db::report::BacklogCounts;
use trued_db::topology::drains::is_retired_or_lost;
use trued_db::topology::fileservers;
use trued_model::fleet::Fileserver;
use trued_model::goal::GoalStatus;

/// Limit for the whole status, for a database that answers its probes but not these queries. A slow
/// one needs a few dozen round trips.
const STATUS_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of retries after a broken connection. Every connection in the pool may be broken.
const MAX_RETRIES: usize = 20;
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// For how long a revision is reported as new.
const NEW_REVISION_AGE: Duration = Duration::from_mins(1);

/// Reads the fleet status. Returns a reduced status if the database is unreachable.
pub async fn read(admin: &Admin) -> Result<FleetStatus, AdminError> {
    let db_error = admin.db.health().problem();
    if admin.db.health().is_down() {
        return Ok(status_without_database(admin, &db_error.unwrap_or_default()));
    }

    // Outside the timeout, which would blame the database for a slow review.
    sync_files(admin).await;
    let timed_out_or_down = tokio::time::timeout(STATUS_TIMEOUT, async {
        while !admin.db.health().is_down() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    });
    let db_error = tokio::select! {
        read = read_with_retries(admin) => match read {
            Ok(status) => return Ok(status),
            Err(error) => admin.db.health().problem().ok_or(error)?,
        },
        _ = timed_out_or_down => {
            let problem = admin.db.health().problem();
            problem.unwrap_or_else(|| "the database did not respond in time".to_owned())
        }
    };
    Ok(status_without_database(admin, &db_error))
}

/// Retries if a connection broke during a query. The next connection may be broken too.
async fn read_with_retries(admin: &Admin) -> Result<FleetStatus, AdminError> {
    for _ in 0..MAX_RETRIES {
        match read_all(admin, admin.db.health().problem().as_deref()).await {
            Err(_) if admin.db.health().problem().is_none() => {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            read => return read,
        }
    }
    read_all(admin, None).await
}

/// Builds the status reported while the database is unavailable.
fn status_without_database(admin: &Admin, db_error: &str) -> FleetStatus {
    let redis_error = admin.redis_error();
    let definitions = admin.definitions.current();
    let backlog = BacklogCounts::default();

    let inputs = HealthInputs {
        definition_errors: &definitions.errors,
        database_error: Some(db_error),
        redis_error: redis_error.as_deref(),
        ..HealthInputs::empty(&backlog)
    };
    FleetStatus {
        fleet_id: admin.fleet.clone(),
        revision: definitions.revision,
        revision_is_new: false,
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
        refused_owners: Vec::new(),
        exceptions: Vec::new(),
        notes: Vec::new(),
    }
}

async fn read_all(admin: &Admin, db_error: Option<&str>) -> Result<FleetStatus, AdminError> {
    let counts = admin.snapshot.backlog(&admin.db).await?;
    let all = fileservers::active(&admin.db).await?;
    let (status, details) =
        tokio::join!(assess(admin, &counts, &all, db_error), read_details(admin, &all));
    let status = status?;
    let Details { traffic, fileservers, mut notes } = details?;
    notes.extend(notes::version_skew(&status.components, &all));
    let held = trued_db::storage::mirrors::holds::examples(&admin.db).await?;
    notes.extend(held.into_iter().map(|(name, reason)| format!("mirror {name}: {reason}")));
    let refused_owners = trued_db::storage::owners::refused(&admin.db).await?;
    Ok(FleetStatus { traffic, fileservers, refused_owners, notes, ..status })
}

/// The sections of the status that [`assess`] omits.
struct Details {
    traffic: TrafficSummary,
    fileservers: Vec<FileserverSummary>,
    notes: Vec<String>,
}

async fn read_details(admin: &Admin, all: &[Fileserver]) -> Result<Details, AdminError> {
    let traffic = recent_traffic(&admin.db).await?;
    let fileservers = summaries(admin, all).await?;
    let zones = notes::indispensable_zones(&admin.db, all).await?;
    let routers = trued_db::access::component_status::request_failures::notes(&admin.db).await?;
    let notes = [zones, routers, notes::of_process(admin), notes::vulnerable_git(all)].concat();
    Ok(Details { traffic, fileservers, notes })
}

/// Builds the part of the status that the metrics share: everything except `traffic`,
/// `fileservers`, `refused_owners` and `notes`.
pub(crate) async fn assess(
    admin: &Admin,
    counts: &BacklogCounts,
    all: &[Fileserver],
    db_error: Option<&str>,
) -> trued_db::Result<FleetStatus> {
    let db = &admin.db;
    let now = db.now().await?;
    let definitions = admin.definitions.refresh().await?;
    // One sequence of these queries would take too long on a slow database. Three groups run
    // concurrently, which leaves most of the pool to the controller.
    let (goal_facts, control_facts, repository_facts) = tokio::join!(
        GoalFacts::read(admin, now),
        ControlFacts::read(admin, now),
        RepositoryFacts::read(admin, counts, now)
    );
    let GoalFacts { states, failing, overdue, outlooks, unapplied_edit } = goal_facts?;
    let ControlFacts { breakers, held, drains, exceptions, components, key_errors, saturated } =
        control_facts?;
    let RepositoryFacts {
        repositories,
        unknown,
        ahead,
        holding_names,
        interrupted,
        unrecorded,
        unsaved_since,
        failures,
        stalled,
    } = repository_facts?;

    let dependency_errors = dependency_errors::since(db, now - liveness::HEARTBEAT_TIMEOUT).await?;
    let is_expected = |server: &&Fileserver| !is_retired_or_lost(server, &drains);
    let expected: Vec<&Fileserver> = all.iter().filter(is_expected).collect();
    let leases = trued_db::topology::maintenance_leases::active(db).await?;
    let in_maintenance: Vec<_> = leases.iter().map(|lease| lease.fileserver_id).collect();
    let roles = liveness::role_counts(&components, &expected, &in_maintenance);
    let forecasts = forecasts::of_backlog(&outlooks);
    let severities = severities(admin);
    let growing_owners = gather::growing_owners(db).await?;
    let confining_rules = gather::confining_rules(admin, &states).await?;
    let lost_lfs = gather::lost_lfs_examples(db, &states, &severities).await?;
    let redis_error = admin.redis_error();
    let db_health = db.health();

    let inputs = HealthInputs {
        goals: &states,
        severities: &severities,
        warning_goals: &warning_goals(admin),
        grace: admin.grace,
        backlog: counts,
        repositories: repositories.as_ref(),
        roles: &roles,
        forecasts: &forecasts,
        restoring_repairs: &gather::restoring_repairs(admin),
        key_errors: &key_errors,
        fileservers: all,
        in_maintenance: &in_maintenance,
        drains: &drains,
        breakers: &breakers,
        unknown_replicas: &unknown,
        interrupted: &interrupted,
        unrecorded: &unrecorded,
        holding_names: &holding_names,
        ahead_of_database: &ahead,
        lost_lfs: &lost_lfs,
        confining_rules: &confining_rules,
        growing_owners: &growing_owners,
        clock_skews: &heartbeats::skews(db, now - liveness::HEARTBEAT_TIMEOUT).await?,
        certificates: &heartbeats::certificates(db, now - liveness::HEARTBEAT_TIMEOUT).await?,
        failures: &failures,
        saturated: &saturated,
        stalled: &stalled,
        failing_goals: &failing,
        overdue_goals: &overdue,
        definition_errors: &definitions.errors,
        unapplied_edit: unapplied_edit.as_ref(),
        database_error: db_error.or_else(|| db_health.disk_problem()),
        database_risks: &db_health.risks,
        redis_error: redis_error.as_deref(),
        dependency_errors: &dependency_errors,
        backups_await_refill: trued_db::storage::backups::awaits_refill(db).await?,
        unsaved_since,
        exceptions: &exceptions,
        hindrances: &gather::hindrances(&definitions, &exceptions),
        now,
    };
    let health = health_checks::report(&inputs);

    let slowed = slowed_goals(admin, &states);
    let summary = |status: GoalStatus| {
        let goal = definitions.goals.get(&status.goal).map(Arc::as_ref);
        let mut summary = goal_summary(status, &exceptions, goal, &definitions.files);
        summary.slowed_to_ms = slowed.get(&summary.name).copied();
        summary
    };
    Ok(FleetStatus {
        fleet_id: admin.fleet.clone(),
        revision: definitions.revision,
        revision_is_new: admin.definitions.age() < NEW_REVISION_AGE,
        goals: states.into_iter().map(summary).collect(),
        roles,
        repositories,
        capacity: capacity(&expected),
        traffic: TrafficSummary::default(),
        backlog: backlog_summary(counts, &severities, now),
        forecasts,
        fileservers: Vec::new(),
        components,
        drains: drains.iter().map(|drain| drain_summary(drain, &outlooks, now)).collect(),
        breakers: breakers
            .into_iter()
            .filter(|breaker| !breaker.is_reset())
            .map(|breaker| breaker_status(breaker, &held))
            .collect(),
        backpressure: backpressure(admin),
        health,
        refused_owners: Vec::new(),
        exceptions,
        notes: Vec::new(),
    })
}
