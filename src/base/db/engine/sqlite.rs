//! SQLite backend: one write connection, a read pool and a periodic write probe.
//!
//! On a full or failing disk, SQLite may roll back a transaction by itself, leaving the connection
//! unsure of its transaction state. Such connections are discarded. Reads continue, so that clients
//! can still be shown the problem.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};

use sqlx::sqlite::{
    SqliteConnectOptions, SqliteConnection, SqliteJournalMode, SqlitePool, SqlitePoolOptions,
    SqliteSynchronous,
};
use sqlx::{ConnectOptions, Connection, Executor as _};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trued_runtime::clock;
use trued_runtime::periodic::Ticker;

use super::health::{DatabaseHealth, DatabaseState};
use super::timeouts::{self, CONNECTION_TIMEOUT};
use crate::engine::spare_connections::SpareConnections;
use crate::engine::write_times::WriteTimes;
use crate::error::SqlContext;
use crate::{DatabaseError, Result};

/// Includes the connection that [`spare_reader`] keeps.
const READ_POOL_SIZE: u32 = 9;
/// Timeout for acquiring the write connection. Writers queue in order, so a long wait means high
/// load rather than failure, and a caller that timed out would only retry.
const WRITE_ACQUIRE_TIMEOUT: Duration = Duration::from_secs(30);
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
/// WAL size in pages (64 MB) above which a write runs a checkpoint itself and waits for the disk.
const WAL_AUTOCHECKPOINT_PAGES: &str = "16384";
/// Name of the threads on which sqlx runs this database's connections.
const THREAD_NAME: &str = "trued-sqlite";
/// Delay before opening a file again that another process has locked.
const OPEN_RETRY_DELAY: Duration = Duration::from_millis(20);

// Primary result codes: https://www.sqlite.org/rescode.html
const SQLITE_READONLY: i32 = 8;
const SQLITE_IOERR: i32 = 10;
const SQLITE_CORRUPT: i32 = 11;
const SQLITE_FULL: i32 = 13;
const SQLITE_CANTOPEN: i32 = 14;
const SQLITE_NOTADB: i32 = 26;

/// When the write connection last got its default settings, or `None` if they may have changed.
type WriterReset = Arc<parking_lot::Mutex<Option<Instant>>>;

/// An open SQLite database. SQLite allows one writer at a time, so this process's writers queue in
/// the pool rather than on the file lock.
#[derive(Debug, Clone)]
pub(crate) struct SqliteBackend {
    pub(crate) read: SqlitePool,
    pub(crate) spare_reader: Arc<SpareConnections<sqlx::Sqlite>>,
    pub(crate) write: SqlitePool,
    writer_reset: WriterReset,
    options: Arc<SqliteConnectOptions>,
    health: Arc<watch::Sender<DatabaseHealth>>,
}

impl SqliteBackend {
    /// Opens the file, creating it if needed.
    pub(crate) async fn open(path: &str) -> Result<Self> {
        if path.is_empty() || path.starts_with(":memory:") {
            return Err(DatabaseError::Rejected(
                "sqlite: needs a file path because in-memory databases do not support multiple \
                 connections"
                    .to_owned(),
            ));
        }

        let options = SqliteConnectOptions::new()
            .filename(path)
            .create_if_missing(true)
            .journal_mode(SqliteJournalMode::Wal)
            .synchronous(SqliteSynchronous::Full)
            .foreign_keys(true)
            .pragma("wal_autocheckpoint", WAL_AUTOCHECKPOINT_PAGES)
            .busy_timeout(CONNECTION_TIMEOUT)
            .thread_name(|_| THREAD_NAME.to_owned())
            .disable_statement_logging();
        abort_on_connection_panic();
        create_private_file(path);
        initialize_file(&options).await?;

        let writer_reset = WriterReset::default();
        let write = write_pool_options(Arc::clone(&writer_reset));
        let read =
            read_pool_options().connect_lazy_with(options.clone().pragma("query_only", "ON"));
        Ok(Self {
            spare_reader: spare_reader(read.clone()),
            read,
            write: write.connect_lazy_with(options.clone()),
            writer_reset,
            options: Arc::new(options),
            health: Arc::default(),
        })
    }

