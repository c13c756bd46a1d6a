//! Evaluates goals in read-only sessions on either engine, with time and row limits.
//!
//! Sessions share no connection with the rest of the process. A session normally serves one query,
//! although [`RecheckBatcher`] runs several for the same goal. A session changes nothing, ends soon
//! after the goal's timeout and keeps at most `max-rows` rows. This is the only module that sends
//! SQL loaded at run time to a database.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Map, Value as Json};
use tokio::sync::mpsc;
use trued_model::finding::{Subject, Violation};
use trued_model::goal::SubjectKind;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::{DurationMs, Timestamp};

use super::Goal;
use super::contract::{self, Column};
use super::diagnostic::GoalFileError;
use super::file::{GoalKind, Population};
use super::sql::GoalQuery;
use super::sqlstate::{self, CANCELLED, DATATYPE, PARAMETER};
use super::value::ParamValue;
use crate::contract::Cells;
use crate::sqlstate::REFERENCE;
use evaluator::GoalDatabase;

pub use evaluator::{GoalEvaluator, RepositoryResolver};
pub use placement::ForbiddenPlacements;
pub use rechecks::RecheckBatcher;
use statement::Snapshot;

mod balance;
mod evaluator;
mod explain;
mod placement;
pub mod plan;
mod postgres;
mod rechecks;
mod shared_batch;
mod sqlite;
mod statement;

/// Percentage of a goal's timeout during which rows beyond `max-rows` are still read. The remainder
/// is reserved for merging.
const COUNTING_TIME_PERCENT: u32 = 75;
/// Extra time after a goal's timeout for the engine to cancel the query itself.
const TIMEOUT_GRACE: Duration = Duration::from_secs(2);
/// Timeout for opening a session, so that an unresponsive database does not block other work.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for preparing a query, which reads no rows.
const CHECK_TIMEOUT: DurationMs = 10_000;
/// Timeout for rechecking one subject.
const RECHECK_TIMEOUT: DurationMs = 5_000;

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
    /// Whether the query timed out.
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
    /// Number of subjects covered, if the goal defines a population.
    pub population: Option<i64>,
}

impl GoalError {
    fn definition(message: String) -> Self {
        Self { message, is_definition_error: true, timed_out: false }
    }

    fn unavailable(message: String) -> Self {
        Self { message, is_definition_error: false, timed_out: false }
    }

