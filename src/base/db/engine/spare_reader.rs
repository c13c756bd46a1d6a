//! Keeps one SQLite read connection out of its pool between statements.
//!
//! Leaving and rejoining the pool each cost a round trip to the connection's thread, which takes
//! longer than a lookup by key. The pool also uses its connections in turn, so their caches are
//! cold. Reads that do not overlap avoid both.

use std::time::Instant;

use parking_lot::Mutex;
use sqlx::pool::PoolConnection;
use sqlx::{Sqlite, SqlitePool};

use crate::engine::timeouts;

#[derive(Debug)]
pub(crate) struct SpareReader {
    pool: SqlitePool,
    idle: Mutex<Option<Reader>>,
}

/// A read connection, which returns to the pool when dropped.
#[derive(Debug)]
pub(crate) struct Reader {
    pub(crate) connection: PoolConnection<Sqlite>,
    /// When the pool set the connection's deadline.
    acquired_at: Instant,
}

impl SpareReader {
    pub(crate) fn new(pool: SqlitePool) -> Self {
        Self { pool, idle: Mutex::new(None) }
    }

    /// Returns the spare connection, or else one from the pool.
    pub(crate) async fn acquire(&self) -> sqlx::Result<Reader> {
        if let Some(reader) = self.take_recent() {
            return Ok(reader);
        }
        let connection = self.pool.acquire().await?;
        Ok(Reader { connection, acquired_at: Instant::now() })
    }

    fn take_recent(&self) -> Option<Reader> {
        let reader = self.idle.lock().take()?;
        (reader.acquired_at.elapsed() < timeouts::RENEWAL_INTERVAL).then_some(reader)
    }

    /// Keeps a connection whose statement has completed, unless there is a spare one already.
    pub(crate) fn keep(&self, reader: Reader) {
        let mut idle = self.idle.lock();
        if idle.is_none() && !self.pool.is_closed() {
            *idle = Some(reader);
        }
    }

    /// Closes the pool, which waits for all of its connections.
    pub(crate) async fn close(&self) {
        // The pool counts as closed from this call on, so `keep` cannot refill the slot.
        let closed = self.pool.close();
        drop(self.idle.lock().take());
        closed.await;
    }
}

impl Drop for SpareReader {
    fn drop(&mut self) {
        // Returning to the pool spawns a task, which panics outside a runtime.
        if let Some(reader) = self.idle.get_mut().take() {
            drop(reader.connection.detach());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn spare_reader() -> SpareReader {
        SpareReader::new(SqlitePool::connect("sqlite::memory:").await.unwrap())
    }

    #[tokio::test]
    async fn reuses_a_connection_until_its_deadline_needs_renewal() {
        let spare = spare_reader().await;
        // A time in the future has no age, however slowly the test runs.
        let acquired_at = Instant::now() + timeouts::BULK;
        spare.keep(Reader { acquired_at, ..spare.acquire().await.unwrap() });
        let reader = spare.acquire().await.unwrap();
        assert_eq!(reader.acquired_at, acquired_at);

        let acquired_at = Instant::now().checked_sub(timeouts::RENEWAL_INTERVAL).unwrap();
        spare.keep(Reader { acquired_at, ..reader });
        assert!(spare.acquire().await.unwrap().acquired_at > acquired_at);
    }

    #[tokio::test]
    async fn closes_with_idle_and_busy_connections() {
        let spare = spare_reader().await;
        let busy = spare.acquire().await.unwrap();
        spare.keep(spare.acquire().await.unwrap());
        tokio::join!(spare.close(), async { spare.keep(busy) });
        assert!(matches!(spare.acquire().await, Err(sqlx::Error::PoolClosed)));
    }

    #[test]
    fn can_be_dropped_outside_a_runtime() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let spare = runtime.block_on(spare_reader());
        spare.keep(runtime.block_on(spare.acquire()).unwrap());
        drop(spare);
    }
}
