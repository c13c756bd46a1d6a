//! Counts repositories by availability within the time of a request.
//!
//! The count is exact and immediate while few replicas are unhealthy. Otherwise a background loop
//! counts, and requests get its latest result.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use trued_api_types::RepositoryCounts;
use trued_db::report::availability;
use trued_db::{Database, Result};

/// A request counts by itself only below this number of unhealthy replicas.
const MAX_INLINE_REPLICAS: i64 = 2_000;

/// Minimum pause between background counts.
const MIN_INTERVAL: Duration = Duration::from_secs(5);

/// The pause after a slow count, as a multiple of its duration.
const PAUSE_FACTOR: u32 = 9;

/// Counts repositories, and keeps the result of the background loop.
#[derive(Debug, Default)]
pub struct AvailabilityCounter {
    /// Whether the background loop is running.
    is_running: AtomicBool,
    latest: Mutex<Option<RepositoryCounts>>,
}

impl AvailabilityCounter {
    /// Returns the counts, or `None` if counting is slow and the background loop has no result.
    ///
    /// # Errors
    /// Fails on a database error.
    pub async fn counts(&self, db: &Database) -> Result<Option<RepositoryCounts>> {
        if self.is_running.load(Ordering::Relaxed)
            && !availability::is_cheap_to_count(db, MAX_INLINE_REPLICAS).await?
        {
            return Ok(self.latest.lock().clone());
        }
        availability::count(db).await.map(Some)
    }

    /// Counts in the background whenever counting is slow. Never returns.
    pub async fn run(&self, db: &Database) {
        self.is_running.store(true, Ordering::Relaxed);
        loop {
            let started = Instant::now();
            self.refresh(db).await;
            tokio::time::sleep(MIN_INTERVAL.max(started.elapsed() * PAUSE_FACTOR)).await;
        }
    }

    /// Replaces the stored result. A failure or a recovered fleet discards it, so that it cannot be
    /// mistaken for the state of a later incident.
    async fn refresh(&self, db: &Database) {
        let counts = match availability::is_cheap_to_count(db, MAX_INLINE_REPLICAS).await {
            Ok(true) => Ok(None),
            Ok(false) => availability::count(db).await.map(Some),
            Err(error) => Err(error),
        };
        *self.latest.lock() = counts.unwrap_or_else(|error| {
            let error = &error as &dyn std::error::Error;
            tracing::debug!(error, "failed to count repositories by availability");
            None
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_db::fileservers::{HealthAssessment, record_assessments};
    use trued_db::scratch::{ScratchDatabase, SyntheticBacklog};
    use trued_model::fleet::Health;
    use trued_model::id::FileserverId;

    #[tokio::test]
    async fn large_outage_is_unknown_until_counted_in_the_background() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let (db, counter) = (scratch.database(), AvailabilityCounter::default());
        counter.is_running.store(true, Ordering::Relaxed);
        assert_eq!(counter.counts(db).await.unwrap().unwrap().total(), 0);
        SyntheticBacklog { fileservers: 3, open: 1, due: 4_000 }.fill(db).await.unwrap();
        let offline = HealthAssessment {
            id: FileserverId(1),
            health: Health::Offline,
            health_since: 1,
            offline_ms: 0,
            counts: true,
            empty_since: None,
        };
        record_assessments(db, &[offline]).await.unwrap();
        assert_eq!(counter.counts(db).await.unwrap(), None);
        counter.refresh(db).await;
        let counts = counter.counts(db).await.unwrap().unwrap();
        assert!(counts.total() == 4_000 && counts.healthy < 2_000, "{counts:?}");
    }
}
