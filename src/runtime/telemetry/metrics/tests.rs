//! Tests of the text served at `/metrics`.

mod packaged;

use super::*;

#[test]
fn names_have_prefix_and_counter_suffix() {
    let metrics = Metrics::default();
    metrics.set_goal_status("replicas-match", GoalState::Unmet, 3, false);
    metrics.count_evaluations("replicas-match", GoalState::Unmet, 2);
    metrics.count_attempts("resync", "succeeded", 1);
    metrics.set_fileserver_count(Health::Online, 4);
    let text = metrics.text().unwrap();
    for line in [
        "trued_goal_findings{goal=\"replicas-match\"} 3",
        "trued_goal_evaluations_total{goal=\"replicas-match\",outcome=\"unmet\"} 2",
        "trued_attempts_total{repair=\"resync\",outcome=\"succeeded\"} 1",
        "trued_fileservers{health=\"online\"} 4",
    ] {
        assert!(text.contains(line), "{line} is not in\n{text}");
    }
}
