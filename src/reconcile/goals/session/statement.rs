//! Builds the statements that wrap a goal's query, and the interface through which multi-statement
//! evaluations run them on either engine.

use std::future::Future;

use serde_json::Value as Json;
use trued_model::Timestamp;
use trued_model::id::FileserverId;

use super::{
    GoalError, bindings, dummy_subject, numbered_placeholder, recheck_statement, recheck_values,
};
use crate::contract::Cells;
use crate::file::{Batch, SortKey};
use crate::value::ParamValue;
use crate::{Goal, SqlEngine};

/// Limit for queries that return one row per fileserver or live attempt.
pub const MAX_FLEET_ROWS: usize = 100_000;

/// Number of fileservers assumed when planning one share of a shared batch.
const REPRESENTATIVE_SHARES: u32 = 100;

/// SQL with the values of its placeholders.
#[derive(Debug, Clone)]
pub struct Statement {
    pub text: String,
    pub values: Vec<ParamValue>,
    /// Length of the text before the goal's query, or `None` if the query is not part of it.
    pub prefix_len: Option<usize>,
}

impl Statement {
    /// Creates a statement that is not derived from a goal's query.
    pub fn internal(text: impl Into<String>, values: Vec<ParamValue>) -> Self {
        Self { text: text.into(), values, prefix_len: None }
    }

    /// Returns the goal's query as written.
    pub fn written(goal: &Goal, now: Timestamp) -> Result<Self, GoalError> {
        let values = bindings(goal, now)?;
        Ok(Self { text: goal.query.text.clone(), values, prefix_len: Some(0) })
    }

    /// Returns the statement that evaluates the goal. A shared batch takes several statements; for
    /// such a goal, this is a representative one whose plan can be inspected.
    pub fn evaluation(goal: &Goal, now: Timestamp, engine: SqlEngine) -> Result<Self, GoalError> {
        let statement = Self::written(goal, now)?;
        Ok(match &goal.batch {
            None => statement,
            Some(batch) if batch.shared => {
                let page = Page { offset: 0, limit: batch.size.div_ceil(REPRESENTATIVE_SHARES) };
                let shares = statement.shares(batch, &[FileserverId(0)], page, engine);
                shares.into_iter().next().unwrap_or(statement)
            }
            Some(batch) => {
                statement.wrap("SELECT * FROM", &format!("{} LIMIT {}", order(batch), batch.size))
            }
        })
    }

    /// Makes the statement read `definition` wherever it names `view`.
    pub fn replace_view(&self, view: &str, definition: &str) -> Self {
        self.wrap(&format!("WITH {view} AS NOT MATERIALIZED ({definition}) SELECT * FROM"), "")
    }

    /// Uses the statement as the subquery `g`, between two fragments.
    pub fn wrap(&self, before: &str, after: &str) -> Self {
        Self {
            // The newline ends a trailing comment.
            text: format!("{before} ({}\n) AS g {after}", self.text),
            values: self.values.clone(),
            prefix_len: self.prefix_len.map(|len| len + before.len() + " (".len()),
        }
    }

    /// Returns the statements that read one page of each fileserver's rows. PostgreSQL needs only
    /// one statement; SQLite has no `LATERAL`, but also no network round trips.
    pub fn shares(
        &self,
        batch: &Batch,
        fileservers: &[FileserverId],
        page: Page,
        engine: SqlEngine,
    ) -> Vec<Self> {
        let order = order(batch);
        let Page { offset, limit } = page;
        let share = |id: &str| {
            let clauses =
                format!("WHERE g.fileserver_id = {id} {order} LIMIT {limit} OFFSET {offset}");
            self.wrap("SELECT * FROM", &clauses)
        };
        match engine {
            SqlEngine::Sqlite => fileservers.iter().map(|id| share(&id.to_string())).collect(),
            SqlEngine::Postgres => {
                let ids = id_list(fileservers.iter().map(|id| id.0));
                let before = format!(
                    r"SELECT g.*
                        FROM unnest(CAST(ARRAY[{ids}] AS BIGINT[])) AS trued_share (trued_id)
                       CROSS JOIN LATERAL"
                );
                vec![share("trued_share.trued_id").wrap(&before, "")]
            }
        }
    }
}

