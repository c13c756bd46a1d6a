//! Backpressure: derives the controller's rate from database latency.
//!
//! Backpressure is shown as the `sql` breaker. The rate halves after two consecutive slow samples,
//! rises in small steps after several fast ones, and is otherwise unchanged. This keeps trued from
//! overloading its own database.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use trued_runtime::periodic::Ticker;

use crate::{BackpressureSettings, ControllerContext};

/// Full rate, in percent.
pub const FULL_RATE: u32 = 100;
/// Minimum rate, so that last-replica repairs always make progress.
const MIN_RATE: u32 = 3;
/// Size of one rate increase, in percentage points.
const RATE_STEP: u32 = 10;
/// Consecutive slow samples after which the rate halves.
const SLOW_STREAK: u32 = 2;
/// Consecutive fast samples after which the rate increases.
const FAST_STREAK: u32 = 3;

/// One measurement of the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LatencySample {
    pub round_trip: Duration,
    /// Replication lag of the slowest standby.
    pub lag: Duration,
}

impl LatencySample {
    fn is_slow(&self, thresholds: &BackpressureSettings) -> bool {
        let max_lag = thresholds.max_replication_lag;
        self.round_trip > thresholds.max_latency || (!max_lag.is_zero() && self.lag > max_lag)
    }

    /// Names the measurement that makes a slow sample slow.
    fn describe_slowness(&self, thresholds: &BackpressureSettings) -> String {
        if self.round_trip > thresholds.max_latency {
            format!("database round-trip time is {} ms", self.round_trip.as_millis())
        } else {
            format!("standby replication lag is {} ms", self.lag.as_millis())
        }
    }

    /// Whether the sample is well below the thresholds. The gap prevents oscillation.
    fn is_fast(&self, thresholds: &BackpressureSettings) -> bool {
        let max_lag = thresholds.max_replication_lag;
        self.round_trip <= thresholds.max_latency / 2
            && (max_lag.is_zero() || self.lag <= max_lag / 2)
    }
}

/// The current rate and the streaks of samples since it last changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backpressure {
    /// Rate in percent.
    pub rate: u32,
    slow: u32,
    fast: u32,
}

impl Default for Backpressure {
    fn default() -> Self {
        Self { rate: FULL_RATE, slow: 0, fast: 0 }
    }
}

impl Backpressure {
    /// Returns the state after one more sample.
    pub fn after(self, sample: &LatencySample, thresholds: &BackpressureSettings) -> Self {
        let slow = if sample.is_slow(thresholds) { self.slow + 1 } else { 0 };
        let fast = if sample.is_fast(thresholds) { self.fast + 1 } else { 0 };
        if slow >= SLOW_STREAK {
            return Self { rate: (self.rate / 2).max(MIN_RATE), slow: 0, fast: 0 };
        }
        if fast >= FAST_STREAK {
            return Self { rate: (self.rate + RATE_STEP).min(FULL_RATE), slow: 0, fast: 0 };
        }
        Self { rate: self.rate, slow, fast }
    }
}

/// Scales a limit by the rate. Returns at least 1.
pub fn scaled_limit(limit: u32, rate: u32) -> u32 {
    let scaled = u64::from(limit) * u64::from(rate.min(FULL_RATE)) / u64::from(FULL_RATE);
    u32::try_from(scaled).unwrap_or(limit).max(1)
}

/// Returns the delay after a piece of work that keeps its duty cycle within the rate, up to a
/// maximum.
pub fn delay_after(elapsed: Duration, rate: u32, max_delay: Duration) -> Duration {
    let rate = rate.clamp(1, FULL_RATE);
    (elapsed * (FULL_RATE - rate) / rate).min(max_delay)
}

/// Matches the pool monitor's sampling interval.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Samples until stopped. A missing measurement leaves the rate unchanged.
pub(super) async fn run(shared: Arc<ControllerContext>, stop: CancellationToken) {
    let mut state = Backpressure::default();
    shared.rate.store(state.rate, Ordering::Relaxed);
    let mut ticker = Ticker::delayed(&stop);
    while ticker.tick(SAMPLE_INTERVAL).await {
        let health = shared.database.health();
        let Some(round_trip) = health.round_trip else { continue };
        let sample = LatencySample { round_trip, lag: health.replication_lag };
        let next = state.after(&sample, &shared.settings.backpressure);
        if next.rate != state.rate {
            log_rate_change(state.rate, next.rate, &sample, &shared.settings.backpressure);
        }
        shared.rate.store(next.rate, Ordering::Relaxed);
        state = next;
    }
}

