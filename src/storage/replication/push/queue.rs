//! The pushes that wait for each repository on this router.
//!
//! There is no task per repository. A waiting push takes the repository's turn and runs one batch
//! for all that are waiting, so a lone push starts at once. Pushes run in tasks that are never
//! cancelled, so a batch always runs to completion.

use super::access::AccessCheck;
use super::commands::ReceivePackRequest;
use super::policy::{Findings, Rejections, SymrefTargets};
use super::queue_step::QueueStep;
use super::upload::StagedReplicas;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{MutexGuard, RwLock, RwLockWriteGuard, oneshot};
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
    ticket: Ticket,
}

/// Identifies a waiter by its address.
#[derive(Clone, Default)]
pub(super) struct Ticket(Arc<()>);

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
    pub(super) fn get(&self, id: RepositoryId) -> Arc<PushQueue> {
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
    /// Appends a push. The channel returns it once a batch has handled it.
    pub(super) fn enqueue(
        &self,
        push: QueuedPush,
    ) -> (Ticket, oneshot::Receiver<(QueuedPush, QueueStep)>) {
        let (reply, replied) = oneshot::channel();
        let ticket = Ticket::default();
        self.waiters.lock().push_back(Waiter { push, reply, ticket: ticket.clone() });
        (ticket, replied)
    }

    /// Waits until no batch runs. Only the holder of the guard may run the next.
    pub(super) async fn turn(&self) -> MutexGuard<'_, ()> {
        self.turn.lock().await
    }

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

    /// Removes a push, unless a batch has taken it.
    pub(super) fn withdraw(&self, ticket: &Ticket) -> Option<QueuedPush> {
        let mut waiters = self.waiters.lock();
        let index = waiters.iter().position(|waiter| Arc::ptr_eq(&waiter.ticket.0, &ticket.0))?;
        waiters.remove(index).map(|waiter| waiter.push)
    }
}
