//! Runs one statement on either engine.
//!
//! [`Database::read`], [`Database::write`] and [`Tx::query`] choose the engine and the connection.
//! Only binding and decoding are generic. The drivers' large futures are compiled once, here.
//! An error names the statement by its label.

use std::borrow::Cow;
use std::sync::Arc;

use futures::future::BoxFuture;
use sqlx::postgres::PgRow;
use sqlx::sqlite::SqliteRow;
use sqlx::{
    Encode, Executor, FromRow, IntoArguments, Pool, Postgres, SqlSafeStr, SqlStr, Sqlite, Type,
};
use tokio::time::Instant;

use crate::engine::postgres::PoolHandle;
use crate::engine::spare_connections::SpareConnections;
use crate::engine::transaction::Tx;
use crate::engine::write_times::WriteTimes;
use crate::engine::{Pools, markers};
use crate::{Database, DatabaseError, Engine, Result};

/// A value that both engines accept as a parameter.
pub trait Parameter<'v>:
    Encode<'v, Sqlite> + Type<Sqlite> + Encode<'v, Postgres> + Type<Postgres>
{
}

impl<'v, T> Parameter<'v> for T where
    T: Encode<'v, Sqlite> + Type<Sqlite> + Encode<'v, Postgres> + Type<Postgres>
{
}

/// A struct or tuple that can be decoded from a row of either engine.
pub trait Row: for<'r> FromRow<'r, SqliteRow> + for<'r> FromRow<'r, PgRow> {}

impl<T> Row for T where T: for<'r> FromRow<'r, SqliteRow> + for<'r> FromRow<'r, PgRow> {}

/// A statement with its parameters and the connection that will run it.
#[must_use = "a query does nothing until it is executed or fetched"]
pub struct Query<'c> {
    /// The statement as it was written.
    sql: SqlStr,
    target: Target<'c>,
    /// Set for a write that commits on its own.
    times: Option<WriteTimes>,
}

enum Target<'c> {
    Sqlite(Statement<'c, Sqlite>),
    /// The handle fails the statement if the server is down or the pool is replaced.
    Postgres(Statement<'c, Postgres>, PoolHandle),
}

impl Database {
    /// Starts a read-only statement. On SQLite, it does not wait for the writer.
    pub(crate) fn read(&self, sql: impl SqlSafeStr) -> Query<'static> {
        match self.pools() {
            Pools::Sqlite(file) => {
                Query::sqlite(sql, Connection::Spare(Arc::clone(&file.spare_reader)))
            }
            Pools::Postgres(server) => Query::pooled(sql, server.pool_handle()),
        }
    }

    /// Starts a write that commits on its own.
    pub(crate) fn write(&self, sql: impl SqlSafeStr) -> Query<'static> {
        let query = match self.pools() {
            Pools::Sqlite(file) => Query::sqlite(sql, Connection::Pooled(file.write.clone())),
            Pools::Postgres(server) => Query::pooled(sql, server.write_handle()),
        };
        Query { times: Some(self.write_times.clone()), ..query }
    }
}

impl Tx {
    /// Starts a statement in this transaction.
    pub(crate) fn query(&mut self, sql: impl SqlSafeStr) -> Query<'_> {
        match self {
            Self::Sqlite(transaction, _) => {
                Query::sqlite(sql, Connection::Held(&mut **transaction))
            }
            Self::Dedicated(connection) => Query::sqlite(sql, Connection::Held(connection)),
            Self::Postgres(transaction, handle, _) => {
                Query::postgres(sql, Connection::Held(transaction.connection()), handle.clone())
            }
        }
    }

    /// Starts `select` with a row lock such as `FOR UPDATE`. This is for a statement that also runs
    /// with another lock or none; any other has its lock in a marker.
    #[allow(clippy::disallowed_types, reason = "both parts are static")]
    pub(crate) fn query_locking(&mut self, select: &'static str, lock: &'static str) -> Query<'_> {
        self.query(sqlx::AssertSqlSafe(format!("{select}\n{{{lock}}}")))
    }
}

impl<'c> Query<'c> {
    fn sqlite(sql: impl SqlSafeStr, connection: Connection<'c, Sqlite>) -> Self {
        #[cfg(test)]
        crate::tests::count_statement();
        let sql = sql.into_sql_str();
        let query = sqlx::query(expand(&sql, Engine::Sqlite));
        let target = Target::Sqlite(Statement { query, connection });
        Self { sql, target, times: None }
    }

