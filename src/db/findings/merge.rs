//! Merges the rows of one evaluation into the open findings.
//!
//! Rows are collected in a temporary table without locking shared data, then merged atomically in
//! one transaction. Unchanged findings are not written. A very large set of new findings is opened
//! in two steps; see `opening`.
use crate::transaction::Tx;
use crate::{Database, DatabaseError, Result};
use trued_model::Millis;
use trued_model::circuit_breaker::BreakerThreshold;
use trued_model::finding::Violation;
use trued_model::goal::SubjectKind;
use trued_model::id::EvaluationId;
use tokio::sync::OwnedSemaphorePermit;

mod breakers;
mod incoming;
mod opening;
mod apply;

pub use opening::FLOOD_THRESHOLD;

/// Goal settings and evaluation metadata needed for a merge.
#[derive(Debug, Clone, PartialEq)]
pub struct MergeParams {
    /// Goal name.
    pub goal: String,
    /// Digest of the evaluated definition, followed by `+` and a digest of its overrides if there
    /// are any.
    pub digest: String,
    /// The kind of subject that the goal returns.
    pub subject: SubjectKind,
    /// The goal's repair, or `None` if it only reports, as in observe mode.
    pub repair: Option<String>,
    /// Whether findings go to the last-replica priority class.
    pub last_replicas: bool,
    /// Start time of the evaluation, by the database clock.
    pub began_at: Millis,
    /// How much older than `began_at` the rows may be. Rows derived from the candidates table are
    /// as old as its last refresh.
    pub lag_ms: Millis,
    /// Backoff in milliseconds after the first, second and later ineffective attempts.
    pub backoff_ms: Vec<Millis>,
    /// Ineffective attempts after which a finding is stuck.
    pub stuck_after: i32,
    /// Maximum number of findings (`max-rows`). Rows beyond it are kept only if they are already
    /// findings, so that the set is stable regardless of row order.
    pub max_findings: i64,
    /// Number of consecutive evaluations that must return a subject before its repair may start.
    pub required_evaluations: u32,
    /// The goal's circuit breaker. With `None`, repairs start regardless of the number of findings.
    pub breaker: Option<BreakerCheck>,
    /// Whether the repair removes replicas and is therefore also subject to the removal breaker.
    pub removes_replicas: bool,
}

/// Threshold at which a goal's circuit breaker trips.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct BreakerCheck {
    /// Maximum number of unexplained findings.
    pub bound: BreakerThreshold,
    /// Number of subjects examined. `None` uses the counter for the subject kind.
    pub population: Option<i64>,
}

/// Summary of a merge.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MergeSummary {
    /// Evaluation ID.
    pub evaluation: EvaluationId,
    /// Number of rows returned, including discarded ones.
    pub returned: i64,
    /// Whether `returned` is only a lower bound.
    pub truncated: bool,
    /// Findings opened.
    pub opened: i64,
    /// Findings closed and moved to history.
    pub closed: i64,
    /// Findings whose priority, reason, hints or evidence changed.
    pub changed: i64,
}

/// Collects an evaluation's rows without locking findings, then merges them in one transaction.
/// Dropping it before completion changes nothing.
#[derive(Debug)]
pub struct FindingMerge {
    db: Database,
    params: MergeParams,
    count: RowCounts,
    /// Opened on the first row, so that no connection is held while the goal query runs.
    tx: Option<Tx>,
    permit: Option<OwnedSemaphorePermit>,
}

/// Counts of the rows received so far.
#[derive(Debug, Clone, Copy, Default)]
struct RowCounts {
    returned: i64,
    kept: i64,
    /// Whether the result may be truncated, in which case a missing subject is not known to be
    /// resolved.
    truncated: bool,
}

impl FindingMerge {
    /// Starts collecting rows for a goal.
    ///
    /// # Errors
    /// Fails on a database error.
    pub async fn begin(db: &Database, params: MergeParams) -> Result<Self> {
        std::future::ready(Ok(Self { db: db.clone(), params, count: RowCounts::default(), tx: None, permit: None }))
            .await
    }

