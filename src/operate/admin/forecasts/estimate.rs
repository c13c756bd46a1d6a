//! Estimates when a backlog will be empty: the remaining work, divided by the rate at which it has
//! shrunk.

use std::cmp::Reverse;
use std::time::Duration;
use trued_db::report::trend::BacklogSample;
use trued_model::finding::STALLED_AFTER;
use trued_model::{Millis, Timestamp};

const MILLIS_PER_HOUR: i64 = 3_600_000;

/// An estimate of when a backlog will be empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Forecast {
    /// Time until then.
    pub(crate) seconds: i64,
    /// Items by which the backlog shrinks in an hour.
    pub(crate) per_hour: i64,
}

impl Forecast {
    /// Forecasts `left` items at the rate of `done` in `period`. Returns `None` if there is no work
    /// or no progress.
    pub(crate) fn at_rate(left: i64, done: i64, period: Duration) -> Option<Self> {
        let Millis(period) = period.into();
        (left > 0 && done > 0 && period > 0).then(|| Self {
            seconds: (left.saturating_mul(period) / done / 1_000).max(1),
            per_hour: done.saturating_mul(MILLIS_PER_HOUR) / period,
        })
    }

    /// Forecasts from samples in time order, at the rate since the current backlog was largest.
    /// Returns `None` if it is empty, has not shrunk or has stalled.
    pub(crate) fn from_samples(samples: &[BacklogSample], now: Timestamp) -> Option<Self> {
        let current = samples.rsplit(|sample| sample.left == 0).next()?;
        let last_progress = current.windows(2).rfind(|pair| pair[1].left < pair[0].left)?[1];
        if now.since(last_progress.at) > STALLED_AFTER {
            return None;
        }
        let peak = current.iter().max_by_key(|sample| (sample.left, Reverse(sample.at)))?;
        let left = current.last()?.left;
        Self::at_rate(left, peak.left - left, now.since(peak.at))
    }

    /// Slows the forecast of `left` items down to at most `per_minute` starts a minute.
    pub(crate) fn limited(self, left: i64, per_minute: i64) -> Self {
        let at_limit = Self::at_rate(left, per_minute, Duration::from_mins(1));
        at_limit.filter(|at_limit| at_limit.seconds > self.seconds).unwrap_or(self)
    }
}

#[cfg(test)]
mod tests;
