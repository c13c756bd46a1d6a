//! Runs an operator's own query in a goal session, and lists the views that it may read.

use std::path::Path;
use std::time::Duration;

use trued_model::published::PUBLISHED;
use trued_model::query::{PublishedView, QueryResult};

use super::evaluator::GoalDatabase;
use super::query_result::query_error;
use super::{GoalError, GoalEvaluator, format_timeout, postgres, sqlite, with_timeout};
use crate::Goal;
use crate::sqlstate::CANCELLED;

const MAX_ROWS: usize = 10_000;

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
        let goal = goal.with_checked_data(&self.data, self.engine())?;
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
        views.extend(self.data.values().map(|table| PublishedView {
            name: table.name.clone(),
            description: "A data file of your policy".to_owned(),
            stable: true,
            columns: table.column_names(),
        }));
        views.sort_by(|a, b| b.stable.cmp(&a.stable).then_with(|| a.name.cmp(&b.name)));
        Ok(views)
    }
}
