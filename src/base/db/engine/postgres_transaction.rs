//! A PostgreSQL transaction whose connection stays a spare one, which that of `sqlx` cannot.

use std::sync::Arc;

use sqlx::{Executor as _, PgConnection, Postgres};
use tokio_util::task::TaskTracker;

use crate::engine::spare_connections::{Spare, SpareConnections};

/// Rolls back when dropped, even during `BEGIN` or `COMMIT`. Its connection would otherwise return
/// to the pool inside a transaction, and the next user's writes would later be rolled back.
#[derive(Debug)]
pub(crate) struct PostgresTransaction {
    session: UnfinishedSession,
    connections: Arc<SpareConnections<Postgres>>,
    rollbacks: TaskTracker,
}

/// A connection that may be inside a transaction. Dropping it closes it, unless it was finished.
struct UnfinishedSession(Option<Spare<Postgres>>);

impl PostgresTransaction {
    pub(crate) async fn begin(
        connections: Arc<SpareConnections<Postgres>>,
        rollbacks: TaskTracker,
        sql: &'static str,
    ) -> sqlx::Result<Self> {
        let session = UnfinishedSession(Some(connections.acquire().await?));
        let mut transaction = Self { session, connections, rollbacks };
        transaction.connection().execute(sql).await?;
        Ok(transaction)
    }

    pub(crate) fn connection(&mut self) -> &mut PgConnection {
        match &mut self.session.0 {
            Some(spare) => &mut spare.connection,
            None => unreachable!("a commit or a drop ends the transaction"),
        }
    }

    pub(crate) async fn commit(mut self) -> sqlx::Result<()> {
        self.session.finish("COMMIT", &self.connections).await
    }
}

impl Drop for PostgresTransaction {
    fn drop(&mut self) {
        if let Some(spare) = self.session.0.take() {
            let mut session = UnfinishedSession(Some(spare));
            let connections = Arc::clone(&self.connections);
            self.rollbacks.spawn(async move { session.finish("ROLLBACK", &connections).await });
        }
    }
}

impl UnfinishedSession {
    async fn finish(
        &mut self,
        sql: &'static str,
        connections: &SpareConnections<Postgres>,
    ) -> sqlx::Result<()> {
        if let Some(spare) = &mut self.0 {
            spare.connection.execute(sql).await?;
        }
        if let Some(spare) = self.0.take() {
            connections.keep(spare);
        }
        Ok(())
    }
}

impl Drop for UnfinishedSession {
    fn drop(&mut self) {
        if let Some(spare) = self.0.take() {
            drop(spare.connection.detach());
        }
    }
}

impl std::fmt::Debug for UnfinishedSession {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UnfinishedSession").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use crate::engine::transaction::Tx;
    use crate::testing::{postgres, query};
    use futures::FutureExt as _;

    #[tokio::test]
    async fn transaction_that_is_dropped_at_any_point_leaves_no_session_inside_one() {
        let Some(scratch) = postgres().await else { return };
        let db = scratch.database();
        for polls in 1..30 {
            let work = async {
                let mut tx = Tx::begin(db).await?;
                tx.query("SELECT 1 FROM counters FOR UPDATE").execute().await?;
                if polls % 2 == 0 {
                    tx.query("SELECT 1 / 0").execute().await?;
                }
                tx.commit().await
            };
            let mut work = work.boxed();
            for _ in 0..polls / 2 {
                if (&mut work).now_or_never().is_some() {
                    break;
                }
                tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            }
            drop(work);

            // This waits for the rollback. Only a transaction has a lock timeout.
            query(db, "SELECT 1 FROM counters FOR UPDATE").execute().await.unwrap();
            let setting = query(db, "SELECT current_setting('lock_timeout')");
            assert_eq!(setting.scalar::<String>().await.unwrap(), "0", "{polls}");
        }
        scratch.close().await;
    }

    #[tokio::test]
    async fn successive_statements_and_transactions_share_one_session() {
        let Some(scratch) = postgres().await else { return };
        let db = scratch.database();
        let sql = "SELECT CAST(pg_backend_pid() AS BIGINT)";
        let concurrent = (0..5).map(|_| query(db, "SELECT pg_sleep(0.01)").execute());
        futures::future::try_join_all(concurrent).await.unwrap();
        let mut tx = Tx::begin(db).await.unwrap();
        let first: i64 = tx.query(sql).scalar().await.unwrap();
        tx.commit().await.unwrap();
        assert_eq!(query(db, sql).scalar::<i64>().await.unwrap(), first);
        scratch.close().await;
    }
}
