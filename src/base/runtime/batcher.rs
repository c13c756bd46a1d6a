//! Combines concurrent requests into batches, like a database's group commit.
//!
//! One batch runs at a time, and the next one holds the items that arrived meanwhile. Batches
//! therefore grow with load, and no item waits for a batch to fill. A batch runs in its own task,
//! so a caller that is cancelled does not affect the others.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

/// Queues items of type `T` for batches that return one `R` for each.
pub struct Batcher<T, R> {
    max_size: usize,
    queue: Arc<Mutex<Queue<T, R>>>,
    /// The task that runs batches until the queue is empty.
    runner: Mutex<JoinSet<()>>,
}

struct Queue<T, R> {
    waiting: VecDeque<(T, oneshot::Sender<R>)>,
    has_runner: bool,
}

impl<T, R> std::fmt::Debug for Batcher<T, R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Batcher").field("max_size", &self.max_size).finish_non_exhaustive()
    }
}

impl<T: Send + 'static, R: Send + 'static> Batcher<T, R> {
    /// Creates a batcher whose batches have at most `max_size` items.
    pub fn new(max_size: usize) -> Self {
        Self {
            max_size: max_size.max(1),
            queue: Arc::new(Mutex::new(Queue { waiting: VecDeque::new(), has_runner: false })),
            runner: Mutex::default(),
        }
    }

    /// Processes `item` in a batch that starts after this call, and returns its result.
    ///
    /// `run` returns one result per item, in order. Every caller must pass an equivalent function,
    /// because one caller's function serves the others. The item of a cancelled caller is dropped
    /// unless its batch has started.
    ///
    /// Returns `None` if `run` panicked or returned too few results, which is how it reports that
    /// the whole batch failed. The item may or may not have been processed then.
    pub async fn submit<F>(&self, item: T, run: impl Fn(Vec<T>) -> F + Send + 'static) -> Option<R>
    where
        F: Future<Output = Vec<R>> + Send + 'static,
    {
        let (sender, receiver) = oneshot::channel();
        let has_runner = {
            let mut queue = self.queue.lock();
            queue.waiting.push_back((item, sender));
            std::mem::replace(&mut queue.has_runner, true)
        };
        if !has_runner {
            let runner = Runner { queue: Some(Arc::clone(&self.queue)), max_size: self.max_size };
            let mut tasks = self.runner.lock();
            while tasks.try_join_next().is_some() {}
            tasks.spawn(runner.run_batches(run));
        }
        receiver.await.ok()
    }
}

/// The right to take items from a queue.
struct Runner<T, R> {
    /// `None` once the queue was found empty. A new runner may have started since.
    queue: Option<Arc<Mutex<Queue<T, R>>>>,
    max_size: usize,
}

impl<T, R> Runner<T, R> {
    async fn run_batches<F: Future<Output = Vec<R>>>(mut self, run: impl Fn(Vec<T>) -> F) {
        while let Some(batch) = self.next_batch().await {
            let (items, callers): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
            let running = run(items);
            for (caller, result) in callers.into_iter().zip(running.await) {
                // The caller may have been cancelled.
                let _ = caller.send(result);
            }
        }
    }

    /// Takes the next batch, or gives up the queue if it is empty.
    async fn next_batch(&mut self) -> Option<Vec<(T, oneshot::Sender<R>)>> {
        let shared = self.queue.clone()?;
        // Tasks that were woken together submit their items one after another. Let them run for as
        // long as they add to the batch.
        let mut seen = 0;
        loop {
            let waiting = shared.lock().waiting.len();
            if waiting <= seen || waiting >= self.max_size {
                break;
            }
            seen = waiting;
            tokio::task::yield_now().await;
        }

        let mut queue = shared.lock();
        queue.waiting.retain(|(_, caller)| !caller.is_closed());
        if queue.waiting.is_empty() {
            queue.has_runner = false;
            self.queue = None;
            return None;
        }
        let size = queue.waiting.len().min(self.max_size);
        Some(queue.waiting.drain(..size).collect())
    }
}

impl<T, R> Drop for Runner<T, R> {
    /// After a panic or the end of the runtime, fails the waiting callers instead of leaving them
    /// without a runner.
    fn drop(&mut self) {
        if let Some(shared) = self.queue.take() {
            let mut queue = shared.lock();
            queue.waiting.clear();
            queue.has_runner = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use futures::future::{BoxFuture, join_all};
    use tokio::sync::Semaphore;

    use super::*;

    /// The batches that have started.
    type Batches = Arc<Mutex<Vec<Vec<usize>>>>;

    /// Returns a function that doubles each number, once `gate` lets its batch pass.
    fn doubler(
        started: &Batches,
        gate: &Arc<Semaphore>,
    ) -> impl Fn(Vec<usize>) -> BoxFuture<'static, Vec<usize>> + Send + use<> {
        let started = Arc::clone(started);
        let gate = Arc::clone(gate);
        move |batch| {
            started.lock().push(batch.clone());
            let gate = Arc::clone(&gate);
            async move {
                drop(gate.acquire().await);
                batch.into_iter().map(|item| 2 * item).collect()
            }
            .boxed()
        }
    }

    #[tokio::test]
    async fn concurrent_items_share_batches_of_bounded_size() {
        let batcher = Batcher::new(100);
        let started = Batches::default();
        let gate = Arc::new(Semaphore::new(1));
        let submitted = (0..250).map(|item| batcher.submit(item, doubler(&started, &gate)));
        let results = join_all(submitted).await;
        assert_eq!(results, (0..250).map(|item| Some(2 * item)).collect::<Vec<_>>());
        assert_eq!(started.lock().iter().map(Vec::len).collect::<Vec<_>>(), [100, 100, 50]);
    }

    #[tokio::test]
    async fn cancelled_callers_do_not_affect_the_others() {
        let batcher = Batcher::new(100);
        let started = Batches::default();
        let gate = Arc::new(Semaphore::new(0));
        let submit = |item| {
            let mut submitted = batcher.submit(item, doubler(&started, &gate)).boxed();
            assert!((&mut submitted).now_or_never().is_none());
            submitted
        };
        let first = submit(1);
        let second = submit(2);
        while started.lock().is_empty() {
            tokio::task::yield_now().await;
        }
        let third = submit(3);
        let fourth = submit(4);
        drop((first, third));

        gate.add_permits(1);
        assert_eq!(tokio::join!(second, fourth), (Some(4), Some(8)));
        assert_eq!(*started.lock(), [vec![1, 2], vec![4]]);
    }

    #[tokio::test]
    async fn failed_batch_does_not_affect_the_next() {
        let batcher = Batcher::<usize, usize>::new(100);
        assert_eq!(batcher.submit(1, |_| async { Vec::new() }).await, None);
        assert_eq!(batcher.submit(2, |_| async { panic!("in a test") }).await, None);
        assert_eq!(batcher.submit(3, std::future::ready).await, Some(3));
    }
}
