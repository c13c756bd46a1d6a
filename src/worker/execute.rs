//! Runs one claimed attempt under its lease: rechecks the finding, loads the snapshot and runs the
//! step.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_db::attempts;
use trued_model::attempt::{Attempt, Step};
use trued_model::rng::Rng;
use trued_model::units::format_rounded_size;
use trued_model::wire::OperationProgress;
use trued_rpc::{CallControl, stalled};

use super::barrier::WriteBarrier;
use super::snapshot::RepositorySnapshot;
use super::steps::{self, StepContext};
use super::{Worker, millis};
use crate::completion::StepOutcome;

/// Lower limit of the stall timeout, regardless of the plan's deadline.
const MIN_STALL_TIMEOUT: Duration = Duration::from_secs(10);

impl Worker {
    /// Runs a claimed attempt and records its outcome. Cancelling `abort` stops and requeues the
    /// attempt.
    pub(super) async fn run_attempt(&self, attempt: Attempt, abort: CancellationToken) {
        let started = tokio::time::Instant::now();
        let outcome = self.supervise(&attempt, abort).await;
        self.record_outcome(&attempt, outcome, started.elapsed()).await;
    }

    /// Runs the attempt until it finishes, loses its lease, stalls or is aborted. Dropping the work
    /// closes the connection to the agent, which then cancels its operation.
    async fn supervise(&self, attempt: &Attempt, abort: CancellationToken) -> StepOutcome {
        let stall_timeout =
            Duration::from_millis(u64::try_from(attempt.plan.deadline_ms).unwrap_or(0));
        // A program enforces its own deadline and reports no progress.
        let stall_timeout = match attempt.plan.step {
            Step::Exec => stall_timeout + MIN_STALL_TIMEOUT,
            _ => stall_timeout.max(MIN_STALL_TIMEOUT),
        };
        let (progress, progress_rx) = watch::channel::<Option<OperationProgress>>(None);
        let cancel = CancellationToken::new();
        let cancel_guard = cancel.clone().drop_guard();
        let control = CallControl {
            cancel,
            idle_timeout: stall_timeout.min(self.settings.agent_idle_timeout),
            progress,
        };
        let barrier = WriteBarrier::default();
        // The queue's panic layer is outside this function, so it could neither release the barrier
        // nor record the failure.
        let work =
            AssertUnwindSafe(self.recheck_and_run(attempt, &control, &barrier)).catch_unwind();
        let lease = self.lease_renewer(attempt);
        let outcome = tokio::select! {
            biased;
            outcome = work => outcome.unwrap_or_else(|panic| {
                StepOutcome::failed(format!("the step panicked: {}", panic_message(panic.as_ref())))
            }),
            reason = lease.renew_until_lost(progress_rx.clone()) => StepOutcome::NotOwned(reason),
            () = stalled(progress_rx.clone(), stall_timeout) => {
                StepOutcome::failed(format!("no progress for {} s", stall_timeout.as_secs()))
            }
            () = abort.cancelled() => StepOutcome::Requeue,
        };
        drop(cancel_guard);
        barrier.release(&self.database).await;
        outcome
    }

    fn lease_renewer<'a>(&'a self, attempt: &'a Attempt) -> LeaseRenewer<'a> {
        let lease_ms = millis(self.settings.lease);
        LeaseRenewer {
            duration: self.settings.lease,
            renew_interval: self.settings.renew_interval,
            rng: &self.rng,
            renew_fn: Box::new(move |text| {
                async move {
                    let (db, id, epoch) = (&self.database, attempt.id, attempt.epoch);
                    let owned = attempts::renew(db, id, epoch, lease_ms, text.as_deref()).await?;
                    if owned && attempt.plan.write_lock {
                        attempts::renew_write_lock(db, id, epoch, lease_ms).await?;
                    }
                    Ok(owned)
                }
                .boxed()
            }),
        }
    }

    /// Rechecks the finding and runs the step. After a concurrent push, runs the step once more
    /// under the write barrier.
    async fn recheck_and_run(
        &self,
        attempt: &Attempt,
        control: &CallControl,
        barrier: &WriteBarrier,
    ) -> StepOutcome {
        match self.recheck.is_still_violated(&attempt.goal, &attempt.subject).await {
            Some(true) => {}
            None if !attempt.plan.is_destructive() => {}
            Some(false) => {
                return StepOutcome::Stale("the goal no longer reports the subject".into());
            }
            None => {
                return StepOutcome::Unavailable(
                    "cannot recheck the finding against its goal".into(),
                );
            }
        }
        let outcome = self.run_step(attempt, control, barrier).boxed().await;
        let (StepOutcome::ConcurrentPush, Some(repository)) =
            (&outcome, attempt.plan.repository_id)
        else {
            return outcome;
        };
        match barrier.raise(&self.database, repository, attempt.epoch).await {
            Ok(true) => self.run_step(attempt, control, barrier).boxed().await,
            Ok(false) => outcome,
            Err(early_outcome) => early_outcome,
        }
    }

