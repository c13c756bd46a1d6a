//! Hedging: a ref listing that is slower than nearly all recent ones is also sent to the next
//! replica, and the first output wins.
//!
//! Packs are never hedged, because a second one is expensive. The delay is the 99th percentile of
//! recent listings, so about 1% are hedged. A budget limits the share when all replicas are slow.

use std::collections::VecDeque;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{self, BoxFuture, Either};
use parking_lot::Mutex;
use tower::retry::budget::{Budget as _, TpsBudget};

/// Shortest delay before a backup request. Scheduling alone causes shorter pauses.
const MIN_DELAY: Duration = Duration::from_millis(50);
/// Longest delay before a backup request.
const MAX_DELAY: Duration = Duration::from_secs(1);
/// Number of listings from which the delay is computed.
const WINDOW: usize = 1_000;
/// Position of the 99th percentile in a sorted window.
const PERCENTILE_INDEX: usize = WINDOW * 99 / 100 - 1;
/// Time for which a listing or a backup request counts towards the budget. Under steady traffic,
/// tower forgets after half of it, so the reserve renews twice as fast.
const BUDGET_WINDOW: Duration = Duration::from_secs(50);
/// Backup requests per listing.
const BUDGET_RATIO: f32 = 0.02;
/// Further backup requests per second. Those of a whole window are available at once, for the
/// listings in flight when a fileserver stops.
const RESERVE_PER_SECOND: u32 = 1;

/// Decides when a listing gets a backup request.
#[derive(Debug)]
pub struct Hedger {
    budget: TpsBudget,
    latencies: Mutex<Latencies>,
}

#[derive(Debug)]
struct Latencies {
    /// Always [`WINDOW`] clamped samples, so one slow listing after a start is not the percentile.
    recent: VecDeque<Duration>,
    percentile: Duration,
}

impl Default for Hedger {
    fn default() -> Self {
        let latencies = Latencies { recent: vec![MIN_DELAY; WINDOW].into(), percentile: MIN_DELAY };
        Self {
            budget: TpsBudget::new(BUDGET_WINDOW, RESERVE_PER_SECOND, BUDGET_RATIO),
            latencies: Mutex::new(latencies),
        }
    }
}

/// The result of [`Hedger::race`].
pub(crate) enum Race<'a, T> {
    /// The primary's result, and the backup request if one was sent.
    Primary(T, Option<BoxFuture<'a, T>>),
    /// The backup's result. The primary was cancelled.
    Backup(T),
}

impl Hedger {
    /// Records how long a replica took to produce the first output of a listing.
    pub(crate) fn record_latency(&self, latency: Duration) {
        let latency = latency.clamp(MIN_DELAY, MAX_DELAY);
        let mut latencies = self.latencies.lock();
        let oldest = latencies.recent.pop_front();
        latencies.recent.push_back(latency);
        // Fast listings all clamp to `MIN_DELAY`, and then leave the percentile unchanged.
        if oldest != Some(latency) {
            let mut samples: Vec<_> = latencies.recent.iter().copied().collect();
            let (_, percentile, _) = samples.select_nth_unstable(PERCENTILE_INDEX);
            latencies.percentile = *percentile;
        }
    }

    /// Waits for `primary`. If it is slow and the budget allows, calls `start_backup` and waits for
    /// both. The backup wins only if it finishes first with a result that is `usable`.
    pub(crate) async fn race<'a, T: Send + 'a>(
        &self,
        mut primary: BoxFuture<'a, T>,
        start_backup: impl FnOnce() -> BoxFuture<'a, T>,
        usable: fn(&T) -> bool,
    ) -> Race<'a, T> {
        self.budget.deposit();
        let delay = self.latencies.lock().percentile;
        if let Ok(result) = tokio::time::timeout(delay, &mut primary).await {
            return Race::Primary(result, None);
        }
        if !self.budget.withdraw() {
            return Race::Primary(primary.await, None);
        }

        let (result, primary) = match future::select(primary, start_backup()).await {
            Either::Left((result, backup)) => return Race::Primary(result, Some(backup)),
            Either::Right(finished) => finished,
        };
        if usable(&result) {
            return Race::Backup(result);
        }
        // Keep the backup's result, so that a failover does not repeat its request.
        Race::Primary(primary.await, Some(future::ready(result).boxed()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::Instant;

    fn respond(after_ms: u64, result: Option<u64>) -> BoxFuture<'static, Option<u64>> {
        tokio::time::sleep(Duration::from_millis(after_ms)).map(move |()| result).boxed()
    }

    /// Runs a listing whose replicas take the given times. Returns whether it was hedged.
    async fn list(hedger: &Hedger, primary_ms: u64, backup_ms: u64) -> bool {
        let backup = || respond(backup_ms, Some(backup_ms));
        let race = hedger.race(respond(primary_ms, Some(primary_ms)), backup, Option::is_some);
        let (latency, sent_backup) = match race.await {
            Race::Primary(latency, backup) => (latency, backup.is_some()),
            Race::Backup(latency) => (latency, true),
        };
        hedger.record_latency(Duration::from_millis(latency.unwrap()));
        sent_backup
    }

    #[tokio::test(start_paused = true)]
    async fn a_frozen_replica_costs_only_the_delay() {
        let hedger = Hedger::default();
        for _ in 0..20 {
            let start = Instant::now();
            assert!(list(&hedger, 3_600_000, 10).await);
            assert!(start.elapsed() < Duration::from_millis(70));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_backup_does_not_cancel_the_primary() {
        let hedger = Hedger::default();
        let race = hedger.race(respond(500, Some(1)), || respond(1, None), Option::is_some).await;
        let Race::Primary(Some(1), Some(backup)) = race else { panic!("the primary must win") };
        assert_eq!(backup.await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn extra_requests_are_bounded() {
        // A healthy fleet with a long tail, then listings that are slow on every replica.
        for (base_ms, limit) in [(0, 20), (3_000, 20 + 50)] {
            let hedger = &Hedger::default();
            let listings = (0..1_000).map(|n| async move {
                // All within one renewal of the reserve.
                tokio::time::sleep(Duration::from_millis(20 * n)).await;
                let latency = base_ms + if n % 10 == 0 { 200 } else { 5 };
                u32::from(list(hedger, latency, latency).await)
            });
            let backups: u32 = future::join_all(listings).await.into_iter().sum();
            assert!((1..=limit).contains(&backups), "{base_ms}: {backups}");
        }
    }

    #[test]
    fn the_delay_follows_recent_listings() {
        let hedger = Hedger::default();
        for (latency_ms, count, expected) in
            [(9_000, 10, MIN_DELAY), (9_000, 1, MAX_DELAY), (1, WINDOW, MIN_DELAY)]
        {
            (0..count).for_each(|_| hedger.record_latency(Duration::from_millis(latency_ms)));
            assert_eq!(hedger.latencies.lock().percentile, expected);
        }
    }
}
