//! Health checks. Each raises a code with a message and a hint. The checks are pure; only their
//! inputs come from the database.
//!
//! `status`, `/healthz` and the metrics share these checks, so they always agree. Codes are stable,
//! and each has a page in `docs/runbook/`.

use std::collections::BTreeMap;

use chrono::DateTime;
use trued_api_types::{
    GoalForecast, HealthCode, HealthReport, MutedCode, RepositoryCounts, RoleCount,
};
use trued_db::components::DependencyErrors;
use trued_db::drains::Drain;
use trued_db::pauses::Pause;
use trued_db::pushes::RecentPushCounts;
use trued_db::report::backlog::FAILING_AFTER;
use trued_db::report::{self, BacklogCounts, activity, tally};
use trued_db::{Database, Result};
use trued_model::circuit_breaker::{CircuitBreaker, PARTITIONED, START};
use trued_model::finding::FindingState;
use trued_model::fleet::{DiskState, Fileserver, Health, Intent};
use trued_model::goal::{GoalHealthCode, GoalState, GoalStatus, NO_DATA_CODE, SubjectKind};
use trued_model::humanize::{format_count, format_list, format_list_with};
use trued_model::{DurationMs, Timestamp};

use crate::overrides;
use crate::state::Admin;

pub use repairs::missing_repair_files;
pub use trued_model::finding::STALLED_AFTER;

mod dependencies;
mod disks;
pub mod muted;
mod repairs;
mod service;

/// Window over which push failures are counted.
pub const PUSH_FAILURE_WINDOW: DurationMs = 600_000;

/// How long `SATURATED` stays raised after a component last reported saturation.
pub const SATURATION_WINDOW: DurationMs = 240_000;

/// How long `KEYS_OUTDATED` stays raised after a failed update, which is retried at each heartbeat.
pub const KEY_ERROR_WINDOW: DurationMs = 120_000;

/// Minimum number of aborted pushes for `PUSHES_FAILING`. They must also be at least one in
/// [`ABORTED_PUSH_RATIO`] of the finished pushes.
const MIN_ABORTED_PUSHES: i64 = 5;
const ABORTED_PUSH_RATIO: i64 = 50;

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
    "COMPONENT_DOWN",
    "LFS_STORE_DOWN",
    "BACKUP_STORE_DOWN",
    "PUSHES_FAILING",
    "SATURATED",
    "UNKNOWN_REPOSITORY",
    "REPOSITORY_STUCK",
    "REPAIR_FAILING",
    "KEYS_OUTDATED",
    "GOAL_NO_DATA",
    "GOAL_STALE",
    "GOAL_INVALID",
    "REPAIR_INVALID",
    "OVERRIDE_INVALID",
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
    /// Status of each goal.
    pub goals: &'a [GoalStatus],
    /// Health code of each goal that declares one; see [`goal_codes`].
    pub goal_codes: &'a BTreeMap<String, GoalHealthCode>,
    /// Some of the repositories that each such goal returns; see [`goal_examples`].
    pub goal_examples: &'a BTreeMap<String, Vec<String>>,
    /// Backlog counts.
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
    /// All fileservers.
    pub fileservers: &'a [Fileserver],
    /// Fileservers being evacuated.
    pub drains: &'a [Drain],
    /// All circuit breakers.
    pub breakers: &'a [CircuitBreaker],
    /// Per fileserver, the number of replicas whose repository has neither a row nor a tombstone.
    pub unknown_replicas: &'a [(String, i64)],
    /// Repositories with a replica that is ahead of the database.
    pub ahead_of_database: &'a [String],
    /// Some of the repositories that have lost LFS objects; see [`lost_lfs_examples`].
    pub lost_lfs: &'a [String],
    /// Push outcomes during the last [`PUSH_FAILURE_WINDOW`].
    pub recent_pushes: RecentPushCounts,
    /// `(component, limit)` pairs reported during the last [`SATURATION_WINDOW`].
    pub saturated: &'a [(String, String)],
    /// Repairs with work that has been ready for [`STALLED_AFTER`] and no attempt finished in that
    /// time.
    pub stalled: &'a [StalledRepair],
    /// Goals that are overdue for evaluation.
    pub overdue_goals: &'a [String],
    /// One message for each goal override that has no effect.
    pub invalid_overrides: &'a [String],
    /// Error in the repair definition files, if any.
    pub repair_file_error: Option<&'a str>,
    /// `(goal, repair)` pairs of running goals whose repair file is missing.
    pub missing_repair_files: &'a [(String, String)],
    /// Database error, if any.
    pub database_error: Option<&'a str>,
    /// Redis error of this process, if Redis is configured and failing.
    pub redis_error: Option<&'a str>,
    /// What the running components cannot use.
    pub dependency_errors: &'a [DependencyErrors],
    /// Active pauses, including muted health codes.
    pub pauses: &'a [Pause],
    /// Current time.
    pub now: Timestamp,
}

