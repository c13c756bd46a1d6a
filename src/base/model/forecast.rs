//! Estimates when a backlog will be empty from its recent history. No I/O.
//!
//! The net rate is a recency-weighted mean of completions minus the median arrival rate, so a
//! single burst adds work without changing the rate. There is no forecast if nothing completed or
//! if arrivals match completions. A limit on starts per minute allows a burst that the samples
//! cannot distinguish from a high rate, so callers apply it with [`Forecast::limited`].

use crate::{Millis, Timestamp};
use std::time::Duration;

/// Half-life of a sample's weight.
const HALF_LIFE: Duration = Duration::from_mins(8);

const MILLIS_PER_MINUTE: i64 = 60_000;
const MILLIS_PER_HOUR: f64 = 3_600_000.0;

/// Upper bound of a forecast value. As milliseconds, it is about 100 years.
const MAX_VALUE: f64 = 3.2e12;

/// One sample of a backlog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BacklogSample {
    pub at: Timestamp,
    /// Items remaining.
    pub left: i64,
    /// Items completed since the previous sample.
    pub completed: i64,
    /// Items added since the previous sample.
    pub added: i64,
}

/// An estimate of when a backlog will be empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Forecast {
    /// Time until then, from the current time that was passed to [`forecast`].
    pub remaining: Duration,
    /// Completions per hour.
    pub per_hour: i64,
}

impl Forecast {
    /// Returns the remaining time in whole seconds.
    pub const fn seconds(self) -> i64 {
        self.remaining.as_secs().cast_signed()
    }

    /// Slows the forecast of `left` items down to at most `per_minute` starts a minute.
    pub fn limited(self, left: i64, per_minute: i64) -> Self {
        let per_minute = per_minute.max(1);
        let remaining = Millis(left * MILLIS_PER_MINUTE / per_minute).to_duration();
        if remaining <= self.remaining {
            return self;
        }
        Self { remaining, per_hour: self.per_hour.min(per_minute * 60) }
    }
}

/// Computes a forecast from samples in time order. Returns `None` if the backlog is empty or not
/// shrinking. The estimate allows for `sample_interval`, because completed work only shows in the
/// next sample.
#[allow(clippy::cast_precision_loss, reason = "a forecast needs only three significant digits")]
pub fn forecast(
    samples: &[BacklogSample],
    now: Timestamp,
    sample_interval: Duration,
) -> Option<Forecast> {
    let last = samples.last().filter(|last| last.left > 0)?;

    // Rates are in items per millisecond.
    let mut weighted_rates = 0.0;
    let mut total_weight = 0.0;
    let mut arrival_rates = Vec::new();
    for pair in samples.windows(2) {
        let [before, after] = pair else { continue };
        let interval = after.at.since(before.at).as_millis() as f64;
        // An empty backlog says nothing about the completion rate.
        if before.left <= 0 || interval <= 0.0 {
            continue;
        }
        let age = (last.at.as_millis() - after.at.as_millis()) as f64;
        let weight = interval * 0.5_f64.powf(age / HALF_LIFE.as_millis() as f64);
        weighted_rates += weight * (after.completed as f64 / interval);
        total_weight += weight;
        arrival_rates.push(after.added as f64 / interval);
    }
    if weighted_rates <= 0.0 {
        return None;
    }

    let completion_rate = weighted_rates / total_weight;
    arrival_rates.sort_by(f64::total_cmp);
    let arrival_rate = arrival_rates.get(arrival_rates.len() / 2).copied().unwrap_or_default();
    let net_rate = completion_rate - arrival_rate;
    if net_rate <= 0.0 {
        return None;
    }

    let elapsed = now.since(last.at).as_millis() as f64;
    // On average, the last item completes half an interval before a sample shows it.
    let remaining =
        last.left as f64 / net_rate + 0.5 * sample_interval.as_millis() as f64 - elapsed;
    Some(Forecast {
        remaining: Millis(round_clamped(remaining)).to_duration(),
        per_hour: round_clamped(completion_rate * MILLIS_PER_HOUR),
    })
}

#[allow(clippy::cast_possible_truncation, reason = "the value is clamped first")]
fn round_clamped(value: f64) -> i64 {
    value.round().clamp(0.0, MAX_VALUE) as i64
}

#[cfg(test)]
mod tests;
