//! Combines concurrent writes into one statement (group commit).
//!
//! The first caller writes all items that were queued during the previous statement, so batches
//! grow with load and no caller waits for a batch to fill. There is no background task: if the
//! writing caller is cancelled, the others write their own items.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Maximum number of items per statement.
const MAX_BATCH_SIZE: usize = 256;

/// Queue of pending items, each with a channel for its result.
pub(crate) struct Batcher<T, R> {
    pending: Mutex<VecDeque<(T, oneshot::Sender<R>)>>,
    writer_lock: tokio::sync::Mutex<()>,
}

impl<T, R> Default for Batcher<T, R> {
    fn default() -> Self {
        Self { pending: Mutex::default(), writer_lock: tokio::sync::Mutex::default() }
    }
}

impl<T, R> Batcher<T, R> {
    /// Writes `item` as part of a batch. `write_batch` returns one result per item in order, or
    /// `None` on failure. Returns `None` if the batch failed or its writer was cancelled; the item
    /// may or may not have been written.
    pub(crate) async fn write<F>(&self, item: T, write_batch: impl Fn(Vec<T>) -> F) -> Option<R>
    where
        F: Future<Output = Option<Vec<R>>>,
    {
        let (sender, mut receiver) = oneshot::channel();
        self.pending.lock().push_back((item, sender));

        let _writer_guard = tokio::select! {
            biased;
            result = &mut receiver => return result.ok(),
            writer_lock = self.writer_lock.lock() => writer_lock,
        };

        // Let tasks that were woken together with this one enqueue their items.
        tokio::task::yield_now().await;
        // More than one batch may be queued ahead of this caller's item.
        loop {
            match receiver.try_recv() {
                Err(oneshot::error::TryRecvError::Empty) => {}
                result => return result.ok(),
            }

            let (batch, callers): (Vec<_>, Vec<_>) = {
                let mut pending = self.pending.lock();
                let batch_size = pending.len().min(MAX_BATCH_SIZE);
                pending.drain(..batch_size).unzip()
            };
            // After a failure, dropping the senders tells the callers.
            let results = write_batch(batch).await.unwrap_or_default();
            for (caller, result) in callers.into_iter().zip(results) {
                // The caller may have been cancelled.
                let _ = caller.send(result);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};

    /// Doubles each number. Fails if a batch of several contains zero.
    async fn double(statements: &AtomicUsize, batch: Vec<usize>) -> Option<Vec<usize>> {
        statements.fetch_add(1, Ordering::Relaxed);
        tokio::task::yield_now().await;
        let fails = batch.len() > 1 && batch.contains(&0);
        (!fails).then(|| batch.into_iter().map(|item| 2 * item).collect())
    }

    #[tokio::test]
    async fn batches_concurrent_writes() {
        let batcher = Batcher::default();
        let statements = AtomicUsize::new(0);
        let writes =
            (1..=1_000).map(|item| batcher.write(item, |batch| double(&statements, batch)));
        let results = futures::future::join_all(writes).await;
        assert!(results.into_iter().zip(1..).all(|(result, item)| result == Some(2 * item)));
        let statements = statements.load(Ordering::Relaxed);
        assert!(statements <= 1_000 / MAX_BATCH_SIZE + 2, "{statements} statements");
    }

    #[tokio::test]
    async fn failed_batch_returns_no_results() {
        let batcher = Batcher::default();
        let statements = AtomicUsize::new(0);
        let write = |item| batcher.write(item, |batch| double(&statements, batch));
        assert_eq!(write(0).await, Some(0));
        assert_eq!(tokio::join!(write(5), write(1), write(0)), (None, None, None));
        assert_eq!(write(3).await, Some(6));
    }

    #[tokio::test]
    async fn cancelled_writer_does_not_block_others() {
        let batcher = Batcher::<usize, usize>::default();
        let never = |_| std::future::pending();
        let delay = std::time::Duration::from_millis(20);
        assert!(tokio::time::timeout(delay, batcher.write(1, never)).await.is_err());
        let result = batcher.write(2, |batch| std::future::ready(Some(batch))).await;
        assert_eq!(result, Some(2));
    }
}
