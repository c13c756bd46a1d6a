//! Goal sessions on PostgreSQL: a dedicated connection, one read-only transaction and server-side
//! timeouts.
//!
//! The timestamp, population and rows come from one snapshot. Statements are not cached, because a
//! cached plan would fail forever after a schema change. The server enforces the timeout too,
//! because a dropped connection leaves its query running until `statement_timeout`.
//!
//! Credentials are reloaded after an authentication failure, because `trued migrate` may have
//! changed the role's password.
//!
//! Sessions are reused between evaluations, because starting a server backend costs more than most
//! goals. A session is reused only after a successful evaluation, and is reset as connection
//! poolers do, so that no settings or locks carry over.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::TryStreamExt as _;
use parking_lot::Mutex;
use serde_json::Value as Json;
use sqlx::postgres::{
    PgArguments, PgConnectOptions, PgDatabaseError, PgErrorPosition, PgRow, PgTypeInfo, PgValueRef,
};
use sqlx::{
    Column as _, ConnectOptions as _, Connection as _, Decode, Executor as _, PgConnection,
    Postgres, Row as _, Statement as _, TypeInfo as _, ValueRef as _,
};
use trued_model::finding::Subject;
use trued_model::id::RepositoryId;
use trued_model::{DurationMs, Timestamp};

use super::evaluator::{AddressProvider, LoginProvider};
use super::explain::{self, EngineError, KnownColumn};
use super::statement::{Snapshot, Statement, Table};
use super::{
    CONNECT_TIMEOUT, EvaluationSummary, ForbiddenPlacements, GoalError, RowBatcher, RowSink,
    bindings, dummy_subject, dynamic_sql, evaluate_in_steps, invalid_population_error,
    numbered_placeholder, placement, queries, recheck_text, recheck_values, to_duration,
};
use crate::contract::{Cells, Column, ColumnType};
use crate::file::Population;
use crate::sql::GoalQuery;
use crate::sqlstate::{self, CANCELLED, LIMIT};
use crate::value::ParamValue;
use crate::{Goal, SqlEngine};

pub mod batch_recheck;
pub mod plan;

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
        *self.0.lock() = Some(session);
    }

    fn take(&self) -> Option<(i32, String)> {
        self.0.lock().take()
    }
}

impl PgConnector {
    pub fn new(options: PgConnectOptions, is_fleet: bool) -> Self {
        let options = session_options(options);
        let admin = PgLogin::new(options.clone().application_name("trued goal admin"));
        Self { goals: PgLogin::new(options), admin, is_fleet, host: None, idle: None }
    }

