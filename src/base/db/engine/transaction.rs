//! Transactions on either engine.
//!
//! On SQLite, a transaction takes the write lock up front (`BEGIN IMMEDIATE`), so it cannot fail
//! midway because another process wrote first. On PostgreSQL, it runs at read committed with a lock
//! timeout, and the server aborts it if the client stalls.

use std::time::Duration;

use futures::future::BoxFuture;
use sqlx::sqlite::SqliteConnection;
use sqlx::{Connection, SqlStr, Sqlite, Transaction};
use tokio::time::Instant;

use crate::engine::postgres::{PoolHandle, PostgresBackend};
use crate::engine::postgres_transaction::PostgresTransaction;
use crate::engine::sqlite::SqliteBackend;
use crate::engine::write_times::CommitTimer;
use crate::engine::{Pools, timeouts};
use crate::error::SqlContext;
use crate::{Database, DatabaseError, Engine, Result};

/// Maximum number of attempts for a transaction that conflicts with another.
const MAX_ATTEMPTS: u32 = 5;

/// Base of the backoff after a conflict, which doubles with every failed attempt.
const BACKOFF_BASE: Duration = Duration::from_millis(10);

/// Begins a PostgreSQL transaction and sets its lock and idle timeouts in one round trip.
const BEGIN: &str = r"BEGIN /* transaction::begin */;
    SET LOCAL lock_timeout = '10s';
    SET LOCAL idle_in_transaction_session_timeout = '60s'";
const BEGIN_NON_DURABLE: &str = r"BEGIN /* transaction::begin_non_durable */;
    SET LOCAL lock_timeout = '10s';
    SET LOCAL idle_in_transaction_session_timeout = '60s';
    SET LOCAL synchronous_commit = off";
/// Uses a long idle timeout, because rows arrive as slowly as the goal produces them. The
/// transaction blocks no other until [`Tx::start_writing`].
const BEGIN_STAGING: &str = r"BEGIN /* transaction::begin_staging */;
    SET LOCAL lock_timeout = '10s';
    SET LOCAL idle_in_transaction_session_timeout = '15min'";
/// Commits and chains a new transaction with the same timeouts as after [`Tx::start_writing`].
const COMMIT_AND_CHAIN: &str = r"COMMIT /* transaction::commit_and_chain */ AND CHAIN;
    SET LOCAL lock_timeout = '10s';
    SET LOCAL idle_in_transaction_session_timeout = '15s'";

/// A read-write transaction. Rolls back when dropped. Only those of [`Tx::begin`] have a timer: the
/// others do not wait for the disk, or write in bulk.
#[derive(Debug)]
pub(crate) enum Tx {
    Sqlite(Transaction<'static, Sqlite>, Option<CommitTimer>),
    /// A dedicated SQLite connection outside the pools; see [`Tx::begin_staging`].
    Dedicated(SqliteConnection),
    Postgres(PostgresTransaction, PoolHandle, Option<CommitTimer>),
}

/// Runs `transaction` again, a few times, if it was rolled back because of a conflict.
pub(crate) async fn retry_conflicts<T, F>(mut transaction: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let mut attempts = 0;
    loop {
        match transaction().await {
            Err(error) if should_retry(&error, &mut attempts).await => {}
            result => return result,
        }
    }
}

/// Returns whether to retry, after sleeping for the backoff.
async fn should_retry(error: &DatabaseError, attempts: &mut u32) -> bool {
    *attempts += 1;
    if !error.is_conflict() || *attempts >= MAX_ATTEMPTS {
        return false;
    }
    tokio::time::sleep(BACKOFF_BASE * 2_u32.pow(*attempts)).await;
    true
}

/// A [`Database`], or a handle that adds audit entries to its transactions. A function whose change
/// may be audited takes this, and so cannot write outside a transaction by accident.
pub trait Transactional: Sync {
    fn begin(&self) -> BoxFuture<'_, Result<BegunTransaction>>;