    /// Opens a file that is thrown away after use. Commits do not wait for the disk, and foreign
    /// keys are not enforced, because it holds only part of a database.
    pub(crate) async fn open_disposable(path: &str) -> Result<Self> {
        let Self { options, health, .. } = Self::open(path).await?;
        let options = (*options).clone().synchronous(SqliteSynchronous::Off).foreign_keys(false);
        let pool = |size| SqlitePoolOptions::new().test_before_acquire(false).max_connections(size);
        let read = pool(3).connect_lazy_with(options.clone());
        Ok(Self {
            spare_reader: spare_reader(read.clone()),
            read,
            write: pool(1).connect_lazy_with(options.clone()),
            writer_reset: WriterReset::default(),
            options: Arc::new(options),
            health,
        })
    }

    /// Opens a connection outside the pools, for long-running work.
    pub(crate) async fn connect(&self) -> std::result::Result<SqliteConnection, sqlx::Error> {
        self.options.connect().await
    }

    /// Makes the pool restore durable commits and the default timeout for the next writer. Call it
    /// while holding the write connection, before changing either.
    pub(crate) fn reset_writer_after_use(&self) {
        *self.writer_reset.lock() = None;
    }

    /// Moves the WAL into the file, unless someone else is using it, and closes the pools. SQLite
    /// would wait for the last connection, which may be an idle session of the goals.
    pub(crate) async fn close(&self) {
        self.spare_reader.close().await;
        let checkpoint = sqlx::raw_sql("PRAGMA busy_timeout = 0; PRAGMA wal_checkpoint(TRUNCATE)");
        // After a failure, the WAL stays valid.
        let _ = self.write.execute(checkpoint).await;
        self.write.close().await;
    }

    pub(crate) fn health(&self) -> DatabaseHealth {
        self.health.borrow().clone()
    }

    /// Checkpoints the WAL without blocking writers, until `stop` is cancelled.
    pub(crate) async fn run_checkpoints(&self, stop: &CancellationToken) {
        let mut ticker = Ticker::delayed(stop);
        while ticker.tick(CHECKPOINT_INTERVAL).await {
            // The next probe reports a full or failing disk.
            let _ = sqlx::query("PRAGMA wal_checkpoint(PASSIVE)").execute(&self.read).await;
        }
    }

    /// Performs a real write and updates the health state.
    pub(crate) async fn probe(&self, times: &WriteTimes) {
        let state = match self.try_write(times).await {
            Ok(()) => DatabaseState::Available,
            Err(error) => match storage_error_message(&error) {
                Some(reason) => DatabaseState::Unwritable { since: clock::now(), reason },
                // Another writer holds the lock, or the schema does not exist yet.
                None => return,
            },
        };

        self.health.send_modify(|health| match (&health.state, &state) {
            (DatabaseState::Available, DatabaseState::Available)
            | (DatabaseState::Unwritable { .. }, DatabaseState::Unwritable { .. }) => {}
            (_, DatabaseState::Available) => {
                tracing::info!("the database file is writable again");
                health.state = state;
            }
            _ => {
                health.state = state;
                tracing::error!("{}", health.problem().unwrap_or_default());
            }
        });
    }

    /// Changes a row and reverts it, because SQLite skips writes that change nothing.
    async fn try_write(&self, times: &WriteTimes) -> std::result::Result<(), sqlx::Error> {
        let mut transaction = self.write.begin_with("BEGIN IMMEDIATE").await?;
        for sql in [
            r"/* sqlite::probe */
              UPDATE fleet
                 SET created_at = created_at + 1
               WHERE id = 1",
            r"/* sqlite::undo_probe */
              UPDATE fleet
                 SET created_at = created_at - 1
               WHERE id = 1",
        ] {
            sqlx::query(sql).execute(&mut *transaction).await?;
        }
        times.time_probe(transaction.commit()).await
    }
}

