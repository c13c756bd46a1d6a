//! Goal sessions on PostgreSQL: a dedicated connection, one read-only transaction and server-side
//! timeouts.
//!
//! The timestamp, population and rows come from one snapshot. Statements are not cached, because a
//! cached plan would fail forever after a schema change. The server enforces the timeout too,
//! because a dropped connection leaves its query running until `statement_timeout`.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use parking_lot::Mutex;
use sqlx::postgres::{PgArguments, PgConnectOptions, PgDatabaseError, PgErrorPosition, PgTypeInfo};
use sqlx::{
    Column as _, ConnectOptions as _, Connection as _, Executor as _, PgConnection, Postgres,
    Statement as _, TypeInfo as _,
};
use trued_model::circuit_breaker::population_counter;
use trued_model::finding::Subject;
use trued_model::{Timestamp, postgres_session};

use super::bindings::WrappedQuery;
use super::explain::{self, EngineError, KnownColumn};
use super::placement::RuleScope;
use super::statement::{Snapshot, Statement, Table};
use super::{
    CHECK_TIMEOUT, CONNECT_TIMEOUT, EvaluationSummary, FEATURE_QUERY, ForbiddenPlacements,
    GoalError, POPULATION_QUERY, RowBatcher, RowSink, bindings, dynamic_sql, evaluate_in_steps,
    numbered_placeholder, placement, recheck_statement, recheck_values,
};
use crate::contract::{Column, ColumnType};
use crate::sqlstate::CANCELLED;
use crate::value::ParamValue;
use crate::{Goal, SqlEngine};

use layout::{DESCRIBE_PREFIX, RowLayout};
pub use login::LoginProvider;
use login::{PgLogin, is_auth_error};
use pool::{PooledSession, SessionPool, acquire, release};

pub mod ad_hoc;
pub mod batch_recheck;
mod layout;
mod login;
pub mod plan;
mod pool;

/// SQLSTATE classes that blame the goal's definition: bad cardinality or data, unsupported
/// features, writes in a read-only transaction, syntax or name errors, and exceeded limits.
const DEFINITION_ERROR_CLASSES: [&str; 6] = ["21", "22", "0A", "25", "42", "54"];

/// Provides a database's current host and port. `None` means the configured address.
pub type AddressProvider = dyn Fn() -> Option<(String, u16)> + Send + Sync;

/// Opens goal sessions on a PostgreSQL database.
#[derive(Clone)]
pub struct PgConnector {
    goals: PgLogin,
    /// Login of the main role, used to terminate runaway sessions.
    admin: PgLogin,
    /// Provides the current address, if the database can fail over.
    host: Option<Arc<AddressProvider>>,
    /// The schema that has the fleet's tables. If `None`, the role's search path applies.
    schema: Option<String>,
    /// Pool of idle sessions. If `None`, each session is closed after use.
    idle: Option<SessionPool>,
}

/// Identifies a server backend. The start time tells it apart from a later one with the same PID.
#[derive(Debug)]
struct BackendId {
    pid: i32,
    started: String,
}

/// Remembers the server backend that runs a query, so that another connection can terminate it.
#[derive(Debug, Default)]
pub struct BackendHandle(Mutex<Option<BackendId>>);

impl BackendHandle {
    fn set(&self, id: BackendId) {
        *self.0.lock() = Some(id);
    }

    fn take(&self) -> Option<BackendId> {
        self.0.lock().take()
    }
}

