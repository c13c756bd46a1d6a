//! The pushes that wait for each repository on this router.
//!
//! There is no task per repository. A waiting push takes the repository's turn and runs one batch
//! for all that are waiting, so a lone push starts at once. Pushes run in tasks that are never
//! cancelled, so a batch always runs to completion.

use super::PushCoordinator;
use super::access::AccessCheck;
use super::batch;
use super::commands::ReceivePackRequest;
use super::deadline::QueueDeadline;
use super::policy::{Findings, Rejections, SymrefTargets};
use super::queue_step::QueueStep;
use super::upload::StagedReplicas;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{RwLock, RwLockWriteGuard, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_model::id::RepositoryId;

/// Maximum number of pushes in a batch.
const MAX_BATCH_PUSHES: usize = 64;
/// Maximum number of commands in a batch. A larger push runs alone.
const MAX_BATCH_COMMANDS: usize = 1_000;

/// A push whose objects are staged.
pub(super) struct QueuedPush {
    pub(super) request: ReceivePackRequest,
    /// Commands rejected by the policy, the pre-receive hook or the replicas, with the reasons.
    pub(super) rejected: Rejections,
    /// The policy's findings for the batch that has taken the push.
    pub(super) findings: Findings,
    /// The symbolic ref targets that the pre-receive hook has checked, or `None` without a hook.
    pub(super) hook_checked: Option<SymrefTargets>,
    pub(super) access_check: Option<Arc<dyn AccessCheck>>,
    pub(super) staged: StagedReplicas,
    pub(super) disconnected: CancellationToken,
    /// Whether the push must not share a batch, because its last batch failed.
    pub(super) alone: bool,
}

/// A push in a queue, and the channel that returns it to its task.
pub(super) struct Waiter {
    pub(super) push: QueuedPush,
    reply: oneshot::Sender<(QueuedPush, QueueStep)>,
    /// Identifies the waiter by its address.
    ticket: Arc<()>,
}

impl Waiter {
    /// Returns the push to its task.
    pub(super) fn reply(self, step: QueueStep) {
        let _ = self.reply.send((self.push, step));
    }
}

type QueueMap = Mutex<HashMap<RepositoryId, Weak<PushQueue>>>;

/// The queues of the repositories that have a waiting push.
#[derive(Debug, Default)]
pub struct PushQueues(Arc<QueueMap>);

/// The queue of one repository.
pub(super) struct PushQueue {
    pub(super) id: RepositoryId,
    queues: Arc<QueueMap>,
    waiters: Mutex<VecDeque<Waiter>>,
    /// Held by the push that runs a batch.
    turn: tokio::sync::Mutex<()>,
    /// Locked exclusively while replicas may be ahead of the database.
    committing: RwLock<()>,
}

impl PushQueues {
    fn get(&self, id: RepositoryId) -> Arc<PushQueue> {
        let mut queues = self.0.lock();
        queues.get(&id).and_then(Weak::upgrade).unwrap_or_else(|| {
            let queue = Arc::new(PushQueue {
                id,
                queues: Arc::clone(&self.0),
                waiters: Mutex::default(),
                turn: tokio::sync::Mutex::default(),
                committing: RwLock::default(),
            });
            queues.insert(id, Arc::downgrade(&queue));
            queue
        })
    }

    /// Waits up to `timeout` for the batch that this router is committing, if any.
    pub(super) async fn wait_for_commit(&self, id: RepositoryId, timeout: Duration) {
        let queue = self.get(id);
        let _ = tokio::time::timeout(timeout, queue.committing.read()).await;
    }

    /// Returns the number of pushes that wait for a batch.
    pub fn waiting(&self, id: RepositoryId) -> usize {
        let queue = self.get(id);
        queue.waiters.lock().len()
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }
}

impl Drop for PushQueue {
    fn drop(&mut self) {
        let mut queues = self.queues.lock();
        // A new queue may already have replaced this one.
        if queues.get(&self.id).is_some_and(|queue| queue.strong_count() == 0) {
            queues.remove(&self.id);
        }
    }
}

impl PushQueue {
    /// Removes the pushes that are offered to the next batch, oldest first.
    pub(super) fn take(&self) -> Vec<Waiter> {
        let mut waiters = self.waiters.lock();
        let mut commands = 0;
        let fitting = waiters.iter().take(MAX_BATCH_PUSHES).take_while(|waiter| {
            commands += waiter.push.request.commands.len();
            commands <= MAX_BATCH_COMMANDS && !waiter.push.alone
        });
        // The first push is always taken, so that a push that must run alone does run.
        let count = fitting.count().max(1).min(waiters.len());
        waiters.drain(..count).collect()
    }

    /// Returns pushes to the front of the queue.
    pub(super) fn put_back(&self, deferred: Vec<Waiter>) {
        let mut waiters = self.waiters.lock();
        for waiter in deferred.into_iter().rev() {
            waiters.push_front(waiter);
        }
    }

    /// Makes [`PushQueues::wait_for_commit`] wait until the guard is dropped.
    pub(super) async fn begin_commit(&self) -> RwLockWriteGuard<'_, ()> {
        self.committing.write().await
    }

    fn withdraw(&self, ticket: &Arc<()>) -> Option<QueuedPush> {
        let mut waiters = self.waiters.lock();
        let index = waiters.iter().position(|waiter| Arc::ptr_eq(&waiter.ticket, ticket))?;
        waiters.remove(index).map(|waiter| waiter.push)
    }
}

/// Queues a push until a batch has handled it. A push that is in no batch leaves the queue at the
/// deadline or when its client disconnects. Returns `None` if the task that ran the batch panicked.
pub(super) async fn submit(
    coordinator: &Arc<PushCoordinator>,
    id: RepositoryId,
    push: QueuedPush,
    deadline: &mut QueueDeadline<'_>,
) -> Option<(QueuedPush, QueueStep)> {
    let queue = coordinator.queues.get(id);
    let disconnected = push.disconnected.clone();
    let (reply, mut replied) = oneshot::channel();
    let ticket = Arc::new(());
    queue.waiters.lock().push_back(Waiter { push, reply, ticket: Arc::clone(&ticket) });

    let mut in_batch = false;
    loop {
        let turn = tokio::select! {
            biased;
            result = &mut replied => return result.ok(),
            _ = disconnected.run_until_cancelled(deadline.passed()), if !in_batch => None,
            turn = queue.turn.lock() => Some(turn),
        };
        // The reply may have arrived just before the turn.
        match replied.try_recv() {
            Err(oneshot::error::TryRecvError::Empty) => {}
            result => return result.ok(),
        }

        if turn.is_some() && !in_batch {
            let started = Instant::now();
            let had_members = batch::run(coordinator, &queue).await;
            // This task could not watch the lease of a batch that left its own push waiting.
            if had_members && started.elapsed() > coordinator.settings.lease / 3 {
                deadline.restart();
            }
            continue;
        }
        if let Some(push) = queue.withdraw(&ticket) {
            return Some((push, QueueStep::behind_other_pushes()));
        }
        // Another task's batch has taken the push, so wait for that batch to end.
        in_batch = true;
    }
}
