//! Merges the rows of one evaluation into the open findings.
//!
//! Rows are collected in a temporary table without locking shared data, then merged atomically in
//! one transaction. Unchanged findings are not written. A very large set of new findings is opened
//! in two steps. A goal that stays met needs no temporary table.
//!
//! After a fileserver is lost, inserting its findings takes longer than computing them. If a flood
//! of findings could start immediately, the merge opens only the most urgent, and repairs begin
//! while a second transaction opens the rest. Circuit breakers and the goal's count
//! already reflect all rows, so the effect is that of a small row limit for a few seconds.

use std::time::Duration;

use sqlx::types::Json;
use tokio::sync::OwnedSemaphorePermit;
use trued_model::Timestamp;
use trued_model::circuit_breaker::BreakerThreshold;
use trued_model::finding::{FindingState, Violation};
use trued_model::goal::{GoalState, SubjectKind};
use trued_model::id::EvaluationId;
use trued_model::step::Step;
use trued_runtime::telemetry::with_causes;

use crate::engine::transaction::{Tx, retry_conflicts};
use crate::reconcile::{circuit_breakers, goals};
use crate::webhook_events::fleet::{FindingChange, add_findings};
use crate::{Database, DatabaseError, Engine, Result};

mod apply;
mod breakers;
mod incoming;

/// Goal settings and evaluation metadata needed for a merge.
#[derive(Debug, Clone, PartialEq)]
pub struct MergeParams {
    pub goal: String,
    /// Digest of the evaluated definition, followed by `+` and a digest of its values if there
    /// are any.
    pub digest: String,
    pub subject: SubjectKind,
    /// The goal's repair, or `None` if it only reports, as in observe mode.
    pub repair: Option<String>,
    /// Whether findings go to the last-replica priority class.
    pub last_replicas: bool,
    /// Start time of the evaluation, by the database clock.
    pub started_at: Timestamp,
    /// How much older than `started_at` the rows may be. Rows derived from the candidates table are
    /// as old as its last refresh.
    pub lag: Duration,
    /// Backoff after the first, second and later ineffective attempts.
    pub backoff: Vec<Duration>,
    /// Ineffective attempts after which a finding is stuck.
    pub stuck_after: i32,
    /// Maximum number of findings. Rows beyond it are kept only if they are already findings, so
    /// that the set is stable regardless of row order.
    pub max_findings: i64,
    /// The goal's circuit breaker. With `None`, repairs start regardless of the number of findings.
    pub breaker: Option<BreakerThreshold>,
    /// The repair's step, which determines the findings that each circuit breaker counts.
    pub step: Option<Step>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MergeSummary {
    pub evaluation: EvaluationId,
    /// Number of rows returned, including discarded ones.
    pub returned: i64,
    /// Whether `returned` is only a lower bound.
    pub truncated: bool,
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
    stored: i64,
    /// Whether the result may be truncated, in which case a missing subject is not known to be
    /// resolved.
    truncated: bool,
    /// Whether the goal's feature is not configured.
    is_off: bool,
}

impl RowCounts {
    const fn state(self) -> GoalState {
        if self.returned > 0 || self.truncated {
            GoalState::Unmet
        } else if self.is_off {
            GoalState::Off
        } else {
            GoalState::Met
        }
    }
}

/// Which rows of a batch are stored.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Keep {
    All,
    ExistingFindings,
}

impl FindingMerge {
    pub fn new(db: &Database, params: MergeParams) -> Self {
        Self { db: db.clone(), params, count: RowCounts::default(), tx: None, permit: None }
    }

    /// Adds a batch of rows. The batch size bounds memory use; 1,000 works well. Rows beyond the
    /// limit are counted, but kept only if they are already findings.
    ///
    /// # Errors
    /// Returns [`DatabaseError::Rejected`] if a subject is of the wrong kind for the goal.
    pub async fn add(&mut self, rows: &[Violation]) -> Result<()> {
        let remaining =
            usize::try_from(self.params.max_findings - self.count.returned).unwrap_or(0);
        let (within, beyond) = rows.split_at(remaining.min(rows.len()));
        self.collect_rows(within, Keep::All).await?;
        self.collect_rows(beyond, Keep::ExistingFindings).await
    }

