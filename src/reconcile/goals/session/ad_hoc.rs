//! Runs an operator's own query in a goal session, and lists the views that it may read.

use std::path::Path;
use std::time::Duration;

use serde_json::Value as Json;
use trued_model::published::PUBLISHED;
use trued_model::query::{PublishedView, QueryResult};

use super::evaluator::GoalDatabase;
use super::{GoalError, GoalEvaluator, format_timeout, postgres, sqlite, with_timeout};
use crate::Goal;
use crate::contract::Cells;
use crate::sqlstate::{self, CANCELLED, LIMIT};

const MAX_ROWS: usize = 10_000;
/// Maximum size of a result's values. Further rows are left out.
const MAX_RESULT_BYTES: usize = 16 * 1024 * 1024;

impl GoalEvaluator {
    /// Returns at most `limit` rows of the query in `text`, which may be a goal file. `path`
    /// appears in errors. Dropping the future cancels the query.
    pub async fn query(
        &self,
        path: &Path,
        text: &str,
        limit: usize,
        timeout: Duration,
    ) -> Result<QueryResult, GoalError> {
        let goal = Goal { timeout, ..Goal::ad_hoc(path, text, self.engine())? };
        let limit = limit.min(MAX_ROWS);
        let backend = postgres::BackendHandle::default();
        let query = async {
            match &self.database {
                GoalDatabase::Sqlite(connector) => {
                    sqlite::ad_hoc::query(connector, &goal, limit).await
                }
                GoalDatabase::Postgres(connector) => {
                    postgres::ad_hoc::query(connector, &goal, limit, &backend).await
                }
            }
        };
        match with_timeout(&goal, &self.database, timeout, &backend, query).await {
            // No header raises this timeout, so only another query helps.
            Err(error) if error.timed_out => {
                let problem = format!("timed out after {}", format_timeout(timeout));
                Err(query_error(&goal, &problem, CANCELLED, "narrow the WHERE clause"))
            }
            result => result,
        }
    }

    /// Lists the views and tables that queries may read, the stable ones first.
    pub async fn views(&self) -> Result<Vec<PublishedView>, GoalError> {
        let catalog = match &self.database {
            GoalDatabase::Sqlite(connector) => sqlite::ad_hoc::catalog(connector).await?,
            GoalDatabase::Postgres(connector) => postgres::ad_hoc::catalog(connector).await?,
        };
        if catalog.is_empty() {
            let message = "cannot read the columns of the views from the database; try again";
            return Err(GoalError::unavailable(message.to_owned()));
        }
        let mut views = Vec::new();
        for relation in PUBLISHED {
            let columns = catalog.iter().filter(|column| column.table_name == relation.name);
            views.push(PublishedView {
                name: relation.name.to_owned(),
                description: relation.description.to_owned(),
                stable: relation.stable,
                columns: columns.map(|column| column.column_name.clone()).collect(),
            });
        }
        views.sort_by(|a, b| b.stable.cmp(&a.stable).then_with(|| a.name.cmp(&b.name)));
        Ok(views)
    }
}

fn query_error(goal: &Goal, problem: &str, code: &str, hint: &str) -> GoalError {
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
            if value.as_str().is_some_and(|text| text.len() >= sqlite::MAX_TEXT_BYTES) {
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
