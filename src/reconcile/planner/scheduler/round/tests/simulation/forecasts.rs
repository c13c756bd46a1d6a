//! Compares backlog forecasts with simulations that use the real limits and planner.

use super::*;
use trued_model::forecast::{BacklogSample, forecast};

const INITIAL_BACKLOG: i64 = 60;

/// Samples the backlog at each evaluation until no repository is under-replicated. The seed
/// determines the limits.
fn backlog_samples(seed: u64) -> Vec<BacklogSample> {
    let mut sim = Simulation {
        fleet: fleet(4, 8),
        goals: vec![(Step::Replicate, 200)],
        ..Simulation::new(seed, false)
    };
    for id in 1..=INITIAL_BACKLOG {
        sim.fleet
            .repositories
            .insert(RepositoryId(id), repository(id, &[1 + id % 8, 1 + (id + 1) % 8]));
    }
    sim.evaluate();
    let mut backlog_samples = vec![BacklogSample {
        at: Timestamp::EPOCH,
        left: INITIAL_BACKLOG,
        completed: 0,
        added: INITIAL_BACKLOG,
    }];
    let mut before = INITIAL_BACKLOG;
    while before > 0 {
        assert!(
            sim.tick < 2 * CONVERGENCE_TICKS,
            "{}",
            sim.with_context("the backlog did not drain")
        );
        (0..EVALUATE_EVERY).for_each(|_| sim.step());
        let remaining = i64::try_from(sim.open.len()).unwrap();
        backlog_samples.push(BacklogSample {
            at: sim.now,
            left: remaining,
            completed: before - remaining,
            added: 0,
        });
        before = remaining;
    }
    backlog_samples
}

#[test]
fn forecast_is_close_to_the_simulated_end() {
    let mut errors = Vec::new();
    for seed in 0..10 {
        let samples = backlog_samples(seed);
        for quarter in 1..=3 {
            let observed = &samples[..samples.len() * quarter / 4];
            let now = observed.last().unwrap().at;
            let estimate = forecast(observed, now, TICK * EVALUATE_EVERY).unwrap();
            let actual = samples.last().unwrap().at.since(now);
            errors.push(estimate.remaining.abs_diff(actual).as_millis() * 100 / actual.as_millis());
        }
    }
    errors.sort_unstable();
    assert!(errors[errors.len() / 2] <= 30, "errors in percent: {errors:?}");
}
