//! In-memory history of drain progress, sampled on request and used for forecasts.
//!
//! Goals have their evaluation history for this, but the database stores only a drain's start and
//! current state. After a restart the forecast therefore has a wider range at first.

use trued_db::drains::Drain;
use trued_model::Millis;
use trued_model::forecast::BacklogSample;
use trued_model::id::FileserverId;
use std::collections::BTreeMap;
use std::sync::Mutex;

/// Minimum interval between samples. Replicas move in batches, as goals are evaluated.
const SAMPLE_INTERVAL: Millis = 120_000;

/// Samples kept per drain: one hour's worth.
const MAX_SAMPLES: usize = 30;

/// `(time, replicas remaining)` samples of one drain.
type DrainSamples = Vec<(Millis, i64)>;

/// Progress samples of each drain.
#[derive(Debug, Default)]
pub struct DrainHistory(Mutex<BTreeMap<FileserverId, DrainSamples>>);

impl DrainHistory {
    /// Records a sample if one is due, and returns the drain's progress from its start until now.
    #[must_use]
    pub fn samples(&self, drain: &Drain, now: Millis) -> Vec<BacklogSample> {
        let total = drain.replicas.max(drain.left);
        let mut points = vec![(drain.since, total)];
        if let Ok(mut all) = self.0.lock() {
            let stored = all.entry(drain.id).or_default();
            // Discard samples from an earlier drain of the same fileserver.
            stored.retain(|(at, _)| *at > drain.since);
            points.extend(stored.iter().copied().filter(|(at, _)| now - at >= SAMPLE_INTERVAL));
            if now - stored.last().map_or(drain.since, |(at, _)| *at) >= SAMPLE_INTERVAL {
                stored.push((now, drain.left));
                let old = stored.len().saturating_sub(MAX_SAMPLES);
                stored.drain(..old);
            }
        }
        points.push((now, drain.left));
        let mut before = total;
        let to_sample = |(at, left): (Millis, i64)| {
            let gone = before - left;
            before = left;
            BacklogSample { at, left, completed: gone.max(0), added: (-gone).max(0) }
        };
        points.into_iter().map(to_sample).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::progress;
    use super::super::tests::drain;
    use super::*;
    use trued_model::rng::Rng;
    use trued_model::forecast::Forecast;

    /// Simulates draining 600 replicas, up to four every ten seconds. Returns each step's forecast
    /// and the end time.
    fn simulate_drain(seed: u64) -> (Vec<(Millis, i64, Forecast)>, Millis) {
        let (rng, history) = (Rng::new(seed), DrainHistory::default());
        let (mut now, mut left): (Millis, i64) = (0, 600);
        let mut forecasts = Vec::new();
        while left > 0 {
            now += 10_000;
            left = (left - rng.up_to(4)).max(0);
            let drain = Drain { since: 0, replicas: 600, left, ..drain() };
            let (_, forecast) = progress(&drain, &history.samples(&drain, now), now);
            forecasts.extend(forecast.map(|forecast| (now, left, forecast)));
        }
        (forecasts, now)
    }

    #[test]
    fn forecast_range_contains_end_and_narrows() {
        let (mut all, mut within) = (0, 0);
        for seed in 0..20 {
            let (forecasts, end) = simulate_drain(seed);
            for (now, _, estimate) in &forecasts {
                let ahead = end - now;
                all += 1;
                within += usize::from(estimate.earliest <= ahead && estimate.most.is_none_or(|most| ahead <= most));
            }
            let width = |estimate: &Forecast| {
                estimate.most.map_or(Millis::MAX, |most| (most - estimate.earliest) * 100 / estimate.likely.max(1))
            };
            let first = forecasts.iter().find(|(now, ..)| *now >= SAMPLE_INTERVAL).map(|(.., estimate)| width(estimate)).unwrap();
            let half = forecasts.iter().find(|(_, left, _)| *left <= 300).map(|(.., estimate)| width(estimate)).unwrap();
            assert!(first > half * 3 / 2, "{first} %, then {half} %");
        }
        assert!(within * 100 >= all * 90, "{within} of {all} ended within their range");
    }

    #[test]
    fn restarted_drain_has_no_history() {
        let history = DrainHistory::default();
        let at = |since, left, now| history.samples(&Drain { since, left, ..drain() }, now).len();
        assert_eq!((at(0, 200, SAMPLE_INTERVAL), at(0, 150, 2 * SAMPLE_INTERVAL), at(0, 100, 3 * SAMPLE_INTERVAL)), (2, 3, 4));
        assert_eq!(at(0, 100, 3 * SAMPLE_INTERVAL + 1), 4, "no new sample within the interval");
        assert_eq!(at(4 * SAMPLE_INTERVAL, 200, 5 * SAMPLE_INTERVAL), 2);
    }
}
