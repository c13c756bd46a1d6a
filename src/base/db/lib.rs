//! Database access for SQLite and PostgreSQL. Contains all SQL except goal queries, one function
//! per statement.
//!
//! Each statement starts with a unique `module::name` label, so that it can be identified in the
//! database's activity view. A label that ends in `, postgres` or `, sqlite` marks a variant for
//! one engine, and `, simulation` a statement for a plan's private copy; other statements run
//! unchanged on both engines. A test prepares every statement where it runs, except the format
//! strings, whose labels end in `, template`. Transactions are short and never span an agent call.
//! The lock order is the repository row, then its replicas. The frequent statements of repairs are
//! set-based, and concurrent calls share them; see `engine::batches`.
//!
//! SQLite uses one write connection and a read-only pool, and other processes may share the file.
//! PostgreSQL uses one pool, which is replaced when the server hangs, becomes read-only or fails
//! over; no code depends on session state. Use `db.read` for a read, `db.write` for a single
//! write and `Tx` for a transaction.
//!
//! A fileserver and its replicas are *countable* if the replicas count towards the replication
//! factor (`fileservers.counts_for_replication`).

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use trued_model::Timestamp;

use backpressure::Backpressure;
use engine::batches::Batches;
use engine::write_times::WriteTimes;
use engine::{pool_monitor, postgres, schema, sqlite};
use settings::BackpressureSettings;

pub use access::{
    audit, components, credentials, dashboards_role, git_tokens, goals_role, join_tokens, secrets,
    ssh_keys, tokens,
};
pub use engine::{address, backpressure, health, query};
pub use health::DatabaseHealth;
pub use policy::{
    branch_rules, exceptions, fleet_settings, restrictions, routing_rules, storage_limits,
};
pub use reconcile::{
    attempts, budgets, candidates, change_probes, circuit_breakers, events, findings, goals,
    history, leases, programs, revisions,
};
pub use serving::{
    pushes, request_minutes, route_leases, routing, traffic_minutes, use_times, webhook_events,
};
pub use storage::{
    backups, bases, inventory, lfs, maintenance, mirrors, owners, prunes, purges, quarantine,
    rebuild, removal_markers, removals, removed_replicas, replicas, repositories, scrubs,
};
pub use topology::{
    disk_replacement, drains, fileserver_minutes, fileservers, fleet, flows, labels,
    maintenance_leases,
};

// These directories group the modules by subject. Callers name a module without its group.
mod access;
mod engine;
mod policy;
mod reconcile;
mod serving;
mod storage;
mod topology;

pub mod error;
pub mod report;
pub mod scratch;
pub mod settings;
pub mod simulation;

#[cfg(any(test, feature = "test-util"))]
pub mod testing;
#[cfg(test)]
mod tests;

/// Timeout for acquiring a connection. Also the SQLite busy timeout.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of evaluations that collect rows concurrently. Each holds a connection while its
/// goal runs, and short statements need the remaining connections.
const MAX_CONCURRENT_MERGES: usize = 8;

/// Error codes that report a conflict with another transaction.
const CONFLICT_CODES: [&str; 6] = [
    "40001", // PostgreSQL: serialization_failure
    "40P01", // PostgreSQL: deadlock_detected
    "5",     // SQLITE_BUSY
    "517",   // SQLITE_BUSY_SNAPSHOT
    "261",   // SQLITE_BUSY_RECOVERY
    "6",     // SQLITE_LOCKED
];

/// Error codes that report a full disk.
const DISK_FULL_CODES: [&str; 2] = [
    "53100", // PostgreSQL: disk_full
    "13",    // SQLITE_FULL
];

/// SQLSTATE classes that blame the statement or its values.
const POSTGRES_STATEMENT_CLASSES: [&str; 3] = [
    "22", // data exception
    "23", // integrity constraint violation
    "42", // syntax error or access rule violation
];

/// In class 42, but the role's grants are at fault.
const POSTGRES_INSUFFICIENT_PRIVILEGE: &str = "42501";

/// Primary SQLite result codes that blame the statement or its values.
const SQLITE_STATEMENT_CODES: [i32; 4] = [
    1,  // SQLITE_ERROR
    18, // SQLITE_TOOBIG
    19, // SQLITE_CONSTRAINT
    20, // SQLITE_MISMATCH
];

/// Handle to the trued database on SQLite or PostgreSQL.
#[derive(Debug, Clone)]
pub struct Database {
    url: String,
    pools: Pools,
    merge_permits: Arc<Semaphore>,
    batches: Arc<Batches>,
    write_times: WriteTimes,
    backpressure: Arc<Mutex<Backpressure>>,
    audit_entries: Vec<Arc<audit::PendingAuditEntry>>,
}

