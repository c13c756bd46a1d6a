//! Corrects the times that the database recorded while its clock was wrong, and moves the
//! starts of retentions past the time that no controller observed.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_db::clock_state;
use trued_db::reconcile::misdated::{self, SCHEDULES, TimeColumns};
use trued_model::Timestamp;
use trued_model::clock_state::Misdated;
use trued_runtime::periodic::Ticker;
use trued_runtime::telemetry::with_causes;

use crate::lease::LeaderLease;
use crate::{ControllerContext, clock_check};

/// Interval between retries, and between looks for the traces of a step that no controller saw.
const INTERVAL: Duration = Duration::from_mins(1);
/// Time after which another controller takes over from a dead one. Longer than one page takes.
const LEASE_TTL: Duration = Duration::from_mins(1);
/// Time after a correction in which work that had read the wrong clock may still store a schedule.
const LATE_WRITES: Duration = Duration::from_secs(30);

pub(crate) async fn run(shared: Arc<ControllerContext>, stop: CancellationToken) {
    let mut lease = LeaderLease::new(&shared.database, "misdated", &shared.holder, LEASE_TTL);
    let mut ticker = Ticker::delayed(&stop);
    let due = || tokio::time::timeout(INTERVAL, shared.clock_check.corrections_due.notified());
    let mut repeat_at = None;
    while ticker.tick_on(due()).await {
        if let Some(Err(error)) =
            stop.run_until_cancelled(round(&shared, &mut lease, &mut repeat_at)).await
        {
            tracing::warn!(
                error = with_causes(&error),
                "cannot correct the times that a wrong clock recorded"
            );
        }
        lease.release().await;
    }
}

/// `repeat_at` is when the schedules are corrected once more.
async fn round(
    shared: &ControllerContext,
    lease: &mut LeaderLease,
    repeat_at: &mut Option<Instant>,
) -> trued_db::Result<()> {
    let db = &shared.database;
    let time = clock_check::check(shared).await?;
    let now = time.now;
    let future = Misdated::Future { from: now };
    if time.state.error.0 < 0 {
        // Healing must not wait until the clock reaches the times of its earlier schedules.
        return correct(shared, lease, SCHEDULES, future, now).await.map(drop);
    }
    if !time.is_right() {
        return Ok(());
    }
    if repeat_at.is_some_and(|at| at <= Instant::now())
        && correct(shared, lease, SCHEDULES, future, now).await?
    {
        *repeat_at = None;
    }
    let mut pending = time.state.corrections();
    if pending.is_empty() && misdated::has_future_work(db).await? {
        pending.push(future);
    }

    for misdated in pending {
        if !lease.ensure_held().await {
            break;
        }
        if matches!(misdated, Misdated::Future { .. }) {
            misdated::correct_lifetimes(db, now).await?;
        }
        if !correct(shared, lease, &misdated::affected(misdated), misdated, now).await? {
            break;
        }
        loop {
            let stored = clock_state::read(db).await?;
            let mut next = stored.state.clone();
            next.forget(misdated);
            if next.corrections() == stored.state.corrections()
                || clock_state::replace(db, &stored, &next).await?
            {
                break;
            }
        }
        *repeat_at = Some(Instant::now() + LATE_WRITES);
        tracing::info!(?misdated, "corrected recorded times");
        shared.trigger.evaluate(None);
    }
    Ok(())
}

/// Returns `false` if another controller does the work.
async fn correct(
    shared: &ControllerContext,
    lease: &mut LeaderLease,
    tables: &[TimeColumns],
    misdated: Misdated,
    now: Timestamp,
) -> trued_db::Result<bool> {
    for columns in tables {
        let mut next = Some(-1);
        while let Some(after) = next {
            if !lease.ensure_held().await {
                return Ok(false);
            }
            next = misdated::correct_page(&shared.database, *columns, misdated, now, after).await?;
        }
    }
    Ok(true)
}
