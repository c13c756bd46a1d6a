//! Goal sessions on SQLite: a dedicated read-only connection, with a progress handler that enforces
//! the deadline.
//!
//! Read-only mode does not block `ATTACH`, and SQLite would run a second statement.
//! [`crate::sql`] has therefore already checked that the text is a single `SELECT`.

use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::TryStreamExt as _;
use parking_lot::Mutex;
use serde_json::Value as Json;
use sqlx::sqlite::{SqliteArguments, SqliteConnectOptions, SqliteRow};
use sqlx::{
    Column as _, ConnectOptions as _, Executor as _, Row as _, SqliteConnection, Statement as _,
    TypeInfo as _, ValueRef as _,
};
use trued_model::Timestamp;
use trued_model::circuit_breaker::population_counter;
use trued_model::finding::Subject;
use trued_model::published;

use super::explain::{self, EngineError, KnownColumn};
use super::placement::RuleScope;
use super::statement::{Snapshot, Statement, Table};
use super::{
    CHECK_TIMEOUT, CONNECT_TIMEOUT, EvaluationSummary, FEATURE_QUERY, ForbiddenPlacements,
    GoalError, MAX_TEXT_BYTES, POPULATION_QUERY, RowBatcher, RowSink, dynamic_sql,
    evaluate_in_steps, numbered_placeholder, placement, recheck_statement, recheck_values,
};
use crate::contract::{Cells, Column, ColumnType, canonical_name, subject_columns};
use crate::session::bindings::WrappedQuery;
use crate::sql::GoalQuery;
use crate::sqlstate;
use crate::value::ParamValue;
use crate::{Goal, SqlEngine};

mod memory;
mod sandbox;

pub mod ad_hoc;
pub mod plan;

/// Virtual machine steps between deadline checks. Few, because each may call a slow function.
const PROGRESS_STEPS: i32 = 100;
/// Maximum number of occurrences of a word to try when locating a syntax error.
const MAX_OCCURRENCES: usize = 200;
/// How long a query waits for a lock on the database file.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);
/// Prepared statements of a reused session: enough for the queries of all goals.
const CACHED_STATEMENTS: usize = 100;
/// Maximum age for reuse. Prepared statements count towards SQLite's memory limit.
const MAX_SESSION_AGE: Duration = Duration::from_mins(1);
const MAX_IDLE_SESSIONS: usize = 4;
const SQLITE_ERROR: i32 = 1;
const SQLITE_INTERRUPT: i32 = 9;
/// Result codes that blame the goal's definition: `SQLITE_ERROR`, `TOOBIG`, `MISMATCH`, `MISUSE`,
/// `AUTH` and `RANGE`.
const DEFINITION_ERROR_CODES: [i32; 6] = [SQLITE_ERROR, 18, 20, 21, 23, 25];

/// Opens goal sessions on a SQLite file.
#[derive(Clone)]
pub struct SqliteConnector {
    options: SqliteConnectOptions,
    accepted: Arc<sandbox::AcceptedQueries>,
    /// Sessions between two queries, most recently used last. `None` if sessions are not reused.
    idle: Option<Arc<Mutex<Vec<Session>>>>,
}

impl SqliteConnector {
    pub fn new(options: SqliteConnectOptions) -> Self {
        // As on PostgreSQL. It also lets a prefix pattern use an index.
        let options = options.pragma("case_sensitive_like", "on");
        Self { options: session_options(options), accepted: Arc::default(), idle: None }
    }

    /// Reuses sessions and their prepared statements, because reading the schema and preparing a
    /// query cost more than running it.
    pub fn enable_reuse(&mut self) {
        self.options = self.options.clone().statement_cache_capacity(CACHED_STATEMENTS);
        self.idle = Some(Arc::default());
    }

