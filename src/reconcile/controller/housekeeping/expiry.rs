//! Deletes expired history. One controller at a time deletes small batches with pauses, so that
//! other writers are not blocked. It also deletes unused bases.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use trued_db::reconcile::history::{self, HistoryTable, RoutineHistory};
use trued_db::storage::repositories::forking;
use trued_model::Timestamp;
use trued_model::push::UNDO_RETENTION_DAYS;
use trued_runtime::periodic::Ticker;
use trued_runtime::telemetry::with_causes;

use crate::clock_check::CheckedTime;
use crate::lease::LeaderLease;
use crate::metrics::add;
use crate::{ControllerContext, RetentionSettings};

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
/// Routine successes are most of a large fleet's history, and each replica records its last check.
const MAX_ROUTINE_RETENTION: Duration = Duration::from_hours(3 * 24);
/// Twenty goals evaluated every two minutes produce 430,000 rows in this time.
const MAX_EVALUATION_RETENTION: Duration = Duration::from_hours(30 * 24);
/// Minimum retention of destructive actions. Daily budgets need the last day's.
const MIN_DESTRUCTIVE_RETENTION: Duration = Duration::from_hours(48);
/// Retention of observations. Only the last minute is used, but a day shows operators which
/// observers existed.
const OBSERVATION_RETENTION: Duration = Duration::from_hours(24);
/// Bounds the outbox of a webhook that is down, which evaluations fill without any user activity.
const FLEET_EVENT_RETENTION: Duration = Duration::from_hours(24);
/// A gap deletes nothing until so much time has been observed after it. SSH keys and tokens that
/// a wrong date has expired therefore work again once the date is right.
const MIN_OBSERVED: Duration = Duration::from_hours(7 * 24);

/// Deletes expired rows periodically until stopped.
pub(crate) async fn run(shared: Arc<ControllerContext>, stop: CancellationToken) {
    let mut lease = LeaderLease::new(&shared.database, "expiry", &shared.holder, LEASE_TTL);
    let period = shared.settings.retention.expiry_interval;
    let mut pause = period;
    // Per kind, the time up to which routine history is deleted. A new controller scans all
    // remaining rows once.
    let mut routine_from = [Timestamp::EPOCH; RoutineHistory::ALL.len()];
    let mut ticker = Ticker::delayed(&stop);
    while ticker.tick(shared.rng.jitter(pause)).await {
        let work = round(&shared, &mut lease, &mut routine_from);
        let Some(more) = stop.run_until_cancelled(work).await else { break };
        pause = if more { CATCH_UP_INTERVAL.min(period) } else { period };
        lease.release().await;
    }
    lease.release().await;
}

/// Runs one round. Returns `true` if rows remain.
async fn round(
    shared: &ControllerContext,
    lease: &mut LeaderLease,
    routine_from: &mut [Timestamp; RoutineHistory::ALL.len()],
) -> bool {
    let time = match crate::clock_check::check(shared).await {
        Ok(time) if time.allows_deletions() => time,
        Ok(_) => return false,
        Err(error) => {
            tracing::warn!(
                error = with_causes(&error),
                "cannot read the database time; skipping this round of expiry"
            );
            return false;
        }
    };
    if lease.ensure_held().await
        && let Err(error) = forking::forget_unused_bases(&shared.database).await
    {
        tracing::warn!(error = with_causes(&error), "failed to forget unused bases");
    }

    if lease.ensure_held().await
        && let Err(error) = trued_db::storage::mirrors::lookups::expire(&shared.database).await
    {
        tracing::warn!(error = with_causes(&error), "failed to expire the lookups of mirrors");
    }

    if lease.ensure_held().await
        && let Err(error) = trued_db::access::forge_readers::expire(&shared.database).await
    {
        tracing::warn!(error = with_causes(&error), "failed to expire the readers of a forge");
    }

    let mut more = false;
    for table in HistoryTable::ALL {
        let before = expired_before(&time, retention_for(&shared.settings.retention, table));
        let expired = expire_table(shared, lease, table, before).await;
        if expired > 0 {
            add(&shared.metrics.expired, expired);
            tracing::debug!(expired, "deleted expired {}", table.name());
        }
        more |= expired >= MAX_BATCHES as u64 * BATCH_SIZE.unsigned_abs();
    }

    let retention =
        shared.settings.retention.history.clamp(MIN_ATTEMPT_RETENTION, MAX_ROUTINE_RETENTION);
    let before = expired_before(&time, retention);
    for (kind, from) in RoutineHistory::ALL.into_iter().zip(routine_from) {
        more |= expire_routine(shared, lease, kind, from, before).await;
    }
    more
}

