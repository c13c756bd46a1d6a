//! Keeping the set of suspects fresh for the goals that are asked of it alone.

use super::right::Right;
use super::{Shared, audit};
use crate::database::suspects;
use crate::database::words::sentence;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// However rarely goals are evaluated, the set was made no longer ago than this when one is.
const OLDEST: Duration = Duration::from_secs(30);
/// How long another controller's refresh is waited for.
const PATIENCE: Duration = Duration::from_secs(10);

/// Refreshes the set, one at a time.
pub(super) struct Suspects {
    shared: Arc<Shared>,
    last: Mutex<Option<Refresh>>,
}

/// When one was.
#[derive(Debug, Clone, Copy)]
struct Refresh {
    began: Instant,
    ended: Instant,
}

impl Refresh {
    /// Whether it does for a goal that `asked` then. One that began later does, however short the period. Age counts from
    /// the end: where a refresh takes longer than `oldest`, as when a rack is dark, the next one would be too old as well.
    fn serves(self, asked: Instant, oldest: Duration, now: Instant) -> bool {
        self.began >= asked || now.saturating_duration_since(self.ended) < oldest
    }
}

impl Suspects {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, last: Mutex::new(None) }
    }

    /// Makes sure that the set was made within half the period of the goal that asks (0:
    /// just now), and within 30 s. Goals that are due together share one refresh. Tells when that began.
    ///
    /// # Errors
    /// When it could not be refreshed; then the goal is unknown, since an old set would
    /// show fewer exceptions than there are.
    pub(super) async fn refresh(&self, period: Duration) -> Result<Instant, String> {
        let oldest = OLDEST.min(period / 2);
        let asked = Instant::now();
        let mut last = self.last.lock().await;
        if let Some(last) = last.filter(|last| last.serves(asked, oldest, Instant::now())) {
            return Ok(last.began);
        }
        let mut right = Right::new(&self.shared.database, "suspects", &self.shared.holder, PATIENCE);
        let deadline = Instant::now() + PATIENCE;
        while !right.held().await {
            if Instant::now() >= deadline {
                return Err("suspects could not be refreshed: another controller does not end".into());
            }
            tokio::time::sleep(self.shared.chance.around(Duration::from_millis(200))).await;
        }
        let began = Instant::now();
        // The audit is not what a goal waits for in vain: where it fails, the set is refreshed all the same.
        audit::rotate(&self.shared).await;
        let refreshed = suspects::refresh(&self.shared.database).await;
        right.release().await;
        match refreshed {
            Ok(refreshed) => {
                *last = Some(Refresh { began, ended: Instant::now() });
                tracing::debug!(refreshed.added, refreshed.removed, "suspects refreshed");
                Ok(began)
            }
            Err(error) => Err(format!("suspects could not be refreshed: {}", sentence(&error))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn goals_that_are_due_together_share_a_refresh_however_long_it_takes() {
        let began = Instant::now();
        let at = |seconds| began + Duration::from_secs(seconds);
        let slow = Refresh { began, ended: at(70) };
        assert!(slow.serves(at(5), OLDEST, at(70)), "it waited for that one");
        assert!(slow.serves(at(80), OLDEST, at(80)), "it waited for a place among the evaluations");
        assert!(!slow.serves(at(100), OLDEST, at(100)));
        assert!(!slow.serves(at(5), Duration::ZERO, at(70)), "who asks by hand wants what is true since");
        assert!(slow.serves(began, Duration::ZERO, at(70)));
    }
}