    /// Returns the database for reads, and for clean-up that needs no audit entry.
    fn unaudited(&self) -> &Database;
}

/// A transaction that only this crate can use.
#[derive(Debug)]
pub struct BegunTransaction(pub(crate) Tx);

impl Transactional for Database {
    fn begin(&self) -> BoxFuture<'_, Result<BegunTransaction>> {
        Box::pin(async { Tx::begin_timed(self).await.map(BegunTransaction) })
    }

    fn unaudited(&self) -> &Database {
        self
    }
}

impl Tx {
    pub(crate) async fn begin(db: &dyn Transactional) -> Result<Self> {
        Ok(db.begin().await?.0)
    }

    async fn begin_timed(db: &Database) -> Result<Self> {
        let started = Instant::now();
        let begun = match db.pools() {
            Pools::Sqlite(pools) => Self::begin_sqlite(pools).await,
            Pools::Postgres(server) => Self::begin_postgres(server, BEGIN).await,
        };
        let waited = started.elapsed();
        let mut tx = begun.inspect_err(|_| db.write_times.record(waited))?;
        if let Self::Sqlite(_, timer) | Self::Postgres(_, _, timer) = &mut tx {
            *timer = Some(CommitTimer { times: db.write_times.clone(), waited });
        }
        Ok(tx)
    }

    /// Begins a transaction that uses `timeout` instead of [`timeouts::DEFAULT`].
    pub(crate) async fn begin_with_timeout(db: &Database, timeout: Duration) -> Result<Self> {
        let mut tx = Self::begin(db).await?;
        if let Pools::Sqlite(file) = db.pools() {
            file.reset_writer_after_use();
        }
        let result = match &mut tx {
            Self::Sqlite(transaction, _) => timeouts::limit_sqlite(transaction, timeout).await,
            Self::Dedicated(connection) => timeouts::limit_sqlite(connection, timeout).await,
            Self::Postgres(transaction, handle, _) => {
                let sql = r"/* transaction::begin_with_timeout, postgres */
                    SELECT set_config('statement_timeout', $1, true)";
                let query = sqlx::query(sql).bind(timeout.as_millis().to_string());
                handle.run(query.execute(transaction.connection())).await.map(drop)
            }
        };
        result.sql_context("setting a statement timeout")?;
        Ok(tx)
    }

    /// Begins a transaction whose commit does not wait for the disk. A crash of the database host
    /// within about a second may lose it and all later transactions. Use it only for data that can
    /// be recomputed and has no effects outside the database.
    pub(crate) async fn begin_non_durable(db: &Database) -> Result<Self> {
        match db.pools() {
            Pools::Sqlite(pools) => retry_conflicts(|| Self::begin_unsynced_sqlite(pools)).await,
            Pools::Postgres(server) => Self::begin_postgres(server, BEGIN_NON_DURABLE).await,
        }
    }

    /// Begins a transaction that collects rows in a temporary table and writes shared tables only
    /// after [`Tx::start_writing`]. On SQLite it uses a dedicated connection and takes no lock
    /// until then.
    pub(crate) async fn begin_staging(db: &Database) -> Result<Self> {
        match db.pools() {
            Pools::Sqlite(pools) => pools
                .connect()
                .await
                .sql_context("opening a dedicated database connection")
                .map(Self::Dedicated),
            Pools::Postgres(server) => Self::begin_postgres(server, BEGIN_STAGING).await,
        }
    }

    async fn begin_sqlite(file: &SqliteBackend) -> Result<Self> {
        let try_begin = || async {
            file.write.begin_with("BEGIN IMMEDIATE").await.sql_context("beginning a transaction")
        };
        Ok(Self::Sqlite(retry_conflicts(try_begin).await?, None))
    }

