//! Runs one claimed attempt under its lease: rechecks the finding, loads the snapshot and runs the
//! step.

use super::barrier::WriteBarrier;
use super::snapshot::RepositorySnapshot;
use super::lease::LeaseKeeper;
use super::outcome::StepOutcome;
use super::steps::{self, StepContext};
use super::{Worker, millis};
use trued_db::attempts;
use trued_rpc::{CallControl, stalled};
use trued_model::attempt::{Attempt, Step};
use trued_model::wire::OperationProgress;
use trued_runtime::telemetry::traces::{self, TraceParent};
use futures::FutureExt as _;
use std::panic::AssertUnwindSafe;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

/// Lower limit of the stall timeout, regardless of the plan's deadline.
const MIN_STALL_TIMEOUT: Duration = Duration::from_secs(10);

impl Worker {
    /// Runs a claimed attempt and records its outcome. Cancelling `abort` stops and requeues the
    /// attempt.
    pub(super) async fn run_attempt(&self, attempt: Attempt, abort: CancellationToken) {
        let span = tracing::info_span!(
            "attempt.run", attempt.id = %attempt.id, finding.id = %attempt.finding_id,
            subject = %attempt.subject, step = %attempt.plan.step, trace_id = tracing::field::Empty,
        );
        traces::continues(&span, TraceParent::for_attempt(self.agents.fleet(), attempt.id));
        async {
            let started = tokio::time::Instant::now();
            let outcome = self.outcome(&attempt, abort).await;
            self.record_outcome(&attempt, outcome, started.elapsed()).await;
        }
        .instrument(span)
        .await;
    }

    /// Runs the attempt until it finishes, loses its lease, stalls or is aborted. Dropping the work
    /// closes the connection to the agent, which then cancels its operation.
    async fn outcome(&self, attempt: &Attempt, abort: CancellationToken) -> StepOutcome {
        let stall_timeout = Duration::from_millis(u64::try_from(attempt.plan.deadline_ms).unwrap_or(0));
        // A program enforces its own deadline and reports no progress.
        let stall_timeout = match attempt.plan.step {
            Step::Exec => stall_timeout + MIN_STALL_TIMEOUT,
            _ => stall_timeout.max(MIN_STALL_TIMEOUT),
        };
        let (progress, progress_rx) = watch::channel::<Option<OperationProgress>>(None);
        let cancel = CancellationToken::new();
        let cancel_guard = cancel.clone().drop_guard();
        let watch = CallControl { cancel, idle_timeout: stall_timeout.min(self.settings.agent_idle_timeout), progress };
        let barrier = WriteBarrier::default();
        let work = AssertUnwindSafe(self.work(attempt, &watch, &barrier)).catch_unwind();
        let lease = self.lease(attempt);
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

    fn lease<'a>(&'a self, attempt: &'a Attempt) -> LeaseKeeper<'a> {
        let lease_ms = millis(self.settings.lease);
        LeaseKeeper {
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

    async fn work(&self, attempt: &Attempt, watch: &CallControl, barrier: &WriteBarrier) -> StepOutcome {
        let step = attempt.plan.step;
        match self.recheck.is_still_violated(&attempt.goal, &attempt.subject).await {
            Some(true) => {}
            None if !step.is_destructive() => {}
            Some(false) => return StepOutcome::Stale("the goal no longer reports the subject".into()),
            None => return StepOutcome::Unavailable("cannot recheck the finding against its goal".into()),
        }
        let outcome = self.run_step(attempt, watch, barrier).boxed().await;
        let (StepOutcome::ConcurrentPush, Some(repository)) = (&outcome, attempt.plan.repository_id) else {
            return outcome;
        };
        match barrier.raise(&self.database, repository, attempt.epoch).await {
            Ok(true) => self.run_step(attempt, watch, barrier).boxed().await,
            Ok(false) => outcome,
            Err(error) => error.into(),
        }
    }

    async fn run_step(&self, attempt: &Attempt, watch: &CallControl, barrier: &WriteBarrier) -> StepOutcome {
        let step = attempt.plan.step;
        if step == Step::Purge {
            return steps::purge(self, attempt, watch, barrier).await.unwrap_or_else(|early_outcome| early_outcome);
        }
        if step == Step::RecoverPush {
            return steps::recover_push(self, attempt, watch).await.unwrap_or_else(|early_outcome| early_outcome);
        }
        if attempt.plan.step == Step::Exec {
            return self.exec(attempt).await;
        }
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
        let task = StepContext { worker: self, repository, attempt, endpoints: &endpoints, watch, barrier };
        steps::run(&task, snapshot).await.unwrap_or_else(|early_outcome| early_outcome)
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
