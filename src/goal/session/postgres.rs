//! A session on PostgreSQL: a connection that nobody else uses, one read-only transaction, deadlines kept by the server.
//!
//! One snapshot holds the moment, the population and the rows. No statement is cached:
//! after a change of a table a cached plan would fail for ever. A connection that is dropped leaves its
//! query running until `statement_timeout`; that is why the server has the deadline too.

use super::explain::{self, Known, Names, Said};
use super::source::{Host, Login};
use super::{
    Evaluated, OPENING, Problem, Sending, Taker, bindings, duration, no_count, plain, queries, recheck_text,
    recheck_values, run_time, sample,
};
use crate::goal::contract::{Column, Type};
use crate::goal::file::Population;
use crate::goal::sql::Query;
use crate::goal::sqlstate::CANCELLED;
use crate::goal::value::Value;
use crate::goal::{Engine, Goal};
use crate::model::Millis;
use crate::model::finding::Subject;
use futures::TryStreamExt as _;
use sqlx::postgres::{PgArguments, PgConnectOptions, PgDatabaseError, PgErrorPosition, PgTypeInfo};
use sqlx::{
    Column as _, ConnectOptions as _, Connection as _, Executor as _, PgConnection, Postgres, Statement as _,
    TypeInfo as _,
};
use std::sync::{Arc, Mutex, PoisonError};

mod entry;
mod idle;
pub mod kept;
pub mod plan;
mod shape;

use entry::{Entry, is_no_entry};
use idle::Idle;
use shape::Shape;

/// Classes of SQLSTATE that say that the text is at fault: wrong data, not supported, a transaction that may not
/// write, wrong syntax or names, a limit of the program itself.
const TEXT_CLASSES: [&str; 6] = ["21", "22", "0A", "25", "42", "54"];

/// A database on a server.
#[derive(Clone)]
pub struct Door {
    goals: Entry,
    /// Who ends a session that does not end itself: the main role.
    keeper: Entry,
    /// Whether it is the fleet's.
    fleet: bool,
    /// Where it is now, if it may move.
    host: Option<Arc<Host>>,
    /// Sessions between two evaluations; none: each is closed.
    idle: Option<Idle>,
}

/// Which of the server's sessions a question has, so that it can be ended from outside.
#[derive(Debug, Default)]
pub struct Trace(Mutex<Option<(i32, String)>>);

impl Trace {
    fn set(&self, session: (i32, String)) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(session);
    }

    fn take(&self) -> Option<(i32, String)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl Door {
    pub fn new(options: PgConnectOptions, fleet: bool) -> Self {
        let options = self::options(options);
        let keeper = Entry::new(options.clone().application_name("trued goal keeper"));
        Self { goals: Entry::new(options), keeper, fleet, host: None, idle: None }
    }

    /// Sessions log in otherwise; the keeper stays who it is.
    pub fn login(&mut self, change: impl FnOnce(PgConnectOptions) -> PgConnectOptions) {
        self.goals = Entry::new(change(self.goals.options()));
    }

    /// Who knows what sessions log in with now.
    pub fn login_again(&mut self, login: Arc<Login>) {
        self.goals.follow(login);
    }

    /// Who knows what the keeper logs in with now.
    pub fn keeper_again(&mut self, login: Arc<Login>) {
        self.keeper.follow(login);
    }

    /// Sessions go where the database is at the time.
    pub fn follow(&mut self, host: Arc<Host>) {
        self.host = Some(host);
    }

    /// An evaluation leaves its session to the next one.
    pub fn reuse(&mut self) {
        self.idle = Some(Idle::default());
    }

    fn place(&self) -> Option<(String, u16)> {
        self.host.as_ref().and_then(|host| host())
    }

    /// Ends a session that went on past its deadline. The server says what it is by its number and its start, so
    /// that another one of the same number is left alone.
    pub async fn end(&self, trace: &Trace) {
        let Some((number, start)) = trace.take() else { return };
        let ending = async {
            let mut connection = self.keeper.connect(self.place()).await?;
            let text = "/* goal.end */ SELECT pg_terminate_backend(pid) FROM pg_stat_activity
                         WHERE pid = $1 AND backend_start::text = $2";
            let asked = sqlx::query(text).bind(number).bind(start).persistent(false);
            asked.execute(&mut connection).await?;
            connection.close().await
        };
        if let Ok(Err(error)) = tokio::time::timeout(OPENING, ending).await {
            tracing::warn!(%error, "a goal's session went on past its deadline and could not be ended");
        }
    }
}

