//! Group commit: concurrent calls of one function share a constant number of statements.
//!
//! Each member of a batch has its own checks and outcome. A member runs alone, in its caller's
//! task, if its row is locked, if an earlier member has the same row, or if the batch failed
//! without changing anything. It thus neither delays nor fails the others.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::slice;
use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use trued_runtime::batcher::Batcher;
use trued_runtime::telemetry::with_causes;

use super::timeouts::CONNECTION_TIMEOUT;
use crate::engine::transaction::{Tx, retry_conflicts};
use crate::error::format_chain;
use crate::{Database, DatabaseError, Result};

/// Most members of a batch. Pushes to their repositories wait until the batch commits.
const MAX_BATCH_SIZE: usize = 128;
/// Most writes that run alone at once. Each may hold a connection while it waits for a lock, and
/// pushes, lease renewals and the next batches need the rest of the pool.
pub(crate) const MAX_LONE_WRITES: usize = 8;

/// The queue of each batched function. The clones of a [`Database`] share them.
#[derive(Debug)]
pub(super) struct Batches {
    /// One [`Batcher`] for each type of member.
    queues: Mutex<Vec<Arc<dyn Any + Send + Sync>>>,
    lone_writes: Semaphore,
}

impl Default for Batches {
    fn default() -> Self {
        Self { queues: Mutex::default(), lone_writes: Semaphore::new(MAX_LONE_WRITES) }
    }
}

impl Batches {
    fn queue<T: Send + 'static, R: Send + 'static>(&self) -> Arc<Batcher<T, R>> {
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.iter().find_map(|queue| Arc::clone(queue).downcast().ok()) {
            return queue;
        }
        let queue = Arc::new(Batcher::<T, R>::new(MAX_BATCH_SIZE));
        queues.push(queue.clone());
        queue
    }
}

/// What a transaction does about a member whose row another transaction has locked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Locking {
    Skip,
    /// Only for a transaction with one member.
    Wait,
}

/// A write that can share a transaction with others of its type.
pub(crate) trait BatchedWrite: Clone + Send + Sync + 'static {
    type Key: Ord + Send + 'static;
    type Outcome: Send + 'static;

    /// Identifies the row that the write locks. The members of a batch have distinct keys.
    fn key(&self) -> Self::Key;

    /// Applies the members that pass their checks. Omits the outcomes of skipped members.
    fn apply<'a>(
        tx: &'a mut Tx,
        batch: &'a [Self],
        locking: Locking,
    ) -> BoxFuture<'a, Result<Outcomes<Self>>>;
}

pub(crate) type Outcomes<W> = BTreeMap<<W as BatchedWrite>::Key, <W as BatchedWrite>::Outcome>;

/// A member's result, or `None` if it must run alone.
type Answer<T> = Option<Result<T>>;

/// Applies `write` and returns its outcome once that is durable. After an error or a
/// cancellation, it may or may not be applied.
pub(crate) async fn write<W: BatchedWrite>(db: &Database, write: W) -> Result<W::Outcome> {
    let queue = db.batches.queue::<W, Answer<W::Outcome>>();
    let shared = db.clone();
    let run = move |batch: Vec<W>| write_shared(shared.clone(), batch);
    match queue.submit(write.clone(), run).await {
        Some(Some(result)) => return result,
        Some(None) => {}
        None => return Err(unknown_outcome("the batch was interrupted")),
    }
    let permit = tokio::time::timeout(CONNECTION_TIMEOUT, db.batches.lone_writes.acquire());
    let _permit = permit.await.map_err(|_| DatabaseError::Sql {
        context: "waiting behind other writes that left their batch".into(),
        source: sqlx::Error::PoolTimedOut,
    })?;
    retry_conflicts(|| write_alone(db, &write)).await
}