    /// Takes the most recently used session that has not expired.
    fn take_idle(&self) -> Option<Session> {
        let mut idle = self.idle.as_ref()?.lock();
        idle.retain(|session| session.opened.elapsed() < MAX_SESSION_AGE);
        idle.pop()
    }

    /// Ends a session whose query succeeded and that is in no transaction.
    fn release(&self, session: Session) {
        // Interrupts a query whose remaining rows nobody reads.
        session.abandoned.store(true, Ordering::Relaxed);
        if let Some(idle) = &self.idle {
            let mut idle = idle.lock();
            idle.truncate(MAX_IDLE_SESSIONS - 1);
            idle.push(session);
        }
    }
}

/// Applies the connection settings that all goal sessions use.
fn session_options(options: SqliteConnectOptions) -> SqliteConnectOptions {
    memory::with_limit(options)
        .read_only(true)
        .create_if_missing(false)
        .pragma("query_only", "on")
        .busy_timeout(BUSY_TIMEOUT)
        .statement_cache_capacity(0)
        .disable_statement_logging()
}

/// A connection whose query is interrupted at a deadline or when the session is dropped.
struct Session {
    connection: SqliteConnection,
    accepted: Arc<sandbox::AcceptedQueries>,
    abandoned: Arc<AtomicBool>,
    opened: Instant,
    /// The version of the schema when the session was opened.
    schema_version: i64,
}

impl Drop for Session {
    fn drop(&mut self) {
        self.abandoned.store(true, Ordering::Relaxed);
    }
}

impl Session {
    async fn open(connector: &SqliteConnector, timeout: Duration) -> Result<Self, GoalError> {
        let deadline = Instant::now() + timeout;
        if let Some(mut session) = connector.take_idle()
            && session.set_deadline(deadline).await.is_ok()
            && let Ok(version) = sandbox::schema_version(&mut session.connection).await
            && version == session.schema_version
        {
            return Ok(session);
        }

        let unavailable = |error: sqlx::Error| {
            GoalError::unavailable(format!("cannot run goal queries: {error}"))
        };
        let mut session = Self::connect(connector).await.map_err(unavailable)?;
        session.set_deadline(deadline).await.map_err(unavailable)?;
        Ok(session)
    }

    async fn connect(connector: &SqliteConnector) -> Result<Self, sqlx::Error> {
        let opening = tokio::time::timeout(CONNECT_TIMEOUT, connector.options.connect()).await;
        let mut connection = opening.unwrap_or(Err(sqlx::Error::PoolTimedOut))?;
        memory::limit_values(&mut connection, memory::MAX_GOAL_VALUE).await?;
        Ok(Self {
            schema_version: sandbox::schema_version(&mut connection).await?,
            connection,
            accepted: Arc::clone(&connector.accepted),
            abandoned: Arc::default(),
            opened: Instant::now(),
        })
    }

    /// Waits for the previous query to end, and lets the next ones run until `deadline`.
    async fn set_deadline(&mut self, deadline: Instant) -> Result<(), sqlx::Error> {
        let mut handle = self.connection.lock_handle().await?;
        self.abandoned.store(false, Ordering::Relaxed);
        let flag = Arc::clone(&self.abandoned);
        let should_continue = move || !flag.load(Ordering::Relaxed) && Instant::now() < deadline;
        handle.set_progress_handler(PROGRESS_STEPS, should_continue);
        Ok(())
    }

    async fn now(&mut self) -> Result<Timestamp, sqlx::Error> {
        let text = r"/* goal.now */
            SELECT now
              FROM clock";
        sqlx::query_scalar(text).fetch_one(&mut self.connection).await
    }
}

/// Prepares the goal's query and returns its columns.
pub async fn check(connector: &SqliteConnector, goal: &Goal) -> Result<Vec<Column>, GoalError> {
    let mut session = Session::open(connector, CHECK_TIMEOUT).await?;
    let query = &goal.query;
    let columns = match (&mut session.connection).prepare(dynamic_sql(query.text.clone())).await {
        Ok(prepared) => prepared.columns().iter().map(describe_column).collect(),
        Err(error) => {
            return Err(explain_error(&mut session, goal, error, CHECK_TIMEOUT).await);
        }
    };
    check_sandbox(&mut session, goal, &query.text).await.map_err(into_goal_error)?;
    connector.release(session);
    Ok(columns)
}

