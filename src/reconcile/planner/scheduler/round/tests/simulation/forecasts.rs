//! Checks what forecasts assume: under the real limits and planner, a backlog shrinks steadily.

use super::*;

const INITIAL_BACKLOG: i64 = 60;

/// Samples the backlog at each evaluation until no repository is under-replicated. The seed
/// determines the limits.
fn backlog_samples(seed: u64) -> Vec<i64> {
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
    let mut samples = vec![INITIAL_BACKLOG];
    while !sim.open.is_empty() {
        assert!(
            sim.tick < 2 * CONVERGENCE_TICKS,
            "{}",
            sim.with_context("the backlog did not drain")
        );
        (0..EVALUATE_EVERY).for_each(|_| sim.step());
        samples.push(i64::try_from(sim.open.len()).unwrap());
    }
    samples
}

#[test]
fn past_rate_predicts_the_simulated_end() {
    let mut errors = Vec::new();
    for seed in 0..10 {
        let samples = backlog_samples(seed);
        for quarter in 1..=3 {
            let (past, future) = samples.split_at(samples.len() * quarter / 4);
            let left = *past.last().unwrap();
            let elapsed = i64::try_from(past.len() - 1).unwrap();
            let estimate = left * elapsed / (INITIAL_BACKLOG - left);
            let actual = i64::try_from(future.len()).unwrap();
            errors.push((estimate - actual).abs() * 100 / actual);
        }
    }
    errors.sort_unstable();
    assert!(errors[errors.len() / 2] <= 30, "errors in percent: {errors:?}");
}