/// A repair that has ready findings but makes no progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StalledRepair {
    /// Name of the repair.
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

/// Finds stalled repairs. If none is stalled, only recently finished attempts are queried.
///
/// # Errors
/// Fails on a database error.
pub async fn stalled(
    db: &Database,
    backlog: &BacklogCounts,
    now: Timestamp,
) -> trued_db::Result<Vec<StalledRepair>> {
    let mut old = Vec::new();
    for entry in backlog.ready.iter().filter(|(_, _, since)| now - since > STALLED_AFTER) {
        if !tally::is_progressing(db, &entry.0, now - STALLED_AFTER).await? {
            old.push(entry);
        }
    }
    if old.is_empty() {
        return Ok(Vec::new());
    }
    let in_flight = activity::in_flight(db).await?;
    let mut stalled = Vec::new();
    for (repair, ready, since) in old {
        let in_flight =
            in_flight.iter().find(|(name, _)| name == repair).map_or(0, |(_, count)| *count);
        let deferral_reason = report::backlog::top_deferral(db, repair).await?;
        stalled.push(StalledRepair {
            repair: repair.clone(),
            ready: *ready,
            since: *since,
            in_flight,
            deferral_reason,
        });
    }
    Ok(stalled)
}

/// Runs all checks and returns the overall level, the raised codes and the muted codes.
#[must_use]
pub fn report(inputs: &HealthInputs<'_>) -> HealthReport {
    let (mut details, mut muted): (Vec<HealthCode>, Vec<MutedCode>) = (Vec::new(), Vec::new());
    for code in ALL {
        let result = run_check(code, inputs);
        match muted::find_mute(code, inputs.pauses) {
            Some(mute) => {
                muted.push(MutedCode { message: result.map(|item| item.message), ..mute });
            }
            None => details.extend(result),
        }
    }
    muted.extend(muted::muted_goal_warnings(inputs));
    let warns = |item: &GoalStatus| match item.state {
        GoalState::Met => false,
        GoalState::Unmet => !muted::is_goal_muted(&item.goal, inputs.pauses, inputs.goal_codes),
        GoalState::Unknown => true,
    };
    let unmet = inputs.goals.iter().any(warns) || inputs.repositories.is_none();
    let has_error = details.iter().any(|item| item.is_error);
    let level = match (has_error, details.is_empty() && !unmet) {
        (true, _) => "HEALTH_ERR",
        (false, true) => "HEALTH_OK",
        (false, false) => "HEALTH_WARN",
    };
    let codes = details.iter().map(|item| item.code.clone()).collect();
    HealthReport { level: level.to_owned(), codes, details, muted }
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
    let (message, hint) = match code {
        "DATABASE_DOWN" => database_down(inputs),
        "ROUTERS_DOWN" => service::routers_down(inputs),
        "COMPONENT_DOWN" => service::component_down(inputs),
        "REPOSITORY_UNAVAILABLE" => service::unavailable(inputs),
        "REPOSITORY_READ_ONLY" => service::read_only(inputs),
        "REPAIR_FAILING" => repair_failing(inputs),
        "KEYS_OUTDATED" => keys_outdated(inputs),
        "NO_REPLICA" => no_replica(inputs),
        "LAST_REPLICA" => last_replica(inputs),
        "LFS_LOST" => lfs_lost(inputs),
        "FILESERVER_EMPTY" => fileserver_empty(inputs),
        "DISK_FULL" => disks::full(inputs),
        "DISK_FAILING" => disks::failing(inputs),
        "DISK_NEARLY_FULL" => disks::nearly_full(inputs),
        "CONTROLLER_PARTITIONED" => controller_partitioned(inputs),
        "DATABASE_BEHIND" => database_behind(inputs),
        "PUSHES_FAILING" => pushes_failing(inputs),
        "SATURATED" => saturated(inputs),
        "UNKNOWN_REPOSITORY" => unknown_repository(inputs),
        "REPOSITORY_STUCK" => repository_stuck(inputs),
        "GOAL_NO_DATA" => goal_no_data(inputs),
        "GOAL_STALE" => goal_stale(inputs),
        "GOAL_INVALID" => goal_invalid(inputs),
        "REPAIR_INVALID" => repairs::invalid(inputs),
        "OVERRIDE_INVALID" => invalid_overrides(inputs),
        "BREAKER_OPEN" => circuit_breaker_tripped(inputs),
        "BACKLOG_STALLED" => backlog_stalled(inputs).or_else(|| long_waits(inputs)),
        "REDIS_DOWN" => dependencies::redis_down(inputs),
        "LFS_STORE_DOWN" => dependencies::lfs_store_down(inputs),
        "BACKUP_STORE_DOWN" => dependencies::backup_store_down(inputs),
        "DRAIN_STALLED" => drain_stalled(inputs),
        "HEADROOM_LOW" => headroom_low(inputs),
        _ => fileserver_down(inputs),
    }?;
    let (impact, action) = (service::impact(code, inputs), service::action(code, inputs));
    let is_error = is_error(code);
    Some(HealthCode { code: code.to_owned(), is_error, message, impact, action, hint })
}

