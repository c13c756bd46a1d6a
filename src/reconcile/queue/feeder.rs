//! The feeder: acquires permits, claims that many attempts and forwards them to the backend.
//!
//! It runs in its own task and never cancels a claim in flight, so every claimed attempt is either
//! forwarded or requeued. A permit is acquired *before* the claim and stays with the attempt, so
//! claimed attempts can always start immediately. Background steps never get all slots, because
//! they take hours and must not delay the repair of a last replica. Maintenance gets only some of
//! the background slots, because it pauses under load and must not delay a backup.
//!
//! Batched attempts have their own feeder and many more permits. Neither kind of attempt can
//! therefore keep the other from starting.

use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::Span;
use trued_db::reconcile::attempts;
use trued_db::{Database, DatabaseError};
use trued_model::attempt::Attempt;
use trued_model::backoff::Backoff;
use trued_model::id::AttemptId;
use trued_model::rng::Rng;
use trued_model::step::Step;
use trued_notify::NotificationListener;
use trued_runtime::telemetry::traces::{self, TraceParent};

/// Maximum number of attempts per claim. A claim costs six round trips and a commit regardless of
/// its size.
const MAX_BATCH: usize = 256;

/// Batched attempts that may run for each of a worker's slots.
const BATCHED_PER_SLOT: usize = 16;

/// How long a busy worker waits for more permits before it claims only a few batched attempts.
/// Attempts that hang must not keep the free permits unused.
const REFILL_TIMEOUT: Duration = Duration::from_millis(250);

/// Delay after consecutive failed claims. Kept short so that work resumes soon after the database
/// recovers.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(4));

/// The attempts that a claim may return. Only [`Self::Batched`] returns batched ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClaimFilter {
    Any,
    /// Only attempts whose step is not maintenance.
    NoMaintenance,
    /// Only attempts whose step does not run in the background.
    UrgentOnly,
    Batched,
}

impl ClaimFilter {
    pub(super) const fn allows(self, step: Step) -> bool {
        match self {
            Self::Any | Self::Batched => true,
            Self::NoMaintenance => !step.properties().scheduling.is_maintenance(),
            Self::UrgentOnly => !step.properties().scheduling.is_background(),
        }
    }
}

/// What one claim may return.
struct ClaimBounds {
    limit: usize,
    filter: ClaimFilter,
}

/// The capacity for one kind of attempt. Clones share it.
#[derive(Clone)]
pub(super) struct Lane {
    /// One permit per running attempt.
    permits: Arc<Semaphore>,
    /// The number of permits that a claim waits for, so that its attempts run as one batch.
    refill: u32,
    /// Limits the slots of long-running steps. `None` in the lane of batched attempts.
    step_permits: Option<StepPermits>,
}

impl Lane {
    /// Creates the lane of the attempts that need a whole slot.
    pub(super) fn unbatched(concurrency: usize) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(concurrency)),
            refill: 1,
            step_permits: Some(StepPermits::new(concurrency)),
        }
    }

    /// Creates the lane of batched attempts. It is refilled by quarters.
    pub(super) fn batched(concurrency: usize) -> Self {
        let capacity = concurrency * BATCHED_PER_SLOT;
        Self {
            permits: Arc::new(Semaphore::new(capacity)),
            refill: u32::try_from((capacity / 4).min(MAX_BATCH)).unwrap_or(1),
            step_permits: None,
        }
    }

    /// Waits for one permit and briefly for a refill, then takes the free permits up to the batch
    /// size. A lane that is not nearly full does not wait.
    async fn take_permits(&self) -> Vec<OwnedSemaphorePermit> {
        let mut permits = Vec::with_capacity(MAX_BATCH);
        permits.extend(Arc::clone(&self.permits).acquire_owned().await);
        if self.refill > 1 {
            let refilled = self.permits.acquire_many(self.refill - 1);
            drop(tokio::time::timeout(REFILL_TIMEOUT, refilled).await);
        }
        // Attempts that finished in one batch release their permits one at a time.
        tokio::task::yield_now().await;
        while permits.len() < MAX_BATCH {
            let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() else { break };
            permits.push(permit);
        }
        permits
    }

    fn claim_bounds(&self, free: usize) -> ClaimBounds {
        match &self.step_permits {
            Some(step_permits) => step_permits.claim_bounds(free),
            None => ClaimBounds { limit: free, filter: ClaimFilter::Batched },
        }
    }

    async fn released(&self, filter: ClaimFilter) {
        match &self.step_permits {
            Some(step_permits) => step_permits.released(filter).await,
            None => std::future::pending().await,
        }
    }

    fn slot(&self, step: Step, permit: OwnedSemaphorePermit) -> Slot {
        match &self.step_permits {
            Some(step_permits) => step_permits.slot(step, permit),
            None => vec![permit],
        }
    }
}

