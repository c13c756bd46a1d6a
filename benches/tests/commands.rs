//! Smoke tests for `trued-bench`. The fleets are too small for meaningful results; the tests only
//! check that each command measures something.

#![allow(clippy::expect_used, reason = "tests")]

use serde_json::Value;
use std::process::Command;

const JSON_REFERENCE: &str = include_str!("../../docs/reference/json.md");

/// Runs a bench command and returns its JSON output. `_` stands for a space within an argument.
fn bench(database: &str, args: &str) -> Value {
    let output = Command::new(env!("CARGO_BIN_EXE_trued-bench"))
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .args(args.split(' ').map(|arg| arg.replace('_', " ")))
        .args(["--database-url", database, "-o", "json"])
        .output()
        .expect("run trued-bench");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "trued-bench {args}: {stderr}");
    let result = serde_json::from_slice(&output.stdout).expect(args);
    assert_documented(args.split(' ').next().expect("missing subcommand"), &result);
    result
}

/// Asserts that the JSON reference lists every top-level field of `result`.
fn assert_documented(command: &str, result: &Value) {
    let start = format!("| `bench {command}` |");
    let row = JSON_REFERENCE.lines().find_map(|line| line.strip_prefix(&start)).expect(&start);
    let fields = result.as_object().expect("expected an object");
    assert!(!fields.is_empty(), "{command} returned no fields");
    for field in fields.keys() {
        assert!(
            row.contains(&format!("`{field}`")),
            "docs/reference/json.md, `bench {command}`: missing {field}"
        );
    }
}

/// Reads a number at a JSON pointer.
fn number(result: &Value, path: &str) -> f64 {
    result
        .pointer(path)
        .and_then(Value::as_f64)
        .unwrap_or_else(|| panic!("no number at {path} in {result:#}"))
}

fn integer(result: &Value, path: &str) -> Option<i64> {
    result.pointer(path).and_then(Value::as_i64)
}

#[test]
fn every_benchmark_reports_results() {
    let directory = tempfile::tempdir().expect("create directory");
    let database = format!("sqlite:{}", directory.path().join("sample.db").display());
    let fleet = bench(&database, "fleet --repositories 300 --fileservers 6 --racks 3 --stale 1%");
    assert_eq!(integer(&fleet, "/replicas"), Some(900));
    let goals = bench(&database, "goals --rounds 1");
    assert_eq!(goals["goals"].as_array().map(Vec::len), Some(trued_goals::builtin::FILES.len()));
    for goal in goals["goals"].as_array().expect("expected an array") {
        assert!(number(goal, "/median_ms") > 0.0 && goal["name"].is_string());
        assert!(number(goal, "/rows") >= 0.0 && number(goal, "/cpu_ms") >= 0.0);
    }
    let own = bench(&database, "goals --rounds 1 goals/pushes-finish.sql");
    assert_eq!(own["goals"].as_array().map(Vec::len), Some(1));
    let rounds = bench(&database, "dispatch --open 20,200 --due 20 --rounds 3");
    assert!(
        number(&rounds, "/dispatch/0/started") > 0.0
            && number(&rounds, "/dispatch/1/median_ms") > 0.0
    );
}

/// A synthetic fileserver goes down and the real components re-replicate its data.
#[test]
fn fileserver_loss_is_measured_to_recovery() {
    let directory = tempfile::tempdir().expect("create directory");
    let database = format!("sqlite:{}", directory.path().join("sample.db").display());
    bench(&database, "fleet --repositories 60 --fileservers 6 --racks 6 --stale 0%");
    let args = "agents --no-limits --grace 1s --latency 1ms --schedule */2_*_*_*_*_* --for 100s";
    let report = bench(&database, args);
    assert!(number(&report, "/done_s") > 0.0, "{report:#}");
    assert!(number(&report, "/attempts") >= number(&report, "/evaluations/0/opened"));
    assert!(
        integer(&report, "/attempts_by_goal/replicas-suffice") >= integer(&report, "/attempts"),
        "{report:#}"
    );
    assert!(number(&report, "/cpu_by_process/controller") > 0.0, "{report:#}");
    assert!(
        number(&report, "/per_attempt/cpu_ms") < number(&report, "/total/cpu_ms"),
        "{report:#}"
    );
}

/// Without a worker there are no repairs, so no per-repair cost can be reported.
#[test]
fn loss_without_repairs_has_no_per_repair_cost() {
    let directory = tempfile::tempdir().expect("create directory");
    let database = format!("sqlite:{}", directory.path().join("sample.db").display());
    bench(&database, "fleet --repositories 60 --fileservers 6 --racks 6 --stale 0%");
    let report =
        bench(&database, "agents --concurrency 0 --grace 1s --schedule */2_*_*_*_*_* --for 3s");
    assert_eq!(integer(&report, "/attempts"), Some(0), "{report:#}");
    assert!(
        report["per_attempt"].is_null() && number(&report, "/total/cpu_ms") > 0.0,
        "{report:#}"
    );
}

/// All fileservers in a rack go down and come back.
#[test]
fn returning_rack_leaves_no_open_findings() {
    let directory = tempfile::tempdir().expect("create directory");
    let database = format!("sqlite:{}", directory.path().join("sample.db").display());
    bench(&database, "fleet --repositories 60 --fileservers 12 --racks 6 --stale 0%");
    let args =
        "agents --lose-racks 1 --back-after 30s --grace 1s --schedule */2_*_*_*_*_* --for 100s";
    let report = bench(&database, args);
    assert!(number(&report, "/done_s") > 0.0, "{report:#}");
    let breakers = report["breakers"].as_array().expect("expected an array");
    assert!(breakers.iter().any(|breaker| breaker == "rack:rack-1"), "{report:#}");
}

/// The benchmark fails unless real agents accept the replicas that it has written.
#[test]
#[ignore = "slow"]
fn seeded_replicas_are_accepted_and_replaced() {
    let database = trued_db::testing::postgres_server().unwrap_or_else(|| "sqlite:unused".into());
    let report = bench(
        &database,
        "small-repositories --replicas 20 --large-size 2MiB --for 1s --shared-disk",
    );
    let figures = report["measurements"].as_array().expect("expected an array");
    for name in [
        "time to ready on a warm cache, s",
        "imports/s",
        "loss: server CPU per copy, ms",
        "large: MiB/s alone",
    ] {
        let figure = figures.iter().find(|figure| figure["name"] == name).expect(name);
        assert!(number(figure, "/trued") > 0.0, "{report:#}");
    }
}
