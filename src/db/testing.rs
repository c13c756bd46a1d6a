//! Helpers for tests that need raw SQL or a PostgreSQL database (feature `test-util`).

#![allow(clippy::expect_used, clippy::missing_panics_doc, reason = "test support")]

use crate::scratch::ScratchDatabase;
use crate::transaction::{Tx, within};
use crate::{Database, Pools};
use sqlx::{Connection as _, PgConnection, PgPool, SqlitePool};
use std::time::Duration;

pub mod statements;

/// A writable pool of either engine.
#[derive(Debug)]
pub enum RawPool {
    /// The single SQLite writer.
    Sqlite(SqlitePool),
    /// The current PostgreSQL pool.
    Postgres(PgPool),
}

/// Returns the writable pool of `db`.
#[must_use]
pub fn raw_pool(db: &Database) -> RawPool {
    match db.pools() {
        Pools::Sqlite(file) => RawPool::Sqlite(file.write.clone()),
        Pools::Postgres(server) => RawPool::Postgres(server.pool()),
    }
}

/// Runs a statement on either engine: `with_pool!(db, p => sqlx::query("…").execute(p).await)`.
#[macro_export]
macro_rules! with_pool {
    ($db:expr, $pool:ident => $body:expr) => {
        match &$crate::testing::raw_pool(&$db) {
            $crate::testing::RawPool::Sqlite($pool) => $body,
            $crate::testing::RawPool::Postgres($pool) => $body,
        }
    };
}

/// A transaction that holds its locks until the test commits it.
#[derive(Debug)]
pub struct OpenTransaction(Tx);

impl OpenTransaction {
    /// Begins a transaction and executes `statement` in it.
    pub async fn begin(db: &Database, statement: &'static str) -> Self {
        let mut tx = Tx::begin(db).await.expect("failed to begin a transaction");
        within!(&mut tx, c => sqlx::query(statement).execute(c).await.map(drop)).expect(statement);
        Self(tx)
    }

    /// Commits the transaction.
    pub async fn commit(self) {
        self.0.commit().await.expect("failed to commit");
    }
}

/// Creates a scratch PostgreSQL database if `TRUED_TEST_POSTGRES_URL` is set.
pub async fn postgres() -> Option<ScratchDatabase> {
    let url = std::env::var("TRUED_TEST_POSTGRES_URL").ok()?;
    Some(ScratchDatabase::postgres(&url).await.expect("failed to create a scratch database"))
}

/// Terminates at least three idle sessions of the pool without its noticing. Does nothing on
/// SQLite.
pub async fn terminate_sessions(scratch: &ScratchDatabase) {
    let Pools::Postgres(server) = scratch.database().pools() else { return };
    let pool = server.pool();
    drop(futures::future::join_all((0..3).map(|_| pool.acquire())).await);
    while pool.num_idle() < 3 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let mut admin = PgConnection::connect(scratch.url()).await.expect("failed to connect");
    let text = "SELECT count(pg_terminate_backend(pid, 5000)) FROM pg_stat_activity \
         WHERE datname = current_database() AND backend_type = 'client backend' \
         AND pid <> pg_backend_pid()";
    let terminated: i64 = sqlx::query_scalar(text)
        .fetch_one(&mut admin)
        .await
        .expect("failed to terminate connections");
    assert!(terminated >= 3, "{terminated}");
}
