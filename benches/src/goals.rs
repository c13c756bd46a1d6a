//! Measures the evaluation of each built-in goal on a synthetic fleet. As in a controller, sessions
//! are reset and reused, and all rows are read.
//!
//! Goals are evaluated shortly after the fleet's reference time, so results do not depend on its
//! age.

use super::cpu::CpuClock;
use super::{median, ms};
use crate::synthetic_fleet;
use anyhow::Context as _;
use serde::Serialize;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use trued_controller::BackgroundScanSettings;
use trued_controller::evaluate::background_scan::check_batch;
use trued_db::Database;
use trued_db::reconcile::candidates::{self, background_scan};
use trued_goals::session::GoalEvaluator;
use trued_goals::{Goal, builtin};
use trued_model::Timestamp;
use trued_model::finding::Violation;

/// Offset from the reference time. One evaluation period, so that a goal finds what became due
/// since its last run.
const EVALUATION_OFFSET: Duration = Duration::from_mins(2);

#[derive(Debug, Clone, Serialize)]
pub struct GoalCost {
    pub name: String,
    pub median_ms: f64,
    /// Rows returned.
    pub rows: u64,
    /// CPU time per evaluation, or `None` if the database is remote.
    pub cpu_ms: Option<f64>,
    /// The part of it that a PostgreSQL server used.
    pub database_cpu_ms: Option<f64>,
}

#[derive(Debug, Clone, Serialize)]
pub struct GoalCosts {
    /// Per-goal results, slowest first.
    pub goals: Vec<GoalCost>,
    /// Cost of refreshing the candidate table, which several goals read.
    pub candidates: GoalCost,
    /// Cost of one batch of the background scan, which is due as often as a round of goals.
    pub background_scan: GoalCost,
    /// Sum of all the above.
    pub total: GoalCost,
}

/// Loads the goals in `files`, or the built-in goals if it is empty.
pub fn load(db: &Database, files: &[PathBuf]) -> anyhow::Result<Vec<Goal>> {
    let engine = GoalEvaluator::new(db.url())?.engine();
    if files.is_empty() {
        return Ok(builtin::builtin_goals(engine)?);
    }
    let read = |path: &PathBuf| {
        let text =
            std::fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
        anyhow::Ok(Goal::parse(path, &text, engine)?)
    };
    files.iter().map(read).collect()
}

/// Evaluates each goal `rounds` times. An uncounted warm-up run loads its pages into the cache, as
/// regular evaluation would.
pub async fn measure(db: &Database, rounds: u32, selected: &[Goal]) -> anyhow::Result<GoalCosts> {
    let now = synthetic_fleet::reference_time(db).await? + EVALUATION_OFFSET;
    let source = GoalEvaluator::new(db.url())?.with_session_reuse();
    let cpu = CpuClock::for_database(db).await?;
    // The first refresh fills the table.
    candidates::refresh(db).await?;
    let candidates = measure_rounds("candidates", rounds, cpu, async || {
        candidates::refresh(db).await?;
        Ok(0)
    });
    let candidates = candidates.await?;
    let mut goals = Vec::new();
    for goal in selected {
        evaluate(&source, goal, now).await?;
        goals.push(
            measure_rounds(&goal.name, rounds, cpu, async || evaluate(&source, goal, now).await)
                .await?,
        );
    }
    goals.sort_by(|left, right| right.median_ms.total_cmp(&left.median_ms));
    let scan = async || scan_batch(db, &source, selected).await;
    let background_scan = measure_rounds("background scan", rounds, cpu, scan).await?;
    let all = || goals.iter().chain([&candidates, &background_scan]);
    let total = GoalCost {
        name: "total".to_owned(),
        median_ms: all().map(|cost| cost.median_ms).sum(),
        rows: all().map(|cost| cost.rows).sum(),
        cpu_ms: all().map(|cost| cost.cpu_ms).sum(),
        database_cpu_ms: all().map(|cost| cost.database_cpu_ms).sum(),
    };
    Ok(GoalCosts { goals, candidates, background_scan, total })
}

async fn scan_batch(db: &Database, source: &GoalEvaluator, goals: &[Goal]) -> anyhow::Result<u64> {
    let size = BackgroundScanSettings::default().batch_size;
    let batch = background_scan::start_batch(db, size, Duration::ZERO).await?;
    let batch = batch.context("no batch is due")?;
    let goals: Vec<_> = goals.iter().collect();
    let checked = check_batch(db, source, &goals, &[], batch).await?;
    background_scan::finish_batch(db, batch).await?;
    Ok(checked.added)
}

async fn measure_rounds(
    name: &str,
    rounds: u32,
    cpu: CpuClock,
    mut run_once: impl AsyncFnMut() -> anyhow::Result<u64>,
) -> anyhow::Result<GoalCost> {
    let before = cpu.cpu_times();
    let mut times = Vec::new();
    let mut rows = 0;
    for _ in 0..rounds.max(1) {
        let start = Instant::now();
        rows = run_once().await?;
        times.push(start.elapsed());
    }
    let after = cpu.cpu_times();
    let mean = |before, after: Duration| ms(after.saturating_sub(before) / rounds.max(1));
    let database_cpu_ms = before.server.zip(after.server).map(|(from, to)| mean(from, to));
    Ok(GoalCost {
        name: name.to_owned(),
        median_ms: ms(median(times)),
        rows,
        cpu_ms: database_cpu_ms.map(|database| database + mean(before.process, after.process)),
        database_cpu_ms,
    })
}

async fn evaluate(source: &GoalEvaluator, goal: &Goal, now: Timestamp) -> anyhow::Result<u64> {
    let (sender, mut receiver) = mpsc::channel::<Vec<Violation>>(4);
    let read = async { while receiver.recv().await.is_some() {} };
    let (evaluated, ()) = tokio::join!(source.evaluate_at(goal, Some(now), sender), read);
    Ok(evaluated?.rows)
}