    fn postgres(
        sql: impl SqlSafeStr,
        connection: Connection<'c, Postgres>,
        handle: PoolHandle,
    ) -> Self {
        #[cfg(test)]
        crate::tests::count_statement();
        let sql = sql.into_sql_str();
        let query = sqlx::query(expand(&sql, Engine::Postgres));
        let target = Target::Postgres(Statement { query, connection }, handle);
        Self { sql, target, times: None }
    }

    fn pooled(sql: impl SqlSafeStr, handle: PoolHandle) -> Self {
        Self::postgres(sql, Connection::Spare(handle.connections()), handle)
    }

    /// Binds the next parameter, starting with `$1`.
    pub fn bind<'v>(self, value: impl Parameter<'v>) -> Self {
        let target = match self.target {
            Target::Sqlite(statement) => Target::Sqlite(statement.bind(value)),
            Target::Postgres(statement, handle) => Target::Postgres(statement.bind(value), handle),
        };
        Self { target, ..self }
    }

    /// Plans the statement on every run instead of keeping it prepared on the connection. A kept
    /// plan would be wrong for a temporary table whose size varies.
    pub fn uncached(self) -> Self {
        let target = match self.target {
            Target::Sqlite(statement) => Target::Sqlite(statement.uncached()),
            Target::Postgres(statement, handle) => Target::Postgres(statement.uncached(), handle),
        };
        Self { target, ..self }
    }

    /// Runs the statement and returns the number of rows that it changed.
    pub fn execute(self) -> impl Future<Output = Result<u64>> + Send {
        let Self { sql, target, times } = self;
        let changed = timed(times, target.execute(), |changed| *changed == 0);
        async move { changed.await.map_err(|error| describe(&sql, error)) }
    }

    /// Returns all rows. The statement must bound their number.
    pub fn fetch_all<T: Row>(self) -> impl Future<Output = Result<Vec<T>>> + Send {
        self.fetch(Fetch::All, Rows::decode)
    }

    /// Returns the first row, if there is one.
    pub fn fetch_optional<T: Row>(self) -> impl Future<Output = Result<Option<T>>> + Send {
        self.fetch(Fetch::First, |rows| Ok(rows.decode()?.pop()))
    }

    /// Returns the first row. Fails if there is none.
    pub fn fetch_one<T: Row>(self) -> impl Future<Output = Result<T>> + Send {
        self.fetch(Fetch::First, |rows| rows.decode()?.pop().ok_or(sqlx::Error::RowNotFound))
    }

    /// Returns the first column of all rows.
    pub fn scalars<T>(self) -> impl Future<Output = Result<Vec<T>>> + Send
    where
        (T,): Row,
    {
        let rows = self.fetch_all::<(T,)>();
        async move { Ok(rows.await?.into_iter().map(|(value,)| value).collect()) }
    }

    /// Returns the first column of the first row, if there is a row.
    pub fn optional_scalar<T>(self) -> impl Future<Output = Result<Option<T>>> + Send
    where
        (T,): Row,
    {
        let row = self.fetch_optional::<(T,)>();
        async move { Ok(row.await?.map(|(value,)| value)) }
    }

    /// Returns the first column of the first row. Fails if there is no row.
    pub fn scalar<T>(self) -> impl Future<Output = Result<T>> + Send
    where
        (T,): Row,
    {
        let row = self.fetch_one::<(T,)>();
        async move { Ok(row.await?.0) }
    }

    fn fetch<T>(
        self,
        fetch: Fetch,
        decode: fn(Rows) -> sqlx::Result<T>,
    ) -> impl Future<Output = Result<T>> + Send {
        let Self { sql, target, times } = self;
        let rows = timed(times, target.fetch(fetch), Rows::is_empty);
        async move { rows.await.and_then(decode).map_err(|error| describe(&sql, error)) }
    }
}

#[allow(clippy::disallowed_types, reason = "markers add only static text")]
fn expand(sql: &SqlStr, engine: Engine) -> SqlStr {
    match markers::expand(sql.as_str(), engine) {
        Cow::Borrowed(_) => sql.clone(),
        Cow::Owned(expanded) => sqlx::AssertSqlSafe(expanded).into_sql_str(),
    }
}

/// Returns the statement's label, or the whole of one that has none, such as `BEGIN`.
pub(crate) fn label(sql: &str) -> &str {
    let comment = sql.strip_prefix("/*").and_then(|rest| rest.split_once("*/"));
    comment.map_or(sql, |(label, _)| label.trim())
}

fn describe(sql: &SqlStr, error: sqlx::Error) -> DatabaseError {
    DatabaseError::from_sqlx(&format!("running statement {}", label(sql.as_str())), error)
}

