//! One transaction on either engine.
//!
//! On SQLite it takes the file's write lock when it begins (`BEGIN IMMEDIATE`), so that
//! it never fails half-way because another process wrote first. On PostgreSQL it is at
//! read-committed, waits for locks a bounded time, and is ended by the server when its
//! process stops in the middle of it.

use super::file::File;
use super::server::{Leash, Server};
use super::{Database, DatabaseError, Doing, Engine, Pools, Result, timeouts};
use sqlx::sqlite::SqliteConnection;
use sqlx::{Connection, Postgres, Sqlite, Transaction};

/// How often a write that collided with another is tried.
const TRIES: u32 = 5;

/// How a transaction begins on a server, in one round trip: so long it waits for locks, and so long the server waits for
/// the next statement of a process that may have stopped.
const BEGIN: &str = "BEGIN /* transaction::begin */; SET LOCAL lock_timeout = '10s'; \
     SET LOCAL idle_in_transaction_session_timeout = '60s'";
const BEGIN_LIGHTLY: &str = "BEGIN /* transaction::begin_lightly */; SET LOCAL lock_timeout = '10s'; \
     SET LOCAL idle_in_transaction_session_timeout = '60s'; SET LOCAL synchronous_commit = off";
/// Rows come in as slowly as a goal computes; nobody waits for these locks until [`Tx::write`].
const BEGIN_LONG: &str = "BEGIN /* transaction::apart */; SET LOCAL lock_timeout = '10s'; \
     SET LOCAL idle_in_transaction_session_timeout = '15min'";
/// The next one on the same connection, bound as after [`Tx::write`].
const GO_ON: &str = "COMMIT /* transaction::go_on */ AND CHAIN; SET LOCAL lock_timeout = '10s'; \
     SET LOCAL idle_in_transaction_session_timeout = '15s'";