/// Converts a sandbox error for a query that has already been prepared successfully.
fn into_goal_error(failed: SessionError) -> GoalError {
    match failed {
        SessionError::Problem(problem) => problem,
        SessionError::Sql(error) => {
            GoalError::unavailable(format!("cannot run goal queries: {error}"))
        }
    }
}

/// Checks from SQLite's bytecode that a query only reads, and only from published tables.
async fn check_sandbox(session: &mut Session, goal: &Goal, text: &str) -> Result<(), SessionError> {
    let query = &goal.query;
    let Session { connection, accepted, schema_version, .. } = session;
    // `EXPLAIN` would show the sandbox the schema that the session read first.
    if sandbox::schema_version(connection).await? != *schema_version {
        let message = "the database's schema changed during a goal's query; try again";
        return Err(GoalError::unavailable(message.to_owned()).into());
    }
    let found =
        accepted.find_violation(connection, *schema_version, text, published::is_published).await?;
    let Some(violation) = found else { return Ok(()) };
    let offset = violation
        .table
        .as_ref()
        .and_then(|table| explain::find_word(&query.text, table))
        .unwrap_or(0);
    Err(GoalError::definition(goal.format_error(query.file_offset(offset), violation.message))
        .into())
}

/// Converts a column description. Declared types are available only for plain table columns.
fn describe_column(column: &sqlx::sqlite::SqliteColumn) -> Column {
    let kind = match column.type_info().name() {
        "INTEGER" | "REAL" => ColumnType::Number,
        "TEXT" => ColumnType::Text,
        "BLOB" => ColumnType::Other("bytes".to_owned()),
        "BOOLEAN" => ColumnType::Other("a boolean".to_owned()),
        _ => ColumnType::Unknown,
    };
    Column { name: canonical_name(column.name()).to_owned(), kind }
}

/// Runs the goal's query and sends its rows to `rows`. A `now` of `None` uses the database's clock.
pub async fn evaluate(
    connector: &SqliteConnector,
    goal: &Goal,
    now: Option<Timestamp>,
    rows: RowSink,
) -> Result<EvaluationSummary, GoalError> {
    let mut session = Session::open(connector, goal.timeout).await?;
    match stream_rows(&mut session, goal, now, rows).await {
        Ok(evaluated) => {
            // In an open transaction, the next query would read this snapshot again. A truncated
            // query is still running, and would delay the rollback.
            let end = "/* goal.end */ ROLLBACK";
            if connector.idle.is_some()
                && !evaluated.truncated
                && sqlx::query(end).execute(&mut session.connection).await.is_ok()
            {
                connector.release(session);
            }
            Ok(evaluated)
        }
        Err(SessionError::Problem(problem)) => Err(problem),
        Err(SessionError::Sql(error)) => {
            Err(explain_error(&mut session, goal, error, goal.timeout).await)
        }
    }
}

/// A failure inside a session: a finished goal error, or a SQL error that [`explain_error`] has yet
/// to convert.
pub enum SessionError {
    Problem(GoalError),
    Sql(sqlx::Error),
}

impl From<sqlx::Error> for SessionError {
    fn from(error: sqlx::Error) -> Self {
        Self::Sql(error)
    }
}

impl From<GoalError> for SessionError {
    fn from(problem: GoalError) -> Self {
        Self::Problem(problem)
    }
}