/// The message and hint of a raised code, or `None` if the check passes.
type CheckResult = Option<(String, String)>;

fn fileserver_empty(inputs: &HealthInputs<'_>) -> CheckResult {
    let empty = inputs.fileservers.iter().filter(|fileserver| fileserver.empty_since.is_some());
    let names = summarize_names(empty.map(|fileserver| fileserver.name.as_str()))?;
    let message = format!("{names}: the storage root is not the one that held its replicas");
    Some((
        message,
        "check its disks; no replicas are deleted or forgotten in the meantime".to_owned(),
    ))
}

fn controller_partitioned(inputs: &HealthInputs<'_>) -> CheckResult {
    let breaker =
        inputs.breakers.iter().find(|breaker| breaker.tripped && breaker.name == PARTITIONED)?;
    let message = format!(
        "{}: the controller appears to be partitioned; repairs are suspended",
        breaker.reason
    );
    Some((message, "check the controller's network before checking the fileservers".to_owned()))
}

fn database_behind(inputs: &HealthInputs<'_>) -> CheckResult {
    let names = summarize_names(inputs.ahead_of_database.iter().map(String::as_str))?;
    let message =
        format!("{names}: a replica is ahead of the database; nothing will be overwritten");
    Some((message, "the database was rolled back: run trued inventory import --dry-run".to_owned()))
}

/// Reports a high rate of aborted pushes.
///
/// Each client only sees its own retry message, so widespread failures must be reported here.
fn pushes_failing(inputs: &HealthInputs<'_>) -> CheckResult {
    let RecentPushCounts { closed: ended, aborted } = inputs.recent_pushes;
    let message = format!(
        "{aborted} of the last {ended} pushes were aborted: too few replicas voted or committed"
    );
    let hint = "run trued fileserver list, then check the router logs for replicas that fail to vote or \
         commit";
    (aborted >= MIN_ABORTED_PUSHES && aborted * ABORTED_PUSH_RATIO >= ended)
        .then(|| (message, hint.to_owned()))
}

/// Reports routers and agents that recently rejected Git clients, grouped by limit.
fn saturated(inputs: &HealthInputs<'_>) -> CheckResult {
    let mut by_limit: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (component, limit) in inputs.saturated {
        by_limit.entry(limit).or_default().push(component);
    }
    let messages: Vec<String> = by_limit
        .iter()
        .map(|(limit, components)| format!("{}: {limit}", format_list(components, MAX_NAMES)))
        .collect();
    let hint = "Git requests were rejected: stop the client if its load is unexpected, or raise \
         the limit";
    (!messages.is_empty()).then(|| (format_list_with(&messages, MAX_NAMES, "; "), hint.to_owned()))
}

fn unknown_repository(inputs: &HealthInputs<'_>) -> CheckResult {
    let names = summarize_names(inputs.unknown_replicas.iter().map(|(name, _)| name.as_str()))?;
    let replicas: i64 = inputs.unknown_replicas.iter().map(|(_, replicas)| replicas).sum();
    let verb = if replicas == 1 { "exists" } else { "exist" };
    let replicas = format_count(replicas, "replica");
    let message = format!("{replicas} of unknown repositories {verb} on {names}");
    Some((
        message,
        "if the database was rolled back, run trued inventory import; these replicas are never \
         deleted automatically"
            .to_owned(),
    ))
}

