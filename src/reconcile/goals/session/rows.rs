//! Converts the rows of an evaluation to violations and sends them in batches.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::mpsc;
use trued_model::finding::{Subject, Violation};

use super::GoalError;
use super::describe::RowDescriber;
use crate::Goal;
use crate::contract::{self, Cells};

/// Number of rows per batch.
const BATCH_SIZE: usize = 500;

/// Where an evaluation sends its rows.
pub(super) struct RowSink {
    pub(super) sender: mpsc::Sender<Vec<Violation>>,
    /// Rules that the moves of a balance goal must respect.
    pub(super) placement_rules: Arc<[Arc<Goal>]>,
    /// Deadline until which rows beyond the goal's limit are also sent. If `None`, they are not
    /// sent.
    pub(super) overflow_deadline: Option<Instant>,
}

/// Collects rows into batches and stops at the goal's row limit.
pub(super) struct RowBatcher<'a> {
    pub(super) goal: &'a Goal,
    pub(super) sink: RowSink,
    describer: RowDescriber<'a>,
    batch: Vec<Violation>,
    /// The subjects of a relational rule so far. A self-join returns a replica once per partner.
    seen: BTreeSet<Subject>,
    /// Rows accepted so far, including those in `batch`.
    pub(super) count: u64,
}

impl<'a> RowBatcher<'a> {
    pub(super) fn new(goal: &'a Goal, sink: RowSink) -> Self {
        Self {
            goal,
            sink,
            describer: RowDescriber::new(goal),
            batch: Vec::new(),
            seen: BTreeSet::new(),
            count: 0,
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.count >= self.goal.max_rows
            && self.sink.overflow_deadline.is_none_or(|until| Instant::now() >= until)
    }

    pub(super) async fn push_row(&mut self, cells: Cells<'_>) -> Result<(), GoalError> {
        let violation = self.parse_row(self.count + 1, cells)?;
        let is_stored = self.count < self.goal.max_rows;
        if self.seen.contains(&violation.subject) {
            return Ok(());
        }
        if self.goal.is_relational() && is_stored {
            self.seen.insert(violation.subject.clone());
        }
        self.push_violation(violation).await
    }

    /// Adds a violation: a row of the query, or one that the engine derived.
    pub(super) async fn push_violation(&mut self, violation: Violation) -> Result<(), GoalError> {
        self.count += 1;
        self.batch.push(violation);
        if self.batch.len() >= BATCH_SIZE { self.flush().await } else { Ok(()) }
    }

    pub(super) async fn flush(&mut self) -> Result<(), GoalError> {
        if self.batch.is_empty() {
            return Ok(());
        }
        let batch = std::mem::take(&mut self.batch);
        let sent = self.sink.sender.send(batch).await;
        sent.map_err(|_| {
            GoalError::unavailable(format!(
                "{}: the receiver of the rows was closed",
                self.goal.path.display()
            ))
        })
    }

    fn parse_row(&mut self, row: u64, mut cells: Cells<'_>) -> Result<Violation, GoalError> {
        self.describer.complete(row, &mut cells);
        let parsed = contract::parse_row(self.goal.subject, row, cells);
        parsed.map_err(|error| GoalError::contract(self.goal, error))
    }
}