    async fn begin_unsynced_sqlite(file: &SqliteBackend) -> Result<Self> {
        let context = "beginning a transaction";
        let connection = file.write.acquire().await.sql_context(context)?;
        // This precedes the pragma, which takes effect even if `BEGIN` fails or is cancelled.
        file.reset_writer_after_use();
        let begin = SqlStr::from_static("PRAGMA synchronous = NORMAL; BEGIN IMMEDIATE");
        let transaction = Transaction::<Sqlite>::begin(connection, Some(begin)).await;
        Ok(Self::Sqlite(transaction.sql_context(context)?, None))
    }

    async fn begin_postgres(server: &PostgresBackend, begin: &'static str) -> Result<Self> {
        let context = "beginning a transaction";
        let handle = server.write_handle().admit().await.sql_context(context)?;
        let transaction = handle.begin(begin).await.sql_context(context)?;
        Ok(Self::Postgres(transaction, handle, None))
    }

    /// Starts the write phase, whose locks block other writers. Takes the write lock on a dedicated
    /// SQLite connection, or shortens the idle timeout on PostgreSQL.
    pub(crate) async fn start_writing(&mut self) -> Result<()> {
        let context = "starting a transaction's write phase";
        match self {
            Self::Sqlite(..) => Ok(()),
            Self::Dedicated(connection) => {
                timeouts::limit_sqlite(connection, timeouts::DEFAULT).await.sql_context(context)?;
                let mut attempts = 0;
                loop {
                    match self.query("BEGIN IMMEDIATE").execute().await {
                        Err(error) if should_retry(&error, &mut attempts).await => {}
                        result => return result.map(drop),
                    }
                }
            }
            Self::Postgres(..) => {
                let sql = r"/* transaction::start_writing, postgres */
                    SELECT set_config('idle_in_transaction_session_timeout', '15s', true)";
                self.query(sql).execute().await?;
                Ok(())
            }
        }
    }

    pub(crate) const fn engine(&self) -> Engine {
        match self {
            Self::Sqlite(..) | Self::Dedicated(_) => Engine::Sqlite,
            Self::Postgres(..) => Engine::Postgres,
        }
    }

    /// Runs a `SAVEPOINT` or `ROLLBACK TO SAVEPOINT` statement. Does nothing on SQLite, where the
    /// write lock rules out conflicts.
    pub(crate) async fn savepoint(&mut self, sql: &'static str) -> Result<()> {
        if self.engine() == Engine::Postgres {
            self.query(sql).execute().await?;
        }
        Ok(())
    }

    /// On PostgreSQL, commits and starts a new transaction that keeps the temporary tables. Does
    /// nothing on SQLite, where no other writer could run meanwhile.
    pub(crate) async fn commit_and_chain(&mut self) -> Result<()> {
        let Self::Postgres(transaction, handle, _) = self else { return Ok(()) };
        let commit = sqlx::Executor::execute(transaction.connection(), COMMIT_AND_CHAIN);
        handle.run(commit).await.sql_context("committing a transaction")?;
        Ok(())
    }

    /// Commits and returns `true` if `affected_rows` is not zero. Otherwise rolls back, which
    /// discards the audit entries that [`Tx::begin`] wrote.
    pub(crate) async fn commit_if_changed(self, affected_rows: u64) -> Result<bool> {
        if affected_rows == 0 {
            return Ok(false);
        }
        self.commit().await?;
        Ok(true)
    }

    pub(crate) async fn commit(self) -> Result<()> {
        let context = "committing a transaction";
        let started = Instant::now();
        let (result, timer) = match self {
            Self::Sqlite(transaction, timer) => (transaction.commit().await, timer),
            Self::Dedicated(mut connection) => {
                sqlx::query("COMMIT").execute(&mut connection).await.sql_context(context)?;
                (connection.close().await, None)
            }
            Self::Postgres(transaction, handle, timer) => {
                (handle.run(transaction.commit()).await, timer)
            }
        };
        if let Some(CommitTimer { times, waited }) = timer {
            times.record(waited + started.elapsed());
        }
        result.sql_context(context)
    }
}
