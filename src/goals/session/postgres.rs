//! Goal sessions on PostgreSQL: a dedicated connection, one read-only transaction and server-side
//! timeouts.
//!
//! The timestamp, population and rows come from one snapshot. Statements are not cached, because a
//! cached plan would fail forever after a schema change. The server enforces the timeout too,
//! because a dropped connection leaves its query running until `statement_timeout`.

use super::explain::{self, Known, Names, Said};
use super::evaluator::{AddressProvider, LoginProvider};
use super::{
    EvaluationSummary, CONNECT_TIMEOUT, GoalError, RowBatcher, RowSink, bindings, duration, invalid_population, numbered_placeholder, queries, recheck_text,
    recheck_values, dynamic_sql, dummy_subject,
};
use crate::contract::{Column, ColumnType};
use crate::file::Population;
use crate::sql::GoalQuery;
use crate::sqlstate::CANCELLED;
use crate::value::ParamValue;
use crate::{SqlEngine, Goal};
use trued_model::Millis;
use trued_model::finding::Subject;
use futures::TryStreamExt as _;
use sqlx::postgres::{PgArguments, PgConnectOptions, PgDatabaseError, PgErrorPosition, PgTypeInfo};
use sqlx::{
    Column as _, ConnectOptions as _, Connection as _, Executor as _, PgConnection, Postgres, Statement as _,
    TypeInfo as _,
};
use std::sync::{Arc, Mutex, PoisonError};

mod login;
mod idle;
pub mod batch_recheck;
pub mod plan;
mod layout;

use login::{PgLogin, is_auth_error};
use idle::SessionPool;
use layout::RowLayout;

/// SQLSTATE classes that blame the goal's definition: bad cardinality or data, unsupported
/// features, writes in a read-only transaction, syntax or name errors, and exceeded limits.
const DEFINITION_ERROR_CLASSES: [&str; 6] = ["21", "22", "0A", "25", "42", "54"];

/// Opens goal sessions on a PostgreSQL database.
#[derive(Clone)]
pub struct PgConnector {
    goals: PgLogin,
    /// Login of the main role, used to terminate runaway sessions.
    admin: PgLogin,
    /// Whether this is the fleet's database.
    is_fleet: bool,
    /// Provides the current address, if the database can fail over.
    host: Option<Arc<AddressProvider>>,
    /// Pool of idle sessions. If `None`, each session is closed after use.
    idle: Option<SessionPool>,
}

/// Identifies the server backend that runs a query, so that another connection can terminate it.
#[derive(Debug, Default)]
pub struct BackendHandle(Mutex<Option<(i32, String)>>);

impl BackendHandle {
    fn set(&self, session: (i32, String)) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(session);
    }

    fn take(&self) -> Option<(i32, String)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl PgConnector {
    pub fn new(options: PgConnectOptions, is_fleet: bool) -> Self {
        let options = self::options(options);
        let admin = PgLogin::new(options.clone().application_name("trued goal keeper"));
        Self { goals: PgLogin::new(options), admin, is_fleet, host: None, idle: None }
    }

    /// Changes the connection options of goal sessions. The admin login is unaffected.
    pub fn login(&mut self, change: impl FnOnce(PgConnectOptions) -> PgConnectOptions) {
        self.goals = PgLogin::new(change(self.goals.options()));
    }

    /// Sets the provider of fresh credentials for goal sessions.
    pub fn set_login_provider(&mut self, login: Arc<LoginProvider>) {
        self.goals.set_provider(login);
    }

    /// Sets the provider of fresh credentials for the admin login.
    pub fn set_admin_login_provider(&mut self, login: Arc<LoginProvider>) {
        self.admin.set_provider(login);
    }

    /// Makes sessions connect to the database's current address.
    pub fn follow(&mut self, host: Arc<AddressProvider>) {
        self.host = Some(host);
    }

    /// Enables session reuse between evaluations.
    pub fn reuse(&mut self) {
        self.idle = Some(SessionPool::default());
    }

    fn address(&self) -> Option<(String, u16)> {
        self.host.as_ref().and_then(|host| host())
    }

    /// Terminates a session that exceeded its deadline. It is identified by PID and start time, so
    /// that a reused PID is not affected.
    pub async fn terminate(&self, backend: &BackendHandle) {
        let Some((number, start)) = backend.take() else { return };
        let terminating = async {
            let mut connection = self.admin.connect(self.address()).await?;
            let text = "/* goal.end */ SELECT pg_terminate_backend(pid) FROM pg_stat_activity
                         WHERE pid = $1 AND backend_start::text = $2";
            let statement = sqlx::query(text).bind(number).bind(start).persistent(false);
            statement.execute(&mut connection).await?;
            connection.close().await
        };
        if let Ok(Err(error)) = tokio::time::timeout(CONNECT_TIMEOUT, terminating).await {
            tracing::warn!(%error, "cannot terminate a goal session that exceeded its deadline");
        }
    }
}