fn repository_stuck(inputs: &HealthInputs<'_>) -> CheckResult {
    let stuck = inputs.backlog.of(FindingState::Stuck);
    let need = if stuck == 1 {
        "needs manual intervention: its repair has"
    } else {
        "need manual intervention: their repairs have"
    };
    let message = format!("{} {need} no effect", format_count(stuck, "finding"));
    (stuck > 0).then(|| (message, "trued backlog --state stuck, then trued why SUBJECT".to_owned()))
}

/// Reports findings whose attempts keep failing. This includes routine work, which raises no other
/// warning while it is retried.
fn repair_failing(inputs: &HealthInputs<'_>) -> CheckResult {
    let mut by_goal: BTreeMap<&str, i64> = BTreeMap::new();
    for entry in inputs.backlog.goals.iter().filter(|entry| entry.failing > 0) {
        *by_goal.entry(&entry.goal).or_default() += entry.failing;
    }
    let first = by_goal.keys().next()?;
    let names = summarize_names(by_goal.keys().copied())?;
    let findings = format_count(by_goal.values().sum::<i64>(), "finding");
    Some((
        format!("{names}: {FAILING_AFTER} or more attempts failed for {findings}"),
        format!("trued backlog --goal {first}, then trued backlog show ID"),
    ))
}

fn keys_outdated(inputs: &HealthInputs<'_>) -> CheckResult {
    let (_, error) = inputs.key_errors.first()?;
    let names = summarize_names(inputs.key_errors.iter().map(|(name, _)| name.as_str()))?;
    Some((
        format!("cannot update the trusted keys of {names}: {error}"),
        "check the agent's log and disk".to_owned(),
    ))
}

fn circuit_breaker_tripped(inputs: &HealthInputs<'_>) -> CheckResult {
    let tripped = || {
        inputs.breakers.iter().filter(|breaker| {
            breaker.tripped && breaker.name != PARTITIONED && breaker.name != START
        })
    };
    let names = summarize_names(tripped().map(|breaker| breaker.name.as_str()))?;
    let first = tripped().next()?;
    let how = match first.goal() {
        Some(goal) => format!("trued goal approve {goal} --reason …"),
        None => format!("trued goal approve --breaker {} --reason …", first.name),
    };
    Some((
        format!("circuit breaker {names} is blocking repairs: {}", first.reason),
        format!("if this is expected: {how}"),
    ))
}

fn backlog_stalled(inputs: &HealthInputs<'_>) -> CheckResult {
    let largest = inputs.stalled.iter().max_by_key(|largest| largest.ready)?;
    let minutes = (inputs.now - largest.since) / 60_000;
    let others = match inputs.stalled.len() {
        1 => String::new(),
        2 => "; 1 more repair is stalled".to_owned(),
        count => format!("; {} more repairs are stalled", count - 1),
    };
    let cause = match (&largest.deferral_reason, largest.in_flight) {
        (Some(deferral_reason), _) => format!("; most are deferred because {deferral_reason}"),
        (None, 0) => "; no attempt was started: no controller is dispatching".to_owned(),
        (None, 1) => "; its 1 attempt has not finished".to_owned(),
        (None, count) => format!("; its {count} attempts have not finished"),
    };
    let goals = inputs.backlog.goals.iter().filter(|entry| entry.repair == largest.repair);
    let limit = goals
        .filter_map(|entry| inputs.forecasts.iter().find(|forecast| forecast.goal == entry.goal))
        .find_map(|forecast| forecast.bottleneck.as_ref())
        .map_or_else(String::new, |limit| format!("; limited by {limit}"));
    let message = format!(
        "no progress on {} ready for {} in {}{cause}{limit}{others}",
        format_count(largest.ready, "finding"),
        largest.repair,
        format_count(minutes, "minute"),
    );
    let hint = match largest.in_flight {
        0 => "run trued limits show, then check the controller logs",
        _ => "check that a worker is running; trued attempts shows each attempt's worker and age",
    };
    Some((message, hint.to_owned()))
}

