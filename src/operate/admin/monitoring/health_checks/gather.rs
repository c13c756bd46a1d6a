//! Reads the inputs of the health checks that take more than one query or need the loaded goals.

use super::{MAX_NAMES, StalledRepair, most_findings};
use crate::state::Admin;
use chrono::DateTime;
use std::collections::BTreeMap;
use std::time::Duration;
use trued_db::report::backlog::ReadyBacklog;
use trued_db::report::{self, BacklogCounts, activity, tally};
use trued_db::{Database, Result};
use trued_model::exception::Exception;
use trued_model::finding::STALLED_AFTER;
use trued_model::goal::{GoalStatus, Severity};
use trued_model::step::Step;
use trued_model::{ByteSize, Timestamp};
use trued_revisions::Definitions;
use trued_revisions::pacing::Pacing;

/// A goal is overdue when this many scheduled evaluations are missing.
const MISSED_EVALUATIONS: usize = 2;

/// Time allowed for the last of them to start, in addition to the goal's own timeout.
const GRACE_PERIOD: Duration = Duration::from_mins(1);

/// Describes each exception that stops or slows healing or backups.
pub(crate) fn hindrances(definitions: &Definitions, exceptions: &[Exception]) -> Vec<String> {
    let effects = exceptions.iter().map(|exception| &exception.effect);
    effects.filter(|effect| definitions.hinders_healing(effect)).map(ToString::to_string).collect()
}

/// Finds stalled repairs. If none is stalled, only recently finished attempts are queried.
pub(crate) async fn stalled(
    db: &Database,
    backlog: &BacklogCounts,
    now: Timestamp,
) -> Result<Vec<StalledRepair>> {
    let mut idle = Vec::new();
    for entry in backlog.ready.iter().filter(|ready| now.since(ready.since) > STALLED_AFTER) {
        if !tally::is_progressing(db, &entry.repair, now - STALLED_AFTER).await? {
            idle.push(entry);
        }
    }
    if idle.is_empty() {
        return Ok(Vec::new());
    }

    let in_flight_by_repair = activity::in_flight(db).await?;
    let mut stalled = Vec::new();
    for ReadyBacklog { repair, count: ready, since } in idle {
        let in_flight = in_flight_by_repair
            .iter()
            .find(|(name, _)| name == repair)
            .map_or(0, |(_, count)| *count);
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

/// Returns the names of goals that are overdue for evaluation, which their stored state does not
/// show. Skips goals whose schedule this process does not know.
pub(crate) fn overdue_goals(admin: &Admin, states: &[GoalStatus], now: Timestamp) -> Vec<String> {
    let definitions = admin.definitions.current();
    let pacing = Pacing::new(&definitions, states);
    let is_overdue = |status: &&GoalStatus| {
        let Some(goal) = definitions.goals.get(&status.goal) else { return false };
        let schedule = goal.schedule.as_ref().or(admin.default_schedule.as_ref());
        schedule
            .zip(status.evaluated_at.map(|at| at + pacing.max_delay(status)))
            .is_some_and(|(schedule, at)| is_late(schedule, at, now - goal.timeout))
    };
    states.iter().filter(is_overdue).map(|status| status.goal.clone()).collect()
}

/// Whether [`MISSED_EVALUATIONS`] evaluations have been due since `evaluated_at`.
pub(super) fn is_late(schedule: &cron::Schedule, evaluated_at: Timestamp, now: Timestamp) -> bool {
    let at = DateTime::from_timestamp_millis(evaluated_at.as_millis()).unwrap_or_default();
    schedule
        .after(&at)
        .nth(MISSED_EVALUATIONS - 1)
        .is_some_and(|due| Timestamp::from_millis(due.timestamp_millis()) + GRACE_PERIOD < now)
}

/// Returns the names of a few repositories that goals with the code `LFS_LOST` report.
pub(crate) async fn lost_lfs_examples(
    db: &Database,
    goals: &[GoalStatus],
    codes: &BTreeMap<String, Severity>,
) -> Result<Vec<String>> {
    let Some(status) = most_findings(goals, codes, Severity::LfsLost) else {
        return Ok(Vec::new());
    };
    trued_db::lfs::reported_repositories(db, &status.goal, MAX_NAMES).await
}

/// Returns the few owners that are the likeliest cause of a full disk.
pub(crate) async fn growing_owners(db: &Database) -> Result<Vec<(String, ByteSize)>> {
    const MAX_OWNERS: i64 = 3;
    trued_db::owners::fastest_growing(db, MAX_OWNERS).await
}

/// Returns the strict rules that leave no destination for a copy of a last replica.
pub(crate) async fn confining_rules(admin: &Admin, goals: &[GoalStatus]) -> Result<Vec<String>> {
    let definitions = admin.definitions.current();
    let reports_last_replicas = |status: &&GoalStatus| {
        status.findings > 0
            && definitions.goals.get(&status.goal).is_some_and(|goal| goal.last_replicas)
    };
    let Some(status) = goals.iter().find(reports_last_replicas) else { return Ok(Vec::new()) };
    report::availability::confining_rules(&admin.db, &status.goal).await
}

/// Returns the names of the repairs that add a missing replica or update a stale one.
pub(crate) fn restoring_repairs(admin: &Admin) -> Vec<String> {
    let definitions = admin.definitions.current();
    let restoring = definitions.repairs.by_name.values().filter(|repair| {
        matches!(repair.step, Step::Replicate | Step::Resync) && !repair.is_relocation()
    });
    restoring.map(|repair| repair.name.clone()).collect()
}