    async fn collect_rows(&mut self, rows: &[Violation], keep: Keep) -> Result<()> {
        if let Some(row) = rows.iter().find(|row| row.subject.kind() != self.params.subject) {
            return Err(DatabaseError::Rejected(format!(
                "goal {} has subject kind {} but returned {}",
                self.params.goal, self.params.subject, row.subject
            )));
        }
        if rows.is_empty() {
            return Ok(());
        }

        let goal = self.params.goal.clone();
        let last_replicas = self.params.last_replicas;
        let existing_in_goal = (keep == Keep::ExistingFindings).then_some(goal.as_str());
        let tx = self.open().await?;
        let added = incoming::add(tx, rows, last_replicas, existing_in_goal).await?;
        self.count.returned += i64::try_from(rows.len()).unwrap_or(i64::MAX);
        self.count.stored += i64::try_from(added).unwrap_or(i64::MAX);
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

    /// Lowers the number of findings that may be open. The circuit breaker still counts all rows
    /// that were added before.
    pub fn limit_findings(&mut self, limit: u64) {
        let limit = i64::try_from(limit).unwrap_or(i64::MAX);
        self.params.max_findings = self.params.max_findings.min(limit);
    }

    /// Marks the result as possibly truncated. The count becomes a lower bound and missing findings
    /// stay open, except repaired ones that block new findings.
    pub const fn mark_truncated(&mut self) {
        self.count.truncated = true;
    }

    /// Makes an empty result mean that the goal is off, instead of met.
    pub const fn mark_off(&mut self) {
        self.count.is_off = true;
    }

    /// Returns the state that the goal has after this merge.
    pub const fn state(&self) -> GoalState {
        self.count.state()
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
    /// Returns [`DatabaseError::Rejected`] if a subject was returned twice, a later evaluation was
    /// already merged, or a revision has changed or removed the goal. A failed merge changes
    /// nothing.
    pub async fn finish(mut self, duration: Duration) -> Result<MergeSummary> {
        if self.tx.is_none()
            && !self.count.truncated
            && let Some(merged) =
                retry_conflicts(|| apply::merge_empty(&self.db, &self.params, self.count, duration))
                    .await?
        {
            return Ok(merged);
        }

        self.open().await?;
        let Self { params, count, tx, permit, .. } = self;
        let Some(mut tx) = tx else {
            return Err(DatabaseError::Rejected(
                "the evaluation has no temporary table".to_owned(),
            ));
        };

        // Index before the write phase, whose locks block other writers.
        incoming::index(&mut tx, count.stored).await?;
        tx.start_writing().await?;
        let (mut merged, flood) =
            apply::merge_with_retries(&mut tx, &params, count, duration).await?;

        if let Some(open_context) = flood {
            tx.commit_and_chain().await?;
            // Boxed to keep the future small; this path is rare.
            merged.opened += Box::pin(open_remaining(tx, &params, &open_context)).await;
        } else {
            incoming::discard(&mut tx).await?;
            tx.commit().await?;
        }
        drop(permit);
        Ok(merged)
    }

    /// Opens the most urgent of the rows that arrived before `evaluation` timed out, and returns
    /// their number. Closes nothing and leaves the goal unknown. A flood would otherwise prevent
    /// the very repairs that end it.
    ///
    /// Circuit breakers cannot know the total, so this applies only to repairs that heal and cannot
    /// delete.
    pub async fn open_after_timeout(self, evaluation: EvaluationId) -> Result<i64> {
        let Self { params, count, tx, permit: _permit, .. } = self;
        let is_safe = params.step.is_some_and(|step| step.heals() && !step.may_delete());
        let Some(mut tx) = tx.filter(|_| is_safe) else { return Ok(0) };

        incoming::index(&mut tx, count.stored).await?;
        tx.start_writing().await?;
        incoming::configure_planner(&mut tx).await?;
        let (now, sequence) = apply::lock_goal(&mut tx, &params).await?;
        apply::update_returned(&mut tx, &params, now).await?;
        let breaker = breakers::check_incomplete(&mut tx, &params, count.returned, now).await?;
        let open_context = OpenContext { evaluation, now, sequence, breaker };

        // Repaired findings stay open until an evaluation completes, and must not use up the limit.
        let sql = r"/* findings::count_unrepaired */
            SELECT count(*)
              FROM findings
             WHERE goal = $1 AND repaired_at IS NULL";
        let unrepaired: i64 = tx.query(sql).bind(&params.goal).scalar().await?;
        let limit = FLOOD_THRESHOLD.min(params.max_findings - unrepaired);
        let opened = insert(&mut tx, &params, &open_context, INSERT_MOST_URGENT, limit).await?;
        let change = FindingChange::Opened { count: opened, by: evaluation };
        add_findings(&mut tx, &params.goal, change).await?;
        add_opened(&mut tx, evaluation, opened).await?;
        clean_up(tx, opened).await?;
        Ok(opened)
    }
}

/// More new findings than this are a flood. Inserting this many takes about a second.
pub const FLOOD_THRESHOLD: i64 = 50_000;
/// Number of findings of a flood that are opened first. Their repairs compete for CPU with the
/// insert of the rest: on two cores it took 40 s alongside 5,000 of them and 8 s alone. Start
/// limits are per minute, so the rest catch up.
const FIRST_BATCH_SIZE: i64 = 100;
/// Number of new findings that makes existing query plans unsuitable.
const ANALYZE_THRESHOLD: i64 = 5_000;

/// Values shared by all findings that one merge opens.
struct OpenContext {
    evaluation: EvaluationId,
    now: Timestamp,
    /// Sequence number among the goal's completed evaluations.
    sequence: i64,
    /// The tripped circuit breaker that holds the new findings.
    breaker: Option<String>,
}

impl OpenContext {
    const fn initial_state(&self, params: &MergeParams) -> FindingState {
        match (&params.repair, &self.breaker) {
            (None, _) => FindingState::Waiting,
            (Some(_), Some(_)) => FindingState::Blocked,
            (Some(_), None) => FindingState::Ready,
        }
    }
}

/// The findings that the merge transaction opened.
struct FirstBatch {
    opened: i64,
    /// Whether a second transaction must open the rest.
    is_flood: bool,
}

/// Opens the findings that belong in the merge transaction. Existing findings take precedence over
/// new ones.
async fn open_first_batch(
    tx: &mut Tx,
    params: &MergeParams,
    count: RowCounts,
    open_context: &OpenContext,
) -> Result<FirstBatch> {
    let open = count_open(tx, params).await?;
    // Missing subjects are already closed, so equal counts imply equal sets.
    if !count.truncated && open == count.stored {
        return Ok(FirstBatch { opened: 0, is_flood: false });
    }

    let remaining = params.max_findings - open;
    let expected = remaining.min(count.stored - open);
    let is_flood = expected > FLOOD_THRESHOLD
        && open_context.initial_state(params) == FindingState::Ready
        && tx.engine() == Engine::Postgres;
    let opened = if is_flood {
        insert(tx, params, open_context, INSERT_MOST_URGENT, FIRST_BATCH_SIZE).await?
    } else {
        insert(tx, params, open_context, INSERT_ANY, remaining).await?
    };
    if is_flood || opened >= ANALYZE_THRESHOLD {
        analyze_if_stale(tx, opened).await?;
    }
    // The event also counts the rest of a flood, so that the evaluation has only one.
    let count = if is_flood { expected } else { opened };
    let change = FindingChange::Opened { count, by: open_context.evaluation };
    add_findings(tx, &params.goal, change).await?;
    Ok(FirstBatch { opened, is_flood })
}

/// Analyzes the findings table if its statistics are far too low. Statements prepared for a small
/// table keep using full scans, some once per attempt, which made a dispatch round take ten seconds
/// early in a flood.
async fn analyze_if_stale(tx: &mut Tx, opened: i64) -> Result<()> {
    if tx.engine() == Engine::Sqlite {
        return Ok(());
    }
    let sql = r"/* findings::statistics_are_stale, postgres */
        SELECT reltuples < $1
          FROM pg_class
         WHERE oid = CAST('findings' AS regclass)";
    let stale: bool = tx.query(sql).bind(opened).scalar().await?;
    if stale {
        let sql = "/* findings::analyze_open, postgres */ ANALYZE (SKIP_LOCKED) findings";
        tx.query(sql).execute().await?;
    }
    Ok(())
}

/// Opens the rest of a flood and returns the number opened. The merge is already committed, so
/// after a failure the next evaluation opens them.
async fn open_remaining(mut tx: Tx, params: &MergeParams, open_context: &OpenContext) -> i64 {
    let opened = match try_open_remaining(&mut tx, params, open_context).await {
        Ok(opened) => opened,
        Err(error) => {
            tracing::warn!(
                error = with_causes(&error),
                "opened only the most urgent findings; the next evaluation will open the rest"
            );
            return 0;
        }
    };
    if let Err(error) = clean_up(tx, opened).await {
        tracing::warn!(
            error = with_causes(&error),
            "failed to analyze findings after a bulk insert"
        );
    }
    opened
}

/// Updates the statistics, drops the temporary table and commits.
async fn clean_up(mut tx: Tx, opened: i64) -> Result<()> {
    analyze_if_stale(&mut tx, opened).await?;
    incoming::discard(&mut tx).await?;
    tx.commit().await
}

async fn try_open_remaining(
    tx: &mut Tx,
    params: &MergeParams,
    open_context: &OpenContext,
) -> Result<i64> {
    incoming::configure_planner(tx).await?;
    let goal = goals::lock(tx, &params.goal, &params.digest).await?;
    // If a later evaluation was merged between the two transactions, its rows take precedence.
    let remaining = if goal.finished_count == open_context.sequence {
        params.max_findings - count_open(tx, params).await?
    } else {
        0
    };
    let opened = insert(tx, params, open_context, INSERT_ANY, remaining).await?;
    add_opened(tx, open_context.evaluation, opened).await?;
    tx.commit_and_chain().await?;
    Ok(opened)
}

async fn add_opened(tx: &mut Tx, evaluation: EvaluationId, opened: i64) -> Result<()> {
    tx.query(
        r"/* findings::add_opened */
          UPDATE evaluations
             SET opened = opened + $2
           WHERE id = $1",
    )
    .bind(evaluation)
    .bind(opened)
    .execute()
    .await?;
    Ok(())
}

async fn count_open(tx: &mut Tx, params: &MergeParams) -> Result<i64> {
    tx.query(
        r"/* findings::count_open */
          SELECT count(*)
            FROM findings
           WHERE goal = $1",
    )
    .bind(&params.goal)
    .scalar()
    .await
}

/// Opens findings for new subjects in no particular order.
const INSERT_ANY: &str = r"/* findings::open */
    INSERT INTO findings
           (goal, subject, repository_id, fileserver_id, repair, priority_class, priority,
            reason, hints, evidence, opened_at, opened_evaluation, state, held_by, deferral,
            next_at)
    SELECT $1, i.subject, i.repository_id, i.fileserver_id,
           CAST($2 AS TEXT),
           i.priority_class, i.priority, i.reason, i.hints, i.evidence, $3, $4, $5,
           CAST($6 AS TEXT),
           $7,
           $3
      FROM incoming i
     WHERE NOT EXISTS (SELECT 1
                         FROM findings f
                        WHERE f.goal = $1 AND f.subject = i.subject)
     LIMIT $8";

/// Opens findings for the new subjects with the highest priority.
const INSERT_MOST_URGENT: &str = r"/* findings::open_urgent */
    INSERT INTO findings
           (goal, subject, repository_id, fileserver_id, repair, priority_class, priority,
            reason, hints, evidence, opened_at, opened_evaluation, state, held_by, deferral,
            next_at)
    SELECT $1, i.subject, i.repository_id, i.fileserver_id,
           CAST($2 AS TEXT),
           i.priority_class, i.priority, i.reason, i.hints, i.evidence, $3, $4, $5,
           CAST($6 AS TEXT),
           $7,
           $3
      FROM (SELECT *
              FROM incoming n
             WHERE NOT EXISTS (SELECT 1
                                 FROM findings f
                                WHERE f.goal = $1 AND f.subject = n.subject)
             ORDER BY n.priority DESC
             LIMIT $8) AS i";

async fn insert(
    tx: &mut Tx,
    params: &MergeParams,
    open_context: &OpenContext,
    sql: &'static str,
    limit: i64,
) -> Result<i64> {
    if limit <= 0 {
        return Ok(0);
    }
    let state = open_context.initial_state(params);
    let held_by = if state == FindingState::Blocked { open_context.breaker.as_ref() } else { None };
    let opened = tx
        .query(sql)
        .bind(&params.goal)
        .bind(&params.repair)
        .bind(open_context.now)
        .bind(open_context.evaluation)
        .bind(state)
        .bind(held_by)
        .bind(held_by.map(|name| Json(circuit_breakers::deferral_for(name))))
        .bind(limit)
        .uncached()
        .execute()
        .await?;
    Ok(i64::try_from(opened).unwrap_or(i64::MAX))
}
