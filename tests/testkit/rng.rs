//! Seeded random numbers that are reproducible across runs and machines.

/// A xorshift pseudo-random number generator.
pub struct TestRng(u64);

impl TestRng {
    /// Mixes the seed so that adjacent seeds give unrelated sequences.
    pub fn new(seed: u64) -> Self {
        Self((seed ^ 0x9e37_79b9_7f4a_7c15).wrapping_mul(0xbf58_476d_1ce4_e5b9) | 1)
    }

    /// Returns a number in `0..bound`.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % bound
    }

    /// Returns an index in `0..length`.
    pub fn index(&mut self, length: usize) -> usize {
        usize::try_from(self.below(length as u64)).expect("index fits in usize")
    }
}