pub fn options(options: PgConnectOptions) -> PgConnectOptions {
    options.statement_cache_capacity(0).application_name("trued goal").disable_statement_logging()
}

enum SessionError {
    Problem(GoalError),
    /// A SQL error and the length of the prefix before the goal's text, or `None` if another
    /// statement failed.
    Sql(sqlx::Error, Option<usize>),
}

impl From<sqlx::Error> for SessionError {
    fn from(error: sqlx::Error) -> Self {
        Self::Sql(error, None)
    }
}

impl From<GoalError> for SessionError {
    fn from(problem: GoalError) -> Self {
        Self::Problem(problem)
    }
}

/// Opens a connection and begins a read-only transaction with server-side timeouts.
async fn open(connector: &PgConnector, timeout: Millis, backend: &BackendHandle) -> Result<PgConnection, GoalError> {
    let opening = async {
        let mut connection = connector.goals.connect(connector.address()).await?;
        begin(&mut connection, connector.is_fleet, timeout).await?;
        // Avoid the `pg_stat_activity` view: planning its joins costs more than most goals.
        let text =
            "/* goal.session */ SELECT pid, backend_start::text FROM pg_stat_get_activity(pg_backend_pid())";
        backend.set(sqlx::query_as(text).fetch_one(&mut connection).await?);
        Ok(connection)
    };
    let opened = tokio::time::timeout(duration(timeout).min(CONNECT_TIMEOUT), opening).await;
    opened.unwrap_or(Err(sqlx::Error::PoolTimedOut)).map_err(|error| unavailable(&error))
}

async fn begin(connection: &mut PgConnection, is_fleet: bool, timeout: Millis) -> Result<(), sqlx::Error> {
    let text = if is_fleet {
        // End the query early if the client has disconnected.
        "/* goal.begin */ BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; \
         SET LOCAL client_connection_check_interval = '1s'"
    } else {
        "/* goal.begin */ BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"
    };
    sqlx::raw_sql(text).execute(&mut *connection).await?;
    set_limits(connection, timeout).await
}

fn unavailable(error: &sqlx::Error) -> GoalError {
    let message = match error {
        sqlx::Error::PoolTimedOut => "the database did not respond".to_owned(),
        error => error.to_string(),
    };
    // The role is missing or has another password, for example after a restore on another server.
    let hint = if is_auth_error(error) { "; run `trued migrate` to repair the goal role" } else { "" };
    GoalError::unavailable(format!("cannot run goal queries: {message}{hint}"))
}

/// Sets the limits before each query, so that a query that disables them affects only itself. Uses
/// `SET` so that the role does not need permission to call `set_config`.
async fn set_limits(connection: &mut PgConnection, timeout: Millis) -> Result<(), sqlx::Error> {
    let text = format!(
        "/* goal.bounds */ SET TRANSACTION READ ONLY; SET LOCAL statement_timeout = {timeout}; \
         SET LOCAL lock_timeout = {timeout}; SET LOCAL idle_in_transaction_session_timeout = {timeout}; \
         SET LOCAL standard_conforming_strings = on; SET LOCAL jit = off"
    );
    sqlx::raw_sql(dynamic_sql(text)).execute(connection).await.map(drop)
}

/// Tunes the planner. Goals on the fleet's database use no parallel workers, which compete with
/// pushes and cost more than they save on a few thousand rows.
///
/// Goals over candidates are steered towards index lookups. The default costs assume spinning disks
/// and switch to a full scan once one repository in a few hundred is a candidate. A merge join also
/// scans everything if no row matches.
async fn tune_planner(connection: &mut PgConnection, goal: &Goal) -> Result<(), sqlx::Error> {
    let text = if goal.candidates_only {
        "/* goal.steer */ SET LOCAL random_page_cost = 1.1; SET LOCAL seq_page_cost = 1; \
         SET LOCAL enable_mergejoin = off; SET LOCAL max_parallel_workers_per_gather = 0"
    } else if goal.uses_fleet_database() {
        "/* goal.steer */ SET LOCAL max_parallel_workers_per_gather = 0"
    } else {
        return Ok(());
    };
    sqlx::raw_sql(text).execute(connection).await.map(drop)
}

async fn close(connection: PgConnection) {
    // The session ends with its socket even if the terminate message is lost.
    if let Err(error) = connection.close().await {
        tracing::debug!(error = %error, "goal session was not closed cleanly");
    }
}