/// Reports findings whose attempts keep waiting for something. Waits are not failures, so nothing
/// else would report one that never ends.
fn long_waits(inputs: &HealthInputs<'_>) -> CheckResult {
    let waits = &inputs.backlog.long_waits;
    let first = waits.keys().next()?;
    let names = summarize_names(waits.keys().map(String::as_str))?;
    let findings = format_count(waits.values().sum::<i64>(), "finding");
    Some((
        format!("{names}: {findings} could not be repaired for ten minutes"),
        format!("trued backlog --goal {first} shows what the attempts wait for"),
    ))
}

fn database_down(inputs: &HealthInputs<'_>) -> CheckResult {
    let message = inputs.database_error?.to_owned();
    let hint = "pushes fail until a server accepts writes, and clones continue for at least \
         route_cache.max_stale; reconnection is automatic";
    Some((message, hint.to_owned()))
}

/// Raised when replicas remain, none has moved for ten minutes, and no attempt is working on them.
fn drain_stalled(inputs: &HealthInputs<'_>) -> CheckResult {
    let stalled = |drain: &&Drain| {
        drain.left > 0 && !drain.working && inputs.now - drain.moved_at > STALLED_AFTER
    };
    let all: Vec<&Drain> = inputs.drains.iter().filter(stalled).collect();
    let names = summarize_names(all.iter().map(|drain| drain.name.as_str()))?;
    let left: i64 = all.iter().map(|drain| drain.left).sum();
    let message =
        format!("{names}: {} remaining, none moved for ten minutes", format_count(left, "replica"));
    Some((message, "trued fileserver evacuate NAME --watch lists the blockers".to_owned()))
}

/// Whether the fileserver is retired or lost, and so not expected to respond.
#[must_use]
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
    };
    inputs.fileservers.iter().filter(is_down).collect()
}

fn fileserver_down(inputs: &HealthInputs<'_>) -> CheckResult {
    let offline = offline(inputs);
    let silent = offline.iter().filter(|fileserver| fileserver.self_test_error.is_none());
    let silent = summarize_names(silent.map(|fileserver| fileserver.name.as_str()));
    let unhealthy = offline.iter().filter_map(|fileserver| {
        Some(format!("{} reported: {}", fileserver.name, fileserver.self_test_error.as_ref()?))
    });
    let silent = silent.map(|names| format!("no response from {names}"));
    let messages: Vec<String> = silent.into_iter().chain(unhealthy).collect();
    Some((
        format_list_with(&messages, MAX_NAMES, "; "),
        format!("run trued fileserver show {}, then check the agent's log", offline.first()?.name),
    ))
}

/// Lists the first few names and counts the rest. Returns `None` if there are no names.
fn summarize_names<'a>(names: impl Iterator<Item = &'a str>) -> Option<String> {
    let all: Vec<&str> = names.collect();
    (!all.is_empty()).then(|| format_list(&all, MAX_NAMES))
}

/// A goal is overdue when this many scheduled evaluations are missing.
const MISSED_EVALUATIONS: usize = 2;
/// Time allowed for the last of them to start, in addition to the goal's own timeout.
const GRACE_PERIOD: DurationMs = 60_000;

/// Returns the names of goals that are overdue for evaluation, which their stored state does not
/// show. Skips goals whose schedule this process does not know.
///
/// # Errors
/// Fails on a database error.
pub async fn overdue_goals(
    admin: &Admin,
    states: &[GoalStatus],
    now: Timestamp,
) -> Result<Vec<String>> {
    let overrides = overrides::load_overrides(&admin.db, &admin.config_overrides).await?;
    let entries = (admin.hooks.goals)();
    let is_overdue = |status: &&GoalStatus| {
        let entry = entries.iter().find(|entry| entry.name == status.goal);
        let Some(goal) = entry.and_then(|entry| entry.with_overrides(&overrides).running) else {
            return false;
        };
        let schedule = goal.schedule.as_ref().or(admin.sampler.default_schedule.as_ref());
        schedule
            .zip(status.evaluated_at)
            .is_some_and(|(schedule, at)| is_late(schedule, at, now - goal.timeout))
    };
    Ok(states.iter().filter(is_overdue).map(|status| status.goal.clone()).collect())
}