    /// Changes the connection options of goal sessions. The admin login is unaffected.
    pub fn update_login(&mut self, change: impl FnOnce(PgConnectOptions) -> PgConnectOptions) {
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
    pub fn set_address_provider(&mut self, host: Arc<AddressProvider>) {
        self.host = Some(host);
    }

    /// Enables session reuse between evaluations.
    pub fn enable_reuse(&mut self) {
        self.idle = Some(SessionPool::default());
    }

    fn address(&self) -> Option<(String, u16)> {
        self.host.as_ref().and_then(|host| host())
    }

    /// Terminates a session that exceeded its deadline. It is identified by PID and start time, so
    /// that a reused PID is not affected.
    pub async fn terminate(&self, backend: &BackendHandle) {
        let Some((pid, start)) = backend.take() else { return };
        let terminating = async {
            let mut connection = self.admin.connect(self.address()).await?;
            let text = "/* goal.end */ SELECT pg_terminate_backend(pid) FROM pg_stat_activity
                         WHERE pid = $1 AND backend_start::text = $2";
            let statement = sqlx::query(text).bind(pid).bind(start).persistent(false);
            statement.execute(&mut connection).await?;
            connection.close().await
        };
        if let Ok(Err(error)) = tokio::time::timeout(CONNECT_TIMEOUT, terminating).await {
            tracing::warn!(%error, "cannot terminate a goal session that exceeded its deadline");
        }
    }
}

/// Applies the connection settings that all goal sessions use.
pub fn session_options(options: PgConnectOptions) -> PgConnectOptions {
    options.statement_cache_capacity(0).application_name("trued goal").disable_statement_logging()
}

/// A failure inside a session: a finished goal error, or a SQL error that [`explain_error`] has yet
/// to convert.
pub enum SessionError {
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
async fn open(
    connector: &PgConnector,
    timeout: DurationMs,
    backend: &BackendHandle,
) -> Result<PgConnection, GoalError> {
    let opening = async {
        let mut connection = connector.goals.connect(connector.address()).await?;
        begin(&mut connection, connector.is_fleet, timeout).await?;
        // Avoid the `pg_stat_activity` view: planning its joins costs more than most goals.
        let text = "/* goal.session */ SELECT pid, backend_start::text \
             FROM pg_stat_get_activity(pg_backend_pid())";
        backend.set(sqlx::query_as(text).fetch_one(&mut connection).await?);
        Ok(connection)
    };
    let opened = tokio::time::timeout(to_duration(timeout).min(CONNECT_TIMEOUT), opening).await;
    opened.unwrap_or(Err(sqlx::Error::PoolTimedOut)).map_err(|error| unavailable_error(&error))
}

async fn begin(
    connection: &mut PgConnection,
    is_fleet: bool,
    timeout: DurationMs,
) -> Result<(), sqlx::Error> {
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

fn unavailable_error(error: &sqlx::Error) -> GoalError {
    let message = match error {
        sqlx::Error::PoolTimedOut => "the database did not respond".to_owned(),
        error => error.to_string(),
    };
    // The role is missing or has another password, for example after a restore on another server.
    let hint =
        if is_auth_error(error) { "; run `trued migrate` to repair the goal role" } else { "" };
    GoalError::unavailable(format!("cannot run goal queries: {message}{hint}"))
}

/// Sets the limits before each query, so that a query that disables them affects only itself. Uses
/// `SET` so that the role does not need permission to call `set_config`.
async fn set_limits(connection: &mut PgConnection, timeout: DurationMs) -> Result<(), sqlx::Error> {
    let text = format!(
        "/* goal.bounds */ SET TRANSACTION READ ONLY; SET LOCAL statement_timeout = {timeout}; \
         SET LOCAL lock_timeout = {timeout}; \
         SET LOCAL idle_in_transaction_session_timeout = {timeout}; \
         SET LOCAL standard_conforming_strings = on; SET LOCAL jit = off"
    );
    sqlx::raw_sql(dynamic_sql(text)).execute(connection).await.map(drop)
}

/// Tunes the query planner. Goals on the fleet's database use no parallel workers, which compete
/// with pushes and cost more than they save on a few thousand rows.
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

/// Prepares each of the goal's queries and returns the columns of the main one.
pub async fn check(
    connector: &PgConnector,
    goal: &Goal,
    backend: &BackendHandle,
) -> Result<Vec<Column>, GoalError> {
    let mut connection = open(connector, super::CHECK_TIMEOUT, backend).await?;
    let mut columns = None;
    for query in queries(goal) {
        let values = bindings(goal, query, 0, Some(&dummy_subject(goal)))?;
        let types: Vec<PgTypeInfo> = values.iter().map(type_of).collect();
        match (&mut connection).prepare_with(dynamic_sql(query.text.clone()), &types).await {
            Ok(prepared) => {
                columns.get_or_insert_with(|| {
                    prepared.columns().iter().map(describe_column).collect()
                });
            }
            Err(error) => {
                let failed = SessionError::Sql(error, Some(0));
                return Err(
                    explain_error(connection, goal, query, failed, super::CHECK_TIMEOUT).await
                );
            }
        }
    }
    close(connection).await;
    Ok(columns.unwrap_or_default())
}

fn describe_column(column: &sqlx::postgres::PgColumn) -> Column {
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
        ParamValue::Integer(_) | ParamValue::Version(_) => {
            <i64 as sqlx::Type<Postgres>>::type_info()
        }
        ParamValue::Fraction(_) => <f64 as sqlx::Type<Postgres>>::type_info(),
        ParamValue::Text(_) => <str as sqlx::Type<Postgres>>::type_info(),
    }
}

/// Runs the goal's query and sends its rows to `rows`. A `now` of `None` uses the database's clock.
pub async fn evaluate(
    connector: &PgConnector,
    goal: &Goal,
    now: Option<Timestamp>,
    rows: RowSink,
    backend: &BackendHandle,
) -> Result<EvaluationSummary, GoalError> {
    let mut session = acquire(connector, goal.timeout, backend).await?;
    match stream_rows(&mut session.connection, connector.is_fleet, goal, now, rows).await {
        Ok(evaluated) => {
            // With unread rows, drop the connection so that the server stops sending.
            if !evaluated.truncated {
                release(connector, session, backend).await;
            }
            Ok(evaluated)
        }
        Err(failed) => {
            Err(explain_error(session.connection, goal, &goal.query, failed, goal.timeout).await)
        }
    }
}

async fn stream_rows(
    connection: &mut PgConnection,
    is_fleet: bool,
    goal: &Goal,
    now: Option<Timestamp>,
    rows: RowSink,
) -> Result<EvaluationSummary, SessionError> {
    let now = match now {
        Some(now) => now,
        None => query_now(connection, is_fleet).await?,
    };
    let population = query_population(connection, goal, now).await?;
    set_limits(connection, goal.timeout).await?;
    tune_planner(connection, goal).await?;
    let mut batcher = RowBatcher::new(goal, rows);
    let truncated = match evaluate_in_steps(connection, now, &mut batcher).await? {
        Some(truncated) => truncated,
        None => stream_statement(connection, now, &mut batcher).await?,
    };
    batcher.flush().await?;
    Ok(EvaluationSummary { now, rows: batcher.rows, truncated, population })
}

/// Streams the rows of a single-statement goal. Returns whether `rows` reached its limit.
async fn stream_statement(
    connection: &mut PgConnection,
    now: Timestamp,
    rows: &mut RowBatcher<'_>,
) -> Result<bool, SessionError> {
    let goal = rows.goal;
    let statement = Statement::evaluation(goal, now, SqlEngine::Postgres)?;
    let (layout, statement) = describe(connection, goal, &statement).await?;
    let query = sqlx::query_with(dynamic_sql(statement.text), arguments(&statement.values)?);
    let mut stream = query.persistent(false).fetch(connection);
    let in_goal = |error| SessionError::Sql(error, statement.prefix_len);
    while let Some(row) = stream.try_next().await.map_err(in_goal)? {
        if rows.is_full() {
            return Ok(true);
        }
        let cells = layout.cells(&row).map_err(|reason| row_error(goal, rows.rows + 1, &reason))?;
        rows.push_row(cells).await?;
    }
    Ok(false)
}

/// Returns the layout of a statement's rows, and the statement that returns them in that layout.
async fn describe(
    connection: &mut PgConnection,
    goal: &Goal,
    statement: &Statement,
) -> Result<(RowLayout, Statement), SessionError> {
    let prefix_len = |added: usize| statement.prefix_len.map(|len| len + added);
    let layout = RowLayout::of(connection, &statement.text, &statement.values).await;
    let layout =
        layout.map_err(|error| SessionError::Sql(error, prefix_len(DESCRIBE_PREFIX.len())))?;
    let (text, head) = layout.statement(&format!("goal.evaluate {}", goal.name), &statement.text);
    Ok((layout, Statement { text, values: statement.values.clone(), prefix_len: prefix_len(head) }))
}

impl Snapshot for PgConnection {
    type Error = SessionError;

