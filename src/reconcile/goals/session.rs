//! Evaluates goals in read-only sessions on either engine, with time and row limits.
//!
//! Sessions share no connection with the rest of the process. A session normally serves one query,
//! although [`RecheckBatcher`] runs several for the same goal. A session changes nothing, ends soon
//! after the goal's timeout and keeps at most `max_rows` rows. This is the only module that sends
//! SQL loaded at run time to a database.

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use trued_model::Timestamp;
use trued_model::finding::{Subject, Violation};
use trued_model::goal::SubjectKind;

use super::Goal;
use super::contract::{self, Column, ContractError};
use super::diagnostic::GoalFileError;
use super::file::GoalKind;
use super::sqlstate::{self, CANCELLED};

use bindings::{bindings, dummy_subject, numbered_placeholder, recheck_statement, recheck_values};
use evaluator::GoalDatabase;
use rows::{RowBatcher, RowSink};

pub use evaluator::GoalEvaluator;
pub use placement::{Assumption, ForbiddenPlacements, Misplaced, Trial};
pub use rechecks::RecheckBatcher;
use statement::Snapshot;

mod ad_hoc;
mod balance;
mod bindings;
mod describe;
mod evaluator;
mod explain;
mod placement;
mod plan;
mod postgres;
mod query_result;
mod rechecks;
mod rows;
mod rules;
mod scans;
mod shared_batch;
mod sqlite;
mod statement;

/// Percentage of a goal's timeout during which rows beyond `max_rows` are still read. The remainder
/// is reserved for merging.
const COUNTING_TIME_PERCENT: u32 = 75;
/// Extra time after a goal's timeout for the engine to cancel the query itself.
const TIMEOUT_GRACE: Duration = Duration::from_secs(2);
/// Timeout for opening a session, so that an unresponsive database does not block other work.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for preparing a query, which reads no rows.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for rechecking one subject.
const RECHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// SQLite sessions truncate longer text, because copies of rows are outside SQLite's memory limit.
const MAX_TEXT_BYTES: usize = 64 * 1024;

const POPULATION_QUERY: &str = r"/* goal.population */
    SELECT CAST(sum(value) AS BIGINT)
      FROM counters
     WHERE name = $1
     GROUP BY name";

const FEATURE_QUERY: &str = r"/* goal.feature */
    SELECT name
      FROM features
     WHERE name = $1";

/// The reason an evaluation failed or a goal cannot run.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct GoalError {
    /// User-facing message, such as `goals/x.sql:7:12: column "rack" does not exist (42703); did
    /// you mean "rack_id"?`.
    pub message: String,
    /// Whether the goal's definition is at fault, as opposed to a timeout or an unavailable
    /// database.
    pub is_definition_error: bool,
    pub timed_out: bool,
}

/// Summary of a completed evaluation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EvaluationSummary {
    /// The database timestamp that `:now` was bound to.
    pub now: Timestamp,
    /// Number of rows sent.
    pub rows: u64,
    /// Whether the result had more rows than were sent.
    pub truncated: bool,
    /// Number of subjects of the goal's kind, if a counter tracks them.
    pub population: Option<i64>,
    /// Whether the query was not run, because the feature that the goal requires is not in use.
    pub is_off: bool,
}

impl EvaluationSummary {
    const fn off(now: Timestamp) -> Self {
        Self { now, rows: 0, truncated: false, population: None, is_off: true }
    }
}

impl GoalError {
    pub(crate) fn definition(message: String) -> Self {
        Self { message, is_definition_error: true, timed_out: false }
    }

    pub(crate) fn unavailable(message: String) -> Self {
        Self { message, is_definition_error: false, timed_out: false }
    }

    /// Positions the error at its column, or else at the start of the query.
    fn contract(goal: &Goal, error: ContractError) -> Self {
        let offset = error.column.and_then(|column| explain::find_word(&goal.query.text, &column));
        let offset = goal.query.file_offset(offset.unwrap_or(0));
        Self::definition(goal.format_error(offset, error.message))
    }