/// Returns the time since which controllers have observed `retention`.
fn expired_before(time: &CheckedTime, retention: Duration) -> Timestamp {
    time.now - retention - time.state.unobserved(retention.max(MIN_OBSERVED), time.now)
}

/// Deletes expired routine history, which has a shorter retention. Returns `true` if rows remain.
async fn expire_routine(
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
            history::expire_routine(&shared.database, kind, *from, before, BATCH_SIZE).await;
        let (removed, next) = match result {
            Ok(result) => result,
            Err(error) => {
                tracing::warn!(error = with_causes(&error), "failed to expire {}", kind.name());
                return false;
            }
        };
        add(&shared.metrics.expired, removed);
        *from = next;
        if next >= before {
            return false;
        }
        tokio::time::sleep(BATCH_PAUSE).await;
    }
    true
}

fn retention_for(retention: &RetentionSettings, table: HistoryTable) -> Duration {
    match table {
        HistoryTable::Findings | HistoryTable::Attempts => {
            retention.history.max(MIN_ATTEMPT_RETENTION)
        }
        HistoryTable::DestructiveActions => retention.history.max(MIN_DESTRUCTIVE_RETENTION),
        HistoryTable::Evaluations => {
            retention.history.clamp(MIN_ATTEMPT_RETENTION, MAX_EVALUATION_RETENTION)
        }
        HistoryTable::Pushes => Duration::from_hours(24) * UNDO_RETENTION_DAYS,
        HistoryTable::Events | HistoryTable::BacklogMinutes => retention.history,
        HistoryTable::Audit => retention.audit,
        HistoryTable::Observations => OBSERVATION_RETENTION,
        HistoryTable::FleetEvents => FLEET_EVENT_RETENTION,
        HistoryTable::Traffic | HistoryTable::RequestMinutes | HistoryTable::FileserverMinutes => {
            retention.traffic
        }
        // The audit log keeps the record of these.
        HistoryTable::Tokens
        | HistoryTable::SshKeys
        | HistoryTable::Sessions
        | HistoryTable::Exceptions => Duration::ZERO,
    }
}

/// Deletes rows older than `before` in batches, and returns their number.
async fn expire_table(
    shared: &ControllerContext,
    lease: &mut LeaderLease,
    table: HistoryTable,
    before: Timestamp,
) -> u64 {
    let mut expired = 0;
    for _ in 0..MAX_BATCHES {
        if !lease.ensure_held().await {
            return expired;
        }
        let removed = match history::expire(&shared.database, table, before, BATCH_SIZE).await {
            Ok(removed) => removed,
            Err(error) => {
                tracing::warn!(error = with_causes(&error), "failed to expire {}", table.name());
                return expired;
            }
        };
        expired += removed;
        if removed < BATCH_SIZE.unsigned_abs() {
            return expired;
        }
        tokio::time::sleep(BATCH_PAUSE).await;
    }
    expired
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destructive_actions_last_as_long_as_attempts_but_at_least_two_days() {
        for (configured, kept) in [(1, 48), (100, 100)] {
            let history = Duration::from_hours(configured);
            let settings = RetentionSettings { history, ..RetentionSettings::default() };
            let retention = retention_for(&settings, HistoryTable::DestructiveActions);
            assert_eq!(retention, Duration::from_hours(kept));
        }
    }
}
