//! Reads the progress of repairs, and the database's cumulative statistics. Benchmarks use the
//! difference between two readings of those.

use trued_db::testing::{query, read};
use trued_db::{Database, Engine, Result};
use trued_model::Timestamp;
use trued_runtime::telemetry::with_causes;

/// Repair progress of one goal.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct RepairProgress {
    /// Findings not yet repaired.
    pub open: i64,
    pub succeeded: i64,
    /// Start time of the first attempt.
    pub started_at: Option<Timestamp>,
}

/// Returns the progress of a goal's repairs queued since `since`.
pub async fn progress(db: &Database, goal: &str, since: Timestamp) -> Result<RepairProgress> {
    read(
        db,
        r"/* statistics::progress */
          SELECT (SELECT count(*)
                    FROM findings
                   WHERE goal = $1 AND repaired_at IS NULL) AS open,
                 (SELECT count(*)
                    FROM attempt_history
                   WHERE queued_at >= $2
                     AND goal = $1
                     AND outcome = 'succeeded') AS succeeded,
                 (SELECT min(started_at)
                    FROM (SELECT started_at
                            FROM attempts
                           WHERE queued_at >= $2 AND goal = $1
                           UNION ALL
                          SELECT started_at
                            FROM attempt_history
                           WHERE queued_at >= $2 AND goal = $1) s) AS started_at",
    )
    .bind(goal)
    .bind(since)
    .fetch_one()
    .await
}

/// Counts the attempts queued since `since` that finished without success.
pub async fn count_unsuccessful(db: &Database, since: Timestamp) -> Result<i64> {
    read(
        db,
        r"/* statistics::count_unsuccessful */
          SELECT count(*)
            FROM attempt_history
           WHERE queued_at >= $1 AND outcome <> 'succeeded'",
    )
    .bind(since)
    .scalar()
    .await
}

/// Counts the successful attempts queued since `since`, by goal.
pub async fn successes_by_goal(db: &Database, since: Timestamp) -> Result<Vec<(String, i64)>> {
    read(
        db,
        r"/* statistics::successes_by_goal */
          SELECT goal, count(*)
            FROM attempt_history
           WHERE queued_at >= $1 AND outcome = 'succeeded'
           GROUP BY goal",
    )
    .bind(since)
    .fetch_all()
    .await
}

/// Cumulative statistics of a PostgreSQL server. `SQLite` provides none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, sqlx_macros::FromRow)]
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
    if db.engine() != Engine::Postgres {
        return;
    }
    let text = r"/* statistics::enable_statement_counts, postgres */
        CREATE EXTENSION IF NOT EXISTS pg_stat_statements";
    if let Err(error) = query(db, text).execute().await {
        tracing::info!(error = with_causes(&error), "statement counting is unavailable");
    }
}

pub async fn counts(db: &Database) -> Result<DatabaseStatistics> {
    if db.engine() != Engine::Postgres {
        return Ok(DatabaseStatistics::default());
    }
    // Most databases lack the `pg_stat_statements` view, so it is referenced only through dynamic
    // SQL.
    read(
        db,
        r"/* statistics::counts, postgres */
          SELECT CAST(pg_current_wal_insert_lsn() - '0/0' AS BIGINT) AS log_bytes,
                 (SELECT xact_commit + xact_rollback
                    FROM pg_stat_database
                   WHERE datname = current_database()) AS transactions,
                 CASE
                   WHEN to_regclass('pg_stat_statements') IS NOT NULL
                        AND current_setting('shared_preload_libraries') LIKE '%pg_stat_statements%'
                   THEN CAST(substring(
                          CAST(query_to_xml(
                            'SELECT sum(calls) AS n
                               FROM pg_stat_statements
                              WHERE dbid = (SELECT oid
                                              FROM pg_database
                                             WHERE datname = current_database())',
                            false, false, '') AS TEXT)
                          FROM '<n>([0-9]+)') AS BIGINT)
                 END AS statements",
    )
    .fetch_one()
    .await
}

/// Returns the PID of a PostgreSQL backend, or `None` for an in-process database.
pub async fn backend_pid(db: &Database) -> Result<Option<i32>> {
    if db.engine() != Engine::Postgres {
        return Ok(None);
    }
    read(db, "/* statistics::backend_pid, postgres */ SELECT pg_backend_pid()")
        .scalar()
        .await
        .map(Some)
}