    /// Builds a timeout error, positioned at the start of the query.
    fn timeout(goal: &Goal, limit: Duration) -> Self {
        // Rechecks and checks have fixed limits, which the goal's timeout does not raise.
        let hint = if limit == goal.timeout {
            "narrow the WHERE clause, or raise `-- timeout:`"
        } else if limit == RECHECK_TIMEOUT {
            "return the subject's columns unchanged, so that an index finds it"
        } else {
            "the query did not start: the database is slow or a table is locked"
        };
        let problem = format!("timed out after {}", format_timeout(limit));
        let message = sqlstate::message(&problem, CANCELLED, hint);
        Self {
            timed_out: true,
            ..Self::unavailable(goal.format_error(goal.query.file_offset(0), message))
        }
    }
}

impl From<GoalFileError> for GoalError {
    fn from(error: GoalFileError) -> Self {
        Self::definition(error.to_string())
    }
}

impl GoalEvaluator {
    /// Prepares the query on the database and checks its columns, without executing it.
    pub async fn check(&self, goal: &Goal) -> Result<(), GoalError> {
        self.checked_columns(goal).await.map(drop)
    }

    /// Like [`Self::check`], but returns the query's columns.
    pub(crate) async fn checked_columns(&self, goal: &Goal) -> Result<Vec<Column>, GoalError> {
        let database = &self.database;
        let backend = postgres::BackendHandle::default();
        let query = async {
            match database {
                GoalDatabase::Sqlite(connector) => sqlite::check(connector, goal).await,
                GoalDatabase::Postgres(connector) => {
                    postgres::check(connector, goal, &backend).await
                }
            }
        };
        let columns = with_timeout(goal, database, CHECK_TIMEOUT, &backend, query).await?;
        check_columns(goal, &columns)?;
        Ok(columns)
    }

    /// Evaluates a goal and sends its rows in batches. The channel's capacity limits memory use.
    /// After an error, the rows already sent are an incomplete result. Duplicate subjects are left
    /// for the merge to reject.
    pub async fn evaluate(
        &self,
        goal: &Goal,
        rows: mpsc::Sender<Vec<Violation>>,
    ) -> Result<EvaluationSummary, GoalError> {
        self.evaluate_at(goal, None, rows).await
    }

    /// Evaluates a goal and also sends rows beyond `max_rows`, so that the receiver can count them
    /// and match known findings. The result is truncated if they cannot be read within three
    /// quarters of the goal's timeout.
    pub async fn evaluate_all(
        &self,
        goal: &Goal,
        rows: mpsc::Sender<Vec<Violation>>,
    ) -> Result<EvaluationSummary, GoalError> {
        let counting = goal.timeout.saturating_mul(COUNTING_TIME_PERCENT) / 100;
        self.stream_rows(goal, None, rows, Instant::now().checked_add(counting)).await
    }

    /// Evaluates a goal with a given `:now`, as fixtures need. `None` uses the database's clock.
    pub async fn evaluate_at(
        &self,
        goal: &Goal,
        now: Option<Timestamp>,
        rows: mpsc::Sender<Vec<Violation>>,
    ) -> Result<EvaluationSummary, GoalError> {
        self.stream_rows(goal, now, rows, None).await
    }

    async fn stream_rows(
        &self,
        goal: &Goal,
        now: Option<Timestamp>,
        rows: mpsc::Sender<Vec<Violation>>,
        overflow_deadline: Option<Instant>,
    ) -> Result<EvaluationSummary, GoalError> {
        let database = &self.database;
        let backend = postgres::BackendHandle::default();
        let query = async {
            let sink = RowSink {
                sender: rows,
                placement_rules: Arc::clone(&self.placement_rules),
                overflow_deadline,
            };
            match database {
                GoalDatabase::Sqlite(connector) => {
                    sqlite::evaluate(connector, goal, now, sink).await
                }
                GoalDatabase::Postgres(connector) => {
                    postgres::evaluate(connector, goal, now, sink, &backend).await
                }
            }
        };
        with_timeout(goal, database, goal.timeout, &backend, query).await
    }

