//! Graceful shutdown: one token cancels all tasks, and tracked tasks are awaited up to a deadline.

mod failpoints;
mod reload;

pub use failpoints::failpoint;
pub use reload::{request_reload, wait_for_reload};

use futures::FutureExt as _;
use std::panic::AssertUnwindSafe;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Time allowed for support tasks to stop. They have no work of their own to finish.
const SUPPORT_TASK_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before a loop is restarted after a panic.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Tracks a process's tasks and coordinates their shutdown.
#[derive(Debug, Clone, Default)]
pub struct Shutdown {
    draining: CancellationToken,
    token: CancellationToken,
    tasks: TaskTracker,
    /// Cancelled once the regular tasks have finished or timed out.
    tasks_finished: CancellationToken,
    support_tasks: TaskTracker,
}

impl Shutdown {
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a coordinator whose tasks are also cancelled by `stop`.
    pub fn child_of(stop: &CancellationToken) -> Self {
        Self { token: stop.child_token(), ..Self::default() }
    }

    /// Returns the token that stops every loop.
    pub fn token(&self) -> CancellationToken {
        self.token.clone()
    }

    /// Returns a token that is cancelled when shutdown is requested. The process then reports not
    /// ready but keeps running for a while.
    pub fn draining(&self) -> CancellationToken {
        self.draining.clone()
    }

    /// Announces that the process will stop.
    pub fn start_draining(&self) {
        self.draining.cancel();
    }

    /// Spawns a loop that [`Shutdown::finish`] waits for. The loop must stop when the token passed
    /// to `start` is cancelled. It is restarted after a panic, which would otherwise go unnoticed.
    pub fn spawn<F>(
        &self,
        name: &'static str,
        start: impl FnMut(CancellationToken) -> F + Send + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawn_once(supervise(name, self.token(), start));
    }

    /// Spawns a one-off task that [`Shutdown::finish`] waits for, such as one that owns a request
    /// or a socket. It is not restarted after a panic.
    #[allow(
        clippy::disallowed_methods,
        reason = "this module is the designated place to spawn tasks"
    )]
    pub fn spawn_once<F>(&self, task: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        // Boxed, so that Tokio's task machinery is compiled once.
        self.tasks.spawn(task.boxed());
    }

    /// Spawns a support loop whose token is cancelled only after the other tasks have finished. It
    /// is restarted after a panic.
    pub fn spawn_support<F>(
        &self,
        name: &'static str,
        start: impl FnMut(CancellationToken) -> F + Send + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        self.support_tasks.spawn(supervise(name, self.tasks_finished.clone(), start).boxed());
    }

    /// Returns the tracker that [`Shutdown::finish`] waits for, to spawn tasks from synchronous
    /// code.
    pub fn tasks(&self) -> TaskTracker {
        self.tasks.clone()
    }

    /// Cancels all tasks.
    pub fn begin(&self) {
        self.start_draining();
        self.token.cancel();
    }

    /// Cancels all tasks and waits for them. Returns `false` if some are still running after
    /// `timeout`.
    pub async fn finish(&self, timeout: Duration) -> bool {
        self.begin();
        self.tasks.close();
        let in_time = tokio::time::timeout(timeout, self.tasks.wait()).await.is_ok();

        self.tasks_finished.cancel();
        self.support_tasks.close();
        let _ = tokio::time::timeout(SUPPORT_TASK_TIMEOUT, self.support_tasks.wait()).await;
        in_time
    }
}

/// Runs a loop until it returns, restarting it after a panic.
pub async fn supervise<F: Future<Output = ()>>(
    name: &'static str,
    stop: CancellationToken,
    mut start: impl FnMut(CancellationToken) -> F,
) {
    while AssertUnwindSafe(start(stop.clone())).catch_unwind().await.is_err() {
        tracing::error!("the {name} loop panicked; restarting");
        if stop.run_until_cancelled(tokio::time::sleep(RESTART_DELAY)).await.is_none() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::mpsc;

    #[tokio::test]
    async fn panicking_loop_is_restarted() {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let shutdown = Shutdown::new();
        let mut times = 0;
        shutdown.spawn("test", move |stop| {
            times += 1;
            let time = times;
            let sender = sender.clone();
            async move {
                sender.send(time).unwrap();
                assert!(time > 1, "injected panic");
                stop.cancelled().await;
            }
        });
        assert_eq!([receiver.recv().await, receiver.recv().await], [Some(1), Some(2)]);
        assert!(shutdown.finish(Duration::from_secs(20)).await);
    }

    #[tokio::test]
    async fn support_tasks_stop_last() {
        let shutdown = Shutdown::new();
        let (ended, mut order) = mpsc::unbounded_channel();
        let last = ended.clone();
        shutdown.spawn_support("keeper", move |stop| {
            let last = last.clone();
            async move {
                stop.cancelled().await;
                last.send("the keeper").unwrap();
            }
        });
        let stop = shutdown.token();
        shutdown.spawn_once(async move {
            stop.cancelled().await;
            // Simulate remaining cleanup work.
            for _ in 0..10 {
                tokio::task::yield_now().await;
            }
            ended.send("the work").unwrap();
        });
        assert!(shutdown.finish(Duration::from_secs(20)).await);
        assert_eq!(
            [order.recv().await, order.recv().await],
            [Some("the work"), Some("the keeper")]
        );
    }
}