    const ENGINE: SqlEngine = SqlEngine::Postgres;

    async fn read(
        &mut self,
        goal: &Goal,
        statement: &Statement,
        limit: usize,
    ) -> Result<Table, SessionError> {
        let (layout, statement) = describe(self, goal, statement).await?;
        let query = sqlx::query_with(dynamic_sql(statement.text), arguments(&statement.values)?);
        let mut stream = query.persistent(false).fetch(self);
        let mut table = Table::default();
        while let Some(row) = stream.try_next().await?.filter(|_| table.len() < limit) {
            let number = table.len() as u64 + 1;
            table.push(layout.cells(&row).map_err(|reason| row_error(goal, number, &reason))?);
        }
        Ok(table)
    }
}

/// Returns the fileservers that a placement rule forbids for each repository.
pub async fn forbidden_placements(
    connector: &PgConnector,
    rule: &Goal,
    repositories: &[RepositoryId],
    timeout: DurationMs,
    backend: &BackendHandle,
) -> Result<ForbiddenPlacements, GoalError> {
    let mut session = acquire(connector, timeout, backend).await?;
    let connection = &mut session.connection;
    let found = async {
        tune_planner(connection, rule).await?;
        let now = query_now(connection, connector.is_fleet).await?;
        placement::forbidden(connection, rule, repositories, now).await
    };
    match found.await {
        Ok(found) => {
            release(connector, session, backend).await;
            Ok(found)
        }
        Err(failed) => {
            Err(explain_error(session.connection, rule, &rule.query, failed, timeout).await)
        }
    }
}

async fn query_now(
    connection: &mut PgConnection,
    is_fleet: bool,
) -> Result<Timestamp, sqlx::Error> {
    let text = if is_fleet {
        "/* goal.now */ SELECT now FROM clock"
    } else {
        "/* goal.now */ SELECT (extract(epoch FROM clock_timestamp()) * 1000)::bigint"
    };
    sqlx::query_scalar(text).persistent(false).fetch_one(connection).await
}

fn row_error(goal: &Goal, row: u64, reason: &str) -> GoalError {
    GoalError::definition(
        goal.format_error(goal.query.file_offset(0), format!("row {row}: {reason}")),
    )
}

async fn query_population(
    connection: &mut PgConnection,
    goal: &Goal,
    now: Timestamp,
) -> Result<Option<i64>, SessionError> {
    match &goal.population {
        None => Ok(None),
        Some(Population::Counter(name)) => {
            let query = sqlx::query_scalar(
                "/* goal.population */ SELECT value FROM counters WHERE name = $1",
            );
            Ok(query.bind(*name).fetch_optional(connection).await?)
        }
        Some(Population::Query(query)) => {
            let values = bindings(goal, query, now, Some(&dummy_subject(goal)))?;
            let layout = RowLayout::of(connection, &query.text, &values).await?;
            let (text, _) = layout.statement("goal.population", &query.text);
            let statement =
                sqlx::query_with(dynamic_sql(text), arguments(&values)?).persistent(false);
            let Some(row) = statement.fetch_optional(connection).await? else { return Ok(None) };
            let cells = layout.cells(&row).map_err(|reason| row_error(goal, 1, &reason))?;
            let number = cells.first().map(|(_, value)| value).filter(|value| !value.is_null());
            Ok(number
                .map(|number| number.as_i64().ok_or_else(|| invalid_population_error(goal, query)))
                .transpose()?)
        }
    }
}

/// Returns whether the goal reports `subject`.
pub async fn recheck(
    connector: &PgConnector,
    goal: &Goal,
    subject: &Subject,
    now: Option<Timestamp>,
    timeout: DurationMs,
    backend: &BackendHandle,
) -> Result<bool, GoalError> {
    let mut connection = open(connector, timeout, backend).await?;
    let query = goal.recheck.as_ref().unwrap_or(&goal.query);
    let found = async {
        let now = match now {
            Some(now) => now,
            None => query_now(&mut connection, connector.is_fleet).await?,
        };
        let ((text, head), values) =
            (recheck_text(goal, numbered_placeholder), recheck_values(goal, subject, now)?);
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
    values.iter().try_for_each(|value| add_argument(&mut arguments, value))?;
    Ok(arguments)
}

fn add_argument(arguments: &mut PgArguments, value: &ParamValue) -> Result<(), sqlx::Error> {
    use sqlx::Arguments as _;
    match value {
        ParamValue::Integer(number) | ParamValue::Version(number) => arguments.add(*number),
        ParamValue::Fraction(number) => arguments.add(*number),
        ParamValue::Text(text) => arguments.add(text.as_str()),
    }
    .map_err(sqlx::Error::Encode)
}

/// Classifies a failure as a timeout, an unavailable database or an error in the goal file.
async fn explain_error(
    mut connection: PgConnection,
    goal: &Goal,
    query: &GoalQuery,
    failed: SessionError,
    timeout: DurationMs,
) -> GoalError {
    let (error, head) = match failed {
        SessionError::Problem(problem) => return problem,
        SessionError::Sql(error, head) => (error, head),
    };
    let database =
        error.as_database_error().and_then(|error| error.try_downcast_ref::<PgDatabaseError>());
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
    let columns = if explain::is_unknown_name(&message) {
        known_columns(&mut connection).await
    } else {
        Vec::new()
    };
    close(connection).await;
    explain::goal_error(
        goal,
        query,
        &EngineError { message, code: Some(code), offset, hint },
        &columns,
    )
}

/// Fetches column names for suggestions. The error aborted the transaction, so this rolls back
/// first.
async fn known_columns(connection: &mut PgConnection) -> Vec<KnownColumn> {
    if sqlx::query("/* goal.rollback */ ROLLBACK").execute(&mut *connection).await.is_err() {
        return Vec::new();
    }
    let text = "/* goal.known */ SELECT table_name::text, column_name::text FROM information_schema.columns
                 WHERE table_schema NOT IN ('pg_catalog', 'information_schema')
                 ORDER BY table_name, ordinal_position LIMIT 5000";
    sqlx::query_as(text).fetch_all(connection).await.unwrap_or_default()
}

/// Connection options with refreshable credentials. Clones share the latest credentials.
#[derive(Clone)]
pub struct PgLogin {
    options: Arc<Mutex<PgConnectOptions>>,
    login: Option<Arc<LoginProvider>>,
}

impl PgLogin {
    pub fn new(options: PgConnectOptions) -> Self {
        Self { options: Arc::new(Mutex::new(options)), login: None }
    }

    pub fn options(&self) -> PgConnectOptions {
        self.options.lock().clone()
    }

    /// Sets the provider of the current role and password.
    pub fn set_provider(&mut self, login: Arc<LoginProvider>) {
        self.login = Some(login);
    }

    /// Connects to the database, using `address` instead of the configured host and port if given.
    pub async fn connect(
        &self,
        address: Option<(String, u16)>,
    ) -> Result<PgConnection, sqlx::Error> {
        let with_address = |options: PgConnectOptions| match &address {
            Some((host, port)) => options.host(host).port(*port),
            None => options,
        };
        let auth_error = match Box::pin(with_address(self.options()).connect()).await {
            Err(error) if is_auth_error(&error) => error,
            result => return result,
        };
        let Some(login) = &self.login else { return Err(auth_error) };
        let Some((role, password)) = login().await else { return Err(auth_error) };
        let options = self.options().username(&role).password(&password);
        let connection = Box::pin(with_address(options.clone()).connect()).await?;
        *self.options.lock() = options;
        Ok(connection)
    }
}

/// Whether the server rejected the role or its password.
pub fn is_auth_error(error: &sqlx::Error) -> bool {
    let code = error.as_database_error().and_then(sqlx::error::DatabaseError::code);
    code.is_some_and(|code| code.starts_with("28"))
}

/// Maximum age for reuse. The host name may resolve to another server by then, or the role may be
/// gone.
const MAX_AGE: Duration = Duration::from_mins(1);
/// Timeout for reusing or resetting a session. On expiry the session is discarded.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Makes the server close sessions that are never reused.
const SET_IDLE_TIMEOUT: &str = "/* goal.rest */ SET idle_session_timeout = '70s'";

/// The connection of one evaluation.
pub struct PooledSession {
    pub connection: PgConnection,
    /// Database address at the time of connecting.
    address: Option<(String, u16)>,
    opened: Instant,
}

/// Idle sessions with their backend IDs. The pool never exceeds peak concurrency. Clones share it.
#[derive(Clone, Default)]
pub struct SessionPool(Arc<Mutex<Vec<IdleSession>>>);

/// A session with its backend's PID and start time.
type IdleSession = (PooledSession, (i32, String));

impl SessionPool {
    /// Takes the most recently used session that is still valid.
    fn take(&self, address: Option<&(String, u16)>) -> Option<IdleSession> {
        let mut sessions = self.0.lock();
        sessions.retain(|(session, _)| {
            session.address.as_ref() == address && session.opened.elapsed() < MAX_AGE
        });
        sessions.pop()
    }
}

/// Returns a pooled or new session with an open transaction.
pub async fn acquire(
    connector: &PgConnector,
    timeout: DurationMs,
    backend: &BackendHandle,
) -> Result<PooledSession, GoalError> {
    let address = connector.address();
    if let Some((mut session, backend_id)) =
        connector.idle.as_ref().and_then(|idle| idle.take(address.as_ref()))
    {
        let begun = tokio::time::timeout(
            RESPONSE_TIMEOUT,
            begin(&mut session.connection, connector.is_fleet, timeout),
        )
        .await;
        if matches!(begun, Ok(Ok(()))) {
            backend.set(backend_id);
            return Ok(session);
        }
    }
    Ok(PooledSession {
        connection: open(connector, timeout, backend).await?,
        address,
        opened: Instant::now(),
    })
}

/// Returns a session to the pool, or closes it.
pub async fn release(connector: &PgConnector, mut session: PooledSession, backend: &BackendHandle) {
    let Some(idle) = &connector.idle else { return close(session.connection).await };
    let reset = tokio::time::timeout(RESPONSE_TIMEOUT, reset(&mut session.connection)).await;
    // Clear the handle, so that this evaluation cannot terminate a session that another one is
    // using.
    if let (Ok(Ok(())), Some(backend_id)) = (reset, backend.take()) {
        idle.0.lock().push((session, backend_id));
    }
}

/// Ends the transaction and releases session-level advisory locks, which survive a rollback.
async fn reset(connection: &mut PgConnection) -> Result<(), sqlx::Error> {
    // Run separately: the server would combine them into one transaction, in which `DISCARD ALL` is
    // not allowed.
    for text in ["/* goal.rollback */ ROLLBACK", "/* goal.reset */ DISCARD ALL", SET_IDLE_TIMEOUT] {
        sqlx::raw_sql(text).execute(&mut *connection).await?;
    }
    Ok(())
}

/// Maximum size of one row's values in bytes. A row is meant to be a readable summary.
const MAX_ROW_BYTES: usize = 64 * 1024;
/// Prefix of the statement that describes a query's columns.
pub const DESCRIBE_PREFIX: &str = "/* goal.columns */ SELECT * FROM (";

/// How a column's values are transferred from the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Encoding {
    Integer,
    Text,
    Json,
}

impl Encoding {
    fn of(kind: &PgTypeInfo) -> Self {
        match kind.name() {
            "INT2" | "INT4" | "INT8" => Self::Integer,
            "TEXT" | "VARCHAR" => Self::Text,
            _ => Self::Json,
        }
    }