    /// Evaluates a goal and returns at most `limit` rows for display.
    pub async fn collect(
        &self,
        goal: &Goal,
        limit: u64,
    ) -> Result<(Vec<Violation>, EvaluationSummary), GoalError> {
        self.collect_at(goal, limit, None).await
    }

    /// Like [`Self::collect`], with a given `:now`. `None` uses the database's clock.
    pub async fn collect_at(
        &self,
        goal: &Goal,
        limit: u64,
        now: Option<Timestamp>,
    ) -> Result<(Vec<Violation>, EvaluationSummary), GoalError> {
        let bounded = Goal { max_rows: goal.max_rows.min(limit), ..goal.clone() };
        let (sender, mut receiver) = mpsc::channel::<Vec<Violation>>(1);
        let keep = async {
            let mut all = Vec::new();
            while let Some(mut batch) = receiver.recv().await {
                all.append(&mut batch);
            }
            all
        };
        let (evaluated, rows) = tokio::join!(self.evaluate_at(&bounded, now, sender), keep);
        Ok((rows, evaluated?))
    }

    /// Returns whether the goal still reports a subject.
    ///
    /// # Errors
    /// Fails if the query fails. The finding is then assumed to still apply.
    pub async fn recheck(&self, goal: &Goal, subject: &Subject) -> Result<bool, GoalError> {
        self.recheck_at(goal, subject, None).await
    }

    /// Rechecks a subject with a given `:now`, as fixtures need. `None` uses the database's clock.
    pub async fn recheck_at(
        &self,
        goal: &Goal,
        subject: &Subject,
        now: Option<Timestamp>,
    ) -> Result<bool, GoalError> {
        if !goal.has_recheck() {
            return Ok(true);
        }
        let timeout = goal.timeout.min(RECHECK_TIMEOUT);
        let database = &self.database;
        let backend = postgres::BackendHandle::default();
        let query = async {
            match database {
                GoalDatabase::Sqlite(connector) => {
                    let subjects = std::slice::from_ref(subject);
                    let found = sqlite::recheck(connector, goal, subjects, now, timeout).await?;
                    Ok(found.contains(&true))
                }
                GoalDatabase::Postgres(connector) => {
                    postgres::recheck(connector, goal, subject, now, timeout, &backend).await
                }
            }
        };
        with_timeout(goal, database, timeout, &backend, query).await
    }
}

/// Applies a client-side timeout, in case the engine does not even report its own.
async fn with_timeout<T>(
    goal: &Goal,
    database: &GoalDatabase,
    timeout: Duration,
    backend: &postgres::BackendHandle,
    query: impl Future<Output = Result<T, GoalError>>,
) -> Result<T, GoalError> {
    let result = tokio::time::timeout(timeout.saturating_add(TIMEOUT_GRACE), query).await;
    if result.is_err()
        && let GoalDatabase::Postgres(connector) = database
    {
        // The goal may have disabled its own limits, so terminate its session from another
        // connection.
        connector.terminate(backend).await;
    }
    result.unwrap_or_else(|_| Err(GoalError::timeout(goal, timeout)))
}

fn format_timeout(timeout: Duration) -> String {
    if timeout.subsec_millis() == 0 {
        format!("{}s", timeout.as_secs())
    } else {
        format!("{}ms", timeout.as_millis())
    }
}

/// Checks columns against the contract and locates any error in the file.
fn check_columns(goal: &Goal, columns: &[Column]) -> Result<(), GoalError> {
    check_named_columns(goal, columns)?;
    let checked = if goal.kind == GoalKind::Balance {
        // The query returns disks, although the findings are about replicas.
        contract::check(SubjectKind::Fileserver, columns)
    } else {
        contract::check_subject(goal.names_subject.then_some(goal.subject), columns).and_then(
            |()| {
                // A repair rechecks its subject, for which a derived key is of no use.
                if goal.names_subject || goal.repair.is_some() {
                    contract::check(goal.subject, columns)
                } else {
                    contract::check_other_columns(columns)
                }
            },
        )
    };
    checked.map_err(|error| GoalError::contract(goal, error))
}

