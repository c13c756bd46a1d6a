//! Query plans for goals: the readable plan, its cost and the large tables that it would scan.
//! Nothing is executed.
//!
//! On a small fleet the planner rightly prefers sequential scans. On PostgreSQL a second plan is
//! therefore requested with them disabled, which shows the scans that will remain when the fleet
//! grows.

use super::{
    CHECK_TIMEOUT, GoalDatabase, GoalError, GoalEvaluator, numbered_placeholder, postgres, recheck_text, recheck_values, dummy_subject, sqlite,
    with_timeout,
};
use crate::Goal;
use crate::file::Population;
use crate::sql::GoalQuery;
use crate::value::ParamValue;
use serde::{Deserialize, Serialize};

/// Tables that grow with the fleet or over time. Scanning one takes seconds, on every evaluation.
pub const LARGE_TABLES: [&str; 5] = ["repositories", "replicas", "finding_history", "attempt_history", "audit"];

/// Row count from which any table is considered large.
pub const LARGE_ROW_COUNT: i64 = 100_000;

/// The query plan of a goal.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct QueryPlan {
    /// The engine's plan output, indented by depth.
    pub lines: Vec<String>,
    /// The planner's cost estimate in its own unit. Absent on SQLite.
    pub cost: Option<f64>,
    /// Large tables that the query would scan in full.
    pub scans: Vec<TableScan>,
    /// Large tables that the population query would scan before each evaluation.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub population_scans: Vec<TableScan>,
    /// Large tables that the recheck would scan before each repair.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recheck_scans: Vec<TableScan>,
}

/// A full scan of a large table.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TableScan {
    /// Table name.
    pub table: String,
    /// Current row count, if a counter exists.
    pub rows: Option<i64>,
}

impl GoalEvaluator {
    /// Fetches a goal's query plan without executing the query.
    ///
    /// # Errors
    /// Fails if the query cannot be prepared.
    pub async fn plan(&self, goal: &Goal) -> Result<QueryPlan, GoalError> {
        let database = self.database(goal)?;
        let backend = postgres::BackendHandle::default();
        let query = async {
            match database {
                GoalDatabase::Sqlite(connector) => sqlite::plan::plan(connector, goal).await,
                GoalDatabase::Postgres(connector) => postgres::plan::plan(connector, goal, &backend).await,
            }
        };
        with_timeout(goal, database, CHECK_TIMEOUT, &backend, query).await
    }
}

/// Returns the goal's population query, if it has one.
pub(super) const fn population(goal: &Goal) -> Option<&GoalQuery> {
    match &goal.population {
        Some(Population::Query(query)) => Some(query),
        _ => None,
    }
}

/// Returns the recheck query and its values as a worker would run it, or `None` if the goal has no
/// repair.
pub(super) fn recheck(goal: &Goal) -> Result<Option<(String, Vec<ParamValue>)>, GoalError> {
    if goal.repair.is_none() {
        return Ok(None);
    }
    Ok(Some((recheck_text(goal, numbered_placeholder).0, recheck_values(goal, &dummy_subject(goal), 0)?)))
}

/// Deduplicates scanned tables and adds their row counts from the fleet's counters.
pub(super) fn scans(tables: Vec<String>, counters: &[(String, i64)]) -> Vec<TableScan> {
    let rows = |table: &str| counters.iter().find(|(name, _)| name == table).map(|(_, rows)| *rows);
    let mut scans: Vec<_> = tables.into_iter().map(|table| TableScan { rows: rows(&table), table }).collect();
    scans.sort();
    scans.dedup();
    scans
}