/// Records the time of a write, unless it changed nothing and so had nothing to commit.
fn timed<'c, T: 'c>(
    times: Option<WriteTimes>,
    statement: BoxFuture<'c, sqlx::Result<T>>,
    changed_nothing: fn(&T) -> bool,
) -> BoxFuture<'c, sqlx::Result<T>> {
    let Some(times) = times else { return statement };
    Box::pin(async move {
        let started = Instant::now();
        let result = statement.await;
        if !result.as_ref().is_ok_and(changed_nothing) {
            times.record(started.elapsed());
        }
        result
    })
}

impl<'c> Target<'c> {
    fn execute(self) -> BoxFuture<'c, sqlx::Result<u64>> {
        Box::pin(async move {
            Ok(match self {
                Self::Sqlite(statement) => statement.execute().await?.rows_affected(),
                Self::Postgres(statement, handle) => {
                    let handle = handle.admit().await?;
                    handle.run(Box::pin(statement.execute())).await?.rows_affected()
                }
            })
        })
    }

    fn fetch(self, fetch: Fetch) -> BoxFuture<'c, sqlx::Result<Rows>> {
        Box::pin(async move {
            match self {
                Self::Sqlite(statement) => statement.fetch(fetch).await.map(Rows::Sqlite),
                Self::Postgres(statement, handle) => {
                    let handle = handle.admit().await?;
                    handle.run(Box::pin(statement.fetch(fetch))).await.map(Rows::Postgres)
                }
            }
        })
    }
}

#[derive(Clone, Copy)]
enum Fetch {
    First,
    All,
}

enum Rows {
    Sqlite(Vec<SqliteRow>),
    Postgres(Vec<PgRow>),
}

impl Rows {
    fn is_empty(&self) -> bool {
        match self {
            Self::Sqlite(rows) => rows.is_empty(),
            Self::Postgres(rows) => rows.is_empty(),
        }
    }

    /// Frees each row as it is decoded, so that a large result is not held twice.
    fn decode<T: Row>(self) -> sqlx::Result<Vec<T>> {
        let mut decoded = Vec::new();
        match self {
            Self::Sqlite(rows) => {
                for row in rows {
                    decoded.push(T::from_row(&row)?);
                }
            }
            Self::Postgres(rows) => {
                for row in rows {
                    decoded.push(T::from_row(&row)?);
                }
            }
        }
        Ok(decoded)
    }
}

enum Connection<'c, DB: sqlx::Database> {
    /// Any connection of this pool.
    Pooled(Pool<DB>),
    /// The most recently used connection of a pool.
    Spare(Arc<SpareConnections<DB>>),
    /// The connection of an open transaction.
    Held(&'c mut DB::Connection),
}

struct Statement<'c, DB: sqlx::Database> {
    query: sqlx::query::Query<'static, DB, DB::Arguments>,
    connection: Connection<'c, DB>,
}

impl<DB> Statement<'_, DB>
where
    DB: sqlx::Database + sqlx::database::HasStatementCache,
    DB::Arguments: IntoArguments<DB>,
    for<'e> &'e mut DB::Connection: Executor<'e, Database = DB>,
{
    fn bind<'v>(self, value: impl Encode<'v, DB> + Type<DB>) -> Self {
        Self { query: self.query.bind(value), ..self }
    }

    fn uncached(self) -> Self {
        Self { query: self.query.persistent(false), ..self }
    }

    async fn execute(self) -> sqlx::Result<DB::QueryResult> {
        match self.connection {
            Connection::Pooled(pool) => self.query.execute(&pool).await,
            Connection::Spare(connections) => {
                let mut spare = connections.acquire().await?;
                let result = self.query.execute(&mut *spare.connection).await?;
                connections.keep(spare);
                Ok(result)
            }
            Connection::Held(connection) => self.query.execute(connection).await,
        }
    }

    async fn fetch(self, fetch: Fetch) -> sqlx::Result<Vec<DB::Row>> {
        match self.connection {
            Connection::Pooled(pool) => {
                Self::fetch_on(&mut *pool.acquire().await?, self.query, fetch).await
            }
            Connection::Spare(connections) => {
                let mut spare = connections.acquire().await?;
                let rows = Self::fetch_on(&mut *spare.connection, self.query, fetch).await?;
                connections.keep(spare);
                Ok(rows)
            }
            Connection::Held(connection) => Self::fetch_on(connection, self.query, fetch).await,
        }
    }

    async fn fetch_on(
        connection: &mut DB::Connection,
        query: sqlx::query::Query<'static, DB, DB::Arguments>,
        fetch: Fetch,
    ) -> sqlx::Result<Vec<DB::Row>> {
        match fetch {
            Fetch::First => Ok(Vec::from_iter(query.fetch_optional(connection).await?)),
            Fetch::All => query.fetch_all(connection).await,
        }
    }
}
