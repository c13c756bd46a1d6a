//! A fleet in memory on a manual clock: the program's own decisions, with agents, workers and disks that fail as a seed says.
//!
//! Detectors, verdicts, admission, plans and the veto on removals are the program's. What is pretended are disks, leases and
//! SQL's compare-and-set. Thousands of seeds run in seconds; a failure names its seed, and `TRUED_TEST_SEED` runs it alone.
//! Whether the laws see anything is tested too: each rule that is left out on purpose must break one within 200 seeds.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test may end so")]

mod simulation {
    pub mod facts;
    pub mod rules;
    pub mod work;
    pub mod world;
}

use simulation::rules::Left;
use simulation::world::World;
use std::collections::BTreeMap;

/// Seeds that once failed, each with a comment on what it found. They are run whatever else is asked for.
const ONCE_FAILED: &[u64] = &[];

/// What seeds did until a law was broken.
#[derive(Debug, Default)]
struct Ran {
    seeds: u64,
    steps: BTreeMap<String, u32>,
    broken: Option<String>,
}

/// Runs seeds until a law is broken.
fn run(seeds: impl IntoIterator<Item = u64>, left_out: Option<Left>) -> Ran {
    let mut ran = Ran::default();
    for seed in seeds {
        let caught = std::panic::catch_unwind(move || {
            let mut world = World::new(seed, left_out);
            let ended = world.run();
            (ended, world.done)
        });
        // A panic is no broken law: it must not pass for having noticed a rule that is left out.
        let Ok((ended, done)) = caught else { panic!("seed {seed} panicked; left out: {left_out:?}") };
        ran.seeds += 1;
        for (step, count) in done {
            *ran.steps.entry(step).or_default() += count;
        }
        if let Err(law) = ended {
            ran.broken = Some(format!("seed {seed}: {law}"));
            return ran;
        }
    }
    ran
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

#[test]
fn whatever_fails_no_law_is_broken_and_all_is_mended() {
    let one = number("TRUED_TEST_SEED");
    let many = number("TRUED_TEST_SEEDS").unwrap_or(2_000);
    let ran = run(one.map_or(0..many, |seed| seed..seed + 1), None);
    println!("{ran:?}");
    assert_eq!(ran.broken, None);
    assert!(one.is_some() || ran.steps.len() == 3, "copies are made, mended and removed: {ran:?}");
}

#[test]
fn seeds_that_once_failed_break_no_law() {
    assert_eq!(run(ONCE_FAILED.iter().copied(), None).broken, None);
}

#[test]
fn each_rule_that_is_left_out_breaks_a_law_within_200_seeds() {
    let all = Left::ALL.map(|left_out| (left_out, run(0..200, Some(left_out))));
    println!("{all:#?}");
    let unseen: Vec<Left> =
        all.iter().filter(|(_, ran)| ran.broken.is_none()).map(|(left, _)| *left).collect();
    assert!(unseen.is_empty(), "nobody notices that these are left out: {unseen:?}");
}
