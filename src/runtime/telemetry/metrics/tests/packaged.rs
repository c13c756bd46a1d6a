//! Checks the dashboards and alerts in `packaging/` against the exported metrics.

use super::super::classic::to_classic;
use super::super::loops::LoopMetrics;
use super::super::traffic::TrafficMetrics;
use super::*;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use trued_model::traffic::{CacheResult, TrafficStatus};

fn packaging(name: &str) -> PathBuf {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")).join("packaging").join(name)
}

/// Sets every metric and returns the encoded text.
fn exposed() -> String {
    let loops = LoopMetrics::default();
    let (metrics, router) = Metrics::with_router();
    let traffic = TrafficMetrics::default();
    let metrics = metrics.with_loops(&loops).with_traffic(&traffic);
    let requests = [(CacheResult::Hit, 1)].into();
    traffic.set("fs-1", TrafficStatus { requests, ..TrafficStatus::default() });
    let second = Duration::from_secs(1);
    metrics.set_goal_status("a", GoalState::Unmet, 3, false);
    metrics.set_goal_severity("a", Severity::High);
    metrics.set_goal_muted("a", false);
    metrics.set_goal_counts(0, 0);
    metrics.count_evaluations("a", GoalState::Unmet, 1);
    metrics.set_forecasts([("a", 60)].into_iter());
    metrics.count_attempts("resync", "succeeded", 1);
    metrics.set_fileserver_count(Health::Online, 4);
    metrics.set_repository_count(Availability::Healthy, Some(9));
    metrics.set_component_counts(Role::Router, 1, 0);
    metrics.set_disk_usage("fs-1", "r-1", 1, 2);
    metrics.set_locks_removed("fs-1", 0);
    metrics.set_backlog_size(FindingState::Stuck, 0);
    metrics.set_backlog_age(1);
    metrics.set_health_code("DATABASE_DOWN", true);
    metrics.count_notifications("sent", 1);
    metrics.set_database_status(true, Some(second));
    metrics.set_redis_up(true);
    loops.evaluated("a", second);
    loops.dispatched(second);
    loops.succeeded("resync", 1, second);
    router.count_read("served");
    router.count_route_lookup("sql");
    router.count_read_attempt("started");
    router.count_read_attempt("failed");
    router.observe_first_byte(second);
    router.pushes().completed("committed", 1, second);
    router.pushes().count_votes("counted", 3);
    router.pushes().count_votes("late", 1);
    metrics.text().unwrap()
}

/// Returns the label names of each series.
fn series(text: &str) -> BTreeMap<String, BTreeSet<String>> {
    let mut series: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let (name, rest) = line.split_at(line.find(['{', ' ']).unwrap());
        let labels = rest
            .strip_prefix('{')
            .and_then(|rest| rest.split_once('}'))
            .map_or("", |(labels, _)| labels);
        let labels = labels.split(',').filter_map(|pair| Some(pair.split_once('=')?.0.to_owned()));
        series.entry(name.to_owned()).or_default().extend(labels);
    }
    series
}

/// Builds a `promtool` command, or prints a skip notice if it is not installed.
fn promtool(arguments: &[&str]) -> Option<Command> {
    let installed = Command::new("promtool").arg("--version").output().is_ok();
    if !installed {
        crate::testing::skip("promtool is not installed (Debian has it in the package prometheus)");
    }
    installed.then(|| {
        let mut command = Command::new("promtool");
        command.args(arguments).current_dir(packaging("prometheus")).stdin(Stdio::null());
        command
    })
}

fn assert_passes(mut command: Command) {
    let output = command.output().unwrap();
    let (printed, errors) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && errors.trim().is_empty(), "{command:?}\n{printed}{errors}");
}

/// Returns every dashboard query with its location.
fn expressions() -> Vec<(String, String)> {
    let mut found = Vec::new();
    for board in std::fs::read_dir(packaging("grafana")).unwrap() {
        let path = board.unwrap().path();
        let board: serde_json::Value =
            serde_json::from_str(&std::fs::read_to_string(&path).unwrap()).unwrap();
        let uid = board["uid"].as_str().unwrap();
        assert_eq!(
            uid,
            format!("trued-{}", path.file_stem().unwrap().to_string_lossy()),
            "dashboard UIDs must be stable"
        );
        for panel in board["panels"].as_array().unwrap() {
            for target in panel["targets"].as_array().unwrap() {
                let source = target["datasource"]["uid"].as_str().unwrap();
                assert!(
                    matches!(source, "${prometheus}" | "${sql}"),
                    "{panel}: the datasource must be a variable"
                );
                if let Some(expression) = target["expr"].as_str() {
                    found.push((format!("{uid}: {}", panel["title"]), expression.to_owned()));
                }
            }
        }
    }
    found
}

