//! The rest after a piece of work, which keeps its share of time within the rate of backpressure.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use trued_db::Database;
use trued_db::engine::backpressure;

const RATE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A database that hangs for a few seconds lowers the rate and lengthens the work at once. So a
/// rest goes by the rate at which the work began, or by the current one if that is higher.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rest {
    work: Duration,
    rate_before: u32,
    limit: Duration,
}

impl Rest {
    pub(crate) const NONE: Self = Self::after(Duration::ZERO, 0, Duration::ZERO);

    pub(crate) const fn after(work: Duration, rate_before: u32, limit: Duration) -> Self {
        Self { work, rate_before, limit }
    }

    /// Returns its length at the current rate.
    pub(crate) fn length(&self, db: &Database) -> Duration {
        let rate = db.backpressure().repair_rate().max(self.rate_before);
        backpressure::delay_after(self.work, rate, self.limit)
    }

    pub(crate) async fn wait(&self, db: &Database) {
        let start = Instant::now();
        loop {
            let left = self.length(db).saturating_sub(start.elapsed());
            if left.is_zero() {
                return;
            }
            sleep(left.min(RATE_POLL_INTERVAL)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use trued_db::scratch::ScratchDatabase;
    use trued_db::testing::throttle;

    use super::*;

    #[tokio::test]
    async fn work_that_a_hang_interrupts_needs_no_rest() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let db = scratch.database();
        let work = Duration::from_secs(7);
        throttle(db, 10, 100);
        assert_eq!(Rest::after(work, 100, Duration::MAX).length(db), Duration::ZERO);
        assert_eq!(Rest::after(work, 10, Duration::MAX).length(db), work * 9);
        scratch.close().await;
    }
}
