//! Prunes history by age. One controller at a time deletes small batches with pauses, so that other
//! writers are not blocked.

use super::lease::LeaderLease;
use super::metrics::add;
use super::{ControllerContext, Retention, millis};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use trued_db::history::{self, HistoryTable, RoutineHistory};
use trued_db::removal_markers;
use trued_model::Timestamp;
use trued_model::push::UNDO_RETENTION_DAYS;

/// Time after which another controller takes over from a dead one. Longer than one batch takes.
const LEASE_TTL: Duration = Duration::from_mins(1);
/// Rows per transaction.
const BATCH_SIZE: i64 = 1_000;
/// Maximum batches per table and round. If rows remain, the next round starts early.
const MAX_BATCHES: usize = 200;
/// Delay before the next round if rows remain.
const CATCH_UP_INTERVAL: Duration = Duration::from_secs(5);
/// Pause between batches that lets other writers proceed.
const BATCH_PAUSE: Duration = Duration::from_millis(20);
/// Minimum retention of attempts. Hourly attempt limits need the last hour's history.
const MIN_ATTEMPT_RETENTION: Duration = Duration::from_hours(2);
/// Retention of observations. Only the last minute is used, but a day shows operators which
/// observers existed.
const OBSERVATION_RETENTION: Duration = Duration::from_hours(24);

/// Prunes periodically until stopped.
pub(super) async fn run(shared: Arc<ControllerContext>, stop: CancellationToken) {
    let mut lease = LeaderLease::new(&shared.database, "prune", &shared.holder, LEASE_TTL);
    let mut more = false;
    // Per kind, the time up to which routine history is pruned. A new controller scans all
    // remaining rows once.
    let mut routine_from = [0; RoutineHistory::ALL.len()];
    loop {
        let period = shared.settings.retention.prune_interval;
        let delay = if more { CATCH_UP_INTERVAL.min(period) } else { period };
        tokio::select! {
            () = stop.cancelled() => break,
            () = tokio::time::sleep(shared.rng.jitter(delay)) => {}
        }
        more = tokio::select! {
            () = stop.cancelled() => break,
            more = round(&shared, &mut lease, &mut routine_from) => more,
        };
        lease.release().await;
    }
    lease.release().await;
}

/// Runs one pruning round. Returns `true` if rows remain.
async fn round(
    shared: &ControllerContext,
    lease: &mut LeaderLease,
    routine_from: &mut [Timestamp; RoutineHistory::ALL.len()],
) -> bool {
    let Ok(now) = shared.database.now().await else { return false };
    if let Err(error) = removal_markers::prune(&shared.database).await {
        tracing::warn!(error = &error as &dyn std::error::Error, "pruning removal markers failed");
    }
    let mut more = false;
    for history in HistoryTable::ALL {
        let before = now - millis(retention_for(&shared.settings.retention, history));
        let pruned = prune_table(shared, lease, history, before).await;
        if pruned > 0 {
            add(&shared.metrics.pruned, pruned);
            tracing::info!(pruned, "pruned expired {}", history.name());
        }
        more |= pruned >= MAX_BATCHES as u64 * BATCH_SIZE.unsigned_abs();
    }
    let before = now - millis(shared.settings.retention.routine.max(MIN_ATTEMPT_RETENTION));
    for (kind, from) in RoutineHistory::ALL.into_iter().zip(routine_from) {
        more |= prune_routine(shared, lease, kind, from, before).await;
    }
    more
}

/// Prunes routine history, which has a shorter retention. Returns `true` if rows remain.
async fn prune_routine(
    shared: &ControllerContext,
    lease: &mut LeaderLease,
    kind: RoutineHistory,
    from: &mut Timestamp,
    before: Timestamp,
) -> bool {
    for _ in 0..MAX_BATCHES {
        if !lease.ensure_held().await {
            return false;
        }
        let result =
            history::prune_routine(&shared.database, kind, *from, before, BATCH_SIZE).await;
        let (removed, next) = match result {
            Ok(result) => result,
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(error, "failed to prune {}", kind.name());
                return false;
            }
        };
        add(&shared.metrics.pruned, removed);
        *from = next;
        if next >= before {
            return false;
        }
        tokio::time::sleep(BATCH_PAUSE).await;
    }
    true
}

fn retention_for(retention: &Retention, history: HistoryTable) -> Duration {
    match history {
        HistoryTable::Findings => retention.findings,
        HistoryTable::Attempts => retention.attempts.max(MIN_ATTEMPT_RETENTION),
        HistoryTable::Evaluations => retention.evaluations,
        HistoryTable::Pushes => Duration::from_hours(24) * UNDO_RETENTION_DAYS,
        HistoryTable::Audit => retention.audit_log,
        HistoryTable::Observations => OBSERVATION_RETENTION,
        HistoryTable::Traffic => retention.traffic,
        // The audit log keeps the record of these.
        HistoryTable::ApiTokens
        | HistoryTable::GitTokens
        | HistoryTable::JoinTokens
        | HistoryTable::SshKeys
        | HistoryTable::Sessions
        | HistoryTable::Pauses
        | HistoryTable::QuotaOverrides
        | HistoryTable::DebugRules => Duration::ZERO,
    }
}

/// Deletes rows older than `before` in batches, and returns their number.
async fn prune_table(
    shared: &ControllerContext,
    lease: &mut LeaderLease,
    history: HistoryTable,
    before: Timestamp,
) -> u64 {
    let mut pruned = 0;
    for _ in 0..MAX_BATCHES {
        if !lease.ensure_held().await {
            return pruned;
        }
        let removed = match history::prune(&shared.database, history, before, BATCH_SIZE).await {
            Ok(removed) => removed,
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(error, "failed to prune {}", history.name());
                return pruned;
            }
        };
        pruned += removed;
        if removed < BATCH_SIZE.unsigned_abs() {
            return pruned;
        }
        tokio::time::sleep(BATCH_PAUSE).await;
    }
    pruned
}
