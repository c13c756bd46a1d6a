//! Compares forecasts with the outcome of simulated backlogs.

use super::*;
use trued_model::rng::Rng;

const MINUTE: Duration = Duration::from_mins(1);
const PERIOD: Duration = Duration::from_mins(2);
const START: Timestamp = Timestamp::EPOCH;

/// Parameters of a simulated backlog.
#[derive(Debug, Clone, Copy)]
struct Scenario {
    open: i64,
    /// Concurrent attempts.
    concurrency: usize,
    /// Mean attempt duration. Each attempt takes 0.1 to 1.9 times as long.
    mean_duration: Duration,
    /// Maximum arrivals per period.
    added: u64,
    /// One in this many attempts fails and is retried.
    fail_one_in: u64,
}

/// Simulates a backlog until it is empty, sampling every two minutes.
fn simulate(scenario: Scenario, seed: u64) -> Vec<BacklogSample> {
    let rng = Rng::new(seed);
    let attempt = |from: Timestamp| {
        from + scenario.mean_duration / 10 + rng.up_to(scenario.mean_duration * 9 / 5)
    };
    let mut slots: Vec<Timestamp> = (0..scenario.concurrency).map(|_| attempt(START)).collect();
    let mut remaining = scenario.open;
    let mut at = START;
    let mut samples = vec![BacklogSample { at, left: remaining }];
    while remaining > 0 {
        at += PERIOD;
        let mut completed = 0;
        for slot in &mut slots {
            while *slot <= at && completed < remaining {
                completed += i64::from(!rng.next().is_multiple_of(scenario.fail_one_in));
                *slot = attempt(*slot);
            }
        }
        // Arrivals stop when the incident that causes them ends.
        let added = if remaining > scenario.open / 10 {
            (rng.next() % (scenario.added + 1)).cast_signed()
        } else {
            0
        };
        remaining = remaining - completed + added;
        samples.push(BacklogSample { at, left: remaining });
    }
    samples
}

/// Returns the sorted errors of the forecasts, as percentages of the remaining time.
fn measure_accuracy(scenario: Scenario) -> Vec<u128> {
    let mut errors = Vec::new();
    for seed in 0..40 {
        let samples = simulate(scenario, seed);
        let end = samples.last().unwrap().at;
        for observed in [3, samples.len() / 4, samples.len() / 2, samples.len() * 3 / 4] {
            let observed = &samples[..observed.clamp(3, samples.len() - 1)];
            let now = observed.last().unwrap().at + MINUTE;
            let ahead = end.since(now);
            let Some(estimate) = Forecast::from_samples(observed, now) else {
                assert!(
                    observed.windows(2).rev().take(5).all(|pair| pair[0].left == pair[1].left),
                    "no forecast despite progress: {observed:?}"
                );
                continue;
            };
            errors.push(
                Duration::from_secs(estimate.seconds.unsigned_abs()).abs_diff(ahead).as_millis()
                    * 100
                    / ahead.max(PERIOD).as_millis(),
            );
        }
    }
    errors.sort_unstable();
    errors
}

#[test]
fn forecasts_match_simulation() {
    let baseline = Scenario {
        open: 4_000,
        concurrency: 32,
        mean_duration: Duration::from_secs(30),
        added: 0,
        fail_one_in: 20,
    };
    for scenario in [
        baseline,
        Scenario { open: 300, concurrency: 4, mean_duration: MINUTE, ..baseline },
        Scenario { added: 40, ..baseline },
        Scenario {
            open: 20_000,
            concurrency: 200,
            mean_duration: Duration::from_secs(90),
            fail_one_in: 3,
            ..baseline
        },
        Scenario { open: 60, concurrency: 2, mean_duration: 5 * MINUTE, ..baseline },
    ] {
        let errors = measure_accuracy(scenario);
        assert!(
            errors[errors.len() / 2] <= 20,
            "median error is {} %: {scenario:?}",
            errors[errors.len() / 2]
        );
    }
}

/// Forecasts at the last of these sizes of a backlog, which are two minutes apart.
fn forecast(sizes: &[i64]) -> Option<Forecast> {
    let sample = |(index, &left)| BacklogSample { at: START + PERIOD * index, left };
    let samples: Vec<_> = (0_u32..).zip(sizes).map(sample).collect();
    Forecast::from_samples(&samples, samples.last().map_or(START, |last| last.at))
}

#[test]
fn no_forecast_without_net_progress() {
    assert_eq!(forecast(&[]), None);
    assert_eq!(forecast(&[9]), None, "single sample");
    assert_eq!(forecast(&[9, 9]), None, "no progress");
    assert_eq!(forecast(&[9, 0]), None, "empty backlog");
    assert_eq!(forecast(&[9, 6, 9]), None, "arrivals equal completions");
    assert_eq!(forecast(&[90, 0, 9]), None, "progress on an earlier backlog");
}

#[test]
fn stalled_backlog_has_no_forecast() {
    assert!(forecast(&[30, 3, 3]).is_some());
    assert_eq!(forecast(&[30, 3, 3, 3, 3, 3, 3, 3]), None);
}

#[test]
fn rate_is_measured_from_the_peak() {
    let expected = Forecast { seconds: 104 * 60, per_hour: 600 };
    assert_eq!(forecast(&[100, 80, 1_060, 1_040]), Some(expected));
}

#[test]
fn forecast_does_not_outrun_the_start_limit() {
    let measured = Forecast::at_rate(27, 3, Duration::from_secs(4)).unwrap();
    assert_eq!(measured.seconds, 36);
    assert_eq!(measured.limited(27, 3), Forecast { seconds: 9 * 60, per_hour: 180 });
    assert_eq!(measured.limited(27, 6_000), measured, "the limit is not reached");
}
