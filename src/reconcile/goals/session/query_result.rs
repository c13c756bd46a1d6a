//! Builds the result of an operator's own query on either engine: its rows, or an error.

use serde_json::Value as Json;
use trued_model::query::QueryResult;

use super::{GoalError, MAX_TEXT_BYTES};
use crate::Goal;
use crate::contract::Cells;
use crate::sqlstate::{self, LIMIT};

/// Maximum size of a result's values. Further rows are left out.
const MAX_RESULT_BYTES: usize = 16 * 1024 * 1024;

pub(super) fn query_error(goal: &Goal, problem: &str, code: &str, hint: &str) -> GoalError {
    let message = sqlstate::message(problem, code, hint);
    GoalError::definition(goal.format_error(goal.query.file_offset(0), message))
}

/// Keeps the rows of a result until their number or size reaches its limit.
pub(super) struct RowCollector {
    pub(super) result: QueryResult,
    limit: usize,
    bytes: usize,
}

impl RowCollector {
    pub(super) const fn new(columns: Vec<String>, limit: usize) -> Self {
        let result = QueryResult { columns, rows: Vec::new(), truncated: false };
        Self { result, limit, bytes: 0 }
    }

    /// Adds a row, or marks the result as truncated.
    pub(super) fn push(&mut self, goal: &Goal, cells: Cells<'_>) -> Result<(), GoalError> {
        self.bytes += cells.iter().map(|(_, value)| size_in_memory(value)).sum::<usize>();
        if self.result.rows.len() == self.limit || self.bytes > MAX_RESULT_BYTES {
            self.result.truncated = true;
            return Ok(());
        }
        // The session may have shortened such a value, which must not pass for the whole one.
        for (name, value) in &cells {
            if value.as_str().is_some_and(|text| text.len() >= MAX_TEXT_BYTES) {
                let problem = format!("a value of column \"{name}\" is too long");
                return Err(query_error(goal, &problem, LIMIT, "shorten it with substr()"));
            }
        }
        self.result.rows.push(cells.into_iter().map(|(_, value)| value).collect());
        Ok(())
    }
}

fn size_in_memory(value: &Json) -> usize {
    let contents = match value {
        Json::Null | Json::Bool(_) | Json::Number(_) => 0,
        Json::String(text) => text.len(),
        Json::Array(items) => items.iter().map(size_in_memory).sum(),
        Json::Object(fields) => {
            fields.iter().map(|(key, value)| key.len() + size_in_memory(value)).sum()
        }
    };
    size_of::<Json>() + contents
}
