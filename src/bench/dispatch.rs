//! What a dispatch round costs, with so many open findings of which so many are due.
//!
//! The real round, over fileservers of which all were heard and repairs as shipped, but for their rate. After each round
//! everything that it started is done and due again, so that each has as much to do as the one before.

use crate::bench::processor::resident;
use crate::bench::{controller, ms};
use crate::controller::Settings;
use crate::database::scratch::{Crowd, Scratch};
use crate::database::{Database, attempts, sample};
use crate::model::attempt::{AttemptEvent, Ending};
use crate::queue::{Nudge, Reminders};
use crate::repair::{Repairs, library};
use serde::Serialize;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio_util::sync::CancellationToken;

/// Fileservers of the fleet.
const FILESERVERS: i64 = 300;

/// What rounds cost.
#[derive(Debug, Clone, Serialize)]
pub struct Cost {
    /// Open findings.
    pub open: i64,
    /// Those that were due when the first round began.
    pub due: i64,
    /// Rounds.
    pub rounds: usize,
    /// The first one.
    pub first_ms: f64,
    /// The middle one.
    pub median_ms: f64,
    /// One in a hundred took longer.
    pub p99_ms: f64,
    /// Attempts started by all.
    pub started: u64,
    /// Memory that the process had more after the last than before the first.
    pub memory_bytes: u64,
}

/// Fills an empty database and dispatches so many rounds.
///
/// # Errors
/// When the engine fails.
pub async fn measure(scratch: &Scratch, open: i64, due: i64, rounds: usize) -> anyhow::Result<Cost> {
    let (db, due) = (scratch.database(), due.min(open));
    Crowd { fileservers: FILESERVERS, open, due }.fill(db).await?;
    sample::settled(db).await?;
    let goals = tempfile::tempdir()?;
    let (reminders, nudge) = (Reminders::in_process(), Nudge::new());
    let repairs = Arc::new(quick()?);
    let controller = controller(db, goals.path(), &repairs, Settings::default(), &reminders, &nudge).await?;
    let (metrics, before) = (Arc::clone(&controller.metrics), resident());
    let mut failed = None;
    let between = async || {
        if let Err(error) = finish_all(db).await {
            failed.get_or_insert(error);
        }
    };
    // The database's keeper works beside, as in every process.
    let stop = CancellationToken::new();
    let measuring = async {
        let took = controller.measure(rounds.max(1), between).await;
        stop.cancel();
        took
    };
    let ((), took) = tokio::join!(db.keep(stop.clone()), measuring);
    let mut took = took?;
    if let Some(error) = failed {
        return Err(error);
    }
    let first = took.first().copied().unwrap_or_default();
    took.sort_unstable();
    let at = |share: usize| took.get(took.len() * share / 100).copied().unwrap_or_default();
    Ok(Cost {
        open,
        due,
        rounds: took.len(),
        first_ms: ms(first),
        median_ms: ms(at(50)),
        p99_ms: ms(at(99)),
        started: metrics.admitted.load(Ordering::Relaxed),
        memory_bytes: resident().saturating_sub(before),
    })
}

/// The shipped repairs; only the rate does not bind, so that each round has as much to start as it may.
fn quick() -> anyhow::Result<Repairs> {
    let mut repairs = library::shipped()?;
    for repair in repairs.by_name.values_mut() {
        Arc::make_mut(repair).throttle.starts_per_minute = 1_000_000;
    }
    Ok(repairs)
}

/// Workers that do at once what was started, and agents that say how they are.
async fn finish_all(db: &Database) -> anyhow::Result<()> {
    let done = Ending { event: AttemptEvent::Succeed, message: "done".into(), bytes: 0, blame: None };
    for attempt in attempts::claim(db, "w", 1_000, 600_000, &["replicate"]).await? {
        attempts::finish(db, attempt.id, attempt.epoch, &done, 0).await?;
    }
    sample::again(db).await?;
    Ok(Crowd::heard(db).await?)
}