/// A transaction that may write. Dropped, it is undone.
#[derive(Debug)]
pub(crate) enum Tx {
    Sqlite(Transaction<'static, Sqlite>),
    /// A connection of its own, outside of the pools: see [`Tx::apart`].
    Apart(SqliteConnection),
    Postgres(Transaction<'static, Postgres>, Leash),
}

/// Runs one statement of a transaction: `within!(tx, c => sqlx::query("…").execute(c).await)`.
macro_rules! within {
    ($tx:expr, $connection:ident => $body:expr) => {
        match $tx {
            $crate::database::transaction::Tx::Sqlite(transaction) => {
                let $connection = &mut **transaction;
                $body
            }
            $crate::database::transaction::Tx::Apart(connection) => {
                let $connection = &mut *connection;
                $body
            }
            $crate::database::transaction::Tx::Postgres(transaction, leash) => {
                let $connection = &mut **transaction;
                leash.hold(async { $body }).await
            }
        }
    };
}
pub(crate) use within;

/// Runs a whole transaction again, a few times, when it collided with another and was undone.
macro_rules! retrying {
    ($attempt:expr) => {{
        let mut tried = 0;
        loop {
            match $attempt {
                Err(error) if $crate::database::transaction::again(&error, &mut tried).await => {}
                result => break result,
            }
        }
    }};
}
pub(crate) use retrying;

/// Whether to try again, after a short wait.
pub(crate) async fn again(error: &DatabaseError, tried: &mut u32) -> bool {
    *tried += 1;
    if !error.is_collision() || *tried >= TRIES {
        return false;
    }
    tokio::time::sleep(std::time::Duration::from_millis(10 << *tried)).await;
    true
}

impl Tx {
    /// Begins one, with who changes what, if the database was handed that: both stand, or neither.
    pub(crate) async fn begin(db: &Database) -> Result<Self> {
        let mut tx = match db.pools() {
            Pools::Sqlite(pools) => Self::in_file(pools, "BEGIN IMMEDIATE").await?,
            Pools::Postgres(server) => Self::on_server(server, BEGIN).await?,
        };
        for note in db.notes() {
            // On the heap: most transactions have none, and their futures stay small.
            Box::pin(note.keep(&mut tx)).await?;
        }
        Ok(tx)
    }

    /// Begins one that may be lost when the database's machine dies in the same second, and then with all that came after
    /// it: its commit waits for no disk. For what is found out anew, and on which nothing outside of SQL was built.
    pub(crate) async fn begin_lightly(db: &Database) -> Result<Self> {
        match db.pools() {
            // The pool's next one waits for the disk again: see `file`.
            Pools::Sqlite(pools) => {
                Self::in_file(pools, "PRAGMA synchronous = NORMAL; BEGIN IMMEDIATE").await
            }
            Pools::Postgres(server) => Self::on_server(server, BEGIN_LIGHTLY).await,
        }
    }

    /// Begins one that first collects rows in a temporary table, and writes only after [`Tx::write`]. On `SQLite`
    /// it has a connection of its own and locks nothing until then, so that nobody waits for the collecting.
    pub(crate) async fn apart(db: &Database) -> Result<Self> {
        match db.pools() {
            Pools::Sqlite(pools) => {
                pools.connect().await.doing("opening the database file once more").map(Self::Apart)
            }
            Pools::Postgres(server) => Self::on_server(server, BEGIN_LONG).await,
        }
    }

    async fn in_file(file: &File, begin: &'static str) -> Result<Self> {
        retrying!(file.write.begin_with(begin).await.doing("beginning a transaction")).map(Self::Sqlite)
    }

    async fn on_server(server: &Server, begin: &'static str) -> Result<Self> {
        let leash = server.leash();
        let transaction = leash.begin(begin).await.doing("beginning a transaction")?;
        Ok(Self::Postgres(transaction, leash))
    }

    /// From here on others wait for its locks: it takes `SQLite`'s write lock on a connection of its own, and a server
    /// no longer waits for its process as it did while rows came in.
    pub(crate) async fn write(&mut self) -> Result<()> {
        let doing = "beginning to write";
        match self {
            Self::Sqlite(_) => Ok(()),
            Self::Apart(connection) => {
                timeouts::limit_sqlite(connection, timeouts::DEFAULT).await.doing(doing)?;
                retrying!(sqlx::query("BEGIN IMMEDIATE").execute(&mut *connection).await.doing(doing))
                    .map(drop)
            }
            Self::Postgres(transaction, leash) => {
                let text = "/* transaction::write, postgres */ \
                            SELECT set_config('idle_in_transaction_session_timeout', '15s', true)";
                leash.hold(sqlx::query(text).execute(&mut **transaction)).await.map(drop).doing(doing)
            }
        }
    }

    /// The engine it runs on.
    pub(crate) const fn engine(&self) -> Engine {
        match self {
            Self::Sqlite(_) | Self::Apart(_) => Engine::Sqlite,
            Self::Postgres(..) => Engine::Postgres,
        }
    }

    /// Marks a place in it, or goes back to one. Not on `SQLite`: who has the file's write lock meets nobody.
    pub(crate) async fn savepoint(&mut self, text: &'static str) -> Result<()> {
        let Self::Postgres(transaction, leash) = self else { return Ok(()) };
        let marked = leash.hold(sqlx::query(text).execute(&mut **transaction)).await;
        marked.map(drop).doing("marking a place in a transaction")
    }

    /// On a server, makes what it did so far stand, and goes on as a new one that has its temporary tables. On `SQLite` it
    /// stays one: nobody else could write meanwhile.
    pub(crate) async fn commit_and_go_on(&mut self) -> Result<()> {
        let Self::Postgres(transaction, leash) = self else { return Ok(()) };
        let committed = leash.hold(sqlx::Executor::execute(&mut **transaction, GO_ON)).await;
        committed.map(drop).doing("committing a transaction")
    }

    /// Makes it stand.
    pub(crate) async fn commit(self) -> Result<()> {
        let doing = "committing a transaction";
        match self {
            Self::Sqlite(transaction) => transaction.commit().await.doing(doing),
            Self::Apart(mut connection) => {
                sqlx::query("COMMIT").execute(&mut connection).await.doing(doing)?;
                connection.close().await.doing(doing)
            }
            Self::Postgres(transaction, leash) => leash.hold(transaction.commit()).await.doing(doing),
        }
    }
}