/// Additional permits that the long-running steps need.
#[derive(Clone)]
struct StepPermits {
    background: Arc<Semaphore>,
    /// Maintenance needs one of these as well as a background permit.
    maintenance: Arc<Semaphore>,
}

impl StepPermits {
    /// Gives three quarters of the slots to background steps, and half of them to maintenance. Each
    /// kind gets at least one.
    fn new(concurrency: usize) -> Self {
        let background = concurrency - (concurrency / 4).max(1);
        Self {
            background: Arc::new(Semaphore::new(background.max(1))),
            maintenance: Arc::new(Semaphore::new((concurrency / 2).max(1))),
        }
    }

    /// Returns the bounds of a claim for `free` slots. The limit assumes that every returned
    /// attempt needs all the permits that the filter allows for.
    fn claim_bounds(&self, free: usize) -> ClaimBounds {
        let background = self.background.available_permits();
        let maintenance = self.maintenance.available_permits();
        if background == 0 {
            ClaimBounds { limit: free, filter: ClaimFilter::UrgentOnly }
        } else if maintenance == 0 {
            ClaimBounds { limit: free.min(background), filter: ClaimFilter::NoMaintenance }
        } else {
            ClaimBounds { limit: free.min(background).min(maintenance), filter: ClaimFilter::Any }
        }
    }

    /// Waits until a claim could return steps that `filter` excluded.
    async fn released(&self, filter: ClaimFilter) {
        match filter {
            ClaimFilter::Any | ClaimFilter::Batched => std::future::pending().await,
            ClaimFilter::NoMaintenance => drop(self.maintenance.acquire().await),
            ClaimFilter::UrgentOnly => drop(self.background.acquire().await),
        }
    }

    /// Adds the permits that `step` needs to the slot's own.
    fn slot(&self, step: Step, permit: OwnedSemaphorePermit) -> Slot {
        let mut slot = vec![permit];
        if step.properties().scheduling.is_background() {
            slot.extend(Arc::clone(&self.background).try_acquire_owned());
        }
        if step.properties().scheduling.is_maintenance() {
            slot.extend(Arc::clone(&self.maintenance).try_acquire_owned());
        }
        slot
    }
}

/// Storage from which attempts are claimed and to which they are requeued. Tests use an in-memory
/// implementation.
pub(super) trait AttemptStore: Send + Sync + 'static {
    /// Claims up to `limit` attempts in priority order.
    fn claim(
        &self,
        limit: usize,
        filter: ClaimFilter,
    ) -> BoxFuture<'_, trued_db::Result<Vec<Attempt>>>;
    /// Returns an attempt to the queue.
    fn requeue(&self, id: AttemptId, epoch: i64) -> BoxFuture<'_, trued_db::Result<bool>>;
}

/// Attempt store backed by the database.
pub(super) struct SqlAttemptStore {
    pub(super) database: Database,
    /// Worker name written into claims.
    pub(super) worker: String,
    /// Duration of a claim until its handler first renews it.
    pub(super) lease: Duration,
    pub(super) steps: Vec<Step>,
}

impl AttemptStore for SqlAttemptStore {
    fn claim(
        &self,
        limit: usize,
        filter: ClaimFilter,
    ) -> BoxFuture<'_, trued_db::Result<Vec<Attempt>>> {
        let limit = i64::try_from(limit).unwrap_or(i64::MAX);
        let steps = self.steps.iter().filter(|step| filter.allows(**step));
        let steps: Vec<_> = steps.map(|step| step.as_str()).collect();
        let batched = Some(filter == ClaimFilter::Batched);
        Box::pin(async move {
            let db = &self.database;
            attempts::claim_matching(db, &self.worker, limit, self.lease, &steps, batched).await
        })
    }

    fn requeue(&self, id: AttemptId, epoch: i64) -> BoxFuture<'_, trued_db::Result<bool>> {
        Box::pin(attempts::requeue(&self.database, id, epoch))
    }
}

/// Permits held while an attempt runs.
pub(super) type Slot = Vec<OwnedSemaphorePermit>;

/// Guard for a claimed attempt that has not started. Dropping it requeues the attempt.
pub(super) struct ClaimedAttempt {
    attempt: Option<Attempt>,
    slot: Option<Slot>,
    store: Arc<dyn AttemptStore>,
    tasks: TaskTracker,
}

impl ClaimedAttempt {
    /// Returns the task name for apalis's logs: attempt ID and epoch.
    pub(super) fn name(&self) -> String {
        self.attempt
            .as_ref()
            .map_or_else(String::new, |attempt| format!("{}-{}", attempt.id, attempt.epoch))
    }