/// Checks that the query returns the columns that the header requires.
fn check_named_columns(goal: &Goal, columns: &[Column]) -> Result<(), GoalError> {
    if let Some(batch) = &goal.batch {
        for sort_key in &batch.order {
            require_column(goal, columns, "batch:", &sort_key.column)?;
        }
    }
    if goal.kind == GoalKind::Balance {
        for name in ["overfull", "tolerance"] {
            require_column(goal, columns, "kind:", name)?;
        }
    }
    Ok(())
}

/// Fails at the header line that starts with `key` unless the query returns the column `name`.
fn require_column(goal: &Goal, columns: &[Column], key: &str, name: &str) -> Result<(), GoalError> {
    if columns.iter().any(|column| column.name == name) {
        return Ok(());
    }
    let message = format!("{key} the query does not return column \"{name}\"");
    let message = sqlstate::message(&message, sqlstate::COLUMN, "add it to the SELECT list");
    Err(GoalError::definition(goal.format_error(goal.text.find(key).unwrap_or(0), message)))
}

/// Evaluates a goal that takes several statements, and returns whether `rows` reached its limit.
/// Returns `None` without running anything if a single statement evaluates the goal.
async fn evaluate_in_steps<S: Snapshot>(
    snapshot: &mut S,
    now: Timestamp,
    rows: &mut RowBatcher<'_>,
) -> Result<Option<bool>, S::Error> {
    let goal = rows.goal;
    // Boxed to keep the futures of all other evaluations small.
    if goal.kind == GoalKind::Balance {
        return balance::evaluate(snapshot, now, rows).await.map(Some);
    }
    match &goal.batch {
        Some(batch) if batch.shared => {
            shared_batch::evaluate(snapshot, batch, now, rows).await.map(Some)
        }
        _ => Ok(None),
    }
}

/// The only place where text loaded at run time becomes SQL. A goal's text was validated by
/// [`super::sql::parse_query`].
#[allow(clippy::disallowed_types, reason = "this function is the designated place for dynamic SQL")]
pub(crate) fn dynamic_sql(text: String) -> sqlx::SqlStr {
    use sqlx::SqlSafeStr as _;
    sqlx::AssertSqlSafe(text).into_sql_str()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SqlEngine;
    use std::path::Path;

    #[tokio::test]
    async fn query_times_out_even_if_the_engine_never_answers() {
        let goal = Goal::parse(Path::new("x.sql"), "SELECT 1;\n", SqlEngine::Sqlite).unwrap();
        let evaluator = GoalEvaluator::new("sqlite://unused.db").unwrap();
        let backend = postgres::BackendHandle::default();
        let query = std::future::pending::<Result<(), GoalError>>();
        let result = with_timeout(&goal, &evaluator.database, Duration::ZERO, &backend, query);
        assert!(result.await.unwrap_err().timed_out);
    }

    #[test]
    fn timeout_hint_matches_expired_limit() {
        let text = "-- summary: X.\n-- timeout: 1m\n--\nSELECT 'a' AS key;\n";
        let goal = Goal::parse(Path::new("x.sql"), text, SqlEngine::Sqlite).unwrap();
        for (limit, hint) in [
            (goal.timeout, "or raise `-- timeout:`"),
            (RECHECK_TIMEOUT, "return the subject's columns unchanged, so that an index finds it"),
            (CHECK_TIMEOUT, "the database is slow or a table is locked"),
        ] {
            let GoalError { message, is_definition_error, timed_out } =
                GoalError::timeout(&goal, limit);
            assert!(message.starts_with("x.sql:4:1: timed out after "), "{message}");
            assert!(message.ends_with(hint) && timed_out && !is_definition_error, "{message}");
        }
    }
}