/// Whether [`MISSED_EVALUATIONS`] evaluations have been due since `evaluated_at`.
fn is_late(schedule: &cron::Schedule, evaluated_at: Timestamp, now: Timestamp) -> bool {
    let at = DateTime::from_timestamp_millis(evaluated_at).unwrap_or_default();
    schedule
        .after(&at)
        .nth(MISSED_EVALUATIONS - 1)
        .is_some_and(|due| due.timestamp_millis() + GRACE_PERIOD < now)
}

/// Number of consecutive failed evaluations after which a goal is stale.
const STALE_AFTER: i64 = 3;

/// Reports goals that are unknown because their population is empty.
fn goal_no_data(inputs: &HealthInputs<'_>) -> CheckResult {
    let no_data = inputs.goals.iter().filter(|status| has_no_data(status));
    let names = summarize_names(no_data.map(|status| status.goal.as_str()))?;
    let message = format!("{names}: the population is empty but was not before");
    Some((
        message,
        "check its population query (trued goal show NAME); if empty is correct: trued goal \
         approve NAME --reason …"
            .to_owned(),
    ))
}

/// Whether the last evaluation failed because the goal's population was empty.
#[must_use]
pub fn has_no_data(status: &GoalStatus) -> bool {
    status.state == GoalState::Unknown
        && status.error.as_deref().is_some_and(|error| error.contains(NO_DATA_CODE))
}

fn goal_stale(inputs: &HealthInputs<'_>) -> CheckResult {
    let failing = || inputs.goals.iter().filter(|status| status.failures >= STALE_AFTER);
    let unknown = summarize_names(failing().map(|status| status.goal.as_str())).map(|names| {
        format!(
            "{names}: unknown for {STALE_AFTER} or more evaluations; its findings are out of date"
        )
    });
    let overdue = summarize_names(inputs.overdue_goals.iter().map(String::as_str)).map(|names| {
        format!("{names}: missed several scheduled evaluations; its state is out of date")
    });
    let hint =
        failing().find(|status| status.error.is_some()).or_else(|| failing().next()).map_or_else(
            || {
                "check that the controllers are running and read their logs; \
             docs/runbook/GOAL_STALE.md"
                    .to_owned()
            },
            |status| error_hint(status, status.error.as_deref(), "GOAL_STALE"),
        );
    let messages: Vec<_> = unknown.into_iter().chain(overdue).collect();
    (!messages.is_empty()).then(|| (messages.join("; "), hint))
}

/// Builds a hint from the error, the command that shows details and the runbook page.
fn error_hint(status: &GoalStatus, error: Option<&str>, code: &str) -> String {
    let error = error.map_or_else(String::new, |error| format!("{error}; "));
    format!("{error}trued goal show {}; docs/runbook/{code}.md", status.goal)
}

/// Distinguishes a bad edit of a running goal, which is not urgent, from a goal with no running
/// version, which checks nothing.
fn goal_invalid(inputs: &HealthInputs<'_>) -> CheckResult {
    let invalid = || inputs.goals.iter().filter(|status| status.file_error.is_some());
    let names_where = |runs: bool| {
        summarize_names(
            invalid()
                .filter(|status| status.digest.is_some() == runs)
                .map(|status| status.goal.as_str()),
        )
    };
    let idle =
        names_where(false).map(|names| format!("{names}: invalid file; no version is running"));
    let edited =
        names_where(true).map(|names| format!("{names}: invalid file; using the previous version"));
    let hint = invalid()
        .next()
        .map(|status| error_hint(status, status.file_error.as_deref(), "GOAL_INVALID"));
    let messages: Vec<_> = idle.into_iter().chain(edited).collect();
    (!messages.is_empty()).then(|| (messages.join("; "), hint.unwrap_or_default()))
}

/// Reports overrides that have no effect.
///
/// `config check` rejects invalid overrides, but startup only reports them, so that a controller
/// can always start.
fn invalid_overrides(inputs: &HealthInputs<'_>) -> CheckResult {
    let first = format_list_with(inputs.invalid_overrides, MAX_NAMES, "; ");
    let hint = "the override has no effect: fix or remove it (trued config check, trued goal set NAME \
         --unset KEY)";
    (!first.is_empty()).then(|| (first, hint.to_owned()))
}

/// Returns the `health` header of each running goal that has one, by goal name.
#[must_use]
pub fn goal_codes(admin: &Admin) -> BTreeMap<String, GoalHealthCode> {
    let entries = (admin.hooks.goals)().into_iter();
    entries.filter_map(|entry| Some((entry.name, entry.running?.health?))).collect()
}

