//! The merge of one evaluation's rows into the open findings.
//!
//! Rows are collected in a temporary table, outside of any lock on what others use, and
//! merged as a set in one transaction: whoever looks sees the findings before or after,
//! never half. What did not change is not written. Only a flood of new ones opens in two steps: see `opening`.
use crate::database::transaction::Tx;
use crate::database::{Database, DatabaseError, Result};
use crate::model::Millis;
use crate::model::brake::Bound;
use crate::model::finding::Exception;
use crate::model::goal::SubjectKind;
use crate::model::id::EvaluationId;
use tokio::sync::OwnedSemaphorePermit;

mod braking;
mod incoming;
mod opening;
mod set;

pub use opening::FLOOD;

/// What the merge needs to know of a goal.
#[derive(Debug, Clone, PartialEq)]
pub struct MergeInto {
    /// The goal.
    pub goal: String,
    /// Digest of the text that was evaluated; after a `+`, one of the values that are set over the file's.
    pub digest: String,
    /// What its rows are about.
    pub subject: SubjectKind,
    /// Its repair; none: listed only (observe mode too).
    pub repair: Option<String>,
    /// Whether its findings go to the lane of last copies.
    pub last_copies: bool,
    /// When the evaluation began, by the database's clock.
    pub began_at: Millis,
    /// So much older than that its rows may be: those of a goal over suspects are as old as these.
    pub lag_ms: Millis,
    /// Backoff after an ineffective attempt, by their number from 1: milliseconds.
    pub backoff_ms: Vec<Millis>,
    /// Ineffective attempts after which a finding is stuck.
    pub stuck_after: i32,
    /// Findings that are kept (`max-rows`). Of rows past it only those are kept that are findings already, so that
    /// the set stands whatever the order in which an engine returns them.
    pub most: i64,
    /// Evaluations in a row that must return a subject before its repair may start; 1: the first one does.
    pub in_a_row: u32,
    /// Its brake; none: however many there are, repairs start.
    pub brake: Option<BrakeAt>,
    /// Whether its repair removes replicas: the brake on removals holds it, too.
    pub removes: bool,
}

/// When a goal's own brake begins to hold.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct BrakeAt {
    /// The most unexplained findings that are not too many.
    pub bound: Bound,
    /// How many were looked at; none: as many as the subject's kind counts.
    pub population: Option<i64>,
}

/// What a merge changed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Merged {
    /// The evaluation's number.
    pub evaluation: EvaluationId,
    /// Rows returned, whether or not they were kept.
    pub returned: i64,
    /// Whether more may have been returned than were counted.
    pub at_least: bool,
    /// Findings opened.
    pub opened: i64,
    /// Findings closed into history.
    pub closed: i64,
    /// Findings whose priority, reason, hints or evidence changed.
    pub changed: i64,
}

/// Collects an evaluation's rows outside of any transaction, then merges them as a set in one.
/// Dropped before it is finished, it leaves nothing behind.
#[derive(Debug)]
pub struct Merge {
    db: Database,
    into: MergeInto,
    count: Count,
    /// Opened with the first row: while a goal computes, no connection is held for it.
    tx: Option<Tx>,
    permit: Option<OwnedSemaphorePermit>,
}

/// What came so far.
#[derive(Debug, Clone, Copy, Default)]
struct Count {
    returned: i64,
    kept: i64,
    /// Whether the rows end here; otherwise there may be more, and who was not returned is not known.
    at_least: bool,
}

impl Merge {
    /// Begins to collect rows for a goal.
    ///
    /// # Errors
    /// When the engine fails.
    pub async fn begin(db: &Database, into: MergeInto) -> Result<Self> {
        std::future::ready(Ok(Self { db: db.clone(), into, count: Count::default(), tx: None, permit: None }))
            .await
    }

    /// Adds a batch of rows (the caller's batches bound the memory; 1,000 is good). Rows past the bound are counted,
    /// and kept where they are findings already.
    ///
    /// # Errors
    /// When a subject is of another kind than the goal's (`Refused`, naming it), or the engine fails.
    pub async fn add(&mut self, rows: &[Exception]) -> Result<()> {
        let room = usize::try_from(self.into.most - self.count.returned).unwrap_or(0);
        let (within, beyond) = rows.split_at(room.min(rows.len()));
        self.keep(within, false).await?;
        self.keep(beyond, true).await
    }

    async fn keep(&mut self, rows: &[Exception], known_alone: bool) -> Result<()> {
        if let Some(row) = rows.iter().find(|row| row.subject.kind() != self.into.subject) {
            return Err(DatabaseError::Refused(format!(
                "goal {} is about a {}, and returned {}",
                self.into.goal, self.into.subject, row.subject
            )));
        }
        if rows.is_empty() {
            return Ok(());
        }
        let (goal, last_copies) = (self.into.goal.clone(), self.into.last_copies);
        let known_to = known_alone.then_some(goal.as_str());
        let added = incoming::add(self.open().await?, rows, last_copies, known_to).await?;
        self.count.returned += i64::try_from(rows.len()).unwrap_or(i64::MAX);
        self.count.kept += i64::try_from(added).unwrap_or(i64::MAX);
        Ok(())
    }

    /// The connection with the temporary table, made when it is first needed.
    async fn open(&mut self) -> Result<&mut Tx> {
        if let Some(ref mut tx) = self.tx {
            return Ok(tx);
        }
        self.permit = self.db.merge_permit().await;
        let mut tx = Tx::apart(&self.db).await?;
        incoming::make(&mut tx).await?;
        Ok(self.tx.insert(tx))
    }

    /// Says how many subjects the evaluation looked at: what a brake's share is of.
    pub const fn looked_at(&mut self, population: Option<i64>) {
        if let Some(brake) = &mut self.into.brake
            && population.is_some()
        {
            brake.population = population;
        }
    }

    /// Says that the goal may have returned more rows than came here: the count is "at least", and findings that
    /// did not come are left open, but for repaired ones that are in the way of others.
    pub const fn more(&mut self) {
        self.count.at_least = true;
    }

    /// One transaction: new subjects open as far as there is room, subjects not returned close into history, changed
    /// ones change, the rest is not written at all; findings whose succeeded attempt ended before the evaluation
    /// began and that were returned again count one ineffective attempt and back off (or become stuck), unless they have
    /// more copies than before; the goal's state and the evaluation are written. Of a flood of new subjects on a server
    /// it opens the most urgent, and a second one the others.
    ///
    /// # Errors
    /// When a subject came twice (`Refused`, naming it), or an evaluation that began later was merged already
    /// (`Refused`), or the engine fails; then nothing has changed.
    pub async fn finish(mut self, took_ms: Millis) -> Result<Merged> {
        self.open().await?;
        let Self { into, count, tx, permit, .. } = self;
        let Some(mut tx) = tx else {
            return Err(DatabaseError::Refused("an evaluation without a table for its rows".to_owned()));
        };
        incoming::index(&mut tx, count.kept).await?;
        tx.write().await?;
        let (mut merged, rest) = set::patiently(&mut tx, &into, count, took_ms).await?;
        if let Some(rest) = rest {
            tx.commit_and_go_on().await?;
            // On the heap: few merges come here.
            merged.opened += Box::pin(opening::rest(tx, &into, &rest)).await;
        } else {
            incoming::forget(&mut tx).await?;
            tx.commit().await?;
        }
        drop(permit);
        Ok(merged)
    }
}
