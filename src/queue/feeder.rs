//! The feeder: takes permits, claims as many attempts, and passes them on.
//!
//! It runs in a task of its own and never drops a claim half-way, so a claim that was
//! made is either passed on or put back. A permit is taken *before* a claim and travels
//! with the attempt: nothing is claimed that could not start at once. What can wait never has
//! all places: reading every object of a large copy takes hours, and a last copy must not wait for that.

use crate::database::{self, Database, DatabaseError, attempts};
use crate::model::Millis;
use crate::model::attempt::Attempt;
use crate::model::chance::Chance;
use crate::model::id::AttemptId;
use crate::queue::Listener;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// As many attempts are claimed at once, where so many places are free: a claim is six round trips and a commit, however
/// few it brings.
const BATCH: usize = 256;

/// The longest wait after claims that failed one after the other: a database that is back is worked with soon.
const LONGEST_WAIT: Duration = Duration::from_secs(4);

/// What a claim may bring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wish {
    /// Whatever is best.
    Any,
    /// Nothing that can wait.
    Pressing,
}

/// Where claims come from and go back to. Tests have one in memory.
pub(super) trait Ledger: Send + Sync + 'static {
    /// Claims up to `limit` attempts, best first.
    fn claim(&self, limit: usize, wish: Wish) -> BoxFuture<'_, database::Result<Vec<Attempt>>>;
    /// Puts one back.
    fn hand_back(&self, id: AttemptId, epoch: i64) -> BoxFuture<'_, database::Result<bool>>;
}

/// The ledger that SQL is.
pub(super) struct SqlLedger {
    /// Where.
    pub(super) database: Database,
    /// Who claims.
    pub(super) worker: String,
    /// For how long, before the first renewal.
    pub(super) lease: Millis,
    /// What it can do.
    pub(super) steps: Vec<&'static str>,
    /// What of that cannot wait.
    pub(super) pressing: Vec<&'static str>,
}

impl Ledger for SqlLedger {
    fn claim(&self, limit: usize, wish: Wish) -> BoxFuture<'_, database::Result<Vec<Attempt>>> {
        let limit = i64::try_from(limit).unwrap_or(i64::MAX);
        let steps = match wish {
            Wish::Any => &self.steps,
            Wish::Pressing => &self.pressing,
        };
        Box::pin(attempts::claim(&self.database, &self.worker, limit, self.lease, steps))
    }

    fn hand_back(&self, id: AttemptId, epoch: i64) -> BoxFuture<'_, database::Result<bool>> {
        Box::pin(attempts::hand_back(&self.database, id, epoch))
    }
}

/// The place of an attempt, held as long as its work runs; what can wait also has one of those that it may have.
pub(super) type Place = (OwnedSemaphorePermit, Option<OwnedSemaphorePermit>);

/// A claimed attempt that nobody has started. Dropped so, it is put back.
pub(super) struct Claimed {
    attempt: Option<Attempt>,
    place: Option<Place>,
    ledger: Arc<dyn Ledger>,
    tasks: TaskTracker,
}

impl Claimed {
    /// Names it for people who read apalis's own lines: attempt and epoch.
    pub(super) fn name(&self) -> String {
        self.attempt.as_ref().map_or_else(String::new, |attempt| format!("{}-{}", attempt.id, attempt.epoch))
    }

    /// Starts it: from here on it is the caller's. The place is held as long as the work runs.
    pub(super) fn start(mut self) -> Option<(Attempt, Place)> {
        Some((self.attempt.take()?, self.place.take()?))
    }
}

impl Drop for Claimed {
    fn drop(&mut self) {
        let (Some(attempt), Ok(runtime)) = (self.attempt.take(), tokio::runtime::Handle::try_current())
        else {
            return;
        };
        let (ledger, place) = (Arc::clone(&self.ledger), self.place.take());
        let back = async move {
            if let Err(error) = ledger.hand_back(attempt.id, attempt.epoch).await {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(attempt.id = %attempt.id, error, "an unstarted attempt is left to its lease");
            }
            drop(place);
        };
        self.tasks.spawn_on(back, &runtime);
    }
}