/// Engine-specific connection pools.
#[derive(Debug, Clone)]
pub(crate) enum Pools {
    Sqlite(sqlite::SqliteBackend),
    Postgres(postgres::PostgresBackend),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Engine {
    Sqlite,
    Postgres,
}

impl Engine {
    /// Selects the SQL variant for this engine.
    pub const fn sql(self, sqlite: &'static str, postgres: &'static str) -> &'static str {
        match self {
            Self::Sqlite => sqlite,
            Self::Postgres => postgres,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum DatabaseError {
    #[error("{context}")]
    Sql {
        /// The operation that failed.
        context: &'static str,
        #[source]
        source: sqlx::Error,
    },
    /// The schema version does not match this binary.
    #[error("{0}")]
    SchemaVersion(String),
    /// The request conflicts with the current state: a name is taken, a row is missing or a limit
    /// is exceeded.
    #[error("{0}")]
    Rejected(String),
    /// A row contains a value that this binary cannot decode.
    #[error("{0}")]
    InvalidData(String),
}

impl DatabaseError {
    /// Whether the transaction was rolled back because of a conflict with another one. An immediate
    /// retry may succeed.
    pub fn is_conflict(&self) -> bool {
        let Self::Sql { source: sqlx::Error::Database(error), .. } = self else { return false };
        error.code().as_deref().is_some_and(|code| CONFLICT_CODES.contains(&code))
    }

    /// Whether the connection was lost during the statement. A read can be retried immediately on
    /// another connection; a write may have been applied.
    pub fn is_connection_lost(&self) -> bool {
        matches!(self, Self::Sql { source, .. } if postgres::is_connection_lost(source))
    }

    /// Whether the database rejected the statement itself: invalid SQL, an invalid value or a
    /// violated constraint. This is not an outage, so waiting does not help.
    pub fn is_statement_error(&self) -> bool {
        let Self::Sql { source: sqlx::Error::Database(error), .. } = self else { return false };
        let Some(code) = error.code() else { return false };
        if error.try_downcast_ref::<sqlx::postgres::PgDatabaseError>().is_some() {
            return code != POSTGRES_INSUFFICIENT_PRIVILEGE
                && POSTGRES_STATEMENT_CLASSES.iter().any(|class| code.starts_with(*class));
        }
        // The low byte is the primary result code; the higher bits extend it.
        code.parse::<i32>().is_ok_and(|code| SQLITE_STATEMENT_CODES.contains(&(code & 0xff)))
    }

    /// Whether the database's disk is full. The statement changed nothing.
    pub fn is_disk_full(&self) -> bool {
        let Self::Sql { source: sqlx::Error::Database(error), .. } = self else { return false };
        error.code().as_deref().is_some_and(|code| DISK_FULL_CODES.contains(&code))
    }
}

/// Adds a description of the failed operation to a sqlx error.
pub trait SqlContext<T> {
    /// Wraps the error with a description such as `reading goal states`.
    fn sql_context(self, context: &'static str) -> Result<T>;
}

impl<T> SqlContext<T> for std::result::Result<T, sqlx::Error> {
    fn sql_context(self, context: &'static str) -> Result<T> {
        self.map_err(|source| match source {
            // Callers treat `Sql` as an outage and retry, which would not help here.
            sqlx::Error::ColumnDecode { index, source } => DatabaseError::InvalidData(format!(
                "{context}: invalid value in column {index}: {source}"
            )),
            source => DatabaseError::Sql { context, source },
        })
    }
}

pub type Result<T> = std::result::Result<T, DatabaseError>;

/// Compatibility of the database schema with this binary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SchemaState {
    Current,
    /// This many migrations are pending.
    Behind(usize),
    /// Migrated by a newer version, but still compatible. Components of both versions can run side
    /// by side.
    Ahead {
        /// The highest migration in the database.
        found: i64,
        /// The highest migration in this binary.
        known: i64,
    },
    /// Migrated by a newer version and incompatible with this binary.
    Incompatible {
        /// The highest migration in the database.
        found: i64,
        /// The highest migration in this binary.
        known: i64,
    },
}

impl Database {
    /// Opens `sqlite:PATH` or `sqlite://PATH`, creating the file if needed, or `postgres://…`. A
    /// PostgreSQL URL may list several hosts, of which the writable one is used. Does not apply
    /// migrations.
    ///
    /// # Errors
    /// Fails if the URL scheme is unsupported or no connection can be opened.
    pub async fn open(url: &str) -> Result<Self> {
        let pools = if let Some(rest) = url.strip_prefix("sqlite:") {
            let path = rest.strip_prefix("//").unwrap_or(rest);
            Pools::Sqlite(sqlite::SqliteBackend::open(path).await?)
        } else if url.starts_with("postgres://") || url.starts_with("postgresql://") {
            Pools::Postgres(postgres::PostgresBackend::open(url).await?)
        } else {
            return Err(DatabaseError::Rejected(
                "the database URL must start with sqlite: or postgres://".to_owned(),
            ));
        };
        Ok(Self {
            url: url.to_owned(),
            pools,
            merge_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_MERGES)),
            batches: Arc::default(),
            write_times: WriteTimes::default(),
            backpressure: Arc::default(),
            audit_entries: Vec::new(),
        })
    }

