//! Measures merging a goal's rows into an empty, an identical, and a different set of open
//! findings.

use super::{median, ms};
use serde::Serialize;
use std::time::{Duration, Instant};
use trued_db::findings::{FindingMerge, MergeParams, MergeSummary};
use trued_db::{Database, synthetic_fleet};
use trued_model::finding::{PlanHints, Subject, Violation};
use trued_model::goal::SubjectKind;
use trued_model::id::RepositoryId;

/// Replicas on one of 300 fileservers, with 38 million repositories and three replicas each.
pub const ROWS: i64 = 383_000;
/// Batch size used by a goal session.
const BATCH_SIZE: i64 = 500;
/// Not a built-in goal, so the benchmark closes none of their findings.
const GOAL: &str = "bench-merge";

/// Cost of one merge.
#[derive(Debug, Clone, Serialize)]
pub struct MergeCost {
    /// Scenario name.
    pub name: &'static str,
    /// Rows returned.
    pub rows: i64,
    /// Time from the first row to the last.
    pub collecting_ms: f64,
    /// Time from the last row to the commit.
    pub merging_ms: f64,
    /// Bytes written to the write-ahead log.
    pub bytes: i64,
    /// Findings opened, closed and changed.
    pub written: i64,
    /// Batch time of the last tenth of the rows relative to the first tenth.
    pub slower: f64,
}

/// Runs four merge scenarios with `rows` rows.
///
/// # Errors
/// Fails on a database error.
pub async fn measure(db: &Database, rows: i64) -> anyhow::Result<Vec<MergeCost>> {
    Ok(vec![
        measure_merge(db, "no open findings", rows, 0).await?,
        measure_merge(db, "identical findings", rows, 0).await?,
        measure_merge(db, "1 % new", rows, rows / 100).await?,
        measure_merge(db, "all closed", 0, 0).await?,
    ])
}

/// Merges `rows` rows whose subject IDs are offset by `shift`, so that some differ from the last
/// merge.
async fn measure_merge(
    db: &Database,
    name: &'static str,
    rows: i64,
    shift: i64,
) -> anyhow::Result<MergeCost> {
    let before = synthetic_fleet::wal_bytes(db, true).await?;
    let into = merge_target(db.now().await?);
    let started = Instant::now();
    let mut merge = FindingMerge::begin(db, into).await?;
    let mut batches = Vec::new();
    for start in (1..=rows).step_by(usize::try_from(BATCH_SIZE)?) {
        let batch: Vec<_> =
            (start..(start + BATCH_SIZE).min(rows + 1)).map(|id| violation(id + shift)).collect();
        let batch_started = Instant::now();
        merge.add(&batch).await?;
        batches.push(batch_started.elapsed());
    }
    let collecting = started.elapsed();
    let MergeSummary { opened, closed, changed, .. } = merge.finish(0).await?;
    let merging = started.elapsed().saturating_sub(collecting);
    let bytes = synthetic_fleet::wal_bytes(db, false).await? - before;
    let written = opened + closed + changed;
    let (collecting_ms, merging_ms) = (ms(collecting), ms(merging));
    Ok(MergeCost {
        name,
        rows,
        collecting_ms,
        merging_ms,
        bytes,
        written,
        slower: slowdown(&batches),
    })
}

/// Returns the batch time of the last tenth relative to the first tenth.
///
/// Uses medians to exclude machine noise and the first batch, which creates the table.
fn slowdown(batches: &[Duration]) -> f64 {
    let tenth = batches.len() / 10;
    if tenth == 0 {
        return 1.0;
    }
    ms(median(batches[batches.len() - tenth..].to_vec())) / ms(median(batches[..tenth].to_vec()))
}

fn merge_target(started_at: trued_model::Timestamp) -> MergeParams {
    MergeParams {
        goal: GOAL.to_owned(),
        digest: String::new(),
        subject: SubjectKind::Repository,
        repair: Some("re-replicate".to_owned()),
        last_replicas: false,
        started_at,
        lag_ms: 0,
        backoff_ms: vec![0, 60_000],
        stuck_after: 3,
        max_findings: 500_000,
        required_evaluations: 1,
        breaker: None,
        step: None,
    }
}

/// Builds a row like those of `replicas-suffice`.
fn violation(id: i64) -> Violation {
    let evidence = [("replication_factor", 3), ("countable", 2)];
    Violation {
        subject: Subject::Repository(RepositoryId(id * 100)),
        priority: 600,
        reason: Some("2 of 3 replicas".into()),
        hints: PlanHints::default(),
        evidence: evidence
            .map(|(name, value)| (name.to_owned(), value.into()))
            .into_iter()
            .collect(),
    }
}
