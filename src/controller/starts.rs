//! Counts the attempts started in the last minute per repair, for start rate limits.
//!
//! At 3,000 starts per second a minute has 180,000 rows, and counting them would dominate the
//! round. Each second's count is therefore cached once it is final. All counts come from the
//! database, and a controller that takes over reads the whole minute.

use trued_db::{Database, Result, attempts};
use trued_model::Millis;
use std::collections::BTreeMap;

const SECOND: Millis = 1_000;
/// Window length in seconds. It includes the partial first second, so that the limit is never
/// exceeded.
const WINDOW_SECONDS: Millis = 61;
/// Seconds after which a count is final. Until then, a commit may still be in flight.
const UNSETTLED_SECONDS: Millis = 3;

/// Start counts by second and repair.
#[derive(Debug, Default)]
pub(super) struct StartCounter {
    seconds: BTreeMap<Millis, BTreeMap<String, u32>>,
    /// First second that must be read again.
    reread_from: Millis,
}

impl StartCounter {
    /// Returns the starts in the last minute, by repair.
    pub(super) async fn counts(&mut self, db: &Database, now: Millis) -> Result<BTreeMap<String, u32>> {
        let current = now / SECOND;
        let first = current - WINDOW_SECONDS + 1;
        // Discard the cache if the clock went backwards.
        let reread_from = if self.reread_from <= current { self.reread_from.max(first) } else { first };
        let new = attempts::started_since(db, reread_from * SECOND).await?;
        self.seconds.retain(|second, _| (first..reread_from).contains(second));
        for (second, repair, count) in new {
            let count = u32::try_from(count).unwrap_or(u32::MAX);
            self.seconds.entry(second).or_default().insert(repair, count);
        }
        self.reread_from = current - UNSETTLED_SECONDS;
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
    use trued_db::with_pool;
    use trued_db::scratch::ScratchDatabase;

    async fn start(db: &Database, id: i64, at: Millis) {
        with_pool!(db, p => sqlx::query(
            "INSERT INTO attempt_history (id, finding_id, goal, subject, repair, step, number, outcome, plan, bytes, epoch, \
                    queued_at, finished_at, message) \
             VALUES ($1, $1, 'g', 'key:k', 'resync', 'resync', 1, 'succeeded', '{}', 0, 1, $2, $2, '')",
        )
        .bind(id).bind(at).execute(p).await.map(drop))
        .unwrap();
    }

    #[tokio::test]
    async fn past_seconds_are_cached_and_expire_after_a_minute() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let (db, mut starts) = (scratch.database(), StartCounter::default());
        let now = 1_000_000_000;
        for (id, age) in [(1, 59_000), (2, 30_000), (3, 100), (4, 80_000)] {
            start(db, id, now - age).await;
        }
        let count = |started: BTreeMap<String, u32>| started.get("resync").copied().unwrap_or(0);
        assert_eq!(count(starts.counts(db, now).await.unwrap()), 3);
        // This second is already cached, so only a new counter reads it.
        start(db, 5, now - 20_000).await;
        start(db, 6, now - 50).await;
        assert_eq!(count(starts.counts(db, now).await.unwrap()), 4);
        assert_eq!(count(StartCounter::default().counts(db, now).await.unwrap()), 5);
        assert_eq!(count(starts.counts(db, now + 10_000).await.unwrap()), 3);
        assert_eq!(count(starts.counts(db, now - 10_000).await.unwrap()), 5, "the clock went backwards");
        scratch.close().await;
    }
}
