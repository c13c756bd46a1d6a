//! Makes the attempts of a busy worker go to the database together.
//!
//! Agents answer one attempt at a time, and the database is quick enough to record each answer on
//! its own, at several times the cost. Attempts that resume at the same beat share one batch.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

/// The longest wait, for when many members are large copies. It is below the time that a small
/// attempt needs anyway to be dispatched and run.
const MAX_WAIT: Duration = Duration::from_millis(200);
/// Fewer attempts would save too little to be worth their wait.
const MIN_MEMBERS: usize = 32;

/// The common beat of a worker's copies and removals. Each of them holds a clone while it runs.
#[derive(Clone, Default)]
pub(crate) struct Cadence(Arc<Beat>);

#[derive(Default)]
struct Beat {
    waiting: AtomicUsize,
    resume: Notify,
}

impl Cadence {
    /// If the worker is busy, waits until half of the members do. The others keep the agents busy.
    pub(crate) async fn next_beat(&self) {
        let members = Arc::strong_count(&self.0) - 1;
        let Beat { waiting, resume } = &*self.0;
        let resumed = resume.notified();
        let others = waiting.fetch_add(1, Ordering::Relaxed);
        let must_wait = members >= MIN_MEMBERS && others + 1 < members / 2;
        if !must_wait || tokio::time::timeout(MAX_WAIT, resumed).await.is_err() {
            waiting.store(0, Ordering::Relaxed);
            resume.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use futures::future::join_all;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn attempts_resume_together_only_while_there_are_many() {
        let cadence = Cadence::default();
        let mut members = vec![cadence.clone(); MIN_MEMBERS];
        let started = Instant::now();
        let resume = async |(member, delay): (&Cadence, u64)| {
            tokio::time::sleep(Duration::from_millis(delay)).await;
            member.next_beat().await;
            started.elapsed().as_millis()
        };
        let mut resumed = join_all(members.iter().zip(1..=20).map(resume)).await;
        resumed.dedup();
        assert_eq!(resumed, [16, 17 + MAX_WAIT.as_millis()]);

        members.pop();
        assert!(members[0].next_beat().now_or_never().is_some());
    }
}