/// Returns the recheck statement as a worker would run it, or `None` if the goal has no
/// repair.
pub fn recheck_query(goal: &Goal) -> Result<Option<Statement>, GoalError> {
    if goal.repair.is_none() || !goal.has_recheck() {
        return Ok(None);
    }
    let query = recheck_statement(goal, numbered_placeholder);
    let values = recheck_values(goal, &dummy_subject(goal), Timestamp::EPOCH)?;
    Ok(Some(Statement { text: query.text, values, prefix_len: Some(query.prefix_len) }))
}

/// A range of each fileserver's rows.
#[derive(Debug, Clone, Copy)]
pub struct Page {
    pub offset: u32,
    pub limit: u32,
}

/// Formats the batch's `ORDER BY` clause. Its column names were validated when they were parsed.
fn order(batch: &Batch) -> String {
    let term = |SortKey { column, descending }: &SortKey| {
        format!("g.\"{column}\"{}", if *descending { " DESC" } else { "" })
    };
    format!("ORDER BY {}", batch.order.iter().map(term).collect::<Vec<_>>().join(", "))
}

/// Formats IDs as a comma-separated list.
pub fn id_list(ids: impl Iterator<Item = i64>) -> String {
    ids.map(|id| id.to_string()).collect::<Vec<_>>().join(", ")
}

/// Parses the result of `string_agg` over fileserver IDs.
pub fn parse_id_list(value: &Json) -> impl Iterator<Item = FileserverId> {
    let ids = value.as_str().unwrap_or_default().split(',');
    ids.filter_map(|id| id.parse().ok()).map(FileserverId)
}

/// A query result in memory.
#[derive(Debug, Default)]
pub struct Table {
    columns: Vec<String>,
    rows: Vec<Vec<Json>>,
}

impl Table {
    /// Appends a row. All rows must have the same columns.
    pub fn push(&mut self, cells: Cells<'_>) {
        if self.rows.is_empty() {
            self.columns = cells.iter().map(|(name, _)| (*name).to_owned()).collect();
        }
        self.rows.push(cells.into_iter().map(|(_, value)| value).collect());
    }

    pub fn len(&self) -> usize {
        self.rows.len()
    }

    pub fn rows(&self) -> impl Iterator<Item = Row<'_>> {
        self.rows.iter().map(|values| Row { columns: &self.columns, values })
    }
}

/// A row of a [`Table`].
#[derive(Debug, Clone, Copy)]
pub struct Row<'a> {
    columns: &'a [String],
    values: &'a [Json],
}

impl<'a> Row<'a> {
    /// Returns a column's value, or NULL if there is no such column.
    pub fn get(self, name: &str) -> &'a Json {
        let index = self.columns.iter().position(|column| column == name);
        index.and_then(|index| self.values.get(index)).unwrap_or(&Json::Null)
    }

    pub fn integer(self, name: &str) -> Option<i64> {
        self.get(name).as_i64()
    }

    /// Whether a column is true. SQLite returns booleans as integers.
    pub fn is_true(self, name: &str) -> bool {
        self.get(name)
            .as_bool()
            .unwrap_or_else(|| self.integer(name).is_some_and(|number| number != 0))
    }

    pub fn cells(self) -> Cells<'a> {
        self.columns.iter().map(String::as_str).zip(self.values.iter().cloned()).collect()
    }
}

/// An open read-only transaction.
pub trait Snapshot: Send {
    /// The session's error type.
    type Error: From<GoalError> + Send;

    /// The engine, for statements that differ between the two.
    const ENGINE: SqlEngine;

    /// Runs a statement on behalf of `goal` and returns at most `limit` rows.
    fn read(
        &mut self,
        goal: &Goal,
        statement: &Statement,
        limit: usize,
    ) -> impl Future<Output = Result<Table, Self::Error>> + Send;
}
