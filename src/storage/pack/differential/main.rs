//! Shows that `accept` accepts nothing that git refuses. `script/fuzz` runs the same harness with
//! coverage guidance.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod description;
mod harness;
mod pack_writer;
mod repository;

use harness::{Harness, Outcome};
use std::fs;
use std::path::{Path, PathBuf};

struct Seed {
    /// What must happen. The top of `seeds.txt` explains the values.
    class: String,
    name: String,
    input: String,
}

fn tests_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests")
}

fn seeds() -> Vec<Seed> {
    let text = fs::read_to_string(tests_dir().join("corpora/packs/seeds.txt")).unwrap();
    let parse = |section: &str| {
        let (title, input) = section.split_once('\n').unwrap();
        let (class, name) = title.split_once(": ").unwrap();
        assert!(["accept", "refuse", "decline", "either"].contains(&class), "{title}");
        Seed { class: class.to_owned(), name: name.to_owned(), input: input.to_owned() }
    };
    let seeds: Vec<_> = text.split("\n== ").skip(1).map(parse).collect();
    assert!(seeds.len() > 150, "only {} seeds were found", seeds.len());
    seeds
}

#[track_caller]
fn assert_none(failures: &[String]) {
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

#[test]
fn seeds_have_their_outcome_in_both_formats() {
    let mut harness = Harness::default();
    let mut failures = Vec::new();
    for Seed { class, name, input } in seeds() {
        for format in ["sha1", "sha256"] {
            let outcome = harness.compare(format!("{format}\n{input}").as_bytes());
            match (class.as_str(), &outcome) {
                ("accept" | "either", Ok(Outcome::Accepted))
                | ("refuse" | "decline" | "either", Ok(Outcome::Declined(_))) => {}
                _ => failures.push(format!("{class}: {name} ({format}): {outcome:?}")),
            }
        }
    }
    assert_none(&failures);
}

// The control. It also shows that the seeds contain the faults that they claim.
#[test]
fn a_checker_that_accepts_a_faulty_seed_is_detected() {
    let harness = Harness::default();
    let mut failures = Vec::new();
    for seed in seeds().into_iter().filter(|seed| seed.class == "refuse") {
        let result = harness.case(seed.input.as_bytes()).confirm(None);
        if !result.is_err_and(|difference| difference.starts_with("accepted, but git refuses")) {
            failures.push(seed.name);
        }
    }
    assert_none(&failures);
}

#[test]
fn a_checker_that_stores_a_wrong_pack_is_detected() {
    let harness = Harness::default();
    let case = harness.case(b"blob hello, world\\nagain\nref-delta readme");
    let right = case.ask_git().unwrap().unwrap();
    case.confirm(Some(&right)).unwrap();

    let mut wrong_index = right.clone();
    *wrong_index.index.last_mut().unwrap() ^= 1;
    let mut truncated = right;
    truncated.pack.pop();
    let other = harness.case(b"blob other").ask_git().unwrap().unwrap();
    for wrong in [None, Some(&wrong_index), Some(&truncated), Some(&other)] {
        case.confirm(wrong).unwrap_err();
    }
}

#[test]
fn inputs_that_the_fuzzer_found_show_no_difference() {
    let mut harness = Harness::default();
    let mut failures = Vec::new();
    for file in fs::read_dir(tests_dir().join("corpora/packs/found")).unwrap() {
        let path = file.unwrap().path();
        if let Err(difference) = harness.compare(&fs::read(&path).unwrap()) {
            failures.push(format!("{}: {difference}", path.display()));
        }
    }
    assert_none(&failures);
}

/// Marsaglia's xorshift generator.
struct Random(usize);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound
    }
}

/// Replaces a few bytes with nothing, a random byte, or a part of `donor`.
fn mutate(input: &mut Vec<u8>, donor: &[u8], random: &mut Random) {
    let start = random.below(input.len() + 1);
    let end = input.len().min(start + random.below(3));
    let replacement = match random.below(3) {
        0 => Vec::new(),
        1 => vec![random.below(256).to_le_bytes()[0]],
        _ => donor.iter().skip(random.below(donor.len())).take(random.below(24)).copied().collect(),
    };
    input.splice(start..end, replacement);
}

#[test]
fn mutated_seeds_show_no_difference() {
    const RUNS: usize = 800;
    let seeds = seeds();
    let mut harness = Harness::default();
    let mut random = Random(0x9e37_79b9);
    let mut accepted = 0;
    for _ in 0..RUNS {
        let mut input = seeds[random.below(seeds.len())].input.clone().into_bytes();
        for _ in 0..=random.below(2) {
            mutate(&mut input, seeds[random.below(seeds.len())].input.as_bytes(), &mut random);
        }
        if random.below(4) == 0 {
            input.splice(..0, *b"sha256\n");
        }
        match harness.compare(&input) {
            Ok(outcome) => accepted += usize::from(outcome == Outcome::Accepted),
            Err(difference) => panic!("{difference}\n{}", input.escape_ascii()),
        }
    }
    assert!((80..RUNS - 80).contains(&accepted), "{accepted} of {RUNS} inputs were accepted");
}