/// Returns the options that both pools share.
fn pool_options() -> SqlitePoolOptions {
    // The pool pings a connection when it returns, and an idle one cannot break.
    SqlitePoolOptions::new().test_before_acquire(false).after_connect(|connection, _| {
        Box::pin(timeouts::limit_sqlite(connection, timeouts::DEFAULT))
    })
}

fn write_pool_options(reset: WriterReset) -> SqlitePoolOptions {
    let options = pool_options().acquire_timeout(WRITE_ACQUIRE_TIMEOUT).max_connections(1);
    options.before_acquire(move |connection, _| {
        let reset = Arc::clone(&reset);
        Box::pin(async move {
            // Discard a connection whose transaction SQLite may have rolled back by itself.
            if connection.is_in_transaction() {
                return Ok(false);
            }
            let reset_at = *reset.lock();
            if reset_at.is_none_or(|at| at.elapsed() >= timeouts::RENEWAL_INTERVAL) {
                timeouts::limit_sqlite(connection, timeouts::DEFAULT).await?;
                // SQLite applies this pragma when parsing it, so it must not be a cached statement.
                connection.execute(sqlx::raw_sql("PRAGMA synchronous = FULL")).await?;
                *reset.lock() = Some(Instant::now());
            }
            Ok(true)
        })
    })
}

fn read_pool_options() -> SqlitePoolOptions {
    let options =
        pool_options().acquire_timeout(CONNECTION_TIMEOUT).max_connections(READ_POOL_SIZE);
    options.before_acquire(|connection, _| {
        Box::pin(async move {
            timeouts::limit_sqlite(connection, timeouts::DEFAULT).await?;
            Ok(true)
        })
    })
}

/// Returns SQLite's message if the file is full, corrupt, read-only or inaccessible, as opposed to
/// locked by another writer.
fn storage_error_message(error: &sqlx::Error) -> Option<String> {
    let error = error.as_database_error()?;
    let code = error.code().and_then(|code| code.parse::<i32>().ok()).unwrap_or(0);
    // The low byte of an extended result code is the primary result code.
    match code & 0xff {
        SQLITE_READONLY | SQLITE_IOERR | SQLITE_CORRUPT | SQLITE_FULL | SQLITE_CANTOPEN
        | SQLITE_NOTADB => Some(error.message().to_owned()),
        _ => None,
    }
}

/// Creates the file and enables WAL mode. Retries, because SQLite's busy timeout does not cover
/// this change when two processes open a new file concurrently.
async fn initialize_file(options: &SqliteConnectOptions) -> Result<()> {
    let deadline = tokio::time::Instant::now() + CONNECTION_TIMEOUT;
    loop {
        match options.connect().await.sql_context("opening the database file") {
            Ok(connection) => {
                return connection.close().await.sql_context("opening the database file");
            }
            Err(error) if error.is_conflict() && tokio::time::Instant::now() < deadline => {
                tokio::time::sleep(OPEN_RETRY_DELAY).await;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Aborts the process if a connection's thread panics, because sqlx would return the rows read so
/// far as a complete result. The thread panics if it cannot copy a row, which can happen while a
/// goal exhausts SQLite's process-wide memory limit.
fn abort_on_connection_panic() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            report(panic);
            if std::thread::current().name() == Some(THREAD_NAME) {
                std::process::abort();
            }
        }));
    });
}

/// Creates a missing database file with mode 0600, which SQLite copies to its WAL files. An
/// existing file keeps its mode. SQLite reports any failure when it opens the path.
fn create_private_file(path: &str) {
    // Closing a file releases all of the process's locks on it, so no other thread may connect
    // until it is closed.
    static CREATING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    let _creating = CREATING.lock();
    drop(File::options().write(true).create_new(true).mode(0o600).open(path));
}