/// Claims for one worker.
pub(super) struct Feeder {
    /// Where from.
    pub(super) ledger: Arc<dyn Ledger>,
    /// One permit a running attempt.
    pub(super) permits: Arc<Semaphore>,
    /// One more for each that can wait: there are fewer of these.
    pub(super) patient: Arc<Semaphore>,
    /// Owns the tasks that put attempts back.
    pub(super) tasks: TaskTracker,
    /// How often SQL is asked without a reminder.
    pub(super) sweep: Duration,
    /// Jitter.
    pub(super) chance: Arc<Chance>,
}

impl Feeder {
    /// Feeds until told to stop, or until nobody takes any more.
    pub(super) async fn feed(
        self,
        out: mpsc::Sender<Claimed>,
        mut listener: Listener,
        stop: CancellationToken,
    ) {
        let mut failures = 0;
        loop {
            let permits = tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = out.closed() => return,
                permits = self.take_permits() => permits,
            };
            listener.catch_up();
            let (limit, wish) = self.wish(permits.len());
            let wait = match self.claim(limit, wish).await {
                Ok(attempts) if attempts.is_empty() => {
                    failures = 0;
                    drop(permits);
                    self.chance.around(self.sweep)
                }
                Ok(attempts) => {
                    failures = 0;
                    if !self.pass_on(attempts, permits, &out, &stop).await {
                        return;
                    }
                    continue;
                }
                Err(error) => {
                    failures += 1;
                    tracing::warn!(error = &error as &dyn std::error::Error, "claiming attempts failed");
                    drop(permits);
                    self.chance.around(LONGEST_WAIT.min(Duration::from_millis(100 << failures.min(8))))
                }
            };
            tokio::select! {
                () = stop.cancelled() => return,
                () = out.closed() => return,
                () = listener.reminded(), if failures == 0 => {}
                _ = self.patient.acquire(), if failures == 0 && wish == Wish::Pressing => {}
                () = tokio::time::sleep(wait) => {}
            }
        }
    }

    /// A panic is a failure like others: a worker whose feeder is gone claims nothing more, and looks healthy.
    async fn claim(&self, limit: usize, wish: Wish) -> database::Result<Vec<Attempt>> {
        let claiming = AssertUnwindSafe(async { self.ledger.claim(limit, wish).await }).catch_unwind();
        claiming.await.unwrap_or_else(|_| {
            Err(DatabaseError::Unreadable("the program panicked over a claim".to_owned()))
        })
    }

    /// How many attempts are claimed with so many permits, and which: all that come may be such that can wait.
    fn wish(&self, permits: usize) -> (usize, Wish) {
        match self.patient.available_permits() {
            0 => (permits, Wish::Pressing),
            patient => (permits.min(patient), Wish::Any),
        }
    }

    fn place(&self, attempt: &Attempt, permit: OwnedSemaphorePermit) -> Place {
        let can_wait = attempt.plan.step.can_wait();
        (permit, can_wait.then(|| Arc::clone(&self.patient).try_acquire_owned().ok()).flatten())
    }

    /// Waits for one permit, and takes what else is free.
    async fn take_permits(&self) -> Vec<OwnedSemaphorePermit> {
        let mut permits = Vec::with_capacity(BATCH);
        permits.extend(Arc::clone(&self.permits).acquire_owned().await);
        // Attempts whose endings were written together give up their places one after the other.
        tokio::task::yield_now().await;
        while permits.len() < BATCH {
            let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() else { break };
            permits.push(permit);
        }
        permits
    }

    /// Passes claims on; what cannot be passed on is put back by its guard. `false`: nobody takes them.
    async fn pass_on(
        &self,
        attempts: Vec<Attempt>,
        permits: Vec<OwnedSemaphorePermit>,
        out: &mpsc::Sender<Claimed>,
        stop: &CancellationToken,
    ) -> bool {
        let mut permits = permits.into_iter();
        // All guards are made first, so that a return in the middle puts the rest back too.
        let claims: Vec<_> = attempts
            .into_iter()
            .map(|attempt| Claimed {
                place: permits.next().map(|permit| self.place(&attempt, permit)),
                attempt: Some(attempt),
                ledger: Arc::clone(&self.ledger),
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