    pub const fn engine(&self) -> Engine {
        match self.pools {
            Pools::Sqlite(_) => Engine::Sqlite,
            Pools::Postgres(_) => Engine::Postgres,
        }
    }

    /// Returns the connection URL, for opening goal sessions.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Monitors the database's health and speed, and replaces unusable connections, until `stop` is
    /// cancelled.
    pub async fn run_monitor(&self, settings: BackpressureSettings, stop: CancellationToken) {
        let maintain = async {
            match &self.pools {
                Pools::Sqlite(file) => file.run_checkpoints(&stop).await,
                Pools::Postgres(server) => pool_monitor::run(server, stop.clone()).await,
            }
        };
        let probe = Box::pin(backpressure::run_probes(self, &settings, &stop));
        tokio::join!(maintain, probe, backpressure::run(self, &settings, &stop));
    }

    /// Returns how much work the monitor currently allows.
    pub fn backpressure(&self) -> Backpressure {
        *self.backpressure.lock()
    }

    /// Returns the result of the latest health check.
    pub fn health(&self) -> DatabaseHealth {
        match &self.pools {
            Pools::Sqlite(file) => file.health(),
            Pools::Postgres(server) => server.health(),
        }
    }

    /// Returns the host and port of the current server, or `None` for a file or a Unix socket.
    pub fn host(&self) -> Option<(String, u16)> {
        let Pools::Postgres(server) = &self.pools else { return None };
        let options = server.address(server.address_index());
        options.get_socket().is_none().then(|| (options.get_host().to_owned(), options.get_port()))
    }

    /// Sets the password file, which is reloaded when the server rejects the current password.
    pub fn set_password_file(&self, file: PathBuf) {
        if let Pools::Postgres(server) = &self.pools {
            server.set_password_file(file);
        }
    }

    /// Returns the role and the current password from the password file, or `None` if the file is
    /// not configured, unreadable or empty.
    pub async fn current_credentials(&self) -> Option<(String, String)> {
        let Pools::Postgres(server) = &self.pools else { return None };
        server.current_credentials().await
    }

    /// Compares the schema with this binary's migrations.
    pub async fn schema(&self) -> Result<SchemaState> {
        schema::state(self).await
    }

    /// Returns whether any migration was applied.
    pub async fn has_schema(&self) -> Result<bool> {
        schema::exists(self).await
    }

    /// Applies pending migrations and returns their number. Concurrent callers are serialized.
    ///
    /// # Errors
    /// Fails if the schema is newer than this binary.
    pub async fn migrate(&self) -> Result<usize> {
        schema::migrate(self).await
    }

    /// Returns the current time by the database clock.
    pub async fn now(&self) -> Result<Timestamp> {
        self.read(
            r"/* database::now */
              SELECT now
                FROM clock",
        )
        .scalar()
        .await
        .sql_context("reading the database clock")
    }

    /// Returns a handle that writes `change` to the audit log atomically with any transaction begun
    /// on it. Use it only with functions that run exactly one transaction: single statements are
    /// not audited. For several subjects, call it once per subject.
    pub fn with_audit(&self, change: &audit::AuditEvent<'_>) -> Self {
        let mut audited = self.clone();
        audited.audit_entries.push(Arc::new(change.into()));
        audited
    }

    fn audit_entries(&self) -> &[Arc<audit::PendingAuditEntry>] {
        &self.audit_entries
    }

    pub async fn close(&self) {
        match &self.pools {
            Pools::Sqlite(file) => file.close().await,
            Pools::Postgres(server) => server.close().await,
        }
    }

    /// Waits for one of the [`MAX_CONCURRENT_MERGES`] permits to collect evaluation rows.
    pub(crate) async fn merge_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.merge_permits).acquire_owned().await.ok()
    }

    pub(crate) fn batches(&self) -> &Batches {
        &self.batches
    }

    pub(crate) const fn pools(&self) -> &Pools {
        &self.pools
    }
}
