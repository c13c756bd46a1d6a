//! Reads the database's cumulative statistics. Benchmarks use the difference between two readings.
use crate::{Database, SqlContext, Pools, Result};

/// Cumulative statistics of a PostgreSQL server. `SQLite` provides none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, sqlx::FromRow)]
pub struct DatabaseStatistics {
    /// Bytes written to the write-ahead log.
    pub log_bytes: Option<i64>,
    /// Finished transactions in this database.
    pub transactions: Option<i64>,
    /// Finished statements in this database, or `None` if the server does not load
    /// `pg_stat_statements`.
    pub statements: Option<i64>,
}

/// Enables statement counting if the server supports it. The other statistics do not depend on it.
pub async fn enable_statement_counts(db: &Database) {
    let Pools::Postgres(server) = db.pools() else { return };
    let text = "/* synthetic_fleet::enable_statement_counts, postgres */ CREATE EXTENSION IF NOT EXISTS pg_stat_statements";
    if let Err(error) = sqlx::query(text).execute(&server.pool()).await {
        tracing::info!(error = &error as &dyn std::error::Error, "statement counting is unavailable");
    }
}

/// Reads the current statistics.
///
/// # Errors
/// Fails on a database error.
pub async fn counts(db: &Database) -> Result<DatabaseStatistics> {
    let Pools::Postgres(server) = db.pools() else { return Ok(DatabaseStatistics::default()) };
    // Most databases lack the `pg_stat_statements` view, so it is referenced only through dynamic
    // SQL.
    sqlx::query_as(
        "/* synthetic_fleet::counts, postgres */ SELECT CAST(pg_current_wal_insert_lsn() - '0/0' AS BIGINT) AS log_bytes, \
                (SELECT xact_commit + xact_rollback FROM pg_stat_database WHERE datname = current_database()) AS transactions, \
                CASE WHEN to_regclass('pg_stat_statements') IS NOT NULL \
                          AND current_setting('shared_preload_libraries') LIKE '%pg_stat_statements%' \
                     THEN CAST(substring(CAST(query_to_xml('SELECT sum(calls) AS n FROM pg_stat_statements WHERE dbid = \
                          (SELECT oid FROM pg_database WHERE datname = current_database())', false, false, '') AS TEXT) \
                          FROM '<n>([0-9]+)') AS BIGINT) END AS statements",
    )
    .fetch_one(&server.pool())
    .await
    .sql_context("reading database statistics")
}

/// Returns the write-ahead log position in bytes. On `SQLite`, `begin` truncates the log, so that
/// its later size equals the bytes written.
///
/// # Errors
/// Fails on a database error.
pub async fn wal_bytes(db: &Database, begin: bool) -> Result<i64> {
    let doing = "measuring the write-ahead log";
    match db.pools() {
        Pools::Postgres(server) => sqlx::query_scalar(
            "/* synthetic_fleet::wal_bytes, postgres */ SELECT CAST(pg_current_wal_insert_lsn() - '0/0' AS BIGINT)",
        )
        .fetch_one(&server.pool())
        .await
        .sql_context(doing),
        Pools::Sqlite(_) if !begin => {
            let path = db.url().trim_start_matches("sqlite:").trim_start_matches("//");
            let size = std::fs::metadata(format!("{path}-wal")).map_or(0, |file| file.len());
            Ok(i64::try_from(size).unwrap_or(i64::MAX))
        }
        Pools::Sqlite(pools) => {
            let text = "/* synthetic_fleet::wal_bytes, sqlite */ PRAGMA wal_checkpoint(TRUNCATE)";
            sqlx::query(text).execute(&pools.write).await.sql_context(doing)?;
            Ok(0)
        }
    }
}

/// Returns the PID of a PostgreSQL backend, or `None` for an in-process database.
///
/// # Errors
/// Fails on a database error.
pub async fn backend_pid(db: &Database) -> Result<Option<i32>> {
    let Pools::Postgres(server) = db.pools() else { return Ok(None) };
    sqlx::query_scalar("/* synthetic_fleet::backend_pid, postgres */ SELECT pg_backend_pid()")
        .fetch_one(&server.pool())
        .await
        .sql_context("reading the backend PID")
        .map(Some)
}