    fn select_expression(self, column: &str) -> String {
        match self {
            Self::Integer => format!("CAST({column} AS BIGINT)"),
            Self::Text => format!("CAST({column} AS TEXT)"),
            Self::Json => format!("CAST(to_json({column}) AS TEXT)"),
        }
    }

    fn read(self, value: PgValueRef<'_>) -> Result<Json, sqlx::error::BoxDynError> {
        Ok(match self {
            _ if value.is_null() => Json::Null,
            Self::Integer => <i64 as Decode<Postgres>>::decode(value)?.into(),
            Self::Text => value.as_str()?.into(),
            Self::Json => serde_json::from_str(value.as_str()?)?,
        })
    }
}

/// Names and encodings of a query's columns. They stay valid until the transaction ends, because it
/// locks the tables against schema changes.
///
/// Integers and text, which cover nearly all columns, are transferred natively. Other types are
/// converted to JSON by the server so that they can be used as evidence. Converting whole rows to
/// JSON made evaluations a third slower.
pub struct RowLayout(Vec<(String, Encoding)>);

impl RowLayout {
    /// Has the server parse the query, wrapped in [`DESCRIBE_PREFIX`], without planning or running
    /// it.
    pub async fn of(
        connection: &mut PgConnection,
        query: &str,
        values: &[ParamValue],
    ) -> sqlx::Result<Self> {
        let types: Vec<PgTypeInfo> = values.iter().map(type_of).collect();
        let prepared = connection
            .prepare_with(dynamic_sql(format!("{DESCRIBE_PREFIX}{query}\n) AS g")), &types)
            .await?;
        let columns = prepared.columns().iter();
        Ok(Self(
            columns
                .map(|column| (column.name().to_owned(), Encoding::of(column.type_info())))
                .collect(),
        ))
    }

