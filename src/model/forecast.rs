//! Estimates when a backlog will be empty from its recent history. No I/O.
//!
//! The net rate is a recency-weighted mean of completions minus the median arrival rate, so a
//! single burst adds work without changing the rate. The confidence interval widens with variance
//! and with few samples. There is no forecast if nothing completed or if arrivals match
//! completions. A limit on starts per minute allows a burst that the samples cannot distinguish
//! from a high rate, so callers apply it with [`Forecast::limited`].

use super::{DurationMs, Timestamp};

/// Half-life of a sample's weight, in milliseconds.
const HALF_LIFE_MS: f64 = 8.0 * 60_000.0;
/// Assumed relative error of a rate based on a single sample.
const SINGLE_SAMPLE_ERROR: f64 = 0.3;

/// One sample of a backlog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BacklogSample {
    /// Sample time.
    pub at: Timestamp,
    /// Items remaining.
    pub left: i64,
    /// Items completed since the previous sample.
    pub completed: i64,
    /// Items added since the previous sample.
    pub added: i64,
}

/// Estimated time until a backlog is empty, in milliseconds from the given current time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Forecast {
    /// Lower bound.
    pub earliest: DurationMs,
    /// Best estimate.
    pub likely: DurationMs,
    /// Upper bound, or `None` if the backlog might never drain at this rate.
    pub latest: Option<DurationMs>,
    /// Completions per hour.
    pub per_hour: i64,
}

impl Forecast {
    /// Slows the forecast of `left` items down to at most `per_minute` starts a minute.
    #[must_use]
    pub fn limited(self, left: i64, per_minute: i64) -> Self {
        const MINUTE: DurationMs = 60_000;
        let per_minute = per_minute.max(1);
        let likely = left * MINUTE / per_minute;
        if likely <= self.likely {
            return self;
        }
        Self {
            // The first minute's items may all start at once.
            earliest: self.earliest.max((left - 1) / per_minute * MINUTE),
            likely,
            latest: self.latest.map(|latest| latest.max(likely + MINUTE)),
            per_hour: self.per_hour.min(per_minute * 60),
        }
    }
}

/// Weighted sums over the intervals between samples.
#[derive(Default)]
struct RateStats {
    weight: f64,
    weight_squares: f64,
    /// Weighted sum of rates, in items per millisecond.
    rate: f64,
    rate_squares: f64,
    /// Total items completed, and the time that took.
    completed: f64,
    time: f64,
}

impl RateStats {
    fn add(&mut self, weight: f64, completed: f64, time: f64) {
        let rate = completed / time;
        self.weight += weight;
        self.weight_squares += weight * weight;
        self.rate += weight * rate;
        self.rate_squares += weight * rate * rate;
        self.completed += completed;
        self.time += time;
    }

    /// Returns the mean rate and its standard error.
    fn rate(&self) -> (f64, f64) {
        let mean = self.rate / self.weight;
        let variance = (self.rate_squares / self.weight - mean * mean).max(0.0);
        // The effective sample size.
        let samples = self.weight * self.weight / self.weight_squares;
        let counting_variance = self.completed / (self.time * self.time);
        (
            mean,
            (variance / samples
                + (SINGLE_SAMPLE_ERROR * mean).powi(2) / samples
                + counting_variance)
                .sqrt(),
        )
    }
}

/// Computes a forecast from samples in time order. Returns `None` if the backlog is empty or not
/// shrinking. The estimate allows for `sample_interval`, because completed work only shows in the
/// next sample.
#[must_use]
#[allow(clippy::cast_precision_loss, reason = "a forecast needs only three significant digits")]
pub fn forecast(
    samples: &[BacklogSample],
    now: Timestamp,
    sample_interval: DurationMs,
) -> Option<Forecast> {
    let last = samples.last().filter(|last| last.left > 0)?;
    let (mut stats, mut added) = (RateStats::default(), Vec::new());
    for pair in samples.windows(2) {
        let [before, after] = pair else { continue };
        let interval = (after.at - before.at) as f64;
        // An empty backlog says nothing about the completion rate.
        if before.left <= 0 || interval <= 0.0 {
            continue;
        }
        let weight = interval * 0.5_f64.powf((last.at - after.at) as f64 / HALF_LIFE_MS);
        stats.add(weight, after.completed as f64, interval);
        added.push(after.added as f64 / interval);
    }
    if stats.completed <= 0.0 {
        return None;
    }
    let (completed, std_error) = stats.rate();
    added.sort_by(f64::total_cmp);
    let added = added.get(added.len() / 2).copied().unwrap_or_default();
    let (likely, fast, slow) = (
        completed - added,
        completed - added + 2.0 * std_error,
        completed - added - 2.0 * std_error,
    );
    if likely <= 0.0 {
        return None;
    }
    let elapsed = (now - last.at).max(0) as f64;
    let time_to_empty = |rate: f64, samples: f64| {
        round_clamped(last.left as f64 / rate + samples * sample_interval as f64 - elapsed)
    };
    Some(Forecast {
        earliest: time_to_empty(fast, 0.0),
        likely: time_to_empty(likely, 0.5),
        latest: (slow > 0.0).then(|| time_to_empty(slow, 1.0)),
        per_hour: round_clamped(completed * 3_600_000.0),
    })
}

#[allow(clippy::cast_possible_truncation, reason = "the value is clamped first")]
fn round_clamped(value: f64) -> i64 {
    // Cap at about 100 years.
    value.round().clamp(0.0, 3.2e12) as i64
}

#[cfg(test)]
mod tests;
