//! Smoke test for the response latency benchmark, which runs the `trued` binary.

use crate::commands::assert_documented;
use crate::support::process::program;
use std::path::Path;
use trued_bench::responses;
use trued_db::scratch::ScratchDatabase;

#[tokio::test(flavor = "multi_thread")]
async fn response_benchmark_measures_every_request_and_command() {
    let scratch = ScratchDatabase::sqlite().await.expect("create database");
    let program = program();
    let costs = Box::pin(responses::measure(&scratch, 60, 1, Path::new(&program)))
        .await
        .expect("run benchmark");
    assert_documented("bench responses", &serde_json::to_value(&costs).expect("serialize results"));

    assert!(costs.commands.len() > 20);
    for cost in &costs.commands {
        // Non-zero exit codes are expected: findings are open and no goal has been evaluated.
        assert!(matches!(cost.status, 0 | 3 | 7), "{cost:?}");
        assert!(cost.median_ms > 0.0 && cost.bytes > 0, "{cost:?}");
    }
    assert!(costs.requests.len() > 50 && costs.requests.iter().any(|cost| cost.path == "/metrics"));
    for cost in &costs.requests {
        assert_eq!(cost.status, 200, "{cost:?}");
        assert!(cost.slowest_ms >= cost.median_ms && cost.bytes > 0, "{cost:?}");
    }
}
