//! Reads the inputs of the health checks that take more than one query or need the loaded goals.

use super::{MAX_NAMES, StalledRepair, most_findings};
use crate::loaded_goals::goals_with_step;
use crate::state::Admin;
use chrono::DateTime;
use std::collections::BTreeMap;
use std::time::Duration;
use trued_db::report::backlog::Stall;
use trued_db::report::{self, BacklogCounts, trend};
use trued_db::storage::backups;
use trued_db::storage::repositories::unfinished;
use trued_db::{Database, Result};
use trued_goals::value::ParamValue;
use trued_model::exception::Exception;
use trued_model::finding::{Deferral, FindingState};
use trued_model::goal::{GoalStatus, Severity};
use trued_model::id::RepositoryId;
use trued_model::step::Step;
use trued_model::{ByteSize, Millis, Timestamp};
use trued_revisions::Definitions;
use trued_revisions::pacing::Pacing;

/// A goal is overdue when this many scheduled evaluations are missing.
const MISSED_EVALUATIONS: usize = 2;

/// Time allowed for the last of them to start, in addition to the goal's own timeout.
const GRACE_PERIOD: Duration = Duration::from_mins(1);

/// Time for a backup that is due to wait for its turn and to run. A large repository needs most.
const BACKUP_ALLOWANCE: Duration = Duration::from_hours(1);

/// Describes each exception that stops or slows healing or backups.
pub(crate) fn hindrances(definitions: &Definitions, exceptions: &[Exception]) -> Vec<String> {
    let effects = exceptions.iter().map(|exception| &exception.effect);
    effects.filter(|effect| definitions.hinders_healing(effect)).map(ToString::to_string).collect()
}

/// Describes each stalled repair.
pub(crate) async fn stalled(db: &Database, backlog: &BacklogCounts) -> Result<Vec<StalledRepair>> {
    let mut stalled = Vec::new();
    for stalls in backlog.stalls.chunk_by(|a, b| a.repair == b.repair) {
        let Some((longest, deferral)) = first_fault(db, stalls).await? else { continue };
        let count = |state| {
            let goals = backlog.goals.iter().filter(|entry| entry.repair == longest.repair);
            goals.filter(|entry| entry.state == state).map(|entry| entry.count).sum()
        };
        stalled.push(StalledRepair {
            repair: longest.repair.clone(),
            ready: count(FindingState::Ready),
            since: longest.ready_since,
            in_flight: count(FindingState::Running),
            deferral_reason: deferral.map(|deferral| deferral.to_string()),
        });
    }
    Ok(stalled)
}

/// Returns the first stall that no placement rule explains, with its deferral. What a rule prevents
/// is policy; a missing replica or a stalled evacuation that results is reported by itself.
async fn first_fault<'a>(
    db: &Database,
    stalls: &'a [Stall],
) -> Result<Option<(&'a Stall, Option<Deferral>)>> {
    for stall in stalls {
        let deferral = trend::top_deferral(db, &stall.goal).await?;
        if deferral.iter().flat_map(Deferral::excluding_rules).next().is_none() {
            return Ok(Some((stall, deferral)));
        }
    }
    Ok(None)
}

/// Returns the time of the oldest change without a backup, if the policy does not allow its age.
pub(crate) async fn unsaved_since(admin: &Admin, now: Timestamp) -> Result<Option<Timestamp>> {
    let definitions = admin.definitions.current();
    let mut delay = Duration::ZERO;
    for name in goals_with_step(admin, Step::BackUp) {
        let Some(goal) = definitions.goals.get(&name) else { continue };
        if [now, now - BACKUP_ALLOWANCE].iter().any(|at| goal.window_deferral(*at).is_some()) {
            return Ok(None);
        }
        if let Some(ParamValue::Integer(millis)) = goal.params.get("delay") {
            delay = delay.max(Millis(*millis).to_duration());
        }
    }
    let oldest = backups::oldest_unsaved_change(&admin.db).await?;
    Ok(oldest.filter(|at| now.since(*at) > delay + BACKUP_ALLOWANCE))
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
    trued_db::storage::lfs::reported_repositories(db, &status.goal, MAX_NAMES).await
}

/// Describes the oldest interrupted forks and imports.
pub(crate) async fn interrupted_creations(db: &Database) -> Result<Vec<String>> {
    const MAX_COUNTED: i64 = 1_000;
    let found = unfinished::interrupted(db, RepositoryId(0), MAX_COUNTED).await?;
    Ok(found.iter().map(ToString::to_string).collect())
}

/// Returns the few owners that are the likeliest cause of a full disk.
pub(crate) async fn growing_owners(db: &Database) -> Result<Vec<(String, ByteSize)>> {
    const MAX_OWNERS: i64 = 3;
    trued_db::storage::owners::fastest_growing(db, MAX_OWNERS).await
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
    let restoring =
        definitions.repairs.by_name.values().filter(|repair| repair.restores_redundancy());
    restoring.map(|repair| repair.name.clone()).collect()
}
