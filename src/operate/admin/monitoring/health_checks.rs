//! Health checks. Each raises a code with a message and a hint. The checks are pure; only their
//! inputs come from the database.
//!
//! Health answers four questions: are clients served, is the data on the disks, could it be
//! recovered, and can the fleet still heal? The findings of a goal are policy, which is shown
//! beside health; see [`Goal::warns`](trued_goals::Goal::warns).
//!
//! `status`, `/healthz` and the metrics share these checks, so they always agree. Codes are stable,
//! and each has a page in `docs/runbook/`.

use crate::UnappliedEdit;
use crate::state::GracePeriods;
use std::collections::BTreeMap;
use std::time::Duration;
use trued_api_types::{
    GoalForecast, HealthCode, HealthLevel, HealthReport, MutedCode, RaisedCode, RoleCount,
};
use trued_db::access::component_status::dependency_errors::DependencyErrors;
use trued_db::report::BacklogCounts;
use trued_db::report::rows::RepositoryCounts;
use trued_db::topology::drains::{Drain, is_retired_or_lost};
use trued_model::circuit_breaker::CircuitBreaker;
use trued_model::exception::Exception;
use trued_model::fleet::{DiskState, Fileserver, Health};
use trued_model::goal::{GoalState, GoalStatus, Severity};
use trued_model::humanize::format_list;
use trued_model::id::FileserverId;
use trued_model::{ByteSize, Millis, Timestamp};

mod backlog;
mod dependencies;
mod disks;
mod fileservers;
pub(crate) mod gather;
mod goals;
pub mod muted;
mod redundancy;
mod repositories;
mod service;

pub use dependencies::MISSING_KEY_HINT;

/// How long `SATURATED` stays raised after a component last reported saturation.
pub const SATURATION_WINDOW: Duration = Duration::from_mins(4);

/// How long a router's report of failing requests counts. It repeats them every five seconds.
pub const FAILURE_REPORT_WINDOW: Duration = Duration::from_secs(12);

/// How long `KEYS_OUTDATED` stays raised after a failed update, which is retried at each heartbeat.
pub const KEY_ERROR_WINDOW: Duration = Duration::from_mins(2);

/// Maximum number of names in a message; the rest are counted.
const MAX_NAMES: usize = 3;

/// Inputs of the health checks.
#[derive(Debug, Clone, Copy)]
pub struct HealthInputs<'a> {
    pub goals: &'a [GoalStatus],
    /// Health code of each goal that declares one.
    pub severities: &'a BTreeMap<String, Severity>,
    /// The goals whose findings raise a warning.
    pub warning_goals: &'a [String],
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
    /// Descriptions of some interrupted forks and imports.
    pub interrupted: &'a [String],
    /// Names of some repositories whose record a rebuild did not find.
    pub unrecorded: &'a [String],
    /// Repositories with a replica that is ahead of the database.
    pub ahead_of_database: &'a [String],
    /// The unscanned fileservers, if new names wait for them.
    pub holding_names: &'a [String],
    /// Some of the repositories that have lost LFS objects.
    pub lost_lfs: &'a [String],
    /// Strict rules that leave no destination for a copy of a last replica.
    pub confining_rules: &'a [String],
    /// The owners that have recently grown most, and by how much.
    pub growing_owners: &'a [(String, ByteSize)],
    /// When the TLS certificate of each running component expires, the earliest first.
    pub certificates: &'a [(String, Timestamp)],
    /// How far the clock of each running component is ahead of the fleet's, if they disagree.
    pub clock_skews: &'a [(String, Millis)],
    /// What routers reported as failing during the last [`FAILURE_REPORT_WINDOW`].
    pub failures: &'a [String],
    /// `(component, limit)` pairs reported during the last [`SATURATION_WINDOW`].
    pub saturated: &'a [(String, String)],
    /// The repairs in the view `stalled_repairs`.
    pub stalled: &'a [StalledRepair],
    /// The goals in the view `failing_goals`.
    pub failing_goals: &'a [String],
    /// Goals that are overdue for evaluation.
    pub overdue_goals: &'a [String],
    /// The files of the revision in force that this binary cannot parse, with their errors.
    pub definition_errors: &'a BTreeMap<String, String>,
    /// The change that `trued up` has not applied.
    pub unapplied_edit: Option<&'a UnappliedEdit>,
    /// Database error, if any.
    pub database_error: Option<&'a str>,
    /// Why the database can lose a commit.
    pub database_risks: &'a [String],
    /// Redis error of this process, if Redis is configured and failing.
    pub redis_error: Option<&'a str>,
    /// What the running components cannot use.
    pub dependency_errors: &'a [DependencyErrors],
    /// Whether the backup store may lack chains since it was emptied or replaced.
    pub backups_await_refill: bool,
    /// The time of the oldest change without a backup, if that backup is overdue.
    pub unsaved_since: Option<Timestamp>,
    /// The exceptions in force.
    pub exceptions: &'a [Exception],
    /// Describes each exception that stops or slows healing or backups.
    pub hindrances: &'a [String],
    pub now: Timestamp,
}