/// Runs in one read transaction, so that the population and the rows come from the same snapshot.
async fn stream_rows(
    session: &mut Session,
    goal: &Goal,
    now: Option<Timestamp>,
    rows: RowSink,
) -> Result<EvaluationSummary, SessionError> {
    sqlx::query("/* goal.begin */ BEGIN").execute(&mut session.connection).await?;
    let now = match now {
        Some(now) => now,
        None => session.now().await?,
    };
    if let Some(feature) = goal.requires
        && sqlx::query(FEATURE_QUERY)
            .bind(feature)
            .fetch_optional(&mut session.connection)
            .await?
            .is_none()
    {
        return Ok(EvaluationSummary::off(now));
    }
    let population = match population_counter(goal.subject) {
        Some(name) => {
            sqlx::query_scalar(POPULATION_QUERY)
                .bind(name)
                .fetch_optional(&mut session.connection)
                .await?
        }
        None => None,
    };
    check_sandbox(session, goal, &goal.query.text).await?;

    let mut batcher = RowBatcher::new(goal, rows);
    let truncated = match evaluate_in_steps(session, now, &mut batcher).await? {
        Some(truncated) => Ok(truncated),
        None => stream_statement(session, now, &mut batcher).await,
    };
    // The rows that precede a timeout are violations too.
    batcher.flush().await?;
    let truncated = truncated?;
    Ok(EvaluationSummary { now, rows: batcher.count, truncated, population, is_off: false })
}

/// Streams the rows of a single-statement goal. Returns whether `rows` reached its limit.
async fn stream_statement(
    session: &mut Session,
    now: Timestamp,
    rows: &mut RowBatcher<'_>,
) -> Result<bool, SessionError> {
    let statement = Statement::evaluation(rows.goal, now, SqlEngine::Sqlite)?;
    let values = arguments(&statement.values)?;
    let mut stream = memory::fetch(&mut session.connection, statement.text, values);
    while let Some(row) = stream.try_next().await? {
        if rows.is_full() {
            return Ok(true);
        }
        rows.push_row(decode_row(&row)?).await?;
    }
    Ok(false)
}

impl Snapshot for Session {
    type Error = SessionError;

    const ENGINE: SqlEngine = SqlEngine::Sqlite;

    async fn read(
        &mut self,
        _: &Goal,
        statement: &Statement,
        limit: usize,
    ) -> Result<Table, SessionError> {
        let values = arguments(&statement.values)?;
        let mut stream = memory::fetch(&mut self.connection, statement.text.clone(), values);
        let mut table = Table::default();
        while let Some(row) = stream.try_next().await?
            && table.len() < limit
        {
            table.push(decode_row(&row)?);
        }
        Ok(table)
    }
}

/// Returns the fileservers that a placement rule forbids for each repository.
pub async fn forbidden_placements(
    connector: &SqliteConnector,
    rule: &Goal,
    scope: RuleScope<'_>,
    timeout: Duration,
) -> Result<ForbiddenPlacements, GoalError> {
    let mut session = Session::open(connector, timeout).await?;
    let found = async {
        check_sandbox(&mut session, rule, &rule.query.text).await?;
        let now = session.now().await?;
        placement::forbidden_in_scope(&mut session, rule, scope, now).await
    }
    .await;
    match found {
        Ok(found) => {
            connector.release(session);
            Ok(found)
        }
        Err(SessionError::Problem(problem)) => Err(problem),
        Err(SessionError::Sql(error)) => {
            Err(explain_error(&mut session, rule, error, timeout).await)
        }
    }
}

