//! Measures for how long the agents of one read have sent nothing.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A shorter pause does not count. An agent that works on a read sends a keepalive more often.
const MIN_PAUSE: Duration = Duration::from_millis(2_500);

/// Adds up the pauses of all tries, so that failovers do not hide them. Clones share the sum.
#[derive(Debug, Clone)]
pub struct Silence(Arc<Mutex<Pauses>>);

#[derive(Debug)]
struct Pauses {
    ended: Duration,
    current_since: Instant,
    /// An agent that makes a client wait for its turn sends nothing either.
    was_turned_away: bool,
}

impl Pauses {
    fn total(&self) -> Duration {
        if self.was_turned_away {
            return Duration::ZERO;
        }
        let current = self.current_since.elapsed();
        self.ended + if current >= MIN_PAUSE { current } else { Duration::ZERO }
    }
}

impl Silence {
    pub fn begin() -> Self {
        let current_since = Instant::now();
        let pauses = Pauses { ended: Duration::ZERO, current_since, was_turned_away: false };
        Self(Arc::new(Mutex::new(pauses)))
    }

    /// Records that an agent has sent something.
    pub(super) fn interrupt(&self) {
        let mut pauses = self.0.lock();
        pauses.ended = pauses.total();
        pauses.current_since = Instant::now();
    }

    /// Records that an agent had no room for the read, which explains every pause.
    pub(super) fn excuse(&self) {
        self.0.lock().was_turned_away = true;
    }

    pub fn total(&self) -> Duration {
        self.0.lock().total()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn sums_only_pauses_that_no_keepalive_explains() {
        let silence = Silence::begin();
        for seconds in [2, 2, 5, 1, 2] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            silence.interrupt();
        }
        tokio::time::advance(Duration::from_secs(3)).await;
        assert_eq!(silence.total(), Duration::from_secs(8));
        silence.excuse();
        tokio::time::advance(Duration::from_secs(9)).await;
        assert_eq!(silence.total(), Duration::ZERO);
    }
}