    /// Runs the attempt's step.
    async fn run_step(
        &self,
        attempt: &Attempt,
        control: &CallControl,
        barrier: &WriteBarrier,
    ) -> StepOutcome {
        let result = match attempt.plan.step {
            Step::Purge => steps::purge(self, attempt, control, barrier).await,
            Step::MoveRemoved => steps::move_removed(self, attempt, control, barrier).boxed().await,
            Step::RecoverPush => steps::recover_push(self, attempt, control).await,
            Step::SetReplication => steps::set_replication(self, attempt).await,
            Step::BackUp => steps::back_up(self, attempt, control).boxed().await,
            Step::VerifyBackup => steps::verify_backup(self, attempt, control).boxed().await,
            Step::ExpireBackups => steps::expire_backups(self, attempt, control).boxed().await,
            Step::ReconcileLfs => steps::reconcile_lfs(self, attempt, control).boxed().await,
            Step::ScrubLfs => steps::scrub_lfs(self, attempt, control).boxed().await,
            Step::PullMirror => steps::pull_mirror(self, attempt, control).boxed().await,
            Step::Exec => Ok(self.exec(attempt).await),
            _ => Ok(self.run_replica_step(attempt, control, barrier).await),
        };
        result.unwrap_or_else(|early_outcome| early_outcome)
    }

    /// Validates the plan against a fresh snapshot and runs a step that acts on one replica.
    async fn run_replica_step(
        &self,
        attempt: &Attempt,
        control: &CallControl,
        barrier: &WriteBarrier,
    ) -> StepOutcome {
        let Some(repository) = attempt.plan.repository_id else {
            return StepOutcome::Stale("the plan has no repository".into());
        };
        let snapshot = match RepositorySnapshot::load(&self.database, repository, attempt).await {
            Ok(Some(snapshot)) => snapshot,
            Ok(None) => return StepOutcome::Stale("the repository no longer exists".into()),
            Err(error) => return error.into(),
        };
        let endpoints = match snapshot.validate_plan(&attempt.plan) {
            Ok(endpoints) => endpoints,
            Err(early_outcome) => return early_outcome,
        };
        let ctx = StepContext {
            worker: self,
            repository,
            attempt,
            endpoints: &endpoints,
            control,
            barrier,
        };
        steps::run(&ctx, snapshot).await.unwrap_or_else(|early_outcome| early_outcome)
    }
}

/// Extracts the message from a panic payload.
fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    panic
        .downcast_ref::<&str>()
        .map(|message| (*message).to_owned())
        .or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "no message".to_owned())
}

/// Renews the lease of one attempt.
pub(super) struct LeaseRenewer<'a> {
    /// Lease duration.
    pub(super) duration: Duration,
    /// Renewal interval.
    pub(super) renew_interval: Duration,
    /// Randomness for jitter.
    pub(super) rng: &'a Rng,
    /// Renews the lease and stores a progress message. Returns `false` if the lease has another
    /// owner.
    #[allow(clippy::type_complexity, reason = "a single closure type, documented by its field")]
    pub(super) renew_fn:
        Box<dyn Fn(Option<String>) -> BoxFuture<'a, trued_db::Result<bool>> + Send + Sync + 'a>,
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
            match tokio::time::timeout_at(expires_at, (self.renew_fn)(text)).await {
                Ok(Ok(true)) => {
                    expires_at = requested_at + self.duration;
                    wait = self.rng.jitter(self.renew_interval);
                }
                Ok(Ok(false)) => return "the lease is no longer held by this worker".into(),
                Ok(Err(error)) => {
                    tracing::warn!(
                        error = &error as &dyn std::error::Error,
                        "lease renewal failed"
                    );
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
        (bytes, 0) => format!("{}: {}", progress.phase, format_rounded_size(bytes)),
        (bytes, total) => format!(
            "{}: {} of {}",
            progress.phase,
            format_rounded_size(bytes),
            format_rounded_size(total)
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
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
        let renew_fn = move |_| {
            let response = response(calls.fetch_add(1, Ordering::SeqCst));
            async move { response }.boxed()
        };
        LeaseRenewer { duration, renew_interval: RENEW_INTERVAL, rng, renew_fn: Box::new(renew_fn) }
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
        assert!(
            started.elapsed() >= duration && calls.load(Ordering::SeqCst) > 1,
            "renewal should be retried until expiry"
        );
    }

    #[tokio::test]
    async fn hung_renewal_times_out_at_lease_expiry() {
        let rng = Rng::new(1);
        let renew_fn = |_| std::future::pending().boxed();
        let duration = Duration::from_millis(100);
        let lease = LeaseRenewer {
            duration,
            renew_interval: RENEW_INTERVAL,
            rng: &rng,
            renew_fn: Box::new(renew_fn),
        };
        let reason =
            tokio::time::timeout(TIMEOUT, lease.renew_until_lost(no_progress())).await.unwrap();
        assert!(reason.contains("in time"));
    }

    #[test]
    fn formats_progress() {
        let progress = |bytes, total| {
            format_progress(&OperationProgress { phase: "copying packs".into(), bytes, total })
        };
        assert_eq!(progress(0, 0), "copying packs");
        assert_eq!(progress(512, 0), "copying packs: 512 B");
        assert_eq!(progress(12 << 20, 200 << 20), "copying packs: 12.0 MiB of 200.0 MiB");
    }
}
