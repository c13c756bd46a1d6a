//! Limits the values and the memory of SQLite queries, which run in this process.
//!
//! One limit on SQLite's heap covers every way to build large values. It is process-wide, so a goal
//! can make other queries fail while it runs; see `docs/explanation/decisions.md#goals-role`.

use std::task::{Poll, ready};

use futures::{Stream, StreamExt as _, stream};
use sqlx::error::DatabaseError;
use sqlx::sqlite::{SqliteArguments, SqliteConnectOptions, SqliteRow};
use sqlx::{Either, Executor as _, SqliteConnection};
use trued_model::ByteSize;

use super::dynamic_sql;
use crate::sqlstate::{self, LIMIT};

/// Maximum size of SQLite's heap. It must hold several copies of trued's largest value: the ref
/// updates of one push, which take up to 50 MB.
const HEAP_LIMIT_MIB: u64 = 512;
/// Maximum size of one value or row of an ad hoc query. Nothing interrupts a call of a function,
/// and some, such as `instr` and `trim`, take quadratic time.
pub const MAX_QUERY_VALUE: ByteSize = ByteSize::kib(256);
/// The same for a goal, which must not fail because it joins the names of a large tenant.
pub const MAX_GOAL_VALUE: ByteSize = ByteSize::mib(4);
const SQLITE_NOMEM: &str = "7";
const SQLITE_TOOBIG: &str = "18";

pub async fn limit_values(
    connection: &mut SqliteConnection,
    max: ByteSize,
) -> Result<(), sqlx::Error> {
    let max = i32::try_from(max.as_u64()).unwrap_or(i32::MAX);
    let mut handle = connection.lock_handle().await?;
    let raw = handle.as_raw_handle().as_ptr();
    // SAFETY: The handle is open, and the lock keeps the connection's thread from using it.
    #[expect(unsafe_code, reason = "neither sqlx nor a pragma sets this limit")]
    unsafe {
        libsqlite3_sys::sqlite3_limit(raw, libsqlite3_sys::SQLITE_LIMIT_LENGTH, max)
    };
    Ok(())
}

/// Makes the connection set the limit when it opens.
pub fn with_limit(options: SqliteConnectOptions) -> SqliteConnectOptions {
    options.pragma("hard_heap_limit", (HEAP_LIMIT_MIB * 1024 * 1024).to_string())
}

/// Streams the rows of a statement, and fails if they end before the statement does.
///
/// If sqlx cannot allocate a copy of a row, the connection's thread panics. `Query::fetch` and its
/// relatives report that as the end of the result, so the goal would appear to be met.
pub fn fetch(
    connection: &mut SqliteConnection,
    text: String,
    arguments: SqliteArguments,
) -> impl Stream<Item = Result<SqliteRow, sqlx::Error>> + Send + Unpin + '_ {
    let query = sqlx::query_with(dynamic_sql(text), arguments);
    let mut steps = connection.fetch_many(query);
    let mut is_complete = false;
    stream::poll_fn(move |context| {
        loop {
            match ready!(steps.poll_next_unpin(context)) {
                // The statement's result follows its last row.
                Some(Ok(Either::Left(_))) => is_complete = true,
                Some(Ok(Either::Right(row))) => return Poll::Ready(Some(Ok(row))),
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None if is_complete => return Poll::Ready(None),
                None => return Poll::Ready(Some(Err(sqlx::Error::WorkerCrashed))),
            }
        }
    })
}

/// Returns the message for an error that the limit caused, or `None` for any other error.
pub fn explain(error: &sqlx::Error) -> Option<String> {
    let code = error.as_database_error().and_then(DatabaseError::code);
    if code.as_deref() == Some(SQLITE_TOOBIG) {
        let problem = "a value or row is too large for SQLite";
        return Some(sqlstate::message(problem, LIMIT, "build shorter values"));
    }
    let is_exhausted =
        matches!(error, sqlx::Error::WorkerCrashed) || code.as_deref() == Some(SQLITE_NOMEM);
    is_exhausted.then(|| {
        let problem = format!("SQLite reached its memory limit of {HEAP_LIMIT_MIB} MiB");
        sqlstate::message(&problem, LIMIT, "build shorter values in this or a concurrent goal")
    })
}
