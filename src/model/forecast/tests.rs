//! Compares forecasts with the outcome of simulated backlogs.

use super::*;
use crate::rng::Rng;

const MINUTE: DurationMs = 60_000;
const PERIOD: DurationMs = 2 * MINUTE;

/// Parameters of a simulated backlog.
#[derive(Debug, Clone, Copy)]
struct Scenario {
    open: i64,
    /// Concurrent attempts.
    concurrency: usize,
    /// Mean attempt duration. Each attempt takes 0.1 to 1.9 times as long.
    mean_duration: DurationMs,
    /// Maximum arrivals per period.
    added: i64,
    /// One in this many attempts fails and is retried.
    fail_one_in: u64,
}

/// Simulates a backlog until it is empty, sampling every two minutes.
fn simulate(scenario: Scenario, seed: u64) -> Vec<BacklogSample> {
    let rng = Rng::new(seed);
    let attempt = |from: Timestamp| {
        from + scenario.mean_duration / 10 + rng.up_to(scenario.mean_duration * 9 / 5)
    };
    let mut slots: Vec<Timestamp> = (0..scenario.concurrency).map(|_| attempt(0)).collect();
    let (mut remaining, mut at) = (scenario.open, 0);
    let mut samples = vec![BacklogSample { at, left: remaining, completed: 0, added: remaining }];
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
        let added = if remaining > scenario.open / 10 { rng.up_to(scenario.added) } else { 0 };
        remaining = remaining - completed + added;
        samples.push(BacklogSample { at, left: remaining, completed, added });
    }
    samples
}

/// Returns the number of forecasts, how many intervals contained the actual end, and the sorted
/// errors as percentages of the remaining time.
fn measure_accuracy(scenario: Scenario) -> (usize, usize, Vec<i64>) {
    let (mut total, mut within, mut errors) = (0, 0, Vec::new());
    for seed in 0..40 {
        let samples = simulate(scenario, seed);
        let end = samples.last().unwrap().at;
        for observed in [3, samples.len() / 4, samples.len() / 2, samples.len() * 3 / 4] {
            let observed = &samples[..observed.clamp(3, samples.len() - 1)];
            let now = observed.last().unwrap().at + MINUTE;
            let ahead = end - now;
            let Some(estimate) = forecast(observed, now, PERIOD) else {
                assert!(
                    observed.iter().all(|sample| sample.completed == 0),
                    "no forecast despite progress: {observed:?}"
                );
                continue;
            };
            assert!(
                estimate.earliest <= estimate.likely
                    && estimate.latest.is_none_or(|latest| estimate.likely <= latest),
                "{estimate:?}"
            );
            total += 1;
            within += usize::from(
                estimate.earliest <= ahead && estimate.latest.is_none_or(|latest| ahead <= latest),
            );
            errors.push((estimate.likely - ahead).abs() * 100 / ahead.max(PERIOD));
        }
    }
    errors.sort_unstable();
    (total, within, errors)
}

#[test]
fn forecasts_match_simulation() {
    let baseline =
        Scenario { open: 4_000, concurrency: 32, mean_duration: 30_000, added: 0, fail_one_in: 20 };
    for scenario in [
        baseline,
        Scenario { open: 300, concurrency: 4, mean_duration: 60_000, ..baseline },
        Scenario { added: 40, ..baseline },
        Scenario {
            open: 20_000,
            concurrency: 200,
            mean_duration: 90_000,
            fail_one_in: 3,
            ..baseline
        },
        Scenario { open: 60, concurrency: 2, mean_duration: 5 * MINUTE, ..baseline },
    ] {
        let (total, within, errors) = measure_accuracy(scenario);
        assert!(
            within * 100 >= total * 90,
            "{within} of {total} ended within the forecast interval: {scenario:?}"
        );
        assert!(
            errors[errors.len() / 2] <= 20,
            "median error is {} %: {scenario:?}",
            errors[errors.len() / 2]
        );
    }
}

#[test]
fn interval_narrows_with_more_samples() {
    let samples = simulate(
        Scenario { open: 9_000, concurrency: 32, mean_duration: 30_000, added: 0, fail_one_in: 50 },
        1,
    );
    let width = |observed: usize| {
        let estimate = forecast(&samples[..observed], samples[observed - 1].at, PERIOD).unwrap();
        (estimate.latest.unwrap() - estimate.earliest) * 100 / estimate.likely
    };
    assert!(width(2) > 2 * width(20), "{} %, {} %", width(2), width(20));
}

#[test]
fn no_forecast_without_net_progress() {
    let sample = |minute: Timestamp, remaining, completed, added| BacklogSample {
        at: minute * MINUTE,
        left: remaining,
        completed,
        added,
    };
    assert_eq!(forecast(&[], 0, PERIOD), None);
    assert_eq!(forecast(&[sample(0, 9, 0, 9)], MINUTE, PERIOD), None, "single sample");
    assert_eq!(forecast(&[sample(0, 9, 0, 9), sample(2, 9, 0, 0)], 0, PERIOD), None, "no progress");
    assert_eq!(
        forecast(&[sample(0, 9, 0, 9), sample(2, 0, 9, 0)], 0, PERIOD),
        None,
        "empty backlog"
    );
    let even = [sample(0, 9, 0, 9), sample(2, 9, 3, 3), sample(4, 9, 3, 3)];
    assert_eq!(forecast(&even, 0, PERIOD), None, "arrivals equal completions");
}

#[test]
fn burst_does_not_change_rate() {
    let sample = |minute: Timestamp, remaining, completed, added| BacklogSample {
        at: minute * MINUTE,
        left: remaining,
        completed,
        added,
    };
    let samples = [
        sample(0, 100, 0, 100),
        sample(2, 80, 20, 0),
        sample(4, 1_060, 20, 1_000),
        sample(6, 1_040, 20, 0),
    ];
    let estimate = forecast(&samples, 6 * MINUTE, PERIOD).unwrap();
    assert!((100..=110).contains(&(estimate.likely / MINUTE)), "{estimate:?}");
    assert_eq!(estimate.per_hour, 600);
}

#[test]
fn initial_burst_does_not_outrun_the_start_limit() {
    let samples = [
        BacklogSample { at: 0, left: 30, completed: 0, added: 30 },
        BacklogSample { at: 4_000, left: 27, completed: 3, added: 0 },
    ];
    let burst = forecast(&samples, 4_000, 0).unwrap();
    assert_eq!(burst.likely, 36_000);
    let limited = burst.limited(27, 3);
    assert_eq!((limited.earliest, limited.likely, limited.per_hour), (8 * MINUTE, 9 * MINUTE, 180));
    assert_eq!(burst.limited(27, 6_000), burst, "a limit that is not reached changes nothing");
}
