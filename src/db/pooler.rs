//! Detects a connection pooler that shares PostgreSQL sessions between clients.
//!
//! Such a pooler breaks prepared statements intermittently, so it is rejected at startup. The check
//! works with any pooler: one client sets a session variable, and both it and a second client,
//! which pins a server session, read it back.

use super::{DatabaseError, SqlContext, Result};
use sqlx::postgres::PgConnectOptions;
use sqlx::{ConnectOptions as _, Connection as _, PgConnection};

const SET: &str = "/* pooler::set, postgres */ SET trued.probe = 'on'";
const BEGIN: &str = "/* pooler::begin, postgres */ BEGIN";
const END: &str = "/* pooler::end, postgres */ ROLLBACK";
const READ: &str = "/* pooler::read, postgres */ SELECT COALESCE(current_setting('trued.probe', true), '')";
const MARKER: &str = "on";

/// Fails if the connection goes through a pooler in transaction mode.
pub(super) async fn reject_transaction_pooler(options: &PgConnectOptions) -> Result<()> {
    let shared = shares_sessions(options).await.sql_context("checking for a connection pooler")?;
    if shared {
        return Err(DatabaseError::Rejected(
            "the database URL points to a pooler in transaction mode (pgbouncer's pool_mode = transaction); use session mode or connect directly to PostgreSQL (each process uses at most 20 connections)"
                .to_owned(),
        ));
    }
    Ok(())
}

/// Uses only simple queries, because prepared statements may not work. After the first client sets
/// the marker, the second pins a server session with a transaction. If sessions are shared, either
/// the second client sees the marker or the first no longer does.
async fn shares_sessions(options: &PgConnectOptions) -> std::result::Result<bool, sqlx::Error> {
    let mut first = options.connect().await?;
    let mut second = options.connect().await?;
    sqlx::raw_sql(SET).execute(&mut first).await?;
    sqlx::raw_sql(BEGIN).execute(&mut second).await?;
    let seen_by_second = has_marker(&mut second).await?;
    let seen_by_first = has_marker(&mut first).await?;
    sqlx::raw_sql(END).execute(&mut second).await?;
    let _ = first.close().await;
    let _ = second.close().await;
    Ok(seen_by_second || !seen_by_first)
}

async fn has_marker(connection: &mut PgConnection) -> std::result::Result<bool, sqlx::Error> {
    use sqlx::{Executor as _, Row as _};
    let row = connection.fetch_one(sqlx::raw_sql(READ)).await?;
    Ok(row.try_get::<&str, _>(0)? == MARKER)
}
