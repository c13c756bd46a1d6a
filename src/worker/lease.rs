//! Lease renewal for a running attempt.

use trued_model::rng::Rng;
use trued_model::wire::OperationProgress;
use futures::future::BoxFuture;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Renews the lease of one attempt.
pub(super) struct LeaseKeeper<'a> {
    /// Lease duration.
    pub(super) duration: Duration,
    /// Renewal interval.
    pub(super) renew_interval: Duration,
    /// Randomness for jitter.
    pub(super) rng: &'a Rng,
    /// Renews the lease and stores a progress message. Returns `false` if the lease has another
    /// owner.
    #[allow(clippy::type_complexity, reason = "a single closure type, documented by its field")]
    pub(super) renew_fn: Box<dyn Fn(Option<String>) -> BoxFuture<'a, trued_db::Result<bool>> + Send + Sync + 'a>,
}

impl LeaseKeeper<'_> {
    /// Renews the lease until it is lost, then returns the reason.
    ///
    /// Expiry is measured on the local monotonic clock, so a worker that cannot reach the database
    /// stops before another worker takes over.
    pub(super) async fn renew_until_lost(&self, progress: watch::Receiver<Option<OperationProgress>>) -> String {
        let mut expires_at = Instant::now() + self.duration;
        let mut wait = self.rng.jitter(self.renew_interval);
        loop {
            tokio::time::sleep_until((Instant::now() + wait).min(expires_at)).await;
            let requested_at = Instant::now();
            if requested_at >= expires_at {
                return "the lease could not be renewed in time".into();
            }
            let text = progress.borrow().as_ref().map(format_progress);
            match tokio::time::timeout_at(expires_at, (self.renew_fn)(text)).await {
                Ok(Ok(true)) => {
                    expires_at = requested_at + self.duration;
                    wait = self.rng.jitter(self.renew_interval);
                }
                Ok(Ok(false)) => return "the lease is no longer held by this worker".into(),
                Ok(Err(error)) => {
                    tracing::warn!(error = &error as &dyn std::error::Error, "lease renewal failed");
                    wait = self.rng.jitter(self.renew_interval / 10);
                }
                Err(_) => return "the lease could not be renewed in time".into(),
            }
        }
    }
}

/// Formats progress, for example `copying packs: 12.0 MiB of 200.0 MiB`.
fn format_progress(progress: &OperationProgress) -> String {
    match (progress.bytes, progress.total) {
        (0, 0) => progress.phase.clone(),
        (bytes, 0) => format!("{}: {}", progress.phase, format_size(bytes)),
        (bytes, total) => format!("{}: {} of {}", progress.phase, format_size(bytes), format_size(total)),
    }
}

/// Formats a byte count in binary units.
#[allow(clippy::cast_precision_loss, reason = "only one decimal place is shown")]
pub(super) fn format_size(bytes: i64) -> String {
    let mut amount = bytes as f64;
    for unit in ["B", "KiB", "MiB", "GiB"] {
        if amount < 1024.0 {
            return if unit == "B" { format!("{bytes} B") } else { format!("{amount:.1} {unit}") };
        }
        amount /= 1024.0;
    }
    format!("{amount:.1} TiB")
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_db::DatabaseError;
    use futures::FutureExt as _;
    use std::sync::atomic::{AtomicUsize, Ordering};

    const RENEW_INTERVAL: Duration = Duration::from_millis(10);
    const TIMEOUT: Duration = Duration::from_secs(20);

    fn lease<'a>(
        rng: &'a Rng,
        duration: Duration,
        calls: &'a AtomicUsize,
        response: impl Fn(usize) -> trued_db::Result<bool> + Send + Sync + 'a,
    ) -> LeaseKeeper<'a> {
        let renew_fn = move |_| {
            let response = response(calls.fetch_add(1, Ordering::SeqCst));
            async move { response }.boxed()
        };
        LeaseKeeper { duration, renew_interval: RENEW_INTERVAL, rng, renew_fn: Box::new(renew_fn) }
    }

    fn no_progress() -> watch::Receiver<Option<OperationProgress>> {
        watch::channel(None).1
    }

    #[tokio::test]
    async fn lease_is_held_while_renewals_succeed() {
        let (rng, calls) = (Rng::new(1), AtomicUsize::new(0));
        let lease = lease(&rng, TIMEOUT, &calls, |n| Ok(n < 40));
        // The loop ends only because a renewal is rejected after 40 successes.
        assert!(lease.renew_until_lost(no_progress()).await.contains("no longer held"));
        assert_eq!(calls.load(Ordering::SeqCst), 41);
    }

    #[tokio::test]
    async fn lease_expires_when_database_is_unreachable() {
        let (rng, calls) = (Rng::new(1), AtomicUsize::new(0));
        let duration = Duration::from_millis(300);
        let lease = lease(&rng, duration, &calls, |_| Err(DatabaseError::Rejected("away".into())));
        let started = Instant::now();
        assert!(lease.renew_until_lost(no_progress()).await.contains("in time"));
        assert!(started.elapsed() >= duration && calls.load(Ordering::SeqCst) > 1, "renewal should be retried until expiry");
    }

    #[tokio::test]
    async fn hung_renewal_times_out_at_lease_expiry() {
        let rng = Rng::new(1);
        let renew_fn = |_| std::future::pending().boxed();
        let duration = Duration::from_millis(100);
        let lease = LeaseKeeper { duration, renew_interval: RENEW_INTERVAL, rng: &rng, renew_fn: Box::new(renew_fn) };
        let reason = tokio::time::timeout(TIMEOUT, lease.renew_until_lost(no_progress())).await.unwrap();
        assert!(reason.contains("in time"));
    }

    #[test]
    fn formats_progress() {
        let progress = |bytes, total| format_progress(&OperationProgress { phase: "copying packs".into(), bytes, total });
        assert_eq!(progress(0, 0), "copying packs");
        assert_eq!(progress(512, 0), "copying packs: 512 B");
        assert_eq!(progress(12 << 20, 200 << 20), "copying packs: 12.0 MiB of 200.0 MiB");
    }
}