    /// Builds a timeout error, positioned at the start of the query.
    fn timeout(goal: &Goal, limit: DurationMs) -> Self {
        let hint = match limit {
            _ if limit == goal.timeout => "narrow the WHERE clause, or raise `-- timeout:`",
            // These are fixed limits that the goal's timeout does not raise.
            RECHECK_TIMEOUT => "add a `-- recheck:` that finds the subject by index",
            _ => "the query did not start: the database is slow or a table is locked",
        };
        let message = sqlstate::message(
            &format!("timed out after {}", format_timeout(limit)),
            CANCELLED,
            hint,
        );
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
    ///
    /// # Errors
    /// Returns the file, line and column of the error.
    pub async fn check(&self, goal: &Goal) -> Result<(), GoalError> {
        self.checked_columns(goal).await.map(drop)
    }

    /// Like [`Self::check`], but returns the query's columns.
    pub(crate) async fn checked_columns(&self, goal: &Goal) -> Result<Vec<Column>, GoalError> {
        // Report an unknown database before any features that it does not support.
        let database = self.database(goal)?;
        check_external_options(goal)?;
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
    /// After an error, the receiver must discard the rows already sent. Duplicate subjects are left
    /// for the merge to reject.
    ///
    /// # Errors
    /// Fails if the evaluation does not complete, which makes the goal unknown.
    pub async fn evaluate(
        &self,
        goal: &Goal,
        rows: mpsc::Sender<Vec<Violation>>,
    ) -> Result<EvaluationSummary, GoalError> {
        self.evaluate_at(goal, None, rows).await
    }

    /// Evaluates a goal and also sends rows beyond `max-rows`, so that the receiver can count them
    /// and match known findings. The result is truncated if they cannot be read within three
    /// quarters of the goal's timeout.
    ///
    /// # Errors
    /// Fails if the evaluation does not complete, which makes the goal unknown.
    pub async fn evaluate_all(
        &self,
        goal: &Goal,
        rows: mpsc::Sender<Vec<Violation>>,
    ) -> Result<EvaluationSummary, GoalError> {
        let counting = to_duration(goal.timeout) * COUNTING_TIME_PERCENT / 100;
        self.stream_rows(goal, None, rows, Instant::now().checked_add(counting)).await
    }

    /// Evaluates a goal with a given `:now`, as fixtures need. `None` uses the database's clock.
    ///
    /// # Errors
    /// Fails if the evaluation does not complete.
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
        let database = self.database(goal)?;
        let backend = postgres::BackendHandle::default();
        let query = async {
            let sink = RowSink {
                sender: rows,
                names: self.names.clone(),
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
    ///
    /// # Errors
    /// Fails if the evaluation does not complete.
    pub async fn collect(
        &self,
        goal: &Goal,
        limit: u64,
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
        let (evaluated, rows) = tokio::join!(self.evaluate(&bounded, sender), keep);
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
    ///
    /// # Errors
    /// Fails if the query fails.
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
        let database = self.database(goal)?;
        let Some(subject) = self.resolve_subject(goal, subject).await? else { return Ok(false) };
        let backend = postgres::BackendHandle::default();
        let query = async {
            match database {
                GoalDatabase::Sqlite(connector) => {
                    let single = std::slice::from_ref(&subject);
                    Ok(sqlite::recheck(connector, goal, single, now, timeout)
                        .await?
                        .contains(&true))
                }
                GoalDatabase::Postgres(connector) => {
                    postgres::recheck(connector, goal, &subject, now, timeout, &backend).await
                }
            }
        };
        with_timeout(goal, database, timeout, &backend, query).await
    }

    /// Converts a subject to the form that the goal's database uses, which may be a repository
    /// name. Returns `None` if the repository no longer exists.
    async fn resolve_subject(
        &self,
        goal: &Goal,
        subject: &Subject,
    ) -> Result<Option<Subject>, GoalError> {
        let (true, Subject::Repository(id), Some(names)) =
            (goal.is_by_name(), subject, &self.names)
        else {
            return Ok(Some(subject.clone()));
        };
        let name = names.name(*id).await;
        let name = name.map_err(|reason| {
            GoalError::unavailable(format!("{}: {reason}", goal.path.display()))
        })?;
        Ok(name.map(Subject::Key))
    }
}

/// Applies a client-side timeout, in case the engine does not even report its own.
async fn with_timeout<T>(
    goal: &Goal,
    database: &GoalDatabase,
    timeout: DurationMs,
    backend: &postgres::BackendHandle,
    query: impl Future<Output = Result<T, GoalError>>,
) -> Result<T, GoalError> {
    let result = tokio::time::timeout(to_duration(timeout) + TIMEOUT_GRACE, query).await;
    if let (Err(_), GoalDatabase::Postgres(connector)) = (&result, database) {
        // The goal may have disabled its own limits, so terminate its session from another
        // connection.
        connector.terminate(backend).await;
    }
    result.unwrap_or_else(|_| Err(GoalError::timeout(goal, timeout)))
}

/// Rejects fleet-only header options in a goal on an external database.
fn check_external_options(goal: &Goal) -> Result<(), GoalError> {
    let error = |key: &str, reason: &str| {
        let at = goal.text.find(key).unwrap_or(0);
        Err(GoalError::definition(goal.format_error(at, format!("{key} {reason}"))))
    };
    match &goal.population {
        _ if goal.uses_fleet_database() => Ok(()),
        Some(Population::Counter(_)) => error(
            "population:",
            "counters exist only in the fleet database, but this goal uses another: write a query",
        ),
        _ if goal.candidates_only => error(
            "scope:",
            "candidates exist only in the fleet database, but this goal uses another",
        ),
        _ => Ok(()),
    }
}

fn to_duration(millis: DurationMs) -> Duration {
    Duration::from_millis(millis.unsigned_abs())
}

fn format_timeout(millis: DurationMs) -> String {
    if millis % 1_000 == 0 { format!("{}s", millis / 1_000) } else { format!("{millis}ms") }
}

/// Checks columns against the contract and locates any error in the file.
fn check_columns(goal: &Goal, columns: &[Column]) -> Result<(), GoalError> {
    check_named_columns(goal, columns)?;
    let (kind, subject) = match goal.kind {
        GoalKind::Balance => (SubjectKind::Fileserver, ["fileserver_id"].as_slice()),
        GoalKind::Plain | GoalKind::Placement => (goal.subject, subject_columns(goal)),
    };
    contract::check_subject(kind, subject, columns).map_err(|(message, word)| {
        let offset = word.and_then(|word| explain::find_word(&goal.query.text, &word));
        GoalError::definition(
            goal.format_error(goal.query.file_offset(offset.unwrap_or(0)), message),
        )
    })
}

/// Checks that the query returns the columns that the header requires.
fn check_named_columns(goal: &Goal, columns: &[Column]) -> Result<(), GoalError> {
    let in_reason =
        goal.reason.iter().flat_map(|reason| reason.columns().map(|name| ("reason:", name)));
    let order = goal.batch.iter().flat_map(|batch| &batch.order);
    let in_batch = order.map(|(name, _)| ("batch:", name.as_str()));
    let of_balance = [("kind:", "overfull"), ("kind:", "tolerance")];
    let of_balance = of_balance.into_iter().filter(|_| goal.kind == GoalKind::Balance);
    let mut required = in_reason.chain(in_batch).chain(of_balance);
    let Some((key, name)) =
        required.find(|(_, name)| columns.iter().all(|column| column.name != *name))
    else {
        return Ok(());
    };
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
    // Boxed to keep the futures of all other evaluations small.
    Ok(match (rows.goal.kind, &rows.goal.batch) {
        (GoalKind::Balance, _) => Some(Box::pin(balance::evaluate(snapshot, now, rows)).await?),
        (_, Some(batch)) if batch.shared => {
            Some(Box::pin(shared_batch::evaluate(snapshot, batch, now, rows)).await?)
        }
        _ => None,
    })
}

/// The only place where text loaded at run time becomes SQL. The text was validated by
/// [`super::sql::parse_query`].
#[allow(clippy::disallowed_types, reason = "this function is the designated place for dynamic SQL")]
fn dynamic_sql(text: String) -> sqlx::SqlStr {
    use sqlx::SqlSafeStr as _;
    sqlx::AssertSqlSafe(text).into_sql_str()
}

/// Returns the columns that identify a goal's subject.
fn subject_columns(goal: &Goal) -> &'static [&'static str] {
    if goal.is_by_name() {
        &contract::BY_NAME_COLUMNS
    } else {
        contract::subject_columns(goal.subject)
    }
}

/// Returns all queries of a goal, the main one first.
fn queries(goal: &Goal) -> impl Iterator<Item = &GoalQuery> {
    let population = match &goal.population {
        Some(Population::Query(query)) => Some(query),
        _ => None,
    };
    std::iter::once(&goal.query).chain(&goal.recheck).chain(population)
}

/// Returns the error for a population query that does not return a count.
fn invalid_population_error(goal: &Goal, query: &GoalQuery) -> GoalError {
    let message = "population: the query does not return an integer";
    let hint = "use a count, such as SELECT count(*) FROM racks";
    GoalError::definition(
        goal.format_error(query.file_offset(0), sqlstate::message(message, DATATYPE, hint)),
    )
}

/// Returns the values for a query's placeholders, in order.
fn bindings(
    goal: &Goal,
    query: &GoalQuery,
    now: Timestamp,
    subject: Option<&Subject>,
) -> Result<Vec<ParamValue>, GoalError> {
    query
        .names
        .iter()
        .map(|name| {
            let value = match goal.params.get(name) {
                None if name == "goal" => Some(ParamValue::Text(goal.name.clone())),
                value => value.cloned().or_else(|| builtin_param(name, now, subject)),
            };
            value.ok_or_else(|| {
                GoalError::definition(goal.format_error(
                    query.file_offset(0),
                    unavailable_param_message(goal.subject, name),
                ))
            })
        })
        .collect()
}

fn unavailable_param_message(kind: SubjectKind, name: &str) -> String {
    let message = format!("parameter :{name} is not available for a {kind}");
    sqlstate::message(&message, PARAMETER, "a replica has :repository_id and :fileserver_id")
}

fn builtin_param(name: &str, now: Timestamp, subject: Option<&Subject>) -> Option<ParamValue> {
    Some(match (name, subject?) {
        ("now", _) => ParamValue::Integer(now),
        ("repository_id", subject) => ParamValue::Integer(subject.repository()?.0),
        ("fileserver_id", subject) => ParamValue::Integer(subject.fileserver()?.0),
        ("key" | "subject" | "repository_name", Subject::Key(key)) => ParamValue::Text(key.clone()),
        ("subject", Subject::Repository(id)) => ParamValue::Integer(id.0),
        ("subject", Subject::Fileserver(id)) => ParamValue::Integer(id.0),
        _ => return None,
    })
}

/// Returns a dummy subject of the goal's kind, for preparing queries.
fn dummy_subject(goal: &Goal) -> Subject {
    match goal.subject {
        SubjectKind::Repository if goal.is_by_name() => Subject::Key(String::new()),
        SubjectKind::Repository => Subject::Repository(RepositoryId(0)),
        SubjectKind::Replica => Subject::Replica(RepositoryId(0), FileserverId(0)),
        SubjectKind::Fileserver => Subject::Fileserver(FileserverId(0)),
        SubjectKind::Key => Subject::Key(String::new()),
    }
}

/// Builds the query for one subject: the goal's own recheck, or the main query with a filter. Also
/// returns the length of the prefix before the goal's text. `placeholder` renders a placeholder
/// from its number.
fn recheck_text(goal: &Goal, placeholder: impl Fn(usize) -> String) -> (String, usize) {
    if let Some(query) = &goal.recheck {
        return (query.with_placeholders(placeholder), 0);
    }
    let head = "/* goal.recheck */ SELECT 1 FROM (";
    let columns = subject_columns(goal).iter().zip(goal.query.names.len() + 1..);
    let narrowed: Vec<_> =
        columns.map(|(column, number)| format!("g.{column} = {}", placeholder(number))).collect();
    (
        format!("{head}{}\n) AS g WHERE {} LIMIT 1", goal.query.text, narrowed.join(" AND ")),
        head.len(),
    )
}

/// Renders a standard `$n` placeholder.
fn numbered_placeholder(number: usize) -> String {
    format!("${number}")
}

/// Returns the values for the placeholders of [`recheck_text`], in order.
fn recheck_values(
    goal: &Goal,
    subject: &Subject,
    now: Timestamp,
) -> Result<Vec<ParamValue>, GoalError> {
    if let Some(query) = &goal.recheck {
        return bindings(goal, query, now, Some(subject));
    }
    let mut values = bindings(goal, &goal.query, now, Some(subject))?;
    values.extend(
        subject_columns(goal).iter().filter_map(|column| builtin_param(column, now, Some(subject))),
    );
    Ok(values)
}

/// Number of rows per batch.
const BATCH_SIZE: usize = 500;

/// The receiver of rows, and the resolver for repository names.
struct RowSink {
    sender: mpsc::Sender<Vec<Violation>>,
    names: Option<Arc<dyn RepositoryResolver>>,
    /// Rules that the moves of a balance goal must respect.
    placement_rules: Arc<[Arc<Goal>]>,
    /// Deadline until which rows beyond the goal's limit are also sent. If `None`, they are not
    /// sent.
    overflow_deadline: Option<Instant>,
}

/// Collects rows into batches and stops at the goal's row limit.
struct RowBatcher<'a> {
    goal: &'a Goal,
    sink: RowSink,
    by_name: bool,
    batch: Vec<Violation>,
    unresolved: Vec<Map<String, Json>>,
    rows: u64,
}

impl<'a> RowBatcher<'a> {
    fn new(goal: &'a Goal, sink: RowSink) -> Self {
        Self {
            goal,
            sink,
            by_name: goal.is_by_name(),
            batch: Vec::new(),
            unresolved: Vec::new(),
            rows: 0,
        }
    }

    fn is_full(&self) -> bool {
        self.rows >= self.goal.max_rows
            && self.sink.overflow_deadline.is_none_or(|until| Instant::now() >= until)
    }

    async fn push_row(&mut self, cells: Cells<'_>) -> Result<(), GoalError> {
        self.rows += 1;
        if self.by_name {
            self.unresolved
                .push(cells.into_iter().map(|(name, value)| (name.to_owned(), value)).collect());
        } else {
            let row = self.to_violation(self.rows, cells)?;
            self.batch.push(row);
        }
        if self.batch.len() + self.unresolved.len() >= BATCH_SIZE {
            self.flush().await
        } else {
            Ok(())
        }
    }

    /// Adds a violation that the engine derived, instead of a row of the query.
    async fn push_violation(&mut self, violation: Violation) -> Result<(), GoalError> {
        self.rows += 1;
        self.batch.push(violation);
        if self.batch.len() >= BATCH_SIZE { self.flush().await } else { Ok(()) }
    }

    async fn flush(&mut self) -> Result<(), GoalError> {
        self.resolve_names().await?;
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
        parsed.map_err(|(message, column)| self.row_error(message, &column))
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
        let ids = if names.is_empty() { BTreeMap::new() } else { self.resolve_ids(&names).await? };
        for (row, mut values) in (first..).zip(pending) {
            let row_error = |message: &str, code: &str, hint: &str| {
                self.row_error(sqlstate::message(message, code, hint), "repository_name")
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

    async fn resolve_ids(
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
        ids.map_err(|reason| {
            GoalError::unavailable(format!("{}: {reason}", self.goal.path.display()))
        })
    }
}

fn name_of(values: &Map<String, Json>) -> Option<&str> {
    values.get("repository_name").and_then(Json::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SqlEngine;
    use std::path::Path;

    #[test]
    fn timeout_hint_matches_expired_limit() {
        let text =
            "-- goal: x\n-- summary: X.\n-- subject: key\n-- timeout: 1m\n--\nSELECT 'a' AS key;\n";
        let goal = Goal::parse(Path::new("x.sql"), text, SqlEngine::Sqlite).unwrap();
        for (limit, hint) in [
            (goal.timeout, "or raise `-- timeout:`"),
            (RECHECK_TIMEOUT, "add a `-- recheck:` that finds the subject by index"),
            (CHECK_TIMEOUT, "the database is slow or a table is locked"),
        ] {
            let GoalError { message, is_definition_error: text, timed_out } =
                GoalError::timeout(&goal, limit);
            assert!(message.starts_with("x.sql:6:1: timed out after "), "{message}");
            assert!(message.ends_with(hint) && timed_out && !text, "{message}");
        }
    }
}
