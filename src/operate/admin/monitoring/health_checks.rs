//! Health checks. Each raises a code with a message and a hint. The checks are pure; only their
//! inputs come from the database.
//!
//! `status`, `/healthz` and the metrics share these checks, so they always agree. Codes are stable,
//! and each has a page in `docs/runbook/`.

use crate::UnappliedEdit;
use std::collections::BTreeMap;
use std::time::Duration;
use trued_api_types::{GoalForecast, HealthCode, HealthLevel, HealthReport, MutedCode, RoleCount};
use trued_db::components::DependencyErrors;
use trued_db::drains::Drain;
use trued_db::pushes::RecentPushCounts;
use trued_db::report::BacklogCounts;
use trued_model::ByteSize;
use trued_model::Timestamp;
use trued_model::circuit_breaker::CircuitBreaker;
use trued_model::exception::Exception;
use trued_model::fleet::{DiskState, Fileserver, Health, Intent};
use trued_model::goal::{GoalState, GoalStatus, Severity};
use trued_model::humanize::format_list;
use trued_model::id::FileserverId;
use trued_model::report::RepositoryCounts;

mod backlog;
mod dependencies;
mod disks;
mod fileservers;
pub(crate) mod gather;
mod goals;
pub mod muted;
mod repositories;
mod service;

/// Window over which push failures are counted.
pub const PUSH_FAILURE_WINDOW: Duration = Duration::from_mins(10);

/// How long `SATURATED` stays raised after a component last reported saturation.
pub const SATURATION_WINDOW: Duration = Duration::from_mins(4);

/// How long a router's report of failing requests counts. It repeats them every five seconds.
pub const FAILURE_REPORT_WINDOW: Duration = Duration::from_secs(12);

/// How long `KEYS_OUTDATED` stays raised after a failed update, which is retried at each heartbeat.
pub const KEY_ERROR_WINDOW: Duration = Duration::from_mins(2);

/// Maximum number of names in a message; the rest are counted.
const MAX_NAMES: usize = 3;

/// All health codes, most urgent first.
pub const ALL: &[&str] = &[
    "DATABASE_DOWN",
    "ROUTERS_DOWN",
    "NO_REPLICA",
    "REPOSITORY_UNAVAILABLE",
    "REPOSITORY_READ_ONLY",
    "LAST_REPLICA",
    "LFS_LOST",
    "FILESERVER_EMPTY",
    "CONTROLLER_PARTITIONED",
    "DATABASE_BEHIND",
    "DISK_FULL",
    "DISK_FAILING",
    "FILESERVER_DOWN",
    "REPOSITORY_DEGRADED",
    "COMPONENT_DOWN",
    "LFS_STORE_DOWN",
    "BACKUP_STORE_DOWN",
    "REQUESTS_FAILING",
    "SATURATED",
    "UNKNOWN_REPOSITORY",
    "REPOSITORY_STUCK",
    "REPAIR_FAILING",
    "KEYS_OUTDATED",
    "GOAL_NO_DATA",
    "GOAL_STALE",
    "GOAL_INVALID",
    "GOALS_PENDING",
    "GOALS_UNCONFIRMED",
    "HEALING_PAUSED",
    "BREAKER_OPEN",
    "BACKLOG_STALLED",
    "DRAIN_STALLED",
    "DISK_NEARLY_FULL",
    "HEADROOM_LOW",
    "REDIS_DOWN",
];

