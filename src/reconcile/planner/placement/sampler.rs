//! Seeded, weighted sampling. The same seed must give the same sample in every version.

use trued_model::rng::Rng;

#[derive(Debug)]
pub(super) struct WeightedSampler(Rng);

impl WeightedSampler {
    pub(super) const fn new(seed: u64) -> Self {
        Self(Rng::new(seed))
    }

    /// Samples up to `count` distinct indexes with probability proportional to their weights.
    pub(super) fn without_replacement(&self, weights: &[u128], count: usize) -> Vec<usize> {
        let mut remaining: Vec<usize> =
            (0..weights.len()).filter(|index| weights[*index] > 0).collect();
        let mut drawn = Vec::new();
        while drawn.len() < count && !remaining.is_empty() {
            let total =
                remaining.iter().fold(0_u128, |sum, index| sum.saturating_add(weights[*index]));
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

    /// Returns a number below `bound`, or 0 if `bound` is 0.
    fn below(&self, bound: u128) -> u128 {
        let high = u128::from(self.0.next());
        let low = u128::from(self.0.next());
        ((high << 64) | low).checked_rem(bound).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_is_stable() {
        let WeightedSampler(rng) = WeightedSampler::new(0);
        assert_eq!([rng.next(), rng.next()], [0xE220_A839_7B1D_CDAF, 0x6E78_9E6A_A1B9_65F4]);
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
