//! Counts recent attempt starts, for the per-minute limits of repairs.

use std::collections::BTreeMap;

use trued_db::reconcile::attempts;
use trued_db::{Database, Result};
use trued_model::Timestamp;

/// Window for counting attempt starts, in seconds. It includes the partial first second, so that a
/// per-minute limit is never exceeded.
const WINDOW_SECONDS: i64 = 61;
/// Seconds after which a count is final. Until then, a commit may still be in flight.
const REREAD_SECONDS: i64 = 3;

/// Counts the attempts started in the last minute, by second and repair.
///
/// At 3,000 starts per second a minute has 180,000 rows, and counting them would dominate the
/// round. Each second's count is therefore cached once it is final. All counts come from the
/// database, and a controller that takes over reads the whole minute.
#[derive(Debug, Default)]
pub(super) struct StartCounter {
    seconds: BTreeMap<i64, BTreeMap<String, u32>>,
    /// First second that must be read again.
    reread_from: i64,
}

impl StartCounter {
    /// Returns the starts in the last minute, by repair.
    pub(super) async fn counts(
        &mut self,
        db: &Database,
        now: Timestamp,
    ) -> Result<BTreeMap<String, u32>> {
        let current = now.as_secs();
        let first = current - WINDOW_SECONDS + 1;
        // Discard the cache if the clock went backwards.
        let reread_from =
            if self.reread_from <= current { self.reread_from.max(first) } else { first };

        let new = attempts::started_since(db, Timestamp::from_secs(reread_from)).await?;
        self.seconds.retain(|second, _| (first..reread_from).contains(second));
        for attempts::StartCount { second, repair, count } in new {
            let count = u32::try_from(count).unwrap_or(u32::MAX);
            self.seconds.entry(second).or_default().insert(repair, count);
        }
        self.reread_from = current - REREAD_SECONDS;

        let mut started: BTreeMap<String, u32> = BTreeMap::new();
        for (repair, count) in self.seconds.values().flatten() {
            let total = started.entry(repair.clone()).or_default();
            *total = total.saturating_add(*count);
        }
        Ok(started)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use trued_db::scratch::ScratchDatabase;

    async fn start(db: &Database, id: i64, at: Timestamp) {
        trued_db::testing::query(
            db,
            r"
            INSERT INTO attempt_history
                   (id, finding_id, goal, subject, repair, step, number, outcome, plan, bytes,
                    epoch, queued_at, finished_at, message)
            VALUES ($1, $1, 'g', 'key:k', 'resync', 'resync', 1, 'succeeded', '{}', 0, 1, $2,
                    $2, '')",
        )
        .bind(id)
        .bind(at)
        .execute()
        .await
        .unwrap();
    }

    #[tokio::test]
    async fn past_seconds_are_cached_and_expire_after_a_minute() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let db = scratch.database();
        let mut starts = StartCounter::default();
        let now = Timestamp::from_secs(1_000_000);
        for (id, age) in [(1, 59_000), (2, 30_000), (3, 100), (4, 80_000)] {
            start(db, id, now - Duration::from_millis(age)).await;
        }
        let count = |started: BTreeMap<String, u32>| started.get("resync").copied().unwrap_or(0);
        assert_eq!(count(starts.counts(db, now).await.unwrap()), 3);
        // This second is already cached, so only a new counter reads it.
        start(db, 5, now - Duration::from_secs(20)).await;
        start(db, 6, now - Duration::from_millis(50)).await;
        assert_eq!(count(starts.counts(db, now).await.unwrap()), 4);
        assert_eq!(count(StartCounter::default().counts(db, now).await.unwrap()), 5);
        assert_eq!(count(starts.counts(db, now + Duration::from_secs(10)).await.unwrap()), 3);
        assert_eq!(
            count(starts.counts(db, now - Duration::from_secs(10)).await.unwrap()),
            5,
            "the clock went backwards"
        );
        scratch.close().await;
    }
}