/// Returns the names of a few repositories for each unmet goal whose code is about repositories.
///
/// # Errors
/// Fails on a database error.
pub async fn goal_examples(
    db: &Database,
    states: &[GoalStatus],
    codes: &BTreeMap<String, GoalHealthCode>,
) -> Result<BTreeMap<String, Vec<String>>> {
    let mut examples = BTreeMap::new();
    for status in states.iter().filter(|status| status.findings > 0) {
        let subject = codes.get(&status.goal).and_then(|code| code.subject());
        if subject == Some(SubjectKind::Repository) {
            let limit = i64::try_from(MAX_NAMES).unwrap_or(1);
            let rows = report::backlog::of_goal(db, &status.goal, limit).await?;
            let names = rows.into_iter().filter_map(|(row, _)| row.repository);
            examples.insert(status.goal.clone(), names.collect());
        }
    }
    Ok(examples)
}

/// Returns the goal with the most findings among those that raise `code`. An unknown goal's last
/// count is assumed to still apply.
fn goal_raising<'a>(inputs: &HealthInputs<'a>, code: GoalHealthCode) -> Option<&'a GoalStatus> {
    most_findings(inputs.goals, inputs.goal_codes, code)
}

fn most_findings<'a>(
    goals: &'a [GoalStatus],
    codes: &BTreeMap<String, GoalHealthCode>,
    code: GoalHealthCode,
) -> Option<&'a GoalStatus> {
    let raises =
        |status: &&GoalStatus| status.findings > 0 && codes.get(&status.goal) == Some(&code);
    goals.iter().filter(raises).max_by_key(|status| status.findings)
}

fn no_replica(inputs: &HealthInputs<'_>) -> CheckResult {
    let status = goal_raising(inputs, GoalHealthCode::NoReplica)?;
    let message = repositories_having(status, "no healthy replica; no replica will be deleted");
    // The backlog lists only findings that have a repair.
    Some((message, format!("run trued goal run {}, then see the runbook", status.goal)))
}

fn last_replica(inputs: &HealthInputs<'_>) -> CheckResult {
    let status = goal_raising(inputs, GoalHealthCode::LastReplica)?;
    let message = repositories_having(status, "only one healthy replica left");
    Some((message, format!("trued backlog --goal {}", status.goal)))
}

/// Returns the names of a few repositories that goals with the code `LFS_LOST` report.
///
/// # Errors
/// Fails on a database error.
pub async fn lost_lfs_examples(
    db: &Database,
    goals: &[GoalStatus],
    codes: &BTreeMap<String, GoalHealthCode>,
) -> Result<Vec<String>> {
    let Some(status) = most_findings(goals, codes, GoalHealthCode::LfsLost) else {
        return Ok(Vec::new());
    };
    trued_db::lfs::reported_repositories(db, &status.goal, MAX_NAMES).await
}

fn lfs_lost(inputs: &HealthInputs<'_>) -> CheckResult {
    let status = goal_raising(inputs, GoalHealthCode::LfsLost)?;
    let message = repositories_having(status, "lost LFS objects that no backup can restore");
    let is_partial = usize::try_from(status.findings).is_ok_and(|all| all > inputs.lost_lfs.len());
    let names = inputs.lost_lfs.join(", ");
    Some((
        format!("{message}: {names}{}", if is_partial { ", …" } else { "" }),
        format!("run git lfs push --all in a clone; trued goal run {} has details", status.goal),
    ))
}

/// Reports racks whose failure the fleet lacks the capacity to absorb.
///
/// No repair can add capacity and new disks take weeks, so warn early.
fn headroom_low(inputs: &HealthInputs<'_>) -> CheckResult {
    let status = goal_raising(inputs, GoalHealthCode::HeadroomLow)?;
    let fileservers = format_count(status.findings, "fileserver");
    Some((
        format!("not enough spare capacity to survive a rack failure (affects {fileservers})"),
        format!("trued goal run {} shows the racks and the missing capacity", status.goal),
    ))
}

/// Formats "N repositories have ..." from a goal's finding count.
fn repositories_having(status: &GoalStatus, condition: &str) -> String {
    let have = if status.findings == 1 { "has" } else { "have" };
    format!("{} {have} {condition}", format_count(status.findings, "repository"))
}

#[cfg(test)]
mod tests;
