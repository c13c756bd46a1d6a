//! What it costs to merge a goal's rows into the open findings: into none, into the same ones again, into others.

use super::{median, ms};
use crate::database::findings::{Merge, MergeInto, Merged};
use crate::database::{Database, sample};
use crate::model::finding::{Exception, Hints, Subject};
use crate::model::goal::SubjectKind;
use crate::model::id::RepositoryId;
use serde::Serialize;
use std::time::{Duration, Instant};

/// One fileserver of three hundred at 38 million repositories with three copies each.
pub const ROWS: i64 = 383_000;
/// As a goal's session sends them.
const BATCH: i64 = 500;
/// No shipped goal's: what is merged here does not close anything of theirs.
const GOAL: &str = "bench-merge";

/// What one merge costs.
#[derive(Debug, Clone, Serialize)]
pub struct Cost {
    /// Into what.
    pub name: &'static str,
    /// Rows that were returned.
    pub rows: i64,
    /// From the first row to the last.
    pub collecting_ms: f64,
    /// From the last row to the commit.
    pub merging_ms: f64,
    /// Written to the database's log.
    pub bytes: i64,
    /// Findings opened, closed and changed.
    pub written: i64,
    /// How the last tenth of the rows was collected, in times of the first.
    pub slower: f64,
}

/// Merges so many rows four times.
///
/// # Errors
/// When the engine fails.
pub async fn measure(db: &Database, rows: i64) -> anyhow::Result<Vec<Cost>> {
    Ok(vec![
        merge(db, "an empty ledger", rows, 0).await?,
        merge(db, "an equal one", rows, 0).await?,
        merge(db, "one in a hundred new", rows, rows / 100).await?,
        merge(db, "none returned any more", 0, 0).await?,
    ])
}

async fn merge(db: &Database, name: &'static str, rows: i64, shift: i64) -> anyhow::Result<Cost> {
    let before = sample::logged(db, true).await?;
    let into = into(db.now().await?);
    let began = Instant::now();
    let mut merge = Merge::begin(db, into).await?;
    let mut batches = Vec::new();
    for start in (1..=rows).step_by(usize::try_from(BATCH)?) {
        let batch: Vec<_> = (start..(start + BATCH).min(rows + 1)).map(|id| row(id + shift)).collect();
        let batch_began = Instant::now();
        merge.add(&batch).await?;
        batches.push(batch_began.elapsed());
    }
    let collecting = began.elapsed();
    let Merged { opened, closed, changed, .. } = merge.finish(0).await?;
    let merging = began.elapsed().saturating_sub(collecting);
    let bytes = sample::logged(db, false).await? - before;
    let written = opened + closed + changed;
    let (collecting_ms, merging_ms) = (ms(collecting), ms(merging));
    Ok(Cost { name, rows, collecting_ms, merging_ms, bytes, written, slower: slower(&batches) })
}

/// The first batch makes the table; medians leave out what else happened on the machine.
fn slower(batches: &[Duration]) -> f64 {
    let tenth = batches.len() / 10;
    if tenth == 0 {
        return 1.0;
    }
    ms(median(batches[batches.len() - tenth..].to_vec())) / ms(median(batches[..tenth].to_vec()))
}

fn into(began_at: crate::model::Millis) -> MergeInto {
    MergeInto {
        goal: GOAL.to_owned(),
        digest: String::new(),
        subject: SubjectKind::Repository,
        repair: Some("re-replicate".to_owned()),
        last_copies: false,
        began_at,
        lag_ms: 0,
        backoff_ms: vec![0, 60_000],
        stuck_after: 3,
        most: 500_000,
        in_a_row: 1,
        brake: None,
        removes: false,
    }
}

/// As `replicas-suffice` returns them.
fn row(id: i64) -> Exception {
    let evidence = [("wanted", 3), ("countable", 2)];
    Exception {
        subject: Subject::Repository(RepositoryId(id * 100)),
        priority: 600,
        reason: Some("2 of 3 copies".into()),
        hints: Hints::default(),
        evidence: evidence.map(|(name, value)| (name.to_owned(), value.into())).into_iter().collect(),
    }
}
