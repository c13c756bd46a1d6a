//! How an engine would answer a goal's query: its plan for people, its cost, and the large tables that it would read
//! whole. Nothing is run. A small fleet's planner rightly reads whole tables, so on PostgreSQL a second plan is asked
//! for with that forbidden: what is read whole even then will be read whole when the fleet has grown.

use super::{
    CHECK_TIMEOUT, Place, Problem, Source, plain, postgres, recheck_text, recheck_values, sample, sqlite,
    within,
};
use crate::goal::Goal;
use crate::goal::file::Population;
use crate::goal::sql::Query;
use crate::goal::value::Value;
use serde::{Deserialize, Serialize};

/// Tables that grow with the fleet or with time: reading one whole takes seconds, every two minutes.
pub const LARGE: [&str; 5] = ["repositories", "replicas", "finding_history", "attempt_history", "audit"];

/// Rows from which any table is large.
pub const MANY: i64 = 100_000;

/// A query's plan.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Plan {
    /// In the engine's words, indented by depth.
    pub lines: Vec<String>,
    /// The planner's estimate in its own unit; SQLite gives none.
    pub cost: Option<f64>,
    /// Large tables that would be read whole.
    pub scans: Vec<Scan>,
    /// Those that its population's query would read whole, each time before it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub population_scans: Vec<Scan>,
    /// Those that the question for one subject would read whole, each time before a repair.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recheck_scans: Vec<Scan>,
}

/// A large table that would be read whole.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Scan {
    /// Its name.
    pub table: String,
    /// Its rows now, where they are counted.
    pub rows: Option<i64>,
}

impl Source {
    /// Asks the engine how it would answer; runs nothing.
    ///
    /// # Errors
    /// As the check.
    pub async fn plan(&self, goal: &Goal) -> Result<Plan, Problem> {
        let place = self.place(goal)?;
        let trace = postgres::Trace::default();
        let asking = async {
            match place {
                Place::Sqlite(door) => sqlite::plan::plan(door, goal).await,
                Place::Postgres(door) => postgres::plan::plan(door, goal, &trace).await,
            }
        };
        within(goal, place, CHECK_TIMEOUT, &trace, asking).await
    }
}

/// The query that counts what a goal looks at, where it gives one.
pub(super) const fn population(goal: &Goal) -> Option<&Query> {
    match &goal.population {
        Some(Population::Query(query)) => Some(query),
        _ => None,
    }
}

/// The question for one subject and what it is bound to, as a worker asks it before each repair; none of a goal that
/// has no repair.
pub(super) fn recheck(goal: &Goal) -> Result<Option<(String, Vec<Value>)>, Problem> {
    if goal.repair.is_none() {
        return Ok(None);
    }
    Ok(Some((recheck_text(goal, plain).0, recheck_values(goal, &sample(goal), 0)?)))
}

/// Tables that are read whole, each once, with the rows that the fleet's counters have of them.
pub(super) fn scans(tables: Vec<String>, counters: &[(String, i64)]) -> Vec<Scan> {
    let rows = |table: &str| counters.iter().find(|(name, _)| name == table).map(|(_, rows)| *rows);
    let mut scans: Vec<_> = tables.into_iter().map(|table| Scan { rows: rows(&table), table }).collect();
    scans.sort();
    scans.dedup();
    scans
}