    /// Builds the statement that returns the query's rows in this layout. Also returns the length
    /// of its prefix. Columns are selected by position, because their names are untrusted.
    pub fn statement(&self, label: &str, query: &str) -> (String, usize) {
        let aliases: Vec<String> = (1..=self.0.len()).map(|alias| format!("c{alias}")).collect();
        let select_expression: Vec<String> = self
            .0
            .iter()
            .zip(&aliases)
            .map(|((_, encoding), alias)| encoding.select_expression(alias))
            .collect();
        let head = format!("/* {label} */ SELECT {} FROM (", select_expression.join(", "));
        (format!("{head}{query}\n) AS g ({})", aliases.join(", ")), head.len())
    }

    /// Decodes a row of that statement, or returns an error message.
    pub fn cells(&self, row: &PgRow) -> Result<Cells<'_>, String> {
        let given = |index| row.try_get_raw(index).ok().filter(|value| !value.is_null());
        let lengths =
            (0..row.len()).filter_map(given).map(|value| value.as_bytes().map_or(0, <[u8]>::len));
        let bytes: usize = lengths.sum();
        if bytes > MAX_ROW_BYTES {
            let message = format!("{bytes} bytes exceed the limit of {MAX_ROW_BYTES}");
            return Err(sqlstate::message(
                &message,
                LIMIT,
                "return only the columns that operators need",
            ));
        }
        let mut cells = Vec::with_capacity(self.0.len());
        for (index, (name, encoding)) in self.0.iter().enumerate() {
            let value =
                row.try_get_raw(index).map_err(Into::into).and_then(|value| encoding.read(value));
            cells.push((
                name.as_str(),
                value.map_err(|error| format!("column \"{name}\": {error}"))?,
            ));
        }
        Ok(cells)
    }
}
