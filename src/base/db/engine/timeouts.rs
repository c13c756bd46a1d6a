//! Statement timeouts, so that a bad query plan fails with an error instead of stalling its caller.
//!
//! PostgreSQL enforces `statement_timeout`. SQLite has no such setting: a progress handler
//! interrupts statements after a deadline, which is renewed when a connection leaves the pool.
//! Goals have their own timeouts.

use std::time::{Duration, Instant};

use sqlx::{PgConnection, SqliteConnection};

use crate::engine::transaction::Tx;
use crate::{Database, Pools, Result, SqlContext as _};

/// Limit for ordinary statements. The slowest one measured, a candidate refresh after a rack
/// failure in a fleet of 38 million repositories, takes about 30 s.
pub(crate) const DEFAULT: Duration = Duration::from_mins(2);

/// Limit for statements that read or write whole tables on purpose.
pub(crate) const BULK: Duration = Duration::from_hours(6);

/// How long successive users of a SQLite connection may share one deadline, because setting it is a
/// round trip to the connection's thread. Their limit is shorter by at most this much.
pub(crate) const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);

/// SQLite instructions between two checks of the deadline.
const DEADLINE_CHECK_INSTRUCTIONS: i32 = 100_000;

/// Applies [`DEFAULT`] to a session, unless the operator has configured a `statement_timeout`.
pub(crate) async fn limit_postgres(connection: &mut PgConnection) -> sqlx::Result<()> {
    let sql = r"/* timeouts::session, postgres */
        SELECT set_config('statement_timeout', $1, false)
         WHERE current_setting('statement_timeout') = '0'";
    sqlx::query(sql).bind(DEFAULT.as_millis().to_string()).execute(connection).await?;
    Ok(())
}

/// Interrupts any statement that is still running on this connection after `timeout`.
pub(crate) async fn limit_sqlite(
    connection: &mut SqliteConnection,
    timeout: Duration,
) -> sqlx::Result<()> {
    let deadline = Instant::now() + timeout;
    connection
        .lock_handle()
        .await?
        .set_progress_handler(DEADLINE_CHECK_INSTRUCTIONS, move || Instant::now() < deadline);
    Ok(())
}

/// Begins a transaction that uses `timeout` instead of [`DEFAULT`].
pub(crate) async fn begin(db: &Database, timeout: Duration) -> Result<Tx> {
    let mut tx = Tx::begin(db).await?;
    if let Pools::Sqlite(file) = db.pools() {
        file.reset_writer_after_use();
    }
    let result = match &mut tx {
        Tx::Sqlite(transaction, _) => limit_sqlite(transaction, timeout).await,
        Tx::Dedicated(connection) => limit_sqlite(connection, timeout).await,
        Tx::Postgres(transaction, handle, _) => {
            let sql = r"/* timeouts::begin, postgres */
                SELECT set_config('statement_timeout', $1, true)";
            let query = sqlx::query(sql).bind(timeout.as_millis().to_string());
            handle.run(query.execute(&mut **transaction)).await.map(drop)
        }
    };
    result.sql_context("setting a statement timeout")?;
    Ok(tx)
}
