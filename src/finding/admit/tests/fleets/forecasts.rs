//! What is foretold of a backlog, against what then happens to it under the real limits and plans.

use super::*;
use crate::model::forecast::{Look, forecast};

const OPEN: i64 = 60;

/// What each evaluation sees of a fleet whose repositories all lack a copy, until none does. The seed draws the limits.
fn looks(seed: u64) -> Vec<Look> {
    let mut sim = Sim { fleet: fleet(4, 8), goals: vec![(Step::Replicate, 200)], ..Sim::new(seed, false) };
    for id in 1..=OPEN {
        sim.fleet.repositories.insert(RepositoryId(id), repository(id, &[1 + id % 8, 1 + (id + 1) % 8]));
    }
    sim.evaluate();
    let (mut looks, mut before) = (vec![Look { at: 0, left: OPEN, gone: 0, come: OPEN }], OPEN);
    while before > 0 {
        assert!(sim.tick < 2 * PATIENCE, "{}", sim.says("it does not end"));
        (0..EVALUATE_EVERY).for_each(|_| sim.step());
        let left = i64::try_from(sim.open.len()).unwrap();
        looks.push(Look { at: sim.now, left, gone: before - left, come: 0 });
        before = left;
    }
    looks
}

#[test]
fn nine_backlogs_in_ten_end_within_the_band_that_was_foretold() {
    let (mut all, mut missed) = (0, Vec::new());
    for seed in 0..10 {
        let looks = looks(seed);
        for quarter in 1..=3 {
            let seen = &looks[..looks.len() * quarter / 4];
            let now = seen.last().unwrap().at;
            let told = forecast(seen, now, TICK * Millis::from(EVALUATE_EVERY)).unwrap();
            let took = looks.last().unwrap().at - now;
            all += 1;
            if took < told.least || told.most.is_some_and(|most| took > most) {
                missed.push((seed, took, told));
            }
        }
    }
    assert!(missed.len() * 10 <= all, "{missed:?} of {all}");
}