/// Keeps one read connection until the pool must renew its deadline.
fn spare_reader(pool: SqlitePool) -> Arc<SpareConnections<sqlx::Sqlite>> {
    Arc::new(SpareConnections::new(pool, 1, |spare| {
        spare.acquired_at.elapsed() < timeouts::RENEWAL_INTERVAL
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Pools;
    use crate::engine::transaction::Tx;
    use crate::scratch::ScratchDatabase;

    #[tokio::test]
    async fn process_aborts_instead_of_returning_a_partial_result() {
        use std::os::unix::process::ExitStatusExt as _;
        const CHILD_DATABASE: &str = "SQLITE_ABORT_TEST_DATABASE";
        const SIGABRT: i32 = 6;
        if let Ok(path) = std::env::var(CHILD_DATABASE) {
            let backend = SqliteBackend::open(&path).await.unwrap();
            // A blob that is not a constant is first allocated when sqlx copies the row.
            let sql = "PRAGMA hard_heap_limit = 50000000; \
                 SELECT zeroblob(column1) FROM (VALUES (1), (60000000))";
            drop(sqlx::raw_sql(sql).fetch_all(&backend.read).await);
            return;
        }
        let directory = tempfile::tempdir().unwrap();
        let child = std::process::Command::new(std::env::current_exe().unwrap())
            .arg("process_aborts_instead_of_returning_a_partial_result")
            .env(CHILD_DATABASE, directory.path().join("db"))
            .current_dir(directory.path())
            .output()
            .unwrap();
        assert_eq!(child.status.signal(), Some(SIGABRT), "{child:?}");
    }

    #[tokio::test]
    async fn new_files_are_private_and_existing_files_keep_their_mode() {
        use std::os::unix::fs::PermissionsExt as _;
        let directory = tempfile::tempdir().unwrap();
        let mode = |name: &str| {
            directory.path().join(name).metadata().unwrap().permissions().mode() & 0o777
        };
        let path = directory.path().join("db");
        let backend = SqliteBackend::open(path.to_str().unwrap()).await.unwrap();
        sqlx::query("CREATE TABLE t (a)").execute(&backend.write).await.unwrap();
        assert_eq!(["db", "db-wal", "db-shm"].map(mode), [0o600; 3]);
        backend.write.close().await;
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).unwrap();
        SqliteBackend::open(path.to_str().unwrap()).await.unwrap();
        assert_eq!(mode("db"), 0o640);
    }

    fn file(scratch: &ScratchDatabase) -> &SqliteBackend {
        let Pools::Sqlite(file) = scratch.database().pools() else { panic!("expected SQLite") };
        file
    }

    // Simulates a commit on a full disk: SQLite has already rolled back the transaction.
    #[tokio::test]
    async fn discards_connection_after_implicit_rollback() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let Ok(Tx::Sqlite(mut transaction, _)) = Tx::begin(scratch.database()).await else {
            panic!("failed to begin a SQLite transaction")
        };
        sqlx::query("ROLLBACK").execute(&mut *transaction).await.unwrap();
        transaction.commit().await.unwrap_err();
        Tx::begin(scratch.database()).await.unwrap().commit().await.unwrap();
        scratch.close().await;
    }

    /// Returns the transaction's `PRAGMA synchronous` level.
    async fn synchronous_level(tx: crate::Result<Tx>) -> i64 {
        let Ok(Tx::Sqlite(mut transaction, _)) = tx else {
            panic!("failed to begin a SQLite transaction")
        };
        let level =
            sqlx::query_scalar("PRAGMA synchronous").fetch_one(&mut *transaction).await.unwrap();
        transaction.commit().await.unwrap();
        level
    }

    #[tokio::test]
    async fn only_non_durable_transactions_skip_fsync() {
        const NORMAL: i64 = 1;
        const FULL: i64 = 2;
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let db = scratch.database();
        for _ in 0..2 {
            assert_eq!(synchronous_level(Tx::begin(db).await).await, FULL);
            assert_eq!(synchronous_level(Tx::begin_non_durable(db).await).await, NORMAL);
        }
        let single: i64 = sqlx::query_scalar("PRAGMA synchronous")
            .fetch_one(&file(&scratch).write)
            .await
            .unwrap();
        assert_eq!(single, FULL);
        scratch.close().await;
    }

    #[tokio::test]
    async fn failed_non_durable_begin_leaves_commits_durable() {
        const FULL: i64 = 2;
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let db = scratch.database();
        sqlx::query("PRAGMA busy_timeout = 0").execute(&file(&scratch).write).await.unwrap();
        let mut other = file(&scratch).connect().await.unwrap();
        sqlx::query("BEGIN IMMEDIATE").execute(&mut other).await.unwrap();
        assert!(Tx::begin_non_durable(db).await.unwrap_err().is_conflict());
        other.close().await.unwrap();
        assert_eq!(synchronous_level(Tx::begin(db).await).await, FULL);
        scratch.close().await;
    }

    #[tokio::test]
    async fn closing_empties_the_wal_despite_an_idle_connection() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let file = file(&scratch);
        let mut idle = file.connect().await.unwrap();
        sqlx::query("CREATE TABLE t (a)").execute(&mut idle).await.unwrap();
        file.close().await;
        let wal = file.options.get_filename().with_extension("db-wal");
        assert_eq!(wal.metadata().unwrap().len(), 0);
    }

    #[tokio::test]
    async fn monitor_checkpoints_wal() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let file = file(&scratch);
        let stop = CancellationToken::new();
        let size = || std::fs::metadata(file.options.get_filename()).unwrap().len();
        let sql = "CREATE TABLE large AS SELECT randomblob(1000000) AS bytes";
        sqlx::query(sql).execute(&file.write).await.unwrap();
        let before = size();
        let checkpointed = async {
            // Part of the data reuses pages that migrations freed.
            while size() < before + 500_000 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            stop.cancel();
        };
        let both = async { tokio::join!(file.run_checkpoints(&stop), checkpointed) };
        tokio::time::timeout(WRITE_ACQUIRE_TIMEOUT, both)
            .await
            .expect("the WAL should be checkpointed");
        scratch.close().await;
    }

    #[tokio::test]
    async fn write_acquire_timeout_exceeds_read_timeout() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let before = Tx::begin(scratch.database()).await.unwrap();
        let after = Tx::begin(scratch.database());
        let ((), after) = tokio::join!(
            async {
                tokio::time::pause();
                tokio::time::sleep(CONNECTION_TIMEOUT + CONNECTION_TIMEOUT / 10).await;
                tokio::time::resume();
                before.commit().await.unwrap();
            },
            after
        );
        after.unwrap().commit().await.unwrap();
        scratch.close().await;
    }

    #[tokio::test]
    async fn reports_unwritable_file_and_recovery() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let file = file(&scratch);
        sqlx::query(
            r"INSERT INTO fleet (id, fleet_id, checksum_key_id, checksum_key, created_at)
              VALUES (1, 'f', 1, x'00', 1)",
        )
        .execute(&file.write)
        .await
        .unwrap();
        file.probe(&WriteTimes::default()).await;
        assert_eq!(file.health().problem(), None);
        sqlx::query("PRAGMA query_only = ON").execute(&file.write).await.unwrap();
        file.probe(&WriteTimes::default()).await;
        let message = scratch.database().health().problem().unwrap();
        assert!(message.starts_with("the database file is not writable: "), "{message}");
        sqlx::query("PRAGMA query_only = OFF").execute(&file.write).await.unwrap();
        file.probe(&WriteTimes::default()).await;
        assert_eq!(file.health().problem(), None);
        scratch.close().await;
    }
}