pub fn options(options: PgConnectOptions) -> PgConnectOptions {
    options.statement_cache_capacity(0).application_name("trued goal").disable_statement_logging()
}

enum Failed {
    Problem(Problem),
    /// And how many bytes stand before the goal's own text, or that it was another text.
    Sql(sqlx::Error, Option<usize>),
}

impl From<sqlx::Error> for Failed {
    fn from(error: sqlx::Error) -> Self {
        Self::Sql(error, None)
    }
}

impl From<Problem> for Failed {
    fn from(problem: Problem) -> Self {
        Self::Problem(problem)
    }
}

/// Opens a connection and begins a transaction that can only read and that the server ends.
async fn open(door: &Door, timeout: Millis, trace: &Trace) -> Result<PgConnection, Problem> {
    let opening = async {
        let mut connection = door.goals.connect(door.place()).await?;
        begin(&mut connection, door.fleet, timeout).await?;
        // Not the view: to plan its joins is dearer than most goals are.
        let text =
            "/* goal.session */ SELECT pid, backend_start::text FROM pg_stat_get_activity(pg_backend_pid())";
        trace.set(sqlx::query_as(text).fetch_one(&mut connection).await?);
        Ok(connection)
    };
    let opened = tokio::time::timeout(duration(timeout).min(OPENING), opening).await;
    opened.unwrap_or(Err(sqlx::Error::PoolTimedOut)).map_err(|error| away(&error))
}

async fn begin(connection: &mut PgConnection, fleet: bool, timeout: Millis) -> Result<(), sqlx::Error> {
    let text = if fleet {
        // A session that nobody waits for any more ends before its timeout.
        "/* goal.begin */ BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; \
         SET LOCAL client_connection_check_interval = '1s'"
    } else {
        "/* goal.begin */ BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"
    };
    sqlx::raw_sql(text).execute(&mut *connection).await?;
    bound(connection, timeout).await
}

fn away(error: &sqlx::Error) -> Problem {
    let message = match error {
        sqlx::Error::PoolTimedOut => "the database does not answer".to_owned(),
        error => error.to_string(),
    };
    // The role is gone or has another password, as in a database that was restored on another server.
    let hint = if is_no_entry(error) { "; `trued migrate` mends the goals' role" } else { "" };
    Problem::away(format!("goals cannot be asked: {message}{hint}"))
}

/// The limits, before each query: one that turned them off did so for itself at most. No function is called for
/// it, so that the one that changes settings need not be the role's to call.
async fn bound(connection: &mut PgConnection, timeout: Millis) -> Result<(), sqlx::Error> {
    let text = format!(
        "/* goal.bounds */ SET TRANSACTION READ ONLY; SET LOCAL statement_timeout = {timeout}; \
         SET LOCAL lock_timeout = {timeout}; SET LOCAL idle_in_transaction_session_timeout = {timeout}; \
         SET LOCAL standard_conforming_strings = on; SET LOCAL jit = off"
    );
    sqlx::raw_sql(run_time(text)).execute(connection).await.map(drop)
}

/// Keeps a goal to one process of the fleet's server, which pushes need too: for some thousand rows, to start more is dearer
/// than the rows. And has one over suspects look them up: as it is installed the server reckons with disks that turn, and
/// from one suspect in some hundred repositories on it reads all of them, for each goal. A merge join would do so too,
/// where it looks for the first row that meets a condition and there is none.
async fn steer(connection: &mut PgConnection, goal: &Goal) -> Result<(), sqlx::Error> {
    let text = if goal.suspects {
        "/* goal.steer */ SET LOCAL random_page_cost = 1.1; SET LOCAL seq_page_cost = 1; \
         SET LOCAL enable_mergejoin = off; SET LOCAL max_parallel_workers_per_gather = 0"
    } else if goal.asks_fleet() {
        "/* goal.steer */ SET LOCAL max_parallel_workers_per_gather = 0"
    } else {
        return Ok(());
    };
    sqlx::raw_sql(text).execute(connection).await.map(drop)
}

async fn close(connection: PgConnection) {
    // What is left of the session ends with its socket, whether or not the server hears a farewell.
    if let Err(error) = connection.close().await {
        tracing::debug!(error = %error, "a goal's session was not closed politely");
    }
}