async fn write_alone<W: BatchedWrite>(db: &Database, write: &W) -> Result<W::Outcome> {
    let mut tx = Tx::begin(db).await?;
    let mut outcomes = W::apply(&mut tx, slice::from_ref(write), Locking::Wait).await?;
    let outcome = outcomes.remove(&write.key()).ok_or_else(no_result)?;
    tx.commit().await?;
    Ok(outcome)
}

async fn write_shared<W: BatchedWrite>(db: Database, batch: Vec<W>) -> Vec<Answer<W::Outcome>> {
    let size = batch.len();
    let keys: Vec<W::Key> = batch.iter().map(W::key).collect();
    let distinct = first_of_each_key(batch);
    let mut tx = match Tx::begin(&db).await {
        Ok(tx) => tx,
        Err(error) => return batch_failed(size, error),
    };
    let mut outcomes = match W::apply(&mut tx, &distinct, Locking::Skip).await {
        Ok(outcomes) => outcomes,
        Err(error) => return batch_failed(size, error),
    };

    match tx.commit().await {
        // The first member with a key takes the outcome, so a later one runs alone.
        Ok(()) => keys.iter().map(|key| outcomes.remove(key).map(Ok)).collect(),
        Err(error) if size == 1 || error.is_conflict() || error.is_disk_full() => {
            batch_failed(size, error)
        }
        // The commit may have succeeded. A member that ran again would then mistake its own write
        // for a reason to report that nothing was written.
        Err(error) => {
            let cause = format_chain(&error);
            keys.iter().map(|_| Some(Err(unknown_outcome(&cause)))).collect()
        }
    }
}

fn first_of_each_key<W: BatchedWrite>(mut batch: Vec<W>) -> Vec<W> {
    let mut seen = BTreeSet::new();
    batch.retain(|write| seen.insert(write.key()));
    batch
}

/// Answers the members of a failed batch. Several run alone, since one of them may be the cause.
fn batch_failed<T>(size: usize, error: DatabaseError) -> Vec<Answer<T>> {
    if size == 1 && !error.is_conflict() {
        return vec![Some(Err(error))];
    }
    tracing::debug!(error = with_causes(&error), size, "a batch failed; its members run alone");
    std::iter::repeat_with(|| None).take(size).collect()
}

fn unknown_outcome(cause: &str) -> DatabaseError {
    let source = sqlx::Error::Io(std::io::Error::other(cause.to_owned()));
    DatabaseError::Sql {
        context: "writing a batch, which may or may not be committed".into(),
        source,
    }
}

fn no_result() -> DatabaseError {
    DatabaseError::InvalidData("a batch of one returned no result".to_owned())
}

/// A read that can share its statements with others of its type.
pub(crate) trait BatchedRead: Clone + Send + Sync + 'static {
    type Output: Send + 'static;

    /// Returns one result per member, in order.
    fn read<'a>(db: &'a Database, batch: &'a [Self]) -> BoxFuture<'a, Result<Vec<Self::Output>>>;
}

/// Answers `read` from statements that start after this call.
pub(crate) async fn read<R: BatchedRead>(db: &Database, read: R) -> Result<R::Output> {
    let queue = db.batches.queue::<R, Answer<R::Output>>();
    let shared = db.clone();
    let run = move |batch: Vec<R>| read_shared(shared.clone(), batch);
    if let Some(Some(result)) = queue.submit(read.clone(), run).await {
        return result;
    }
    read_alone(db, &read).await
}

/// Answers `read` without waiting for any batch.
pub(crate) async fn read_alone<R: BatchedRead>(db: &Database, read: &R) -> Result<R::Output> {
    R::read(db, slice::from_ref(read)).await?.pop().ok_or_else(no_result)
}

async fn read_shared<R: BatchedRead>(db: Database, batch: Vec<R>) -> Vec<Answer<R::Output>> {
    match R::read(&db, &batch).await {
        Ok(outputs) => outputs.into_iter().map(|output| Some(Ok(output))).collect(),
        Err(error) => batch_failed(batch.len(), error),
    }
}
