//! Measures a dispatch round for given numbers of open and due findings.
//!
//! Runs the real round with all fileservers reachable and the built-in repairs, without their start
//! rate limit. After each round its attempts are completed and made due again, so every round has
//! the same load.

use crate::cpu::resident_bytes;
use crate::{controller, definitions, ms, synthetic_fleet};
use serde::Serialize;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use trued_controller::ControllerSettings;
use trued_db::Database;
use trued_db::reconcile::attempts;
use trued_db::scratch::ScratchDatabase;
use trued_db::settings::BackpressureSettings;
use trued_db::testing::backlog::SyntheticBacklog;
use trued_model::ByteSize;
use trued_model::attempt::{AttemptEvent, AttemptOutcome};
use trued_notify::{AttemptNotifier, ReconcileTrigger};
use trued_planner::{RepairSet, library};

const FILESERVERS: i64 = 300;

#[derive(Debug, Clone, Serialize)]
pub struct DispatchCost {
    pub open: i64,
    /// Findings due at the start of the first round.
    pub due: i64,
    pub rounds: usize,
    /// Duration of the first round.
    pub first_ms: f64,
    pub median_ms: f64,
    /// 99th percentile of the round duration.
    pub p99_ms: f64,
    /// Total attempts started.
    pub started: u64,
    /// Growth of resident memory over all rounds.
    pub memory_bytes: ByteSize,
}

/// Fills an empty database and runs `rounds` dispatch rounds.
pub async fn measure(
    scratch: &ScratchDatabase,
    open: i64,
    due: i64,
    rounds: usize,
) -> anyhow::Result<DispatchCost> {
    let db = scratch.database();
    let due = due.min(open);
    SyntheticBacklog { fileservers: FILESERVERS, open, due }.fill(db).await?;
    synthetic_fleet::vacuum_and_checkpoint(db).await?;
    let notifier = AttemptNotifier::in_process();
    let trigger = ReconcileTrigger::new();
    let definitions = definitions(db, |_| true, unthrottled_repairs()?)?;
    let controller =
        controller(db, definitions, ControllerSettings::default(), &notifier, &trigger)?;
    let metrics = Arc::clone(&controller.metrics);
    let before = resident_bytes();
    let mut failed = None;
    let between = async || {
        if let Err(error) = finish_all(db).await {
            failed.get_or_insert(error);
        }
    };
    // Run the pool monitor concurrently, as every process does.
    let stop = CancellationToken::new();
    let measuring = async {
        let durations = controller.measure_dispatch(rounds.max(1), between).await;
        stop.cancel();
        durations
    };
    let ((), durations) =
        tokio::join!(db.run_monitor(BackpressureSettings::default(), stop.clone()), measuring);
    let mut durations = durations?;
    if let Some(error) = failed {
        return Err(error);
    }
    let first = durations.first().copied().unwrap_or_default();
    durations.sort_unstable();
    let percentile = |percent: usize| {
        durations.get(durations.len() * percent / 100).copied().unwrap_or_default()
    };
    Ok(DispatchCost {
        open,
        due,
        rounds: durations.len(),
        first_ms: ms(first),
        median_ms: ms(percentile(50)),
        p99_ms: ms(percentile(99)),
        started: metrics.enqueued.load(Ordering::Relaxed),
        memory_bytes: resident_bytes().saturating_sub(before),
    })
}

/// The built-in repairs without a start rate limit, so that each round starts as many attempts as
/// allowed.
fn unthrottled_repairs() -> anyhow::Result<RepairSet> {
    let mut repairs = library::shipped()?;
    for repair in repairs.by_name.values_mut() {
        Arc::make_mut(repair).throttle.starts_per_minute = 1_000_000;
    }
    Ok(repairs)
}

/// Simulates workers that finish all attempts immediately, and agent heartbeats.
async fn finish_all(db: &Database) -> anyhow::Result<()> {
    let done = AttemptOutcome {
        event: AttemptEvent::Succeed,
        message: "done".into(),
        bytes: ByteSize::ZERO,
        blame: None,
    };
    for attempt in attempts::claim(db, "w", 1_000, Duration::from_mins(10), &["replicate"]).await? {
        attempts::finish(db, attempt.id, attempt.epoch, &done, Duration::ZERO).await?;
    }
    synthetic_fleet::reopen_repaired(db).await?;
    Ok(SyntheticBacklog::record_heartbeats(db).await?)
}