/// Returns the metrics that an expression uses, with their selector labels.
fn used_metrics(expression: &str) -> Vec<(String, Vec<String>)> {
    let mut names = Vec::new();
    for (at, _) in expression.match_indices("trued_") {
        let rest = &expression[at..];
        let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
        let selector = rest[end..]
            .strip_prefix('{')
            .and_then(|rest| rest.split_once('}'))
            .map_or("", |(all, _)| all);
        let label =
            |pair: &str| pair.split(['=', '!']).next().unwrap_or_default().trim().to_owned();
        let labels = selector.split(',').map(label).filter(|label| !label.is_empty()).collect();
        names.push((rest[..end].to_owned(), labels));
    }
    names
}

#[test]
fn dashboards_and_alerts_use_existing_metrics() {
    let series = series(&exposed());
    let rules = std::fs::read_to_string(packaging("prometheus/trued.rules.yml")).unwrap();
    let all = expressions();
    assert!(all.len() > 25, "only {} expressions were found", all.len());
    for (location, expression) in all.into_iter().chain([("trued.rules.yml".to_owned(), rules)]) {
        for (name, labels) in used_metrics(&expression) {
            let known =
                series.get(&name).unwrap_or_else(|| panic!("{location}: unknown metric {name}"));
            assert!(
                labels.iter().all(|label| known.contains(label)),
                "{location}: {name} has no such label: {labels:?}"
            );
        }
    }
}

#[test]
fn promtool_accepts_metrics_alerts_and_queries() {
    use std::io::Write as _;
    let Some(mut check) = promtool(&["check", "metrics"]) else { return };
    let mut child =
        check.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(to_classic(&exposed()).as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let printed = String::from_utf8_lossy(&output.stderr).into_owned()
        + &String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && printed.trim().is_empty(), "{printed}");
    assert_passes(promtool(&["check", "rules", "trued.rules.yml"]).unwrap());
    assert_passes(promtool(&["test", "rules", "trued.rules.test.yml"]).unwrap());
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("queries.yml");
    std::fs::write(&file, panel_query_test().to_string()).unwrap();
    assert_passes(promtool(&["test", "rules", file.to_str().unwrap()]).unwrap());
}

/// Builds a `promtool` test that runs each dashboard query over ten scrapes of the real metrics,
/// with increasing counters, and expects a value.
fn panel_query_test() -> serde_json::Value {
    let scraped = to_classic(&exposed());
    let series = scraped.lines().filter(|line| !line.starts_with('#')).map(|line| {
        let (series, value) = line.rsplit_once(' ').unwrap();
        let name = series.split('{').next().unwrap();
        let is_counter = ["_total", "_bucket", "_sum", "_count"].iter().any(|ending| name.ends_with(ending));
        serde_json::json!({ "series": series, "values": format!("{value}+{}x10", if is_counter { value } else { "0" }) })
    });
    let queries = expressions().into_iter().map(|(_, text)| {
        let text = format!("count(({}) >= 0) > bool 0", text.replace("$__rate_interval", "5m"));
        serde_json::json!({ "expr": text, "eval_time": "10m", "exp_samples": [{ "labels": "{}", "value": 1 }] })
    });
    let (series, queries): (Vec<_>, Vec<_>) = (series.collect(), queries.collect());
    serde_json::json!({ "tests": [{ "interval": "1m", "input_series": series, "promql_expr_test": queries }] })
}

#[test]
fn every_alert_has_runbook_and_test() {
    let read = |name: &str| std::fs::read_to_string(packaging(name)).unwrap();
    let (rules, tests) =
        (read("prometheus/trued.rules.yml"), read("prometheus/trued.rules.test.yml"));
    let runbook = std::fs::read_to_string(packaging("../docs/runbook/README.md")).unwrap();
    let mut alert_count = 0;
    for rule in rules.split("- alert: ").skip(1) {
        alert_count += 1;
        let name = rule.lines().next().unwrap();
        let page = rule
            .lines()
            .find_map(|line| line.trim().strip_prefix("runbook: docs/runbook/"))
            .expect(name);
        let text = std::fs::read_to_string(packaging("../docs/runbook").join(page)).expect(name);
        assert!(text.contains("## What to do"), "{page}");
        assert!(
            runbook.contains(&format!("| `{name}` | [{}]({page}) |", page.trim_end_matches(".md"))),
            "{name}"
        );
        let mark = format!("alertname: {name}\n");
        let cases = tests.split(&mark).skip(1);
        let clears: Vec<_> =
            cases.map(|pair| pair.trim_start().starts_with("exp_alerts: []")).collect();
        let fires_and_clears = |case: &[bool]| case == [false, true];
        assert!(
            !clears.is_empty() && clears.chunks(2).all(fires_and_clears),
            "{name} must fire and clear in each test"
        );
    }
    assert!((1..=20).contains(&alert_count), "{alert_count} alerts: the limit is twenty");
}
