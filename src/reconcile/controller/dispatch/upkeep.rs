//! Brings the queue up to date before a round reads it.

use std::time::Duration;

use tokio::time::Instant;
use trued_db::Database;
use trued_db::reconcile::{attempts, findings};

use crate::ControllerContext;
use crate::metrics::add;

/// Maximum findings promoted to ready per statement. Promotion continues for a fixed time budget,
/// and the rest waits for the next round.
const PROMOTE_BATCH_SIZE: i64 = 250;
/// Time after which a round stops promoting findings.
const PROMOTE_TIME_BUDGET: Duration = Duration::from_millis(10);
/// Maximum lost attempts reclaimed, and obsolete attempts cancelled, per round.
const REAP_BATCH_SIZE: i64 = 1_000;

/// Promotes due findings to ready within a time budget, so that 50,000 findings due at once do not
/// delay the most urgent ones.
pub(super) async fn promote(db: &Database) -> trued_db::Result<()> {
    let start = Instant::now();
    loop {
        let promoted = findings::promote_due(db, PROMOTE_BATCH_SIZE).await?;
        if promoted < PROMOTE_BATCH_SIZE.unsigned_abs() || start.elapsed() >= PROMOTE_TIME_BUDGET {
            return Ok(());
        }
    }
}

/// Reclaims attempts whose worker is gone and cancels obsolete attempts.
pub(super) async fn reap_attempts(shared: &ControllerContext) -> trued_db::Result<()> {
    let db = &shared.database;
    let needed = attempts::has_lost_or_obsolete(db).await?;

    let lost =
        if needed.lost { attempts::reap_lost(db, REAP_BATCH_SIZE).await? } else { Vec::new() };
    add(&shared.metrics.lost, lost.len() as u64);
    for attempt in &lost {
        tracing::warn!(
            target: "trued::event",
            kind = "attempt.lost", attempt = %attempt.id, goal = attempt.goal,
            subject = %attempt.subject, worker = attempt.worker,
            "{} of {} was lost: the worker stopped renewing its lease",
            attempt.repair, attempt.subject,
        );
    }

    if needed.obsolete {
        let cancelled = attempts::cancel_obsolete(db, REAP_BATCH_SIZE).await?;
        add(&shared.metrics.cancelled, cancelled);
    }
    Ok(())
}