/// Returns whether the goal reports each subject, in order.
pub async fn recheck(
    connector: &SqliteConnector,
    goal: &Goal,
    subjects: &[Subject],
    now: Option<Timestamp>,
    timeout: Duration,
) -> Result<Vec<bool>, GoalError> {
    let mut session = Session::open(connector, timeout).await?;
    let found = async {
        let now = match now {
            Some(now) => now,
            None => session.now().await?,
        };
        let WrappedQuery { text, .. } = recheck_statement(goal, numbered_placeholder);
        check_sandbox(&mut session, goal, &text).await?;
        if subjects.len() > 1 && !goal.data.tables.is_empty() {
            return recheck_together(&mut session, goal, subjects, now).await;
        }
        let mut found = Vec::with_capacity(subjects.len());
        for subject in subjects {
            let values = arguments(&recheck_values(goal, subject, now)?)?;
            let mut rows = memory::fetch(&mut session.connection, text.clone(), values);
            found.push(rows.try_next().await?.is_some());
        }
        Ok::<_, SessionError>(found)
    }
    .await;
    match found {
        Ok(found) => {
            connector.release(session);
            Ok(found)
        }
        Err(SessionError::Problem(problem)) => Err(problem),
        Err(SessionError::Sql(error)) => {
            Err(explain_error(&mut session, goal, error, timeout).await)
        }
    }
}

/// Rechecks in one statement, because each would parse the goal's data tables again.
async fn recheck_together(
    session: &mut Session,
    goal: &Goal,
    subjects: &[Subject],
    now: Timestamp,
) -> Result<Vec<bool>, SessionError> {
    let mut statement = Statement::written(goal, now)?;
    let shared = statement.values.len();
    let mut rows = Vec::new();
    for (index, subject) in subjects.iter().enumerate() {
        let first = statement.values.len() + 1;
        statement.values.extend(recheck_values(goal, subject, now)?.drain(shared..));
        let placeholders: Vec<_> =
            (first..=statement.values.len()).map(numbered_placeholder).collect();
        rows.push(format!("({index}, {})", placeholders.join(", ")));
    }
    let columns = subject_columns(goal.subject).join(", ");
    let rows = rows.join(", ");
    let statement = statement.wrap(
        &format!(
            r"WITH asked (position, {columns}) AS (VALUES {rows})
              SELECT position
                FROM asked
               WHERE ({columns}) IN (SELECT {columns} FROM"
        ),
        &format!("WHERE ({columns}) IN (SELECT {columns} FROM asked))"),
    );
    let table = session.read(goal, &statement, subjects.len()).await?;
    let found: Vec<_> = table.rows().filter_map(|row| row.integer("position")).collect();
    Ok((0..).zip(subjects).map(|(position, _)| found.contains(&position)).collect())
}

fn arguments(values: &[ParamValue]) -> Result<SqliteArguments, sqlx::Error> {
    use sqlx::Arguments as _;
    let mut arguments = SqliteArguments::default();
    for value in values {
        match value {
            ParamValue::Integer(number) | ParamValue::Version(number) => arguments.add(*number),
            ParamValue::Fraction(number) => arguments.add(*number),
            ParamValue::Text(text) => arguments.add(text.as_str()),
            ParamValue::Rows(json) => arguments.add(Arc::clone(json)),
        }
        .map_err(sqlx::Error::Encode)?;
    }
    Ok(arguments)
}

fn decode_row(row: &SqliteRow) -> Result<Cells<'_>, sqlx::Error> {
    row.columns()
        .iter()
        .enumerate()
        .map(|(index, column)| {
            Ok((canonical_name(column.name()), decode_value(row, index, column)?))
        })
        .collect()
}

/// Converts a value by its dynamic type. 0 and 1 in a boolean column become booleans.
fn decode_value(
    row: &SqliteRow,
    index: usize,
    column: &sqlx::sqlite::SqliteColumn,
) -> Result<Json, sqlx::Error> {
    let raw = row.try_get_raw(index)?;
    if raw.is_null() {
        return Ok(Json::Null);
    }
    let is_boolean = column.type_info().name() == "BOOLEAN";
    let kind = raw.type_info().name().to_owned();
    Ok(match kind.as_str() {
        "INTEGER" | "BOOLEAN" => match row.try_get_unchecked::<i64, _>(index)? {
            number @ (0 | 1) if is_boolean => Json::Bool(number == 1),
            number => Json::from(number),
        },
        "REAL" => Json::from(row.try_get_unchecked::<f64, _>(index)?),
        "BLOB" => Json::String(format_hex(row.try_get_unchecked(index)?)),
        _ => {
            let text: &[u8] = row.try_get_unchecked(index)?;
            let start = text.get(..MAX_TEXT_BYTES).unwrap_or(text);
            Json::String(String::from_utf8_lossy(start).into_owned())
        }
    })
}

