//! Keeps the lease on an attempt, and stores the attempt's progress with each renewal.

use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::Instant;
use trued_model::ByteSize;
use trued_model::rng::Rng;
use trued_model::units::format_rounded_size;
use trued_model::wire::OperationProgress;
use trued_runtime::telemetry::with_causes;

/// Renews the lease and stores a progress message. Returns `false` if the lease has another owner.
type Renew<'a> = dyn Fn(Option<String>) -> BoxFuture<'a, trued_db::Result<bool>> + Send + Sync + 'a;

/// A failed renewal is retried this many times per renewal interval.
const RETRIES_PER_INTERVAL: u32 = 10;

pub(super) struct LeaseRenewer<'a> {
    pub(super) duration: Duration,
    pub(super) renew_interval: Duration,
    pub(super) rng: &'a Rng,
    pub(super) renew: Box<Renew<'a>>,
}

impl LeaseRenewer<'_> {
    /// Renews the lease until it is lost, then returns the reason.
    ///
    /// Expiry is measured on the local monotonic clock, so a worker that cannot reach the database
    /// stops before another worker takes over.
    pub(super) async fn renew_until_lost(
        &self,
        progress: watch::Receiver<Option<OperationProgress>>,
    ) -> String {
        let mut expires_at = Instant::now() + self.duration;
        let mut wait = self.rng.jitter(self.renew_interval);
        loop {
            tokio::time::sleep_until((Instant::now() + wait).min(expires_at)).await;
            let requested_at = Instant::now();
            if requested_at >= expires_at {
                return "the lease could not be renewed in time".into();
            }

            let text = progress.borrow().as_ref().map(format_progress);
            match tokio::time::timeout_at(expires_at, (self.renew)(text)).await {
                Ok(Ok(true)) => {
                    // The database may have renewed the lease at any time since the request.
                    expires_at = requested_at + self.duration;
                    wait = self.rng.jitter(self.renew_interval);
                }
                Ok(Ok(false)) => return "the lease is no longer held by this worker".into(),
                Ok(Err(error)) => {
                    tracing::warn!(error = with_causes(&error), "lease renewal failed");
                    wait = self.rng.jitter(self.renew_interval / RETRIES_PER_INTERVAL);
                }
                Err(_) => return "the lease could not be renewed in time".into(),
            }
        }
    }
}

/// Formats progress, for example `copying packs: 12.0 MiB of 200.0 MiB`.
fn format_progress(progress: &OperationProgress) -> String {
    let OperationProgress { phase, bytes, total } = progress;
    let done = format_rounded_size(*bytes);
    if *total > ByteSize::ZERO {
        format!("{phase}: {done} of {}", format_rounded_size(*total))
    } else if *bytes > ByteSize::ZERO {
        format!("{phase}: {done}")
    } else {
        phase.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use trued_db::DatabaseError;

    const RENEW_INTERVAL: Duration = Duration::from_millis(10);
    const TIMEOUT: Duration = Duration::from_secs(20);

    fn lease<'a>(
        rng: &'a Rng,
        duration: Duration,
        calls: &'a AtomicUsize,
        response: impl Fn(usize) -> trued_db::Result<bool> + Send + Sync + 'a,
    ) -> LeaseRenewer<'a> {
        let renew = move |_| {
            let response = response(calls.fetch_add(1, Ordering::SeqCst));
            async move { response }.boxed()
        };
        LeaseRenewer { duration, renew_interval: RENEW_INTERVAL, rng, renew: Box::new(renew) }
    }

    fn no_progress() -> watch::Receiver<Option<OperationProgress>> {
        watch::channel(None).1
    }

    #[tokio::test]
    async fn lease_is_held_while_renewals_succeed() {
        let rng = Rng::new(1);
        let calls = AtomicUsize::new(0);
        let lease = lease(&rng, TIMEOUT, &calls, |call| Ok(call < 40));
        // The loop ends only because a renewal is rejected after 40 successes.
        assert!(lease.renew_until_lost(no_progress()).await.contains("no longer held"));
        assert_eq!(calls.load(Ordering::SeqCst), 41);
    }

    #[tokio::test]
    async fn lease_expires_when_database_is_unreachable() {
        let rng = Rng::new(1);
        let calls = AtomicUsize::new(0);
        let duration = Duration::from_millis(300);
        let lease = lease(&rng, duration, &calls, |_| Err(DatabaseError::Rejected("away".into())));
        let started = Instant::now();
        assert!(lease.renew_until_lost(no_progress()).await.contains("in time"));
        assert!(
            started.elapsed() >= duration && calls.load(Ordering::SeqCst) > 1,
            "renewal should be retried until expiry"
        );
    }

    #[tokio::test]
    async fn hung_renewal_times_out_at_lease_expiry() {
        let rng = Rng::new(1);
        let renew = |_| std::future::pending().boxed();
        let duration = Duration::from_millis(100);
        let lease = LeaseRenewer {
            duration,
            renew_interval: RENEW_INTERVAL,
            rng: &rng,
            renew: Box::new(renew),
        };
        let reason =
            tokio::time::timeout(TIMEOUT, lease.renew_until_lost(no_progress())).await.unwrap();
        assert!(reason.contains("in time"));
    }

    #[test]
    fn formats_progress() {
        let progress = |bytes, total| {
            format_progress(&OperationProgress {
                phase: "copying packs".into(),
                bytes: ByteSize::new(bytes),
                total: ByteSize::new(total),
            })
        };
        assert_eq!(progress(0, 0), "copying packs");
        assert_eq!(progress(512, 0), "copying packs: 512 B");
        assert_eq!(progress(12 << 20, 200 << 20), "copying packs: 12.0 MiB of 200.0 MiB");
    }
}
