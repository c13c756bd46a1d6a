//! Seeded weighted sampling. The sequence never changes between versions, so a seed gives the same
//! decision everywhere.

/// A `SplitMix64` generator for weighted sampling.
#[derive(Debug, Clone)]
pub struct WeightedSampler(u64);

impl WeightedSampler {
    /// Creates a generator from a seed.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns the next uniformly distributed number.
    pub const fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number below `bound`, or 0 if `bound` is 0.
    fn below(&mut self, bound: u128) -> u128 {
        let wide = (u128::from(self.next()) << 64) | u128::from(self.next());
        wide.checked_rem(bound).unwrap_or(0)
    }

    /// Samples up to `count` distinct indexes with probability proportional to their weights.
    pub fn without_replacement(&mut self, weights: &[u128], count: usize) -> Vec<usize> {
        let mut remaining: Vec<usize> = (0..weights.len()).filter(|index| weights[*index] > 0).collect();
        let mut drawn = Vec::new();
        while drawn.len() < count && !remaining.is_empty() {
            let total = remaining.iter().fold(0_u128, |sum, index| sum.saturating_add(weights[*index]));
            let mut point = self.below(total);
            let position = remaining.iter().position(|index| {
                let weight = weights[*index];
                let hit = point < weight;
                point = point.saturating_sub(weight);
                hit
            });
            drawn.push(remaining.remove(position.unwrap_or(0)));
        }
        drawn
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_is_stable() {
        let mut draw = WeightedSampler::new(0);
        assert_eq!([draw.next(), draw.next()], [0xE220_A839_7B1D_CDAF, 0x6E78_9E6A_A1B9_65F4]);
    }

    #[test]
    fn samples_each_index_once_and_skips_zero_weight() {
        let drawn = WeightedSampler::new(7).without_replacement(&[5, 0, 1, u128::MAX], 9);
        let mut sorted = drawn.clone();
        sorted.sort_unstable();
        assert_eq!(sorted, [0, 2, 3]);
    }

    #[test]
    fn sampling_is_proportional_to_weight() {
        let first = |seed| WeightedSampler::new(seed).without_replacement(&[100, 200], 1)[0];
        let heavy = (0..3_000).map(first).filter(|index| *index == 1).count();
        assert!((1_900..2_100).contains(&heavy), "{heavy} of 3000");
    }
}