    /// Adds a batch of rows. The batch size bounds memory use; 1,000 works well. Rows beyond the
    /// limit are counted, but kept only if they are already findings.
    ///
    /// # Errors
    /// Returns [`DatabaseError::Rejected`] if a subject is of the wrong kind for the goal. Also
    /// fails on a database error.
    pub async fn add(&mut self, rows: &[Violation]) -> Result<()> {
        let remaining = usize::try_from(self.params.max_findings - self.count.returned).unwrap_or(0);
        let (within, beyond) = rows.split_at(remaining.min(rows.len()));
        self.collect_rows(within, false).await?;
        self.collect_rows(beyond, true).await
    }

    async fn collect_rows(&mut self, rows: &[Violation], existing_only: bool) -> Result<()> {
        if let Some(row) = rows.iter().find(|row| row.subject.kind() != self.params.subject) {
            return Err(DatabaseError::Rejected(format!(
                "goal {} has subject kind {} but returned {}",
                self.params.goal, self.params.subject, row.subject
            )));
        }
        if rows.is_empty() {
            return Ok(());
        }
        let (goal, last_replicas) = (self.params.goal.clone(), self.params.last_replicas);
        let existing_in_goal = existing_only.then_some(goal.as_str());
        let added = incoming::add(self.open().await?, rows, last_replicas, existing_in_goal).await?;
        self.count.returned += i64::try_from(rows.len()).unwrap_or(i64::MAX);
        self.count.kept += i64::try_from(added).unwrap_or(i64::MAX);
        Ok(())
    }

    /// Returns the transaction that owns the temporary table, creating both on first use.
    async fn open(&mut self) -> Result<&mut Tx> {
        if let Some(ref mut tx) = self.tx {
            return Ok(tx);
        }
        self.permit = self.db.merge_permit().await;
        let mut tx = Tx::begin_staging(&self.db).await?;
        incoming::create(&mut tx).await?;
        Ok(self.tx.insert(tx))
    }

    /// Sets the number of subjects examined, which is the base for a percentage breaker threshold.
    pub const fn set_population(&mut self, population: Option<i64>) {
        if let Some(breaker) = &mut self.params.breaker
            && population.is_some()
        {
            breaker.population = population;
        }
    }

    /// Marks the result as possibly truncated. The count becomes a lower bound and missing findings
    /// stay open, except repaired ones that block new findings.
    pub const fn mark_truncated(&mut self) {
        self.count.truncated = true;
    }

    /// Merges the collected rows in one transaction. Opens new subjects up to the limit, closes
    /// missing ones, updates changed ones, and records the evaluation and the goal state.
    ///
    /// A finding that is returned again although an attempt succeeded before the evaluation began
    /// counts one ineffective attempt and backs off or becomes stuck, unless it has gained
    /// replicas. On PostgreSQL, a flood of new subjects is split: this transaction opens the most
    /// urgent and a second one opens the rest.
    ///
    /// # Errors
    /// Returns [`DatabaseError::Rejected`] if a subject was returned twice or a later evaluation
    /// was already merged. Also fails on a database error. A failed merge changes nothing.
    pub async fn finish(mut self, took_ms: Millis) -> Result<MergeSummary> {
        self.open().await?;
        let Self { params, count, tx, permit, .. } = self;
        let Some(mut tx) = tx else {
            return Err(DatabaseError::Rejected("the evaluation has no temporary table".to_owned()));
        };
        incoming::index(&mut tx, count.kept).await?;
        tx.start_writing().await?;
        let (mut merged, deferred) = apply::merge_with_retries(&mut tx, &params, count, took_ms).await?;
        if let Some(deferred) = deferred {
            tx.commit_and_chain().await?;
            // Boxed to keep the future small; this path is rare.
            merged.opened += Box::pin(opening::open_remaining(tx, &params, &deferred)).await;
        } else {
            incoming::discard(&mut tx).await?;
            tx.commit().await?;
        }
        drop(permit);
        Ok(merged)
    }
}
