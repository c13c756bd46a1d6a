//! Checks the dashboards and alerts in `packaging/` against the exported metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use trued_admin::monitoring::metrics::{DependencyMetrics, FleetMetrics};
use trued_controller::metrics::ControllerMetrics;
use trued_model::ByteSize;
use trued_model::finding::FindingState;
use trued_model::fleet::{Availability, Health};
use trued_model::goal::{GoalState, GoalStatus, Severity};
use trued_model::grant::Role;
use trued_model::request_counts::RequestOutcome;
use trued_model::traffic::{CacheResult, TrafficStatus};
use trued_replication::metrics::{PushMetrics, ReadTryLabel, ReplicaMetrics, VoteLabel};
use trued_router::metrics::{RouterMetrics, SshMetrics};
use trued_runtime::process_metrics;
use trued_runtime::telemetry::metrics::classic::to_classic;
use trued_testkit::skip;
use trued_worker::metrics::WorkerMetrics;

fn packaging(name: &str) -> PathBuf {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../..")).join("packaging").join(name)
}

/// Sets every metric and returns the encoded text.
fn exposed() -> String {
    let registry = process_metrics::registry();
    let fleet: FleetMetrics = registry.register();
    let dependencies: DependencyMetrics = registry.register();
    let controller: ControllerMetrics = registry.register();
    let worker: WorkerMetrics = registry.register();
    let router: RouterMetrics = registry.register();
    let replicas: ReplicaMetrics = registry.register();
    let pushes: PushMetrics = registry.register();
    registry.register::<SshMetrics>();
    let requests = [(CacheResult::Hit, 1)].into();
    controller.traffic.set("fs-1", TrafficStatus { requests, ..TrafficStatus::default() });
    let second = Duration::from_secs(1);
    let status = GoalStatus { state: GoalState::Unmet, findings: 3, ..GoalStatus::new("a") };
    fleet.set_goal_status(&status);
    fleet.set_goal_severity("a", Severity::High);
    fleet.set_goal_muted("a", false);
    fleet.set_paused_goals(0);
    fleet.count_evaluations("a", GoalState::Unmet, 1);
    fleet.set_forecasts([("a", 60)].into_iter());
    fleet.count_attempts("resync", "succeeded", 1);
    fleet.set_fileserver_count(Health::Online, 4);
    fleet.set_repository_count(Availability::Healthy, Some(9));
    fleet.set_component_counts(Role::Router, 1, 0);
    fleet.set_zones([("fs-1", "z-1")]);
    fleet.set_disk_usage("fs-1", "r-1", ByteSize::new(1), ByteSize::new(2));
    fleet.set_maintenance(["fs-1"]);
    registry.register::<trued_agent::metrics::AgentMetrics>().set_fileserver("fs-1");
    fleet.set_locks_removed("fs-1", 0);
    fleet.set_backlog_size(FindingState::Stuck, 0);
    fleet.set_backlog_age(second);
    fleet.set_health_code(trued_api_types::HealthCode::DatabaseDown, true);
    fleet.count_notifications("sent", 1);
    dependencies.set_database_status(true, Some(second));
    dependencies.set_redis_up(true);
    controller.durations.evaluated("a", second);
    controller.durations.dispatched(second);
    worker.succeeded("resync", 1, second);
    fleet.set_health_level(trued_api_types::HealthLevel::Ok);
    let unknown = trued_replication::request_tally::Circumstances::default();
    router.count_read(RequestOutcome::Served, unknown);
    router.count_route_lookup("sql");
    replicas.count_read_attempt(ReadTryLabel::Started);
    replicas.count_read_attempt(ReadTryLabel::GitFailed);
    router.observe_first_byte(second);
    pushes.completed(RequestOutcome::Committed, unknown, ByteSize::new(1), second);
    pushes.count_votes(VoteLabel::Counted, 3);
    pushes.count_votes(VoteLabel::Lost, 1);
    registry.text()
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
        skip("promtool is not installed (Debian has it in the package prometheus)");
    }
    installed.then(|| {
        let mut command = Command::new("promtool");
        command.args(arguments).current_dir(packaging("prometheus")).stdin(Stdio::null());
        command
    })
}

fn assert_passes(mut command: Command) {
    let output = command.output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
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

// Runs in CI.
#[test]
#[ignore = "needs promtool"]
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
    let mut input_series = Vec::new();
    for line in scraped.lines().filter(|line| !line.starts_with('#')) {
        let (series, value) = line.rsplit_once(' ').unwrap();
        let name = series.split('{').next().unwrap();
        let is_counter =
            ["_total", "_bucket", "_sum", "_count"].iter().any(|ending| name.ends_with(ending));
        let increment = if is_counter { value } else { "0" };
        let values = format!("{value}+{increment}x10");
        input_series.push(serde_json::json!({ "series": series, "values": values }));
    }
    let mut queries = Vec::new();
    for (_, text) in expressions() {
        let query = text.replace("$__rate_interval", "5m");
        queries.push(serde_json::json!({
            "expr": format!("count(({query}) >= 0) > bool 0"),
            "eval_time": "10m",
            "exp_samples": [{ "labels": "{}", "value": 1 }],
        }));
    }
    serde_json::json!({
        "tests": [{ "interval": "1m", "input_series": input_series, "promql_expr_test": queries }],
    })
}

#[test]
fn every_alert_has_runbook_and_test() {
    let read = |name: &str| std::fs::read_to_string(packaging(name)).unwrap();
    let rules = read("prometheus/trued.rules.yml");
    let tests = read("prometheus/trued.rules.test.yml");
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