/// Inputs of the health checks.
#[derive(Debug, Clone, Copy)]
pub struct HealthInputs<'a> {
    pub goals: &'a [GoalStatus],
    /// Health code of each goal that declares one.
    pub severities: &'a BTreeMap<String, Severity>,
    pub backlog: &'a BacklogCounts,
    /// Repositories by availability, if known.
    pub repositories: Option<&'a RepositoryCounts>,
    /// Components that are up and down.
    pub roles: &'a [RoleCount],
    /// Forecasts of the goals that are being repaired.
    pub forecasts: &'a [GoalForecast],
    /// Names of the repairs that restore redundancy.
    pub restoring_repairs: &'a [String],
    /// `(fileserver, error)` pairs of key updates that failed during the last [`KEY_ERROR_WINDOW`].
    pub key_errors: &'a [(String, String)],
    pub fileservers: &'a [Fileserver],
    /// Fileservers that have a maintenance lease, and so may be offline.
    pub in_maintenance: &'a [FileserverId],
    pub grace: GracePeriods,
    /// Fileservers being evacuated.
    pub drains: &'a [Drain],
    pub breakers: &'a [CircuitBreaker],
    /// Per fileserver, the number of replicas whose repository has neither a row nor a tombstone.
    pub unknown_replicas: &'a [(String, i64)],
    /// Repositories with a replica that is ahead of the database.
    pub ahead_of_database: &'a [String],
    /// Some of the repositories that have lost LFS objects.
    pub lost_lfs: &'a [String],
    /// Strict rules that leave no destination for a copy of a last replica.
    pub confining_rules: &'a [String],
    /// The owners that have recently grown most, and by how much.
    pub growing_owners: &'a [(String, ByteSize)],
    /// Push outcomes during the last [`PUSH_FAILURE_WINDOW`].
    pub recent_pushes: RecentPushCounts,
    /// What routers reported as failing during the last [`FAILURE_REPORT_WINDOW`].
    pub failures: &'a [String],
    /// `(component, limit)` pairs reported during the last [`SATURATION_WINDOW`].
    pub saturated: &'a [(String, String)],
    /// Repairs with work that has been ready for `STALLED_AFTER` and no attempt finished in that
    /// time.
    pub stalled: &'a [StalledRepair],
    /// Goals that are overdue for evaluation.
    pub overdue_goals: &'a [String],
    /// The files of the revision in force that this binary cannot parse, with their errors.
    pub definition_errors: &'a BTreeMap<String, String>,
    /// The change that `trued up` has not applied.
    pub unapplied_edit: Option<&'a UnappliedEdit>,
    /// Database error, if any.
    pub database_error: Option<&'a str>,
    /// Redis error of this process, if Redis is configured and failing.
    pub redis_error: Option<&'a str>,
    /// What the running components cannot use.
    pub dependency_errors: &'a [DependencyErrors],
    /// The exceptions in force.
    pub exceptions: &'a [Exception],
    /// Describes each exception that stops or slows healing or backups.
    pub hindrances: &'a [String],
    pub now: Timestamp,
}

/// How long re-replication waits for offline fileservers.
#[derive(Debug, Clone, Copy, Default)]
pub struct GracePeriods {
    /// `fleet.grace`.
    pub fileserver: Duration,
    /// `fleet.rack_grace`, which also applies to a zone.
    pub rack: Duration,
}

/// A repair that has ready findings but makes no progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StalledRepair {
    pub repair: String,
    /// Number of ready findings.
    pub ready: i64,
    /// Time since which findings have been ready.
    pub since: Timestamp,
    /// Number of queued or running attempts.
    pub in_flight: i64,
    /// Most common deferral reason of its findings.
    pub deferral_reason: Option<String>,
}

/// Runs all checks and returns the overall level, the raised codes and the muted codes.
pub fn report(inputs: &HealthInputs<'_>) -> HealthReport {
    let mut details = Vec::new();
    let mut muted = Vec::new();
    for code in ALL {
        let result = run_check(code, inputs);
        match muted::find_mute(code, inputs.exceptions) {
            Some(mute) => {
                muted.push(MutedCode { message: result.map(|raised| raised.message), ..mute });
            }
            None => details.extend(result),
        }
    }
    muted.extend(muted::muted_goal_warnings(inputs));

    let warns = |status: &GoalStatus| match status.state {
        GoalState::Met | GoalState::Off => false,
        GoalState::Unmet => {
            !muted::is_goal_muted(&status.goal, inputs.exceptions, inputs.severities)
        }
        GoalState::Unknown => true,
    };
    let has_warning = inputs.goals.iter().any(warns) || inputs.repositories.is_none();
    let has_error = details.iter().any(|raised| raised.is_error);
    let level = if has_error {
        HealthLevel::Error
    } else if details.is_empty() && !has_warning {
        HealthLevel::Ok
    } else {
        HealthLevel::Warning
    };

    let codes = details.iter().map(|raised| raised.code.clone()).collect();
    HealthReport { level, codes, details, muted }
}

/// Whether the code means that data is at risk or unavailable. Other codes are warnings.
fn is_error(code: &str) -> bool {
    matches!(
        code,
        "DATABASE_DOWN"
            | "ROUTERS_DOWN"
            | "NO_REPLICA"
            | "REPOSITORY_UNAVAILABLE"
            | "REPOSITORY_READ_ONLY"
            | "LAST_REPLICA"
            | "LFS_LOST"
            | "FILESERVER_EMPTY"
            | "DISK_FULL"
            | "CONTROLLER_PARTITIONED"
            | "DATABASE_BEHIND"
    )
}

