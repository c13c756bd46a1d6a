//! What it costs to evaluate each shipped goal over a sample, as controllers do: sessions reset and used again, rows read to the end.
//!
//! Evaluated at a moment soon after the one that the sample's times count from, so that the figures of an old sample
//! are those of a new one. Merging rows into findings is measured apart: [`super::merge`].

use super::processor::Processor;
use super::{median, ms};
use crate::database::{Database, sample, suspects};
use crate::goal::session::Source;
use crate::goal::{Goal, shipped};
use crate::model::Millis;
use crate::model::finding::Exception;
use anyhow::Context as _;
use serde::Serialize;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// An evaluation comes every two minutes: what became due since the one before is what it finds.
const LATER: Millis = 120_000;

/// What one costs.
#[derive(Debug, Clone, Serialize)]
pub struct Cost {
    /// The goal.
    pub name: String,
    /// The middle one of all rounds.
    pub median_ms: f64,
    /// Rows that it returned.
    pub rows: u64,
    /// Of processors, an evaluation; none: the database is on another machine.
    pub cpu_ms: Option<f64>,
}

/// What all cost.
#[derive(Debug, Clone, Serialize)]
pub struct Costs {
    /// Each goal, the dearest first.
    pub goals: Vec<Cost>,
    /// Keeping the table of suspects, which several goals read.
    pub suspects: Cost,
    /// One round of all goals and the suspects.
    pub total: Cost,
}

/// The goals of these files, or the shipped ones where none is named.
///
/// # Errors
/// When a file cannot be read, is no goal, or asks another database.
pub fn chosen(db: &Database, files: &[PathBuf]) -> anyhow::Result<Vec<Goal>> {
    let engine = Source::new(db.url())?.engine();
    if files.is_empty() {
        return Ok(shipped::shipped(engine)?);
    }
    let read = |path: &PathBuf| {
        let text = std::fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
        let goal = Goal::parse(path, &text, engine)?;
        anyhow::ensure!(goal.asks_fleet(), "{} asks another database than the fleet's", path.display());
        Ok(goal)
    };
    files.iter().map(read).collect()
}

/// Evaluates each goal so many times, after one that is not counted: it brings the goal's pages into memory, where those of
/// a fleet that is evaluated every two minutes are.
///
/// # Errors
/// When the database holds no sample, or a goal does not finish.
pub async fn measure(db: &Database, rounds: u32, chosen: &[Goal]) -> anyhow::Result<Costs> {
    let now = sample::moment(db).await? + LATER;
    let source = Source::new(db.url())?.reusing();
    let processor = Processor::of(db).await?;
    // The first one fills the table.
    suspects::refresh(db).await?;
    let suspects = repeat("suspects", rounds, processor, async || {
        suspects::refresh(db).await?;
        Ok(0)
    });
    let suspects = suspects.await?;
    let mut goals = Vec::new();
    for goal in chosen {
        evaluate(&source, goal, now).await?;
        goals.push(repeat(&goal.name, rounds, processor, async || evaluate(&source, goal, now).await).await?);
    }
    goals.sort_by(|one, other| other.median_ms.total_cmp(&one.median_ms));
    let all = || goals.iter().chain([&suspects]);
    let total = Cost {
        name: "total".to_owned(),
        median_ms: all().map(|cost| cost.median_ms).sum(),
        rows: all().map(|cost| cost.rows).sum(),
        cpu_ms: all().map(|cost| cost.cpu_ms).sum(),
    };
    Ok(Costs { goals, suspects, total })
}

async fn repeat(
    name: &str,
    rounds: u32,
    processor: Processor,
    mut one: impl AsyncFnMut() -> anyhow::Result<u64>,
) -> anyhow::Result<Cost> {
    let before = processor.whole();
    let (mut times, mut rows) = (Vec::new(), 0);
    for _ in 0..rounds.max(1) {
        let began = Instant::now();
        rows = one().await?;
        times.push(began.elapsed());
    }
    let spent = processor.whole().zip(before).map(|(after, before)| after.saturating_sub(before));
    let cpu_ms = spent.map(|spent: Duration| ms(spent / rounds.max(1)));
    Ok(Cost { name: name.to_owned(), median_ms: ms(median(times)), rows, cpu_ms })
}

async fn evaluate(source: &Source, goal: &Goal, now: Millis) -> anyhow::Result<u64> {
    let (sender, mut receiver) = mpsc::channel::<Vec<Exception>>(4);
    let read = async { while receiver.recv().await.is_some() {} };
    let (evaluated, ()) = tokio::join!(source.evaluate_at(goal, Some(now), sender), read);
    Ok(evaluated?.rows)
}
