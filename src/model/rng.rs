//! Seeded pseudo-random numbers, passed to code as an explicit argument.
//!
//! Use them for jitter and tie-breaking, never for secrets. Tasks may share one generator, which is
//! seeded once at startup.

use super::DurationMs;
use std::sync::atomic::{AtomicU64, Ordering};

/// The `SplitMix64` increment: 2^64 divided by the golden ratio.
const GOLDEN_GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

/// A deterministic pseudo-random number generator.
#[derive(Debug, Default)]
pub struct Rng(AtomicU64);

impl Rng {
    /// Creates a generator from a seed.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self(AtomicU64::new(seed))
    }

    /// Returns the next number.
    pub fn next(&self) -> u64 {
        mix(self.0.fetch_add(GOLDEN_GAMMA, Ordering::Relaxed).wrapping_add(GOLDEN_GAMMA))
    }

    /// Returns a duration in `0..=ceiling` (full jitter).
    pub fn up_to(&self, ceiling: DurationMs) -> DurationMs {
        let bound = u64::try_from(ceiling).unwrap_or(0).saturating_add(1);
        DurationMs::try_from(self.next() % bound).unwrap_or(0)
    }

    /// Returns a duration within 25% of `middle`, so that waiters do not all wake at once.
    pub fn jitter(&self, middle: std::time::Duration) -> std::time::Duration {
        let base_ms = DurationMs::try_from(middle.as_millis()).unwrap_or(DurationMs::MAX / 2);
        let millis = base_ms - base_ms / 4 + self.up_to(base_ms / 2);
        std::time::Duration::from_millis(u64::try_from(millis).unwrap_or(0))
    }
}

/// Returns a hash of `text` that is stable across processes.
#[must_use]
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
    use std::time::Duration;

    #[test]
    fn same_seed_gives_same_sequence() {
        let (one, two) = (Rng::new(7), Rng::new(7));
        assert!((0..100).all(|_| one.next() == two.next()));
        assert_ne!(Rng::new(7).next(), Rng::new(8).next());
    }

    #[test]
    fn jitter_covers_its_range() {
        let rng = Rng::new(1);
        let samples: Vec<_> = (0..2_000).map(|_| rng.up_to(9)).collect();
        assert!(
            (0..=9).all(|n| samples.contains(&n)) && samples.iter().all(|n| (0..=9).contains(n))
        );
        assert_eq!(rng.up_to(-5), 0);
        let spread = rng.jitter(Duration::from_secs(4));
        assert!(spread >= Duration::from_secs(3) && spread <= Duration::from_secs(5));
    }
}
