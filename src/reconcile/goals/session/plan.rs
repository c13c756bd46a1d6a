//! Query plans for goals: the readable plan, its cost and the large tables that it would scan.
//! Nothing is executed.
//!
//! On a small fleet the query planner prefers sequential scans. On PostgreSQL a second plan is
//! therefore requested with them disabled, which shows the scans that will remain when the fleet
//! grows.

use trued_model::Timestamp;
use trued_model::goal_check::{QueryPlan, TableScan};

use super::statement::Statement;
use super::{
    CHECK_TIMEOUT, GoalDatabase, GoalError, GoalEvaluator, dummy_subject, numbered_placeholder,
    postgres, recheck_statement, recheck_values, sqlite, with_timeout,
};
use crate::Goal;

/// Tables that grow with the fleet or over time. Scanning one takes seconds, on every evaluation.
pub const LARGE_TABLES: [&str; 5] =
    ["repositories", "replicas", "finding_history", "attempt_history", "audit_log"];

/// Row count from which any table is considered large.
pub const LARGE_ROW_COUNT: i64 = 100_000;

impl GoalEvaluator {
    /// Fetches a goal's query plan without executing the query.
    pub async fn plan(&self, goal: &Goal) -> Result<QueryPlan, GoalError> {
        let database = &self.database;
        let backend = postgres::BackendHandle::default();
        let query = async {
            match database {
                GoalDatabase::Sqlite(connector) => sqlite::plan::plan(connector, goal).await,
                GoalDatabase::Postgres(connector) => {
                    postgres::plan::plan(connector, goal, &backend).await
                }
            }
        };
        with_timeout(goal, database, CHECK_TIMEOUT, &backend, query).await
    }
}

/// Returns the recheck statement as a worker would run it, or `None` if the goal has no
/// repair.
pub(super) fn recheck_query(goal: &Goal) -> Result<Option<Statement>, GoalError> {
    if goal.repair.is_none() || !goal.has_recheck() {
        return Ok(None);
    }
    let query = recheck_statement(goal, numbered_placeholder);
    let values = recheck_values(goal, &dummy_subject(goal), Timestamp::EPOCH)?;
    Ok(Some(Statement { text: query.text, values, prefix_len: Some(query.prefix_len) }))
}

/// Deduplicates scanned tables and adds their row counts from the fleet's counters.
pub(super) fn table_scans(tables: Vec<String>, counters: &[(String, i64)]) -> Vec<TableScan> {
    let rows = |table: &str| counters.iter().find(|(name, _)| name == table).map(|(_, rows)| *rows);
    let mut scans: Vec<_> =
        tables.into_iter().map(|table| TableScan { rows: rows(&table), table }).collect();
    scans.sort();
    scans.dedup();
    scans
}