impl PgConnector {
    pub fn new(options: PgConnectOptions) -> Self {
        let options = session_options(options);
        let admin = PgLogin::new(options.clone().application_name("trued goal admin"));
        Self { goals: PgLogin::new(options), admin, host: None, schema: None, idle: None }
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

    pub fn set_schema(&mut self, schema: Option<&str>) {
        self.schema = schema.map(str::to_owned);
    }

    /// Enables session reuse between evaluations.
    pub fn enable_reuse(&mut self) {
        self.idle = Some(SessionPool::default());
    }

    fn address(&self) -> Option<(String, u16)> {
        self.host.as_ref().and_then(|host| host())
    }

    /// Returns the statements that set up a new or reset session.
    fn setup(&self, connection: &PgConnection) -> String {
        postgres_session::setup(connection, self.schema.as_deref())
    }

    async fn connect(&self, login: &PgLogin) -> Result<PgConnection, sqlx::Error> {
        let mut connection = login.connect(self.address()).await?;
        let setup = dynamic_sql(self.setup(&connection));
        connection.execute(setup).await?;
        Ok(connection)
    }

    /// Terminates a session that exceeded its deadline.
    pub async fn terminate(&self, backend: &BackendHandle) {
        let Some(BackendId { pid, started }) = backend.take() else { return };
        let terminating = async {
            let mut connection = self.connect(&self.admin).await?;
            let text = r"/* goal.terminate */
                SELECT pg_terminate_backend(pid)
                  FROM pg_stat_activity
                 WHERE pid = $1 AND backend_start::text = $2";
            let statement = sqlx::query(text).bind(pid).bind(started).persistent(false);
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
    postgres_session::startup(options)
        .statement_cache_capacity(0)
        .application_name("trued goal")
        .disable_statement_logging()
}

/// A failure inside a session: a finished goal error, or a SQL error that [`explain_error`] has yet
/// to convert.
pub enum SessionError {
    Problem(GoalError),
    Sql {
        error: sqlx::Error,
        /// Length of the text before the goal's query, or `None` if another statement failed.
        prefix_len: Option<usize>,
    },
}

impl From<sqlx::Error> for SessionError {
    fn from(error: sqlx::Error) -> Self {
        Self::Sql { error, prefix_len: None }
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
    timeout: Duration,
    backend: &BackendHandle,
) -> Result<PgConnection, GoalError> {
    let opening = async {
        let mut connection = connector.connect(&connector.goals).await?;
        begin(&mut connection, timeout).await?;
        // Avoid the `pg_stat_activity` view: planning its joins costs more than most goals.
        let text = r"/* goal.session */
            SELECT pid, backend_start::text
              FROM pg_stat_get_activity(pg_backend_pid())";
        let (pid, started) = sqlx::query_as(text).fetch_one(&mut connection).await?;
        backend.set(BackendId { pid, started });
        Ok(connection)
    };
    let opened = tokio::time::timeout(timeout.min(CONNECT_TIMEOUT), opening).await;
    opened.unwrap_or(Err(sqlx::Error::PoolTimedOut)).map_err(|error| unavailable_error(&error))
}

async fn begin(connection: &mut PgConnection, timeout: Duration) -> Result<(), sqlx::Error> {
    let text = "/* goal.begin */ BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY";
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
/// `SET` so that the role does not need permission to call `set_config`. The connection check ends
/// a query whose evaluation was cancelled.
async fn set_limits(connection: &mut PgConnection, timeout: Duration) -> Result<(), sqlx::Error> {
    let millis = timeout.as_millis();
    let text = format!(
        r"/* goal.limits */
          SET TRANSACTION READ ONLY;
          SET LOCAL statement_timeout = {millis};
          SET LOCAL lock_timeout = {millis};
          SET LOCAL idle_in_transaction_session_timeout = {millis};
          SET LOCAL client_connection_check_interval = '1s'"
    );
    sqlx::raw_sql(dynamic_sql(text)).execute(connection).await.map(drop)
}

/// Tunes the query planner. Goals use no parallel workers, which compete with pushes and cost
/// more than they save on a few thousand rows.
///
/// Goals over candidates are steered towards index lookups. The default costs assume spinning disks
/// and switch to a full scan once one repository in a few hundred is a candidate. A merge join also
/// scans everything if no row matches.
async fn tune_planner(connection: &mut PgConnection, goal: &Goal) -> Result<(), sqlx::Error> {
    let mut text = r"/* goal.tune_planner */
        SET LOCAL max_parallel_workers_per_gather = 0;"
        .to_owned();
    if goal.candidates_only {
        text += r"
            SET LOCAL random_page_cost = 1.1;
            SET LOCAL seq_page_cost = 1;
            SET LOCAL enable_mergejoin = off";
    }
    sqlx::raw_sql(dynamic_sql(text)).execute(connection).await.map(drop)
}

/// Releases the session after a success, or uses it to explain the failure.
async fn finish<T>(
    connector: &PgConnector,
    session: PooledSession,
    backend: &BackendHandle,
    goal: &Goal,
    timeout: Duration,
    result: Result<T, SessionError>,
) -> Result<T, GoalError> {
    match result {
        Ok(value) => {
            release(connector, session, backend).await;
            Ok(value)
        }
        Err(failed) => Err(explain_error(session.connection, goal, failed, timeout).await),
    }
}

async fn close(connection: PgConnection) {
    // The session ends with its socket even if the terminate message is lost.
    if let Err(error) = connection.close().await {
        tracing::debug!(error = %error, "goal session was not closed cleanly");
    }
}

/// Prepares the goal's query and returns its columns.
pub async fn check(
    connector: &PgConnector,
    goal: &Goal,
    backend: &BackendHandle,
) -> Result<Vec<Column>, GoalError> {
    let mut connection = open(connector, CHECK_TIMEOUT, backend).await?;
    let query = &goal.query;
    let types: Vec<PgTypeInfo> = bindings(goal, Timestamp::EPOCH)?.iter().map(type_of).collect();
    let columns = match connection.prepare_with(dynamic_sql(query.text.clone()), &types).await {
        Ok(prepared) => prepared.columns().iter().map(describe_column).collect(),
        Err(error) => {
            let failed = SessionError::Sql { error, prefix_len: Some(0) };
            return Err(explain_error(connection, goal, failed, CHECK_TIMEOUT).await);
        }
    };
    close(connection).await;
    Ok(columns)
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
        ParamValue::Text(_) | ParamValue::Rows(_) => <str as sqlx::Type<Postgres>>::type_info(),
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
    match stream_rows(&mut session.connection, goal, now, rows).await {
        // With unread rows, drop the connection so that the server stops sending.
        Ok(evaluated) if evaluated.truncated => Ok(evaluated),
        result => finish(connector, session, backend, goal, goal.timeout, result).await,
    }
}

async fn stream_rows(
    connection: &mut PgConnection,
    goal: &Goal,
    now: Option<Timestamp>,
    rows: RowSink,
) -> Result<EvaluationSummary, SessionError> {
    let now = match now {
        Some(now) => now,
        None => query_now(connection).await?,
    };
    if let Some(feature) = goal.requires
        && sqlx::query(FEATURE_QUERY)
            .bind(feature)
            .fetch_optional(&mut *connection)
            .await?
            .is_none()
    {
        return Ok(EvaluationSummary::off(now));
    }
    let population = match population_counter(goal.subject) {
        Some(name) => {
            sqlx::query_scalar(POPULATION_QUERY).bind(name).fetch_optional(&mut *connection).await?
        }
        None => None,
    };
    tune_planner(connection, goal).await?;

    let mut batcher = RowBatcher::new(goal, rows);
    let truncated = match evaluate_in_steps(connection, now, &mut batcher).await? {
        Some(truncated) => Ok(truncated),
        None => stream_statement(connection, now, &mut batcher).await,
    };
    // The rows that precede a timeout are violations too.
    batcher.flush().await?;
    let truncated = truncated?;
    Ok(EvaluationSummary { now, rows: batcher.count, truncated, population, is_off: false })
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
    let in_goal = |error| SessionError::Sql { error, prefix_len: statement.prefix_len };
    while let Some(row) = stream.try_next().await.map_err(in_goal)? {
        if rows.is_full() {
            return Ok(true);
        }
        let cells =
            layout.cells(&row).map_err(|reason| row_error(goal, rows.count + 1, &reason))?;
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
    let layout = layout.map_err(|error| SessionError::Sql {
        error,
        prefix_len: prefix_len(DESCRIBE_PREFIX.len()),
    })?;
    let wrapped = layout.statement(&format!("goal.evaluate {}", goal.name), &statement.text);
    let statement = Statement {
        text: wrapped.text,
        values: statement.values.clone(),
        prefix_len: prefix_len(wrapped.prefix_len),
    };
    Ok((layout, statement))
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
        while let Some(row) = stream.try_next().await?
            && table.len() < limit
        {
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
    scope: RuleScope<'_>,
    timeout: Duration,
    backend: &BackendHandle,
) -> Result<ForbiddenPlacements, GoalError> {
    let mut session = acquire(connector, timeout, backend).await?;
    let connection = &mut session.connection;
    let found = async {
        tune_planner(connection, rule).await?;
        let now = query_now(connection).await?;
        placement::forbidden_in_scope(connection, rule, scope, now).await
    }
    .await;
    finish(connector, session, backend, rule, timeout, found).await
}

async fn query_now(connection: &mut PgConnection) -> Result<Timestamp, sqlx::Error> {
    let text = r"/* goal.now */
        SELECT now
          FROM clock";
    sqlx::query_scalar(text).persistent(false).fetch_one(connection).await
}

fn row_error(goal: &Goal, row: u64, reason: &str) -> GoalError {
    GoalError::definition(
        goal.format_error(goal.query.file_offset(0), format!("row {row}: {reason}")),
    )
}

/// Returns whether the goal reports `subject`.
pub async fn recheck(
    connector: &PgConnector,
    goal: &Goal,
    subject: &Subject,
    now: Option<Timestamp>,
    timeout: Duration,
    backend: &BackendHandle,
) -> Result<bool, GoalError> {
    let mut session = acquire(connector, timeout, backend).await?;
    let found = async {
        let now = match now {
            Some(now) => now,
            None => query_now(&mut session.connection).await?,
        };
        let WrappedQuery { text, prefix_len } = recheck_statement(goal, numbered_placeholder);
        let values = recheck_values(goal, subject, now)?;
        let statement = sqlx::query_with(dynamic_sql(text), arguments(&values)?).persistent(false);
        let row = statement.fetch_optional(&mut session.connection).await;
        let row = row.map_err(|error| SessionError::Sql { error, prefix_len: Some(prefix_len) })?;
        Ok::<_, SessionError>(row.is_some())
    }
    .await;
    finish(connector, session, backend, goal, timeout, found).await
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
        ParamValue::Rows(json) => arguments.add(&**json),
    }
    .map_err(sqlx::Error::Encode)
}

/// Classifies a failure as a timeout, an unavailable database or an error in the goal file.
async fn explain_error(
    mut connection: PgConnection,
    goal: &Goal,
    failed: SessionError,
    timeout: Duration,
) -> GoalError {
    let query = &goal.query;
    let (error, prefix_len) = match failed {
        SessionError::Problem(problem) => return problem,
        SessionError::Sql { error, prefix_len } => (error, prefix_len),
    };
    let database =
        error.as_database_error().and_then(|error| error.try_downcast_ref::<PgDatabaseError>());
    let Some(database) = database else {
        return GoalError::unavailable(format!("{}: {error}", goal.path.display()));
    };

    let message = database.message().to_owned();
    let code = database.code().to_owned();
    if code == CANCELLED {
        return GoalError::timeout(goal, timeout);
    }
    if !DEFINITION_ERROR_CLASSES.iter().any(|class| code.starts_with(class)) {
        return GoalError::unavailable(format!("{}: {message} ({code})", goal.path.display()));
    }

    let offset = match (database.position(), prefix_len) {
        (Some(PgErrorPosition::Original(position)), Some(prefix_len)) => {
            Some(query.file_offset_of_char(position.saturating_sub(prefix_len)))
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
    explain::goal_error(goal, &EngineError { message, code: Some(code), offset, hint }, &columns)
}

/// Fetches column names for suggestions. The error aborted the transaction, so this rolls back
/// first.
async fn known_columns(connection: &mut PgConnection) -> Vec<KnownColumn> {
    if sqlx::query("/* goal.rollback */ ROLLBACK").execute(&mut *connection).await.is_err() {
        return Vec::new();
    }
    // The limit only bounds the work: columns beyond it are not suggested.
    let text = r"/* goal.known_columns */
        SELECT table_name::text, column_name::text
          FROM information_schema.columns
         WHERE table_schema NOT IN ('pg_catalog', 'information_schema')
         ORDER BY table_name, ordinal_position
         LIMIT 5000";
    // A failure only omits the suggestions from the goal's error.
    sqlx::query_as(text).fetch_all(connection).await.unwrap_or_default()
}