pub async fn check(door: &Door, goal: &Goal, trace: &Trace) -> Result<Vec<Column>, Problem> {
    let mut connection = open(door, super::CHECK_TIMEOUT, trace).await?;
    let mut columns = None;
    for query in queries(goal) {
        let values = bindings(goal, query, 0, Some(&sample(goal)))?;
        let types: Vec<PgTypeInfo> = values.iter().map(type_of).collect();
        match (&mut connection).prepare_with(run_time(query.text.clone()), &types).await {
            Ok(prepared) => {
                columns.get_or_insert_with(|| prepared.columns().iter().map(column).collect());
            }
            Err(error) => {
                let failed = Failed::Sql(error, Some(0));
                return Err(explained(connection, goal, query, failed, super::CHECK_TIMEOUT).await);
            }
        }
    }
    close(connection).await;
    Ok(columns.unwrap_or_default())
}

fn column(column: &sqlx::postgres::PgColumn) -> Column {
    let kind = match column.type_info().name() {
        "INT2" | "INT4" | "INT8" | "NUMERIC" | "FLOAT4" | "FLOAT8" => Type::Number,
        "TEXT" | "VARCHAR" | "CHAR" | "NAME" => Type::Text,
        "BOOL" => Type::Other("a boolean".to_owned()),
        name => Type::Other(name.to_lowercase()),
    };
    Column { name: column.name().to_owned(), kind }
}

fn type_of(value: &Value) -> PgTypeInfo {
    match value {
        Value::Integer(_) => <i64 as sqlx::Type<Postgres>>::type_info(),
        Value::Fraction(_) => <f64 as sqlx::Type<Postgres>>::type_info(),
        Value::Text(_) => <str as sqlx::Type<Postgres>>::type_info(),
    }
}

pub async fn evaluate(
    door: &Door,
    goal: &Goal,
    now: Option<Millis>,
    rows: Taker,
    trace: &Trace,
) -> Result<Evaluated, Problem> {
    let mut session = idle::take(door, goal.timeout, trace).await?;
    match stream(&mut session.connection, door.fleet, goal, now, rows).await {
        Ok(evaluated) => {
            // Where rows were left unread the server stops sending when the socket is gone.
            if !evaluated.more {
                idle::leave(door, session, trace).await;
            }
            Ok(evaluated)
        }
        Err(failed) => Err(explained(session.connection, goal, &goal.query, failed, goal.timeout).await),
    }
}

async fn stream(
    connection: &mut PgConnection,
    fleet: bool,
    goal: &Goal,
    now: Option<Millis>,
    rows: Taker,
) -> Result<Evaluated, Failed> {
    let now = match now {
        Some(now) => now,
        None => clock(connection, fleet).await?,
    };
    let population = population(connection, goal, now).await?;
    bound(connection, goal.timeout).await?;
    steer(connection, goal).await?;
    let values = bindings(goal, &goal.query, now, Some(&sample(goal)))?;
    let shape = Shape::of(connection, &goal.query.text, &values).await;
    let shape = shape.map_err(|error| Failed::Sql(error, Some(shape::HEAD.len())))?;
    let (text, head) = shape.statement(&format!("goal.evaluate {}", goal.name), &goal.query.text);
    let query = sqlx::query_with(run_time(text), arguments(&values)?).persistent(false);
    let mut sending = Sending::new(goal, rows);
    let mut more = false;
    {
        let mut stream = query.fetch(connection);
        let in_goal = |error| Failed::Sql(error, Some(head));
        while let Some(row) = stream.try_next().await.map_err(in_goal)? {
            if sending.is_full() {
                more = true;
                break;
            }
            let cells = shape.cells(&row).map_err(|why| in_row(goal, sending.rows + 1, &why))?;
            sending.row(cells).await?;
        }
    }
    sending.flush().await?;
    Ok(Evaluated { now, rows: sending.rows, more, population })
}

async fn clock(connection: &mut PgConnection, fleet: bool) -> Result<Millis, sqlx::Error> {
    let text = if fleet {
        "/* goal.now */ SELECT now FROM clock"
    } else {
        "/* goal.now */ SELECT (extract(epoch FROM clock_timestamp()) * 1000)::bigint"
    };
    sqlx::query_scalar(text).persistent(false).fetch_one(connection).await
}

fn in_row(goal: &Goal, row: u64, why: &str) -> Problem {
    Problem::text(goal.at(goal.query.file_offset(0), format!("row {row}: {why}")))
}

