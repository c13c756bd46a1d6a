//! Batches a worker's concurrent rechecks of the same goal into one query.
//!
//! Opening a session costs many times more than the rest of an attempt. A recheck never waits for a
//! batch to fill, and never gets the result of a query that started before its request. If a batch
//! fails or is slow, each subject is rechecked individually. One subject therefore cannot affect
//! others, and errors are those of [`GoalEvaluator::recheck`]. Only a few individual rechecks run
//! at a time, because each needs a session.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::timeout;
use tokio_util::task::TaskTracker;
use trued_model::finding::Subject;

use super::postgres::BackendHandle;
use super::postgres::batch_recheck::{self, RecheckSession};
use super::{GoalDatabase, GoalError, GoalEvaluator, RECHECK_TIMEOUT, sqlite, with_timeout};
use crate::Goal;

/// Maximum number of subjects per batch.
const MAX_BATCH: usize = 256;
/// Maximum number of concurrent individual rechecks.
const MAX_INDIVIDUAL: usize = 16;
/// Time for which batching is disabled after a timeout, so that rechecks do not wait for another
/// slow batch.
const BATCH_COOLDOWN: Duration = Duration::from_secs(10);
/// Idle time after which a goal's session is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// A subject and the channel for its result.
type RecheckRequest = (Subject, oneshot::Sender<bool>);

/// Rechecks goals in batches, with one session per goal version in use.
#[derive(Debug)]
pub struct RecheckBatcher {
    evaluator: GoalEvaluator,
    queues: Mutex<Vec<RecheckQueue>>,
    individual: Semaphore,
    /// One task per queue, which ends when its queue closes.
    tasks: TaskTracker,
}

/// The queue of rechecks for one version of a goal.
#[derive(Debug)]
struct RecheckQueue {
    goal: Arc<Goal>,
    requests: mpsc::Sender<RecheckRequest>,
}

impl RecheckBatcher {
    /// Creates a batcher without opening any session.
    pub fn new(evaluator: GoalEvaluator) -> Self {
        Self {
            evaluator,
            queues: Mutex::default(),
            individual: Semaphore::new(MAX_INDIVIDUAL),
            tasks: TaskTracker::new(),
        }
    }

    /// Returns whether the goal currently reports the subject.
    pub async fn is_violated(
        &self,
        goal: &Arc<Goal>,
        subject: &Subject,
    ) -> Result<bool, GoalError> {
        if !goal.has_recheck() {
            return Ok(true);
        }
        if let Some(is_violated) = self.recheck_batched(goal, subject).await {
            return Ok(is_violated);
        }
        let _permit = self.individual.acquire().await;
        self.evaluator.recheck(goal, subject).await
    }

    /// Rechecks a subject as part of a batch. Returns `None` if the batch failed or the goal has
    /// no recheck.
    pub async fn recheck_batched(&self, goal: &Arc<Goal>, subject: &Subject) -> Option<bool> {
        if !goal.has_recheck() {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        self.queue(goal).send((subject.clone(), sender)).await.ok()?;
        receiver.await.ok()
    }

    fn queue(&self, goal: &Arc<Goal>) -> mpsc::Sender<RecheckRequest> {
        let mut queues = self.queues.lock();
        queues.retain(|queue| !queue.requests.is_closed());
        if let Some(queue) =
            queues.iter().find(|queue| Arc::ptr_eq(&queue.goal, goal) || queue.goal == *goal)
        {
            return queue.requests.clone();
        }
        let (requests, pending) = mpsc::channel(MAX_BATCH);
        self.tasks.spawn(serve_batches(self.evaluator.clone(), Arc::clone(goal), pending));
        queues.push(RecheckQueue { goal: Arc::clone(goal), requests: requests.clone() });
        requests
    }
}

/// Serves batches until the queue is idle or a batch fails. Pending callers then fall back to
/// individual rechecks.
async fn serve_batches(
    evaluator: GoalEvaluator,
    goal: Arc<Goal>,
    mut pending: mpsc::Receiver<RecheckRequest>,
) {
    let mut session = None;
    let backend = BackendHandle::default();
    while let Ok(Some(first)) = timeout(IDLE_TIMEOUT, pending.recv()).await {
        // Attempts from one claim start together. Let the others enqueue before the batch is built.
        tokio::task::yield_now().await;
        let others = std::iter::from_fn(|| pending.try_recv().ok());
        let (subjects, callers): (Vec<_>, Vec<_>) =
            std::iter::once(first).chain(others).take(MAX_BATCH).unzip();
        let found = match run_batch(&evaluator, &goal, &subjects, &mut session, &backend).await {
            Ok(found) => found,
            Err(error) => {
                tracing::debug!(
                    goal.name, %error,
                    "batch recheck failed; rechecking subjects individually"
                );
                drop(callers);
                if error.timed_out {
                    let _ = timeout(BATCH_COOLDOWN, drop_requests(&mut pending)).await;
                }
                break;
            }
        };
        for (caller, is_violated) in callers.into_iter().zip(found) {
            // The attempt may have been cancelled meanwhile.
            let _ = caller.send(is_violated);
        }
    }
    // Drain the queue after closing it, or a request sent just now would wait forever.
    pending.close();
    drop_requests(&mut pending).await;
    if let Some(session) = session {
        let _ = timeout(IDLE_TIMEOUT, session.close()).await;
    }
}

/// Drops every request immediately, until the queue closes.
async fn drop_requests(pending: &mut mpsc::Receiver<RecheckRequest>) {
    while pending.recv().await.is_some() {}
}

async fn run_batch(
    evaluator: &GoalEvaluator,
    goal: &Goal,
    subjects: &[Subject],
    session: &mut Option<RecheckSession>,
    backend: &BackendHandle,
) -> Result<Vec<bool>, GoalError> {
    let database = &evaluator.database;
    // A batch takes milliseconds, but gets as long as a single subject. If a busy machine made it
    // time out sooner, the individual rechecks would only add to the load.
    let limit = goal.timeout.min(RECHECK_TIMEOUT);
    let query = async {
        match database {
            GoalDatabase::Sqlite(connector) => {
                sqlite::recheck(connector, goal, subjects, None, limit).await
            }
            GoalDatabase::Postgres(connector) => {
                batch_recheck::recheck(connector, goal, subjects, session, limit, backend).await
            }
        }
    };
    with_timeout(goal, database, limit, backend, query).await
}
