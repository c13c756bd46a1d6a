//! Compares forecasts with the outcome of simulated backlogs.

use super::*;
use crate::rng::Rng;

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
        let added = if remaining > scenario.open / 10 {
            (rng.next() % (scenario.added + 1)).cast_signed()
        } else {
            0
        };
        remaining = remaining - completed + added;
        samples.push(BacklogSample { at, left: remaining, completed, added });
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
            let Some(estimate) = forecast(observed, now, PERIOD) else {
                assert!(
                    observed.iter().all(|sample| sample.completed == 0),
                    "no forecast despite progress: {observed:?}"
                );
                continue;
            };
            errors.push(
                estimate.remaining.abs_diff(ahead).as_millis() * 100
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

fn sample(minute: u32, left: i64, completed: i64, added: i64) -> BacklogSample {
    BacklogSample { at: START + minute * MINUTE, left, completed, added }
}

#[test]
fn no_forecast_without_net_progress() {
    assert_eq!(forecast(&[], START, PERIOD), None);
    assert_eq!(forecast(&[sample(0, 9, 0, 9)], START + MINUTE, PERIOD), None, "single sample");
    assert_eq!(
        forecast(&[sample(0, 9, 0, 9), sample(2, 9, 0, 0)], START, PERIOD),
        None,
        "no progress"
    );
    assert_eq!(
        forecast(&[sample(0, 9, 0, 9), sample(2, 0, 9, 0)], START, PERIOD),
        None,
        "empty backlog"
    );
    let even = [sample(0, 9, 0, 9), sample(2, 9, 3, 3), sample(4, 9, 3, 3)];
    assert_eq!(forecast(&even, START, PERIOD), None, "arrivals equal completions");
}

#[test]
fn burst_does_not_change_rate() {
    let samples = [
        sample(0, 100, 0, 100),
        sample(2, 80, 20, 0),
        sample(4, 1_060, 20, 1_000),
        sample(6, 1_040, 20, 0),
    ];
    let estimate = forecast(&samples, START + 6 * MINUTE, PERIOD).unwrap();
    assert!((100..=110).contains(&(estimate.seconds() / 60)), "{estimate:?}");
    assert_eq!(estimate.per_hour, 600);
}

#[test]
fn initial_burst_does_not_outrun_the_start_limit() {
    let samples = [
        BacklogSample { at: START, left: 30, completed: 0, added: 30 },
        BacklogSample { at: Timestamp::from_secs(4), left: 27, completed: 3, added: 0 },
    ];
    let burst = forecast(&samples, Timestamp::from_secs(4), Duration::ZERO).unwrap();
    assert_eq!(burst.remaining, Duration::from_secs(36));
    let limited = burst.limited(27, 3);
    assert_eq!(limited, Forecast { remaining: 9 * MINUTE, per_hour: 180 });
    assert_eq!(burst.limited(27, 6_000), burst, "a limit that is not reached changes nothing");
}