pub async fn check(connector: &PgConnector, goal: &Goal, backend: &BackendHandle) -> Result<Vec<Column>, GoalError> {
    let mut connection = open(connector, super::CHECK_TIMEOUT, backend).await?;
    let mut columns = None;
    for query in queries(goal) {
        let values = bindings(goal, query, 0, Some(&dummy_subject(goal)))?;
        let types: Vec<PgTypeInfo> = values.iter().map(type_of).collect();
        match (&mut connection).prepare_with(dynamic_sql(query.text.clone()), &types).await {
            Ok(prepared) => {
                columns.get_or_insert_with(|| prepared.columns().iter().map(column).collect());
            }
            Err(error) => {
                let failed = SessionError::Sql(error, Some(0));
                return Err(explain_error(connection, goal, query, failed, super::CHECK_TIMEOUT).await);
            }
        }
    }
    close(connection).await;
    Ok(columns.unwrap_or_default())
}

fn column(column: &sqlx::postgres::PgColumn) -> Column {
    let kind = match column.type_info().name() {
        "INT2" | "INT4" | "INT8" | "NUMERIC" | "FLOAT4" | "FLOAT8" => ColumnType::Number,
        "TEXT" | "VARCHAR" | "CHAR" | "NAME" => ColumnType::Text,
        "BOOL" => ColumnType::Other("a boolean".to_owned()),
        name => ColumnType::Other(name.to_lowercase()),
    };
    Column { name: column.name().to_owned(), kind }
}

fn type_of(value: &ParamValue) -> PgTypeInfo {
    match value {
        ParamValue::Integer(_) => <i64 as sqlx::Type<Postgres>>::type_info(),
        ParamValue::Fraction(_) => <f64 as sqlx::Type<Postgres>>::type_info(),
        ParamValue::Text(_) => <str as sqlx::Type<Postgres>>::type_info(),
    }
}

pub async fn evaluate(
    connector: &PgConnector,
    goal: &Goal,
    now: Option<Millis>,
    rows: RowSink,
    backend: &BackendHandle,
) -> Result<EvaluationSummary, GoalError> {
    let mut session = idle::take(connector, goal.timeout, backend).await?;
    match stream(&mut session.connection, connector.is_fleet, goal, now, rows).await {
        Ok(evaluated) => {
            // With unread rows, drop the connection so that the server stops sending.
            if !evaluated.truncated {
                idle::release(connector, session, backend).await;
            }
            Ok(evaluated)
        }
        Err(failed) => Err(explain_error(session.connection, goal, &goal.query, failed, goal.timeout).await),
    }
}

async fn stream(
    connection: &mut PgConnection,
    is_fleet: bool,
    goal: &Goal,
    now: Option<Millis>,
    rows: RowSink,
) -> Result<EvaluationSummary, SessionError> {
    let now = match now {
        Some(now) => now,
        None => clock(connection, is_fleet).await?,
    };
    let population = population(connection, goal, now).await?;
    set_limits(connection, goal.timeout).await?;
    tune_planner(connection, goal).await?;
    let values = bindings(goal, &goal.query, now, Some(&dummy_subject(goal)))?;
    let shape = RowLayout::of(connection, &goal.query.text, &values).await;
    let shape = shape.map_err(|error| SessionError::Sql(error, Some(layout::DESCRIBE_PREFIX.len())))?;
    let (text, head) = shape.statement(&format!("goal.evaluate {}", goal.name), &goal.query.text);
    let query = sqlx::query_with(dynamic_sql(text), arguments(&values)?).persistent(false);
    let mut sending = RowBatcher::new(goal, rows);
    let mut truncated = false;
    {
        let mut stream = query.fetch(connection);
        let in_goal = |error| SessionError::Sql(error, Some(head));
        while let Some(row) = stream.try_next().await.map_err(in_goal)? {
            if sending.is_full() {
                truncated = true;
                break;
            }
            let cells = shape.cells(&row).map_err(|reason| row_error(goal, sending.rows + 1, &reason))?;
            sending.row(cells).await?;
        }
    }
    sending.flush().await?;
    Ok(EvaluationSummary { now, rows: sending.rows, truncated, population })
}

async fn clock(connection: &mut PgConnection, is_fleet: bool) -> Result<Millis, sqlx::Error> {
    let text = if is_fleet {
        "/* goal.now */ SELECT now FROM clock"
    } else {
        "/* goal.now */ SELECT (extract(epoch FROM clock_timestamp()) * 1000)::bigint"
    };
    sqlx::query_scalar(text).persistent(false).fetch_one(connection).await
}

fn row_error(goal: &Goal, row: u64, reason: &str) -> GoalError {
    GoalError::definition(goal.format_error(goal.query.file_offset(0), format!("row {row}: {reason}")))
}