async fn population(connection: &mut PgConnection, goal: &Goal, now: Millis) -> Result<Option<i64>, Failed> {
    match &goal.population {
        None => Ok(None),
        Some(Population::Counter(name)) => {
            let query =
                sqlx::query_scalar("/* goal.population */ SELECT value FROM counters WHERE name = $1");
            Ok(query.bind(*name).fetch_optional(connection).await?)
        }
        Some(Population::Query(query)) => {
            let values = bindings(goal, query, now, Some(&sample(goal)))?;
            let shape = Shape::of(connection, &query.text, &values).await?;
            let (text, _) = shape.statement("goal.population", &query.text);
            let asked = sqlx::query_with(run_time(text), arguments(&values)?).persistent(false);
            let Some(row) = asked.fetch_optional(connection).await? else { return Ok(None) };
            let cells = shape.cells(&row).map_err(|why| in_row(goal, 1, &why))?;
            let number = cells.first().map(|(_, value)| value).filter(|value| !value.is_null());
            Ok(number.map(|number| number.as_i64().ok_or_else(|| no_count(goal, query))).transpose()?)
        }
    }
}

pub async fn recheck(
    door: &Door,
    goal: &Goal,
    subject: &Subject,
    now: Option<Millis>,
    timeout: Millis,
    trace: &Trace,
) -> Result<bool, Problem> {
    let mut connection = open(door, timeout, trace).await?;
    let query = goal.recheck.as_ref().unwrap_or(&goal.query);
    let found = async {
        let now = match now {
            Some(now) => now,
            None => clock(&mut connection, door.fleet).await?,
        };
        let ((text, head), bound) = (recheck_text(goal, plain), recheck_values(goal, subject, now)?);
        let asked = sqlx::query_with(run_time(text), arguments(&bound)?).persistent(false);
        let row = asked.fetch_optional(&mut connection).await;
        Ok::<_, Failed>(row.map_err(|error| Failed::Sql(error, Some(head)))?.is_some())
    }
    .await;
    match found {
        Ok(found) => {
            close(connection).await;
            Ok(found)
        }
        Err(failed) => Err(explained(connection, goal, query, failed, timeout).await),
    }
}

fn arguments(values: &[Value]) -> Result<PgArguments, sqlx::Error> {
    let mut arguments = PgArguments::default();
    values.iter().try_for_each(|value| add(&mut arguments, value))?;
    Ok(arguments)
}

fn add(arguments: &mut PgArguments, value: &Value) -> Result<(), sqlx::Error> {
    use sqlx::Arguments as _;
    match value {
        Value::Integer(number) => arguments.add(*number),
        Value::Fraction(number) => arguments.add(*number),
        Value::Text(text) => arguments.add(text.as_str()),
    }
    .map_err(sqlx::Error::Encode)
}

async fn explained(
    mut connection: PgConnection,
    goal: &Goal,
    query: &Query,
    failed: Failed,
    timeout: Millis,
) -> Problem {
    let (error, head) = match failed {
        Failed::Problem(problem) => return problem,
        Failed::Sql(error, head) => (error, head),
    };
    let database = error.as_database_error().and_then(|error| error.try_downcast_ref::<PgDatabaseError>());
    let Some(database) = database else {
        return Problem::away(format!("{}: {error}", goal.path.display()));
    };
    let (message, code) = (database.message().to_owned(), database.code().to_owned());
    if code == CANCELLED {
        return Problem::timeout(goal, timeout);
    }
    if !TEXT_CLASSES.iter().any(|class| code.starts_with(class)) {
        return Problem::away(format!("{}: {message} ({code})", goal.path.display()));
    }
    let offset = match (database.position(), head) {
        (Some(PgErrorPosition::Original(position)), Some(head)) => {
            Some(query.file_offset_of_char(position.saturating_sub(head)))
        }
        _ => None,
    };
    let hint = database.hint().map(str::to_owned);
    let columns = if explain::is_about_a_name(&message) { known(&mut connection).await } else { Vec::new() };
    close(connection).await;
    let names = Names { columns, functions: Vec::new() };
    let said = Said { engine: Engine::Postgres, message, code, offset, hint };
    explain::problem(goal, query, &said, &names)
}

/// The transaction is broken by the error: names are asked for outside of it.
async fn known(connection: &mut PgConnection) -> Vec<Known> {
    if sqlx::query("/* goal.rollback */ ROLLBACK").execute(&mut *connection).await.is_err() {
        return Vec::new();
    }
    let text = "/* goal.known */ SELECT table_name::text, column_name::text FROM information_schema.columns
                 WHERE table_schema NOT IN ('pg_catalog', 'information_schema')
                 ORDER BY table_name, ordinal_position LIMIT 5000";
    sqlx::query_as(text).fetch_all(connection).await.unwrap_or_default()
}
