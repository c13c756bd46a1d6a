//! Adapts the number of findings per round to the measured duration of rounds.

use std::time::Duration;

/// Maximum findings per round.
pub(super) const MAX_BATCH_SIZE: usize = 900;
/// Minimum batch size, however slow the database is.
const MIN_BATCH_SIZE: usize = 150;
/// Target duration of a round. It is a third of the latency budget, so an outlier three times as
/// long is still in time.
const TARGET_DURATION: Duration = Duration::from_millis(30);
/// Target duration while nearly all findings are started. They then wait only for the next round,
/// and larger rounds cost the database less per attempt.
const THROUGHPUT_TARGET_DURATION: Duration = Duration::from_millis(160);

/// Number of findings that the next round considers.
///
/// The cost per finding varies with the machine, the database engine and the load. A long round
/// delays the most urgent finding of the next one, and a small round leaves capacity unused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BatchSize(usize);

impl Default for BatchSize {
    fn default() -> Self {
        Self(2 * MIN_BATCH_SIZE)
    }
}

impl BatchSize {
    /// The batch size, in findings.
    pub(super) const fn findings(self) -> usize {
        self.0
    }

    /// Returns the batch size for the next round. It shrinks immediately, but at most by half,
    /// because one slow round may be an outlier. It grows by an eighth, and only after a
    /// well-filled round.
    pub(super) fn after(self, considered: usize, started: usize, elapsed: Duration) -> Self {
        let Self(size) = self;
        let nearly_all_started = started >= considered - considered / 8;
        let target = if nearly_all_started { THROUGHPUT_TARGET_DURATION } else { TARGET_DURATION };

        let next = if elapsed > target && considered >= MIN_BATCH_SIZE {
            let fits = size as u128 * target.as_micros() / elapsed.as_micros();
            usize::try_from(fits).unwrap_or(size).max(size / 2)
        } else if elapsed <= target && considered >= size / 2 {
            size + size / 8
        } else {
            size
        };
        Self(next.clamp(MIN_BATCH_SIZE, MAX_BATCH_SIZE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the batch size after `rounds` rounds that start half of their findings, at a fixed
    /// cost per finding.
    fn converged_size(from: BatchSize, rounds: usize, cost: Duration) -> usize {
        let round = |size: BatchSize, _| {
            let count = size.findings();
            size.after(count, count / 2, cost * u32::try_from(count).unwrap())
        };
        (0..rounds).fold(from, round).findings()
    }

    #[test]
    fn converges_to_target_duration() {
        for (micros, min, max) in [
            (10, MAX_BATCH_SIZE, MAX_BATCH_SIZE),
            (100, 300, 338),
            (200, MIN_BATCH_SIZE, 169),
            (5_000, MIN_BATCH_SIZE, MIN_BATCH_SIZE),
        ] {
            let size = converged_size(BatchSize::default(), 50, Duration::from_micros(micros));
            assert!((min..=max).contains(&size), "{micros} µs each: {size}");
        }
    }

    #[test]
    fn slow_round_at_most_halves_size_and_it_recovers() {
        let slow = BatchSize(MAX_BATCH_SIZE).after(MAX_BATCH_SIZE, 0, Duration::from_secs(5));
        assert_eq!(slow, BatchSize(MAX_BATCH_SIZE / 2));
        assert_eq!(converged_size(slow, 7, Duration::from_micros(10)), MAX_BATCH_SIZE);
    }

    #[test]
    fn high_start_rate_allows_larger_rounds() {
        let elapsed = Duration::from_millis(100);
        assert_eq!(BatchSize(400).after(400, 360, elapsed), BatchSize(450));
        assert_eq!(BatchSize(400).after(400, 300, elapsed), BatchSize(200));
    }

    #[test]
    fn small_round_leaves_size_unchanged() {
        assert_eq!(BatchSize(400).after(3, 3, Duration::from_millis(1)), BatchSize(400));
        assert_eq!(BatchSize(400).after(3, 0, Duration::from_millis(80)), BatchSize(400));
    }
}