    /// Creates the attempt's span. It continues the trace that began when the attempt was
    /// dispatched.
    pub(super) fn span(&self, fleet: &str) -> Span {
        let Some(attempt) = &self.attempt else { return Span::none() };
        let span = tracing::info_span!(
            parent: None, "attempt.run", attempt.id = %attempt.id, finding.id = %attempt.finding_id,
            subject = %attempt.subject, step = %attempt.plan.step, trace_id = tracing::field::Empty,
        );
        traces::set_parent(&span, TraceParent::for_attempt(fleet, attempt.id));
        span
    }

    /// Transfers the attempt to the caller, which must hold the slot until the work ends.
    pub(super) fn start(mut self) -> Option<(Attempt, Slot)> {
        Some((self.attempt.take()?, self.slot.take()?))
    }
}

impl Drop for ClaimedAttempt {
    fn drop(&mut self) {
        let Some(attempt) = self.attempt.take() else { return };
        // Without a runtime the process is exiting, and the lease will expire.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let store = Arc::clone(&self.store);
        let slot = self.slot.take();
        let requeue = async move {
            if let Err(error) = store.requeue(attempt.id, attempt.epoch).await {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(
                    attempt.id = %attempt.id, error,
                    "cannot requeue an unstarted attempt; its lease will expire"
                );
            }
            drop(slot);
        };
        self.tasks.spawn_on(requeue, &runtime);
    }
}

/// Claims attempts for one lane of a worker.
pub(super) struct Feeder {
    pub(super) store: Arc<dyn AttemptStore>,
    pub(super) lane: Lane,
    /// Tracks the tasks that requeue attempts.
    pub(super) tasks: TaskTracker,
    /// Interval at which the database is polled when no notification arrives.
    pub(super) poll_interval: Duration,
    pub(super) rng: Arc<Rng>,
}

impl Feeder {
    /// Claims attempts until `stop` is cancelled or the receiver closes.
    pub(super) async fn feed(
        self,
        out: mpsc::Sender<ClaimedAttempt>,
        mut listener: NotificationListener,
        stop: CancellationToken,
    ) {
        let mut failures = 0;
        loop {
            let permits = tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = out.closed() => return,
                permits = self.lane.take_permits() => permits,
            };

            // Mark before the claim, so that a notification during the claim ends the next wait.
            listener.mark_seen();
            let ClaimBounds { limit, filter } = self.lane.claim_bounds(permits.len());
            let wait = match self.claim(limit, filter).await {
                Ok(attempts) if attempts.is_empty() => {
                    failures = 0;
                    drop(permits);
                    self.rng.jitter(self.poll_interval)
                }
                Ok(attempts) => {
                    failures = 0;
                    if !self.forward(attempts, permits, &out, &stop).await {
                        return;
                    }
                    continue;
                }
                Err(error) => {
                    failures += 1;
                    tracing::warn!(
                        error = &error as &dyn std::error::Error,
                        "cannot claim attempts"
                    );
                    drop(permits);
                    self.rng.jitter(BACKOFF.delay(failures - 1))
                }
            };

            // After a failure, only the backoff or a shutdown ends the wait.
            tokio::select! {
                () = stop.cancelled() => return,
                () = out.closed() => return,
                () = listener.notified(), if failures == 0 => {}
                () = self.lane.released(filter), if failures == 0 => {}
                () = tokio::time::sleep(wait) => {}
            }
        }
    }

    /// Claims attempts and converts a panic into an error. A worker with a dead feeder would look
    /// healthy but claim nothing.
    async fn claim(&self, limit: usize, filter: ClaimFilter) -> trued_db::Result<Vec<Attempt>> {
        let claiming =
            AssertUnwindSafe(async { self.store.claim(limit, filter).await }).catch_unwind();
        claiming.await.unwrap_or_else(|_| {
            Err(DatabaseError::InvalidData("panic while claiming attempts".to_owned()))
        })
    }

    /// Forwards claims. Guards requeue any that cannot be sent. Returns `false` on shutdown or if
    /// the receiver closed.
    async fn forward(
        &self,
        attempts: Vec<Attempt>,
        permits: Vec<OwnedSemaphorePermit>,
        out: &mpsc::Sender<ClaimedAttempt>,
        stop: &CancellationToken,
    ) -> bool {
        let mut permits = permits.into_iter();
        // Create all guards first, so that an early return requeues the remaining attempts too.
        let claims: Vec<_> = attempts
            .into_iter()
            .map(|attempt| ClaimedAttempt {
                slot: permits.next().map(|permit| self.lane.slot(attempt.plan.step, permit)),
                attempt: Some(attempt),
                store: Arc::clone(&self.store),
                tasks: self.tasks.clone(),
            })
            .collect();
        drop(permits);
        for claim in claims {
            if stop.is_cancelled() || out.send(claim).await.is_err() {
                return false;
            }
        }
        true
    }
}