impl<'a> HealthInputs<'a> {
    /// Returns the inputs for a fleet of which only the backlog is known.
    pub fn empty(backlog: &'a BacklogCounts) -> Self {
        Self {
            goals: &[],
            severities: const { &BTreeMap::new() },
            warning_goals: &[],
            grace: GracePeriods::default(),
            backlog,
            repositories: None,
            roles: &[],
            forecasts: &[],
            restoring_repairs: &[],
            key_errors: &[],
            fileservers: &[],
            in_maintenance: &[],
            drains: &[],
            breakers: &[],
            unknown_replicas: &[],
            interrupted: &[],
            unrecorded: &[],
            holding_names: &[],
            ahead_of_database: &[],
            lost_lfs: &[],
            confining_rules: &[],
            growing_owners: &[],
            certificates: &[],
            clock_skews: &[],
            failures: &[],
            saturated: &[],
            stalled: &[],
            failing_goals: &[],
            overdue_goals: &[],
            definition_errors: const { &BTreeMap::new() },
            unapplied_edit: None,
            database_error: None,
            database_risks: &[],
            redis_error: None,
            dependency_errors: &[],
            backups_await_refill: false,
            unsaved_since: None,
            exceptions: &[],
            hindrances: &[],
            now: Timestamp::EPOCH,
        }
    }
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
    for &code in HealthCode::ALL {
        let problem = run_check(code, inputs);
        // The mute of a warning must not hide the error that it warned of.
        let is_escalated = problem.as_ref().is_some_and(|problem| problem.is_escalated);
        let result = problem.map(|problem| problem.raise(code));
        let mute = muted::find_mute(code.as_str(), inputs.exceptions);
        match mute.filter(|_| code.properties().can_be_muted && !is_escalated) {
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
            !muted::is_goal_muted(&status.goal, inputs.exceptions, inputs.warning_goals)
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

fn run_check(code: HealthCode, inputs: &HealthInputs<'_>) -> Option<Problem> {
    match code {
        HealthCode::DatabaseDown => service::database_down(inputs),
        HealthCode::RoutersDown => service::routers_down(inputs),
        HealthCode::ComponentDown => service::component_down(inputs),
        HealthCode::RepositoryUnavailable => Problem::of_all([
            repositories::unavailable(inputs),
            repositories::lfs_unavailable(inputs),
        ]),
        HealthCode::RepositoryReadOnly => repositories::read_only(inputs),
        HealthCode::RepositoryDegraded => {
            Problem::of_all([repositories::degraded(inputs), repositories::lfs_degraded(inputs)])
        }
        HealthCode::KeysOutdated => fileservers::keys_outdated(inputs),
        HealthCode::NoReplica => repositories::no_replica(inputs),
        HealthCode::LastReplica => Problem::of_all([
            repositories::last_replica(inputs),
            repositories::lfs_last_copy(inputs),
        ]),
        HealthCode::LfsLost => repositories::lfs_lost(inputs),
        HealthCode::FileserverEmpty => fileservers::fileserver_empty(inputs),
        HealthCode::DiskFull => disks::full(inputs),
        HealthCode::DiskFailing => disks::failing(inputs),
        HealthCode::DiskNearlyFull => disks::nearly_full(inputs),
        HealthCode::ControllerPartitioned => fileservers::controller_partitioned(inputs),
        HealthCode::DatabaseBehind => repositories::database_behind(inputs),
        HealthCode::RequestsFailing => service::requests_failing(inputs),
        HealthCode::Saturated => service::saturated(inputs),
        HealthCode::UnknownRepository => repositories::unknown_repository(inputs),
        HealthCode::GoalBroken => Problem::of_all([
            goals::goal_invalid(inputs),
            goals::goal_no_data(inputs),
            goals::goal_stale(inputs),
            goals::goals_pending(inputs),
        ]),
        HealthCode::GoalsUnconfirmed => backlog::goals_unconfirmed(inputs),
        HealthCode::HealingPaused => healing_paused(inputs),
        HealthCode::BreakerOpen => backlog::circuit_breaker_tripped(inputs),
        HealthCode::BacklogStalled => Problem::of_all([
            backlog::repository_stuck(inputs),
            backlog::repair_failing(inputs),
            fileservers::drain_stalled(inputs),
            backlog::backlog_stalled(inputs).or_else(|| backlog::long_waits(inputs)),
        ]),
        HealthCode::RedisDown => dependencies::redis_down(inputs),
        HealthCode::LfsStoreDown => dependencies::lfs_store_down(inputs),
        HealthCode::BackupStoreDown => dependencies::backup_store_down(inputs),
        HealthCode::BackupsBehind => dependencies::backups_behind(inputs),
        HealthCode::CertificateExpiring => service::certificate_expiring(inputs),
        HealthCode::ClockSkewed => service::clock_skewed(inputs),
        HealthCode::DatabaseUnsafe => dependencies::database_unsafe(inputs),
        HealthCode::RecoveryKeyMissing => dependencies::recovery_key_missing(inputs),
        HealthCode::HeadroomLow => fileservers::headroom_low(inputs),
        HealthCode::FileserverDown => fileservers::fileserver_down(inputs),
    }
}

fn healing_paused(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let effects = summarize_names(inputs.hindrances.iter().map(String::as_str))?;
    let message = format!("healing or backups are held back: {effects}");
    Some(Problem::new(message, "run trued exception list, and end those that are not needed"))
}

/// What a failed check reports. [`RaisedCode`] describes the fields.
struct Problem {
    message: String,
    impact: Option<String>,
    action: Option<String>,
    hint: String,
    /// Whether it is an error, although its code is a warning.
    is_escalated: bool,
}

impl Problem {
    fn new(message: String, hint: impl Into<String>) -> Self {
        Self { message, impact: None, action: None, hint: hint.into(), is_escalated: false }
    }

    /// Joins the causes of one code. The first one decides the next step.
    fn of_all<const N: usize>(problems: [Option<Self>; N]) -> Option<Self> {
        problems.into_iter().flatten().reduce(|first, next| Self {
            message: format!("{}; {}", first.message, next.message),
            ..first
        })
    }

    fn impact(self, impact: impl Into<String>) -> Self {
        Self { impact: Some(impact.into()), ..self }
    }

    fn action(self, action: impl Into<String>) -> Self {
        Self { action: Some(action.into()), ..self }
    }

    fn raise(self, code: HealthCode) -> RaisedCode {
        let Self { message, impact, action, hint, is_escalated } = self;
        let is_error = code.properties().is_error || is_escalated;
        RaisedCode { code: code.to_string(), is_error, message, impact, action, hint }
    }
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
