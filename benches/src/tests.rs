//! Tests of the benchmark helpers, and of query plans and goals on synthetic fleets.

use super::*;
use trued_db::scratch::ScratchDatabase;
use trued_db::testing::postgres;

mod fairness;
mod goal_kinds;
mod packed;
mod plans;
mod quarantine_retention;
mod rechecks;
mod sessions;
mod single_fault;

async fn engines() -> impl Iterator<Item = ScratchDatabase> {
    [ScratchDatabase::sqlite().await.unwrap()].into_iter().chain(postgres().await)
}

#[test]
fn every_page_is_measured() {
    let routes = include_str!("../../src/api/ui.rs").lines().filter(|line| line.contains(", get("));
    let pages: Vec<_> = routes.filter_map(|line| line.split('"').nth(1)).collect();
    assert_eq!(pages, responses::PAGES);
}

#[test]
fn median_ignores_input_order() {
    let times = [5, 1, 9].map(Duration::from_secs).to_vec();
    assert_eq!((median(times), median(vec![])), (Duration::from_secs(5), Duration::ZERO));
}
