//! Tests of what measuring needs, and of what keeps it cheap: plans.

use super::*;
use crate::database::scratch::Scratch;
use crate::database::tests::postgres;

mod behind;
mod kept;
mod packed;
mod plans;
mod rechecks;
mod sessions;
mod slight;
mod turns;

async fn engines() -> impl Iterator<Item = Scratch> {
    [Scratch::sqlite().await.unwrap()].into_iter().chain(postgres().await)
}

#[test]
fn every_page_is_measured() {
    let routes = include_str!("../http/pages.rs").lines().filter(|line| line.contains(", get("));
    let pages: Vec<_> = routes.filter_map(|line| line.split('"').nth(1)).collect();
    assert_eq!(pages, answers::PAGES);
}

#[test]
fn the_median_is_the_middle_one_whatever_the_order() {
    let times = [5, 1, 9].map(Duration::from_secs).to_vec();
    assert_eq!((median(times), median(vec![])), (Duration::from_secs(5), Duration::ZERO));
}