async fn population(connection: &mut PgConnection, goal: &Goal, now: Millis) -> Result<Option<i64>, SessionError> {
    match &goal.population {
        None => Ok(None),
        Some(Population::Counter(name)) => {
            let query =
                sqlx::query_scalar("/* goal.population */ SELECT value FROM counters WHERE name = $1");
            Ok(query.bind(*name).fetch_optional(connection).await?)
        }
        Some(Population::Query(query)) => {
            let values = bindings(goal, query, now, Some(&dummy_subject(goal)))?;
            let shape = RowLayout::of(connection, &query.text, &values).await?;
            let (text, _) = shape.statement("goal.population", &query.text);
            let statement = sqlx::query_with(dynamic_sql(text), arguments(&values)?).persistent(false);
            let Some(row) = statement.fetch_optional(connection).await? else { return Ok(None) };
            let cells = shape.cells(&row).map_err(|reason| row_error(goal, 1, &reason))?;
            let number = cells.first().map(|(_, value)| value).filter(|value| !value.is_null());
            Ok(number.map(|number| number.as_i64().ok_or_else(|| invalid_population(goal, query))).transpose()?)
        }
    }
}

pub async fn recheck(
    connector: &PgConnector,
    goal: &Goal,
    subject: &Subject,
    now: Option<Millis>,
    timeout: Millis,
    backend: &BackendHandle,
) -> Result<bool, GoalError> {
    let mut connection = open(connector, timeout, backend).await?;
    let query = goal.recheck.as_ref().unwrap_or(&goal.query);
    let found = async {
        let now = match now {
            Some(now) => now,
            None => clock(&mut connection, connector.is_fleet).await?,
        };
        let ((text, head), values) = (recheck_text(goal, numbered_placeholder), recheck_values(goal, subject, now)?);
        let statement = sqlx::query_with(dynamic_sql(text), arguments(&values)?).persistent(false);
        let row = statement.fetch_optional(&mut connection).await;
        Ok::<_, SessionError>(row.map_err(|error| SessionError::Sql(error, Some(head)))?.is_some())
    }
    .await;
    match found {
        Ok(found) => {
            close(connection).await;
            Ok(found)
        }
        Err(failed) => Err(explain_error(connection, goal, query, failed, timeout).await),
    }
}

fn arguments(values: &[ParamValue]) -> Result<PgArguments, sqlx::Error> {
    let mut arguments = PgArguments::default();
    values.iter().try_for_each(|value| add(&mut arguments, value))?;
    Ok(arguments)
}

fn add(arguments: &mut PgArguments, value: &ParamValue) -> Result<(), sqlx::Error> {
    use sqlx::Arguments as _;
    match value {
        ParamValue::Integer(number) => arguments.add(*number),
        ParamValue::Fraction(number) => arguments.add(*number),
        ParamValue::Text(text) => arguments.add(text.as_str()),
    }
    .map_err(sqlx::Error::Encode)
}

async fn explain_error(
    mut connection: PgConnection,
    goal: &Goal,
    query: &GoalQuery,
    failed: SessionError,
    timeout: Millis,
) -> GoalError {
    let (error, head) = match failed {
        SessionError::Problem(problem) => return problem,
        SessionError::Sql(error, head) => (error, head),
    };
    let database = error.as_database_error().and_then(|error| error.try_downcast_ref::<PgDatabaseError>());
    let Some(database) = database else {
        return GoalError::unavailable(format!("{}: {error}", goal.path.display()));
    };
    let (message, code) = (database.message().to_owned(), database.code().to_owned());
    if code == CANCELLED {
        return GoalError::timeout(goal, timeout);
    }
    if !DEFINITION_ERROR_CLASSES.iter().any(|class| code.starts_with(class)) {
        return GoalError::unavailable(format!("{}: {message} ({code})", goal.path.display()));
    }
    let offset = match (database.position(), head) {
        (Some(PgErrorPosition::Original(position)), Some(head)) => {
            Some(query.file_offset_of_char(position.saturating_sub(head)))
        }
        _ => None,
    };
    let hint = database.hint().map(str::to_owned);
    let columns = if explain::is_about_a_name(&message) { known_columns(&mut connection).await } else { Vec::new() };
    close(connection).await;
    let names = Names { columns, functions: Vec::new() };
    let engine_error = Said { engine: SqlEngine::Postgres, message, code, offset, hint };
    explain::problem(goal, query, &engine_error, &names)
}

/// Fetches column names for suggestions. The error aborted the transaction, so this rolls back
/// first.
async fn known_columns(connection: &mut PgConnection) -> Vec<Known> {
    if sqlx::query("/* goal.rollback */ ROLLBACK").execute(&mut *connection).await.is_err() {
        return Vec::new();
    }
    let text = "/* goal.known */ SELECT table_name::text, column_name::text FROM information_schema.columns
                 WHERE table_schema NOT IN ('pg_catalog', 'information_schema')
                 ORDER BY table_name, ordinal_position LIMIT 5000";
    sqlx::query_as(text).fetch_all(connection).await.unwrap_or_default()
}
