//! Exponential backoff. A caller that needs jitter passes the delay to [`Rng`](crate::rng::Rng).

use std::time::Duration;

/// A delay that doubles with each retry, up to a maximum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    pub first: Duration,
    pub max: Duration,
}

impl Backoff {
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max }
    }

    /// For a caller that limits the number of retries or their total time instead.
    pub const fn uncapped(first: Duration) -> Self {
        Self::new(first, Duration::MAX)
    }

    /// Returns the delay before a retry, counted from zero.
    pub fn delay(self, retry: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(retry)).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_the_maximum() {
        let backoff = Backoff::new(Duration::from_secs(1), Duration::from_mins(1));
        let seconds = [0, 1, 5, 6, u32::MAX].map(|retry| backoff.delay(retry).as_secs());
        assert_eq!(seconds, [1, 2, 32, 60, 60]);
    }

    #[test]
    fn uncapped_delay_does_not_overflow() {
        assert_eq!(Backoff::uncapped(Duration::MAX / 2).delay(u32::MAX), Duration::MAX);
    }
}
