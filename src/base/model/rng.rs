//! Seeded pseudo-random numbers, passed to code as an explicit argument.
//!
//! Use them for jitter and tie-breaking, never for secrets. Tasks may share one generator, which is
//! seeded once at startup.

use crate::Millis;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The `SplitMix64` increment: 2^64 divided by the golden ratio.
const GOLDEN_GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

/// A deterministic pseudo-random number generator.
#[derive(Debug, Default)]
pub struct Rng(AtomicU64);

impl Rng {
    pub const fn new(seed: u64) -> Self {
        Self(AtomicU64::new(seed))
    }

    pub fn next(&self) -> u64 {
        mix(self.0.fetch_add(GOLDEN_GAMMA, Ordering::Relaxed).wrapping_add(GOLDEN_GAMMA))
    }

    /// Returns whole milliseconds in `0..=ceiling` (full jitter).
    pub fn up_to(&self, ceiling: Duration) -> Duration {
        Duration::from_millis(self.next() % (whole_millis(ceiling) + 1))
    }

    /// Returns a duration within 25% of `middle`, so that waiters do not all wake at once.
    pub fn jitter(&self, middle: Duration) -> Duration {
        let millis = whole_millis(middle);
        Duration::from_millis(millis - millis / 4) + self.up_to(Duration::from_millis(millis / 2))
    }
}

/// At most `i64::MAX`, which leaves room for the arithmetic of jitter.
fn whole_millis(duration: Duration) -> u64 {
    Millis::from(duration).0.unsigned_abs()
}

/// Returns a hash of `text` that is stable across processes.
pub fn stable_hash(text: &str) -> u64 {
    text.bytes().fold(GOLDEN_GAMMA, |sum, byte| mix(sum ^ u64::from(byte)))
}

/// The `SplitMix64` output function.
const fn mix(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_seed_gives_same_sequence() {
        let one = Rng::new(7);
        let two = Rng::new(7);
        assert!((0..100).all(|_| one.next() == two.next()));
        assert_ne!(Rng::new(7).next(), Rng::new(8).next());
    }

    #[test]
    fn jitter_covers_its_range() {
        let rng = Rng::new(1);
        let samples: Vec<_> =
            (0..2_000).map(|_| rng.up_to(Duration::from_millis(9)).as_millis()).collect();
        assert!(
            (0..=9).all(|n| samples.contains(&n)) && samples.iter().all(|n| (0..=9).contains(n))
        );
        assert_eq!(rng.up_to(Duration::ZERO), Duration::ZERO);
        let spread = rng.jitter(Duration::from_secs(4));
        assert!(spread >= Duration::from_secs(3) && spread <= Duration::from_secs(5));
    }
}
