//! Converts the rows of an evaluation to violations and sends them in batches.

use std::sync::Arc;
use std::time::Instant;

use serde_json::Value as Json;
use tokio::sync::mpsc;
use trued_model::finding::Violation;

use super::GoalError;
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
    batch: Vec<Violation>,
    /// Rows accepted so far, including those in `batch`.
    pub(super) count: u64,
}

impl<'a> RowBatcher<'a> {
    pub(super) fn new(goal: &'a Goal, sink: RowSink) -> Self {
        Self { goal, sink, batch: Vec::new(), count: 0 }
    }

    pub(super) fn is_full(&self) -> bool {
        self.count >= self.goal.max_rows
            && self.sink.overflow_deadline.is_none_or(|until| Instant::now() >= until)
    }

    pub(super) async fn push_row(&mut self, cells: Cells<'_>) -> Result<(), GoalError> {
        let violation = self.to_violation(self.count + 1, cells)?;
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

    fn to_violation(&self, row: u64, mut cells: Cells<'_>) -> Result<Violation, GoalError> {
        if let Some(template) = &self.goal.reason
            && cells.iter().all(|(name, value)| *name != "reason" || value.is_null())
        {
            let reason = template.render(&cells);
            cells.retain(|(name, _)| *name != "reason");
            cells.push(("reason", Json::String(reason)));
        }
        let parsed = contract::parse_row(self.goal.subject, row, cells);
        parsed.map_err(|error| GoalError::contract(self.goal, error))
    }
}
