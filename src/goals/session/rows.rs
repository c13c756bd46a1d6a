//! Sends result rows to the receiver in batches, up to the goal's row limit, and resolves
//! repository names to IDs.

use super::{RepositoryResolver, GoalError, explain};
use crate::Goal;
use crate::contract::{self, Cells};
use crate::sqlstate::{self, DATATYPE, REFERENCE};
use trued_model::finding::Violation;
use serde_json::{Map, Value as Json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::mpsc;

/// Number of rows per batch.
const BATCH_SIZE: usize = 500;

/// The receiver of rows, and the resolver for repository names.
pub struct RowSink {
    pub sender: mpsc::Sender<Vec<Violation>>,
    pub names: Option<Arc<dyn RepositoryResolver>>,
    /// Deadline until which rows beyond the goal's limit are also sent. If `None`, they are not
    /// sent.
    pub overflow_deadline: Option<Instant>,
}

/// Collects rows into batches and stops at the goal's row limit.
pub struct RowBatcher<'a> {
    goal: &'a Goal,
    sink: RowSink,
    by_name: bool,
    batch: Vec<Violation>,
    unresolved: Vec<Map<String, Json>>,
    pub rows: u64,
}

impl<'a> RowBatcher<'a> {
    pub fn new(goal: &'a Goal, sink: RowSink) -> Self {
        Self { goal, sink, by_name: goal.is_by_name(), batch: Vec::new(), unresolved: Vec::new(), rows: 0 }
    }

    pub fn is_full(&self) -> bool {
        self.rows >= self.goal.max_rows && self.sink.overflow_deadline.is_none_or(|until| Instant::now() >= until)
    }

    pub async fn row(&mut self, cells: Cells<'_>) -> Result<(), GoalError> {
        self.rows += 1;
        if self.by_name {
            self.unresolved.push(cells.into_iter().map(|(name, value)| (name.to_owned(), value)).collect());
        } else {
            let row = self.to_violation(self.rows, cells)?;
            self.batch.push(row);
        }
        if self.batch.len() + self.unresolved.len() >= BATCH_SIZE { self.flush().await } else { Ok(()) }
    }

    pub async fn flush(&mut self) -> Result<(), GoalError> {
        self.resolve_names().await?;
        if self.batch.is_empty() {
            return Ok(());
        }
        let batch = std::mem::take(&mut self.batch);
        let sent = self.sink.sender.send(batch).await;
        sent.map_err(|_| {
            GoalError::unavailable(format!("{}: the receiver of the rows was closed", self.goal.path.display()))
        })
    }

    fn to_violation(&self, row: u64, cells: Cells<'_>) -> Result<Violation, GoalError> {
        let to_violation = contract::parse_row(self.goal.subject, row, cells);
        to_violation.map_err(|(message, column)| self.row_error(message, &column))
    }

    /// Builds a row error, positioned at the column or else at the start of the query.
    fn row_error(&self, message: String, column: &str) -> GoalError {
        let offset = explain::find_word(&self.goal.query.text, column).unwrap_or(0);
        GoalError::definition(self.goal.format_error(self.goal.query.file_offset(offset), message))
    }

    /// Resolves the repository names of pending rows. An unknown name is an error, because skipping
    /// the row would hide a violation.
    async fn resolve_names(&mut self) -> Result<(), GoalError> {
        let pending = std::mem::take(&mut self.unresolved);
        let first = self.rows - pending.len() as u64 + 1;
        let names: Vec<String> = pending.iter().filter_map(name_of).map(str::to_owned).collect();
        let ids = if names.is_empty() { BTreeMap::new() } else { self.ids(&names).await? };
        for (row, mut values) in (first..).zip(pending) {
            let row_error = |message: &str, code: &str, hint: &str| {
                self.row_error(sqlstate::said(message, code, hint), "repository_name")
            };
            let id = match name_of(&values) {
                None => {
                    let message = format!("row {row}: column \"repository_name\" is not a name");
                    return Err(row_error(&message, DATATYPE, "exclude rows without a name"));
                }
                Some(name) => ids.get(name).copied().ok_or_else(|| {
                    let message = format!("row {row}: the fleet has no repository \"{name}\"");
                    let hint = "exclude it, or use `-- subject: key` for names that may not exist";
                    row_error(&message, REFERENCE, hint)
                })?,
            };
            values.insert("repository_id".to_owned(), Json::from(id.0));
            let cells = values.iter_mut().map(|(name, value)| (name.as_str(), value.take()));
            let row = self.to_violation(row, cells.collect())?;
            self.batch.push(row);
        }
        Ok(())
    }

    async fn ids(
        &self,
        names: &[String],
    ) -> Result<BTreeMap<String, trued_model::id::RepositoryId>, GoalError> {
        let Some(resolver) = &self.sink.names else {
            return Err(GoalError::unavailable(format!(
                "{}: repository names cannot be resolved in this process",
                self.goal.path.display()
            )));
        };
        let ids = resolver.ids(names).await;
        ids.map_err(|reason| GoalError::unavailable(format!("{}: {reason}", self.goal.path.display())))
    }
}

fn name_of(values: &Map<String, Json>) -> Option<&str> {
    values.get("repository_name").and_then(Json::as_str)
}
