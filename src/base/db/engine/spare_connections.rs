//! Keeps the most recently used connections out of their pool.
//!
//! The pool uses its connections in turn, so each statement is prepared and planned on all of them,
//! and finds cold caches. Leaving or rejoining the pool also costs a round trip, which takes longer
//! than a lookup by key.

use std::collections::VecDeque;
use std::time::Instant;

use parking_lot::Mutex;
use sqlx::pool::PoolConnection;
use sqlx::{Database, Pool};

/// Whether a spare connection may be used without the checks of its pool.
type IsFresh<DB> = Box<dyn Fn(&Spare<DB>) -> bool + Send + Sync>;

pub(crate) struct SpareConnections<DB: Database> {
    pool: Pool<DB>,
    capacity: usize,
    is_fresh: IsFresh<DB>,
    /// The most recently used is last.
    idle: Mutex<VecDeque<Spare<DB>>>,
}

/// A connection, which returns to the pool when dropped.
pub(crate) struct Spare<DB: Database> {
    pub(crate) connection: PoolConnection<DB>,
    /// When it left the pool.
    pub(crate) acquired_at: Instant,
    pub(crate) used_at: Instant,
}

impl<DB: Database> SpareConnections<DB> {
    pub(crate) fn new(
        pool: Pool<DB>,
        capacity: usize,
        is_fresh: impl Fn(&Spare<DB>) -> bool + Send + Sync + 'static,
    ) -> Self {
        Self { pool, capacity, is_fresh: Box::new(is_fresh), idle: Mutex::default() }
    }

    pub(crate) const fn pool(&self) -> &Pool<DB> {
        &self.pool
    }

    /// Returns the most recently used connection, or else one from the pool.
    pub(crate) async fn acquire(&self) -> sqlx::Result<Spare<DB>> {
        if let Some(spare) = std::iter::from_fn(|| self.take()).find(&self.is_fresh) {
            return Ok(spare);
        }
        let connection = self.pool.acquire().await?;
        let now = Instant::now();
        Ok(Spare { connection, acquired_at: now, used_at: now })
    }

    /// Takes the most recently used connection, however old it is.
    pub(crate) fn take(&self) -> Option<Spare<DB>> {
        self.idle.lock().pop_back()
    }

    /// Keeps a connection whose statement or transaction has completed, unless others may be
    /// waiting for the pool.
    pub(crate) fn keep(&self, spare: Spare<DB>) {
        let pool = &self.pool;
        let is_exhausted =
            pool.num_idle() == 0 && pool.size() >= pool.options().get_max_connections();
        let mut idle = self.idle.lock();
        if is_exhausted || pool.is_closed() {
            return;
        }
        idle.push_back(Spare { used_at: Instant::now(), ..spare });
        if idle.len() > self.capacity {
            idle.pop_front();
        }
    }

    /// Closes the pool, which waits for all of its connections.
    pub(crate) async fn close(&self) {
        // The pool counts as closed from this call on, so `keep` cannot add a connection.
        let closed = self.pool.close();
        self.idle.lock().clear();
        closed.await;
    }
}

impl<DB: Database> std::fmt::Debug for SpareConnections<DB> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SpareConnections").field("pool", &self.pool).finish_non_exhaustive()
    }
}

impl<DB: Database> Drop for SpareConnections<DB> {
    fn drop(&mut self) {
        // Returning to the pool spawns a task, which panics outside a runtime.
        for spare in self.idle.get_mut().drain(..) {
            drop(spare.connection.detach());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use sqlx::sqlite::{Sqlite, SqlitePoolOptions};

    async fn spares(max_connections: u32, is_fresh: bool) -> SpareConnections<Sqlite> {
        let options = SqlitePoolOptions::new().max_connections(max_connections);
        let pool = options.connect("sqlite::memory:").await.unwrap();
        SpareConnections::new(pool, 2, move |_| is_fresh)
    }

    #[tokio::test]
    async fn reuses_the_most_recent_connections_while_they_are_fresh() {
        for is_fresh in [true, false] {
            let spares = spares(10, is_fresh).await;
            let mut used = Vec::new();
            for _ in 0..3 {
                used.push(spares.acquire().await.unwrap());
            }
            let times: Vec<_> = used.iter().map(|spare| spare.acquired_at).collect();
            for spare in used {
                spares.keep(spare);
            }
            for (time, is_kept) in times.into_iter().rev().zip([is_fresh, is_fresh, false]) {
                assert_eq!(spares.acquire().await.unwrap().acquired_at == time, is_kept);
            }
        }
    }

    #[tokio::test]
    async fn no_connection_is_kept_from_a_caller_that_waits() {
        let spares = spares(1, true).await;
        let busy = spares.acquire().await.unwrap();
        let mut waiting = spares.acquire().boxed();
        assert!((&mut waiting).now_or_never().is_none());
        spares.keep(busy);
        waiting.await.unwrap();
    }

    #[tokio::test]
    async fn closes_with_idle_and_busy_connections() {
        let spares = spares(10, true).await;
        let busy = spares.acquire().await.unwrap();
        spares.keep(spares.acquire().await.unwrap());
        tokio::join!(spares.close(), async { spares.keep(busy) });
        assert!(matches!(spares.acquire().await, Err(sqlx::Error::PoolClosed)));
    }

    #[test]
    fn can_be_dropped_outside_a_runtime() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let spares = runtime.block_on(spares(10, true));
        spares.keep(runtime.block_on(spares.acquire()).unwrap());
        drop(spares);
    }
}