fn run_check(code: &str, inputs: &HealthInputs<'_>) -> Option<HealthCode> {
    let Problem { message, hint } = match code {
        "DATABASE_DOWN" => service::database_down(inputs),
        "ROUTERS_DOWN" => service::routers_down(inputs),
        "COMPONENT_DOWN" => service::component_down(inputs),
        "REPOSITORY_UNAVAILABLE" => repositories::unavailable(inputs),
        "REPOSITORY_READ_ONLY" => repositories::read_only(inputs),
        "REPOSITORY_DEGRADED" => repositories::degraded(inputs),
        "REPAIR_FAILING" => backlog::repair_failing(inputs),
        "KEYS_OUTDATED" => fileservers::keys_outdated(inputs),
        "NO_REPLICA" => repositories::no_replica(inputs),
        "LAST_REPLICA" => repositories::last_replica(inputs),
        "LFS_LOST" => repositories::lfs_lost(inputs),
        "FILESERVER_EMPTY" => fileservers::fileserver_empty(inputs),
        "DISK_FULL" => disks::full(inputs),
        "DISK_FAILING" => disks::failing(inputs),
        "DISK_NEARLY_FULL" => disks::nearly_full(inputs),
        "CONTROLLER_PARTITIONED" => fileservers::controller_partitioned(inputs),
        "DATABASE_BEHIND" => repositories::database_behind(inputs),
        "REQUESTS_FAILING" => service::requests_failing(inputs),
        "SATURATED" => service::saturated(inputs),
        "UNKNOWN_REPOSITORY" => repositories::unknown_repository(inputs),
        "REPOSITORY_STUCK" => backlog::repository_stuck(inputs),
        "GOAL_NO_DATA" => goals::goal_no_data(inputs),
        "GOAL_STALE" => goals::goal_stale(inputs),
        "GOAL_INVALID" => goals::goal_invalid(inputs),
        "GOALS_PENDING" => goals::goals_pending(inputs),
        "GOALS_UNCONFIRMED" => backlog::goals_unconfirmed(inputs),
        "HEALING_PAUSED" => healing_paused(inputs),
        "BREAKER_OPEN" => backlog::circuit_breaker_tripped(inputs),
        "BACKLOG_STALLED" => {
            backlog::backlog_stalled(inputs).or_else(|| backlog::long_waits(inputs))
        }
        "REDIS_DOWN" => dependencies::redis_down(inputs),
        "LFS_STORE_DOWN" => dependencies::lfs_store_down(inputs),
        "BACKUP_STORE_DOWN" => dependencies::backup_store_down(inputs),
        "DRAIN_STALLED" => fileservers::drain_stalled(inputs),
        "HEADROOM_LOW" => fileservers::headroom_low(inputs),
        "FILESERVER_DOWN" => fileservers::fileserver_down(inputs),
        _ => None,
    }?;

    let impact = service::impact(code, inputs);
    let action = service::action(code, inputs);
    let is_error = is_error(code);
    Some(HealthCode { code: code.to_owned(), is_error, message, impact, action, hint })
}

fn healing_paused(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let effects = summarize_names(inputs.hindrances.iter().map(String::as_str))?;
    let message = format!("healing or backups are held back: {effects}");
    Some(Problem::new(message, "run trued exception list, and end those that are not needed"))
}

/// What a failed check reports.
struct Problem {
    message: String,
    hint: String,
}

impl Problem {
    fn new(message: String, hint: impl Into<String>) -> Self {
        Self { message, hint: hint.into() }
    }
}

/// Whether the fileserver is retired or lost, and so not expected to respond.
pub fn is_retired_or_lost(fileserver: &Fileserver, drains: &[Drain]) -> bool {
    fileserver.intent == Intent::Retire
        || drains.iter().any(|drain| drain.id == fileserver.id && drain.lost_at.is_some())
}

/// Returns the fileservers that are offline but expected to respond, except for failing disks.
fn offline<'a>(inputs: &HealthInputs<'a>) -> Vec<&'a Fileserver> {
    let is_down = |fileserver: &&Fileserver| {
        fileserver.health == Health::Offline
            && fileserver.disk_state != DiskState::Failing
            && !is_retired_or_lost(fileserver, inputs.drains)
            && !inputs.in_maintenance.contains(&fileserver.id)
    };
    inputs.fileservers.iter().filter(is_down).collect()
}

/// Lists the first few names and counts the rest. Returns `None` if there are no names.
fn summarize_names<'a>(names: impl Iterator<Item = &'a str>) -> Option<String> {
    let all: Vec<&str> = names.collect();
    (!all.is_empty()).then(|| format_list(&all, MAX_NAMES))
}

/// Returns the goal with the most findings among those that raise `code`. An unknown goal's last
/// count is assumed to still apply.
fn goal_raising<'a>(inputs: &HealthInputs<'a>, code: Severity) -> Option<&'a GoalStatus> {
    most_findings(inputs.goals, inputs.severities, code)
}

fn most_findings<'a>(
    goals: &'a [GoalStatus],
    codes: &BTreeMap<String, Severity>,
    code: Severity,
) -> Option<&'a GoalStatus> {
    let raises =
        |status: &&GoalStatus| status.findings > 0 && codes.get(&status.goal) == Some(&code);
    goals.iter().filter(raises).max_by_key(|status| status.findings)
}

#[cfg(test)]
mod tests;