fn log_rate_change(
    before: u32,
    rate: u32,
    sample: &LatencySample,
    thresholds: &BackpressureSettings,
) {
    let round_trip = sample.round_trip.as_millis();
    let lag = sample.lag.as_millis();
    if before == FULL_RATE {
        let cause = sample.describe_slowness(thresholds);
        tracing::warn!(
            target: "trued::event",
            kind = "backpressure", rate_percent = rate, round_trip_ms = round_trip, lag_ms = lag,
            "backpressure: dispatch and evaluation run at {rate} % of the normal rate; {cause}",
        );
    } else if rate == FULL_RATE {
        tracing::info!(
            target: "trued::event",
            kind = "backpressure", rate_percent = rate, round_trip_ms = round_trip, lag_ms = lag,
            "backpressure ended: dispatch and evaluation run at the normal rate",
        );
    } else {
        tracing::info!(
            rate_percent = rate,
            round_trip_ms = round_trip,
            lag_ms = lag,
            "backpressure rate changed"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sample(millis: u64) -> LatencySample {
        LatencySample { round_trip: Duration::from_millis(millis), lag: Duration::ZERO }
    }

    fn run(initial: Backpressure, samples: &[u64]) -> Vec<u32> {
        let mut now = initial;
        samples
            .iter()
            .map(|millis| {
                now = now.after(&sample(*millis), &BackpressureSettings::default());
                now.rate
            })
            .collect()
    }

    #[test]
    fn slowness_names_the_exceeded_threshold() {
        let thresholds = BackpressureSettings::default();
        let lagging = LatencySample { round_trip: Duration::ZERO, lag: Duration::from_mins(1) };
        assert_eq!(lagging.describe_slowness(&thresholds), "standby replication lag is 60000 ms");
        let slow = LatencySample { round_trip: Duration::from_secs(1), lag: Duration::ZERO };
        assert_eq!(slow.describe_slowness(&thresholds), "database round-trip time is 1000 ms");
    }

    #[test]
    fn slow_database_halves_rate_down_to_minimum() {
        let rates = run(Backpressure::default(), &[200; 16]);
        assert_eq!(rates[..6], [100, 50, 50, 25, 25, 12]);
        assert_eq!(rates[15], MIN_RATE);
    }

    #[test]
    fn single_slow_sample_is_ignored() {
        assert!(
            run(Backpressure::default(), &[200, 1, 200, 1, 200, 1])
                .iter()
                .all(|rate| *rate == FULL_RATE)
        );
    }

    #[test]
    fn rate_recovers_in_steps_while_fast() {
        let slow = Backpressure { rate: 25, ..Backpressure::default() };
        assert_eq!(run(slow, &[1; 9]), [25, 25, 35, 35, 35, 45, 45, 45, 55]);
        assert!(
            run(slow, &[80; 30]).iter().all(|rate| *rate == 25),
            "the rate is unchanged between the thresholds"
        );
        assert_eq!(run(slow, &[1; 40]).last(), Some(&FULL_RATE));
    }

    #[test]
    fn replication_lag_reduces_rate_unless_disabled() {
        let behind = LatencySample { lag: Duration::from_mins(1), ..sample(1) };
        let twice = |thresholds: BackpressureSettings| {
            Backpressure::default().after(&behind, &thresholds).after(&behind, &thresholds).rate
        };
        assert_eq!(twice(BackpressureSettings::default()), 50);
        assert_eq!(
            twice(BackpressureSettings {
                max_replication_lag: Duration::ZERO,
                ..BackpressureSettings::default()
            }),
            FULL_RATE
        );
    }

    #[test]
    fn delay_limits_duty_cycle() {
        let second = Duration::from_secs(1);
        let minute = Duration::from_mins(1);
        assert_eq!(delay_after(second, 100, minute), Duration::ZERO);
        assert_eq!(delay_after(second, 50, minute), second);
        assert_eq!(delay_after(second, 25, minute), 3 * second);
        assert_eq!(delay_after(minute, MIN_RATE, minute), minute);
        assert_eq!(scaled_limit(2_000, 25), 500);
        assert_eq!(scaled_limit(2_000, 100), 2_000);
        assert_eq!(scaled_limit(1, 3), 1);
    }

    proptest! {
        #[test]
        fn rate_stays_in_bounds_and_rises_gradually(
            samples in proptest::collection::vec(0..500_u64, 1..200)
        ) {
            let mut before = FULL_RATE;
            for rate in run(Backpressure::default(), &samples) {
                prop_assert!((MIN_RATE..=FULL_RATE).contains(&rate));
                prop_assert!(rate <= before + RATE_STEP && rate >= before / 2);
                before = rate;
            }
        }
    }
}