/// Formats bytes in PostgreSQL's hex format.
fn format_hex(bytes: &[u8]) -> String {
    let mut text = String::from("\\x");
    for byte in bytes.iter().take(MAX_TEXT_BYTES / 2) {
        // Writing to a string cannot fail.
        let _ = write!(text, "{byte:02x}");
    }
    text
}

/// Classifies a failure as a timeout, an unavailable database or an error in the goal file.
async fn explain_error(
    session: &mut Session,
    goal: &Goal,
    error: sqlx::Error,
    timeout: Duration,
) -> GoalError {
    let query = &goal.query;
    if let Some(message) = memory::explain(&error) {
        return GoalError::unavailable(goal.format_error(query.file_offset(0), message));
    }
    let Some(database) = error.as_database_error() else {
        return GoalError::unavailable(format!("{}: {error}", goal.path.display()));
    };

    let message = database.message().to_owned();
    // The low byte of an extended result code is the primary code.
    let result_code: i32 =
        database.code().and_then(|code| code.parse().ok()).unwrap_or(SQLITE_ERROR) & 0xff;
    if result_code == SQLITE_INTERRUPT {
        return GoalError::timeout(goal, timeout);
    }
    let code = sqlstate::from_sqlite(&message).map(str::to_owned);
    if !DEFINITION_ERROR_CODES.contains(&result_code) {
        let code = code.unwrap_or_else(|| format!("SQLite error {result_code}"));
        return GoalError::unavailable(format!("{}: {message} ({code})", goal.path.display()));
    }

    let offset = locate_syntax_error(session, query, &message).await;
    let known =
        if explain::is_unknown_name(&message) { known_columns(session).await } else { Vec::new() };
    explain::goal_error(goal, &EngineError { message, code, offset, hint: None }, &known)
}

/// Locates a syntax error. SQLite only reports `near "x"`, which may occur many times. Its parser
/// stops at the first bad word, so the shortest prefix that gives the same error identifies the
/// position.
async fn locate_syntax_error(
    session: &mut Session,
    query: &GoalQuery,
    message: &str,
) -> Option<usize> {
    if message == "incomplete input" {
        return Some(query.file_offset(query.text.len()));
    }
    let word = message.strip_prefix("near \"")?.strip_suffix("\": syntax error")?;
    for at in explain::word_offsets(&query.text, word).into_iter().take(MAX_OCCURRENCES) {
        let until = query.text.get(..at + word.len())?.to_owned();
        let prepared = (&mut session.connection).prepare(dynamic_sql(until)).await;
        if prepared.is_err_and(|error| {
            error.as_database_error().is_some_and(|error| error.message() == message)
        }) {
            return Some(query.file_offset(at));
        }
    }
    None
}

/// Fetches column names for suggestions. Uses `table_xinfo`, because `table_info` omits generated
/// columns.
async fn known_columns(session: &mut Session) -> Vec<KnownColumn> {
    // The limit only bounds the work: columns beyond it are not suggested.
    let text = r"/* goal.known_columns */
        SELECT lower(t.name) AS table_name, lower(c.name) AS column_name
          FROM sqlite_schema t, pragma_table_xinfo(t.name) c
         WHERE t.type IN ('table', 'view') AND c.hidden <> 1
         ORDER BY t.name, c.cid
         LIMIT 5000";
    // A failure only omits the suggestions from the goal's error.
    sqlx::query_as(text).fetch_all(&mut session.connection).await.unwrap_or_default()
}
