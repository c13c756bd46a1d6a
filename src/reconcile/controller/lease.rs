//! Named leases in the database, which give one controller exclusive access to a task.

use std::time::Duration;

use tokio::time::Instant;
use trued_db::Database;
use trued_db::reconcile::leases;
use trued_runtime::telemetry::with_causes;

/// One holder's handle to a named lease.
#[derive(Debug)]
pub(super) struct LeaderLease {
    database: Database,
    name: String,
    holder: String,
    ttl: Duration,
    /// Time until which the lease is certainly held, measured on the monotonic clock from before
    /// the request.
    held_until: Option<Instant>,
}

impl LeaderLease {
    pub(super) fn new(database: &Database, name: &str, holder: &str, ttl: Duration) -> Self {
        let name = name.to_owned();
        let holder = holder.to_owned();
        Self { database: database.clone(), name, holder, ttl, held_until: None }
    }

    /// Acquires or renews the lease and returns whether it is held. Queries the database only after
    /// half of the TTL has passed. Returns `false` on an error.
    pub(super) async fn ensure_held(&mut self) -> bool {
        let requested_at = Instant::now();
        if self.held_until.is_some_and(|until| until > requested_at + self.ttl / 2) {
            return true;
        }
        self.held_until = self.acquire().await.then(|| requested_at + self.ttl);
        self.held_until.is_some()
    }

    /// Runs `work` while renewing the lease. Returns `None` if the lease is lost first. Both must
    /// be polled concurrently, because `work` may hold the single SQLite write connection that the
    /// renewal needs.
    pub(super) async fn run_while_held<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let renew_interval = self.ttl / 3;
        let lost = async {
            tokio::time::sleep(renew_interval).await;
            while self.ensure_held().await {
                tokio::time::sleep(renew_interval).await;
            }
        };
        tokio::select! {
            result = work => Some(result),
            () = lost => None,
        }
    }

    pub(super) async fn release(&mut self) {
        if self.held_until.take().is_some()
            && let Err(error) = leases::release(&self.database, &self.name, &self.holder).await
        {
            tracing::debug!(
                lease = self.name,
                error = with_causes(&error),
                "failed to release lease; it will expire"
            );
        }
    }

    async fn acquire(&self) -> bool {
        match leases::acquire(&self.database, &self.name, &self.holder, self.ttl).await {
            Ok(acquired) => acquired,
            Err(error) => {
                // The pool monitor already reports an unwritable database once, and every goal
                // retries each second.
                let error = with_causes(&error);
                if self.database.health().problem().is_some() {
                    tracing::debug!(lease = self.name, error, "failed to acquire lease");
                } else {
                    tracing::warn!(lease = self.name, error, "failed to acquire lease");
                }
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_db::scratch::ScratchDatabase;
    use trued_db::testing::OpenTransaction;

    #[tokio::test]
    async fn renewal_does_not_deadlock_with_writing_work() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let mut lease =
            LeaderLease::new(scratch.database(), "goal:x", "c", Duration::from_millis(300));
        assert!(lease.ensure_held().await);
        let work = async {
            let tx = OpenTransaction::begin(scratch.database(), "SELECT 1").await;
            // Long enough for a renewal to start.
            tokio::time::sleep(Duration::from_millis(500)).await;
            tx.commit().await;
            "done"
        };
        let result =
            tokio::time::timeout(Duration::from_secs(20), lease.run_while_held(work)).await;
        assert_eq!(result.unwrap(), Some("done"));
        scratch.close().await;
    }

    #[tokio::test]
    async fn work_is_cancelled_when_lease_is_lost() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let mut lease =
            LeaderLease::new(scratch.database(), "goal:x", "c", Duration::from_millis(30));
        assert!(lease.ensure_held().await);
        leases::release(scratch.database(), "goal:x", "c").await.unwrap();
        let ttl = Duration::from_mins(1);
        assert!(leases::acquire(scratch.database(), "goal:x", "d", ttl).await.unwrap());
        let never = std::future::pending::<()>();
        let result =
            tokio::time::timeout(Duration::from_secs(20), lease.run_while_held(never)).await;
        assert_eq!(result.unwrap(), None);
        scratch.close().await;
    }
}
