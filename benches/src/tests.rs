//! Tests of the benchmark helpers, and of query plans and goals on synthetic fleets.

use super::*;

mod fairness;
mod goal_kinds;
mod packed;
mod plans;
mod quarantine_retention;
mod rechecks;
mod restore;
mod sessions;
mod single_fault;
mod vocabulary;

#[test]
fn median_ignores_input_order() {
    let times = [5, 1, 9].map(Duration::from_secs).to_vec();
    assert_eq!(median(times), Duration::from_secs(5));
    assert_eq!(median(vec![]), Duration::ZERO);
}
