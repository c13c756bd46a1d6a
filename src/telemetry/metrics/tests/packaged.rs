//! What `packaging/` asks of the metrics, held against those that are there.

use super::super::classic::classic;
use super::super::loops::LoopMetrics;
use super::*;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

fn packaging(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("packaging").join(name)
}

/// Every metric with a value, as text.
fn exposed() -> String {
    let loops = LoopMetrics::default();
    let (metrics, router) = Metrics::with_router();
    let metrics = metrics.with_loops(&loops);
    let second = Duration::from_secs(1);
    metrics.goal("a", GoalState::Unmet, 3, false);
    metrics.severity("a", Severity::High);
    metrics.goal_muted("a", false);
    metrics.goals(0, 0);
    metrics.evaluations("a", GoalState::Unmet, 1);
    metrics.forecasts([("a", 60)].into_iter());
    metrics.attempts("resync", "succeeded", 1);
    metrics.fileservers(Health::Online, 4);
    metrics.disk("fs-1", "r-1", 1, 2);
    metrics.locks_removed("fs-1", 0);
    metrics.backlog(FindingState::Stuck, 0);
    metrics.backlog_age(1);
    metrics.health("SQL_AWAY", true);
    metrics.reminders("sent", 1);
    metrics.database(true, Some(second));
    metrics.redis(true);
    loops.evaluated("a", second);
    loops.dispatched(second);
    loops.succeeded("resync", 1, second);
    router.read("served");
    router.tried("begun");
    router.tried("failed");
    router.first_byte(second);
    router.pushes().ended("committed", 1, second);
    router.pushes().votes("counted", 3);
    router.pushes().votes("late", 1);
    metrics.text().unwrap()
}

/// Names of series, with the labels of each.
fn series(text: &str) -> BTreeMap<String, BTreeSet<String>> {
    let mut series: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let (name, rest) = line.split_at(line.find(['{', ' ']).unwrap());
        let labels =
            rest.strip_prefix('{').and_then(|rest| rest.split_once('}')).map_or("", |(labels, _)| labels);
        let labels = labels.split(',').filter_map(|one| Some(one.split_once('=')?.0.to_owned()));
        series.entry(name.to_owned()).or_default().extend(labels);
    }
    series
}

/// Whether promtool is here; says so where it is not.
fn promtool(arguments: &[&str]) -> Option<Command> {
    let here = Command::new("promtool").arg("--version").output().is_ok();
    if !here {
        eprintln!("skipped: promtool is not installed (Debian has it in the package prometheus)");
    }
    here.then(|| {
        let mut command = Command::new("promtool");
        command.args(arguments).current_dir(packaging("prometheus")).stdin(Stdio::null());
        command
    })
}

fn passes(mut command: Command) {
    let output = command.output().unwrap();
    let (said, wrong) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && wrong.trim().is_empty(), "{command:?}\n{said}{wrong}");
}

/// Every expression of a dashboard or a rule.
fn expressions() -> Vec<(String, String)> {
    let mut found = Vec::new();
    for board in std::fs::read_dir(packaging("grafana")).unwrap() {
        let path = board.unwrap().path();
        let board: serde_json::Value =
            serde_json::from_str(&std::fs::read_to_string(&path).unwrap()).unwrap();
        let uid = board["uid"].as_str().unwrap();
        assert_eq!(uid, format!("trued-{}", path.file_stem().unwrap().to_string_lossy()), "uids are fixed");
        for panel in board["panels"].as_array().unwrap() {
            for target in panel["targets"].as_array().unwrap() {
                let source = target["datasource"]["uid"].as_str().unwrap();
                assert!(matches!(source, "${prometheus}" | "${sql}"), "{panel}: a datasource is a variable");
                if let Some(expression) = target["expr"].as_str() {
                    found.push((format!("{uid}: {}", panel["title"]), expression.to_owned()));
                }
            }
        }
    }
    found
}

/// What a query names: each metric, and the labels that it chooses by.
fn asked(expression: &str) -> Vec<(String, Vec<String>)> {
    let mut asked = Vec::new();
    for (at, _) in expression.match_indices("trued_") {
        let rest = &expression[at..];
        let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
        let chosen =
            rest[end..].strip_prefix('{').and_then(|rest| rest.split_once('}')).map_or("", |(all, _)| all);
        let label = |one: &str| one.split(['=', '!']).next().unwrap_or_default().trim().to_owned();
        let labels = chosen.split(',').map(label).filter(|label| !label.is_empty()).collect();
        asked.push((rest[..end].to_owned(), labels));
    }
    asked
}

#[test]
fn dashboards_and_alerts_ask_for_metrics_that_there_are() {
    let series = series(&exposed());
    let rules = std::fs::read_to_string(packaging("prometheus/trued.rules.yml")).unwrap();
    let all = expressions();
    assert!(all.len() > 25, "only {} expressions were found", all.len());
    for (place, expression) in all.into_iter().chain([("trued.rules.yml".to_owned(), rules)]) {
        for (name, labels) in asked(&expression) {
            let known = series.get(&name).unwrap_or_else(|| panic!("{place}: there is no {name}"));
            assert!(
                labels.iter().all(|label| known.contains(label)),
                "{place}: {name} has no such label: {labels:?}"
            );
        }
    }
}

#[test]
fn prometheus_takes_the_metrics_the_alerts_and_the_dashboards_queries() {
    use std::io::Write as _;
    let Some(mut check) = promtool(&["check", "metrics"]) else { return };
    let mut child =
        check.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(classic(&exposed()).as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let said =
        String::from_utf8_lossy(&output.stderr).into_owned() + &String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && said.trim().is_empty(), "{said}");
    passes(promtool(&["check", "rules", "trued.rules.yml"]).unwrap());
    passes(promtool(&["test", "rules", "trued.rules.test.yml"]).unwrap());
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("queries.yml");
    std::fs::write(&file, every_panel_shows_something().to_string()).unwrap();
    passes(promtool(&["test", "rules", file.to_str().unwrap()]).unwrap());
}

/// A test for promtool: each query of a dashboard is run over ten scrapes of the real metrics, between which counters
/// rise, and gives a number.
fn every_panel_shows_something() -> serde_json::Value {
    let scraped = classic(&exposed());
    let series = scraped.lines().filter(|line| !line.starts_with('#')).map(|line| {
        let (series, value) = line.rsplit_once(' ').unwrap();
        let name = series.split('{').next().unwrap();
        let rises = ["_total", "_bucket", "_sum", "_count"].iter().any(|ending| name.ends_with(ending));
        serde_json::json!({ "series": series, "values": format!("{value}+{}x10", if rises { value } else { "0" }) })
    });
    let queries = expressions().into_iter().map(|(_, text)| {
        let text = format!("count(({}) >= 0) > bool 0", text.replace("$__rate_interval", "5m"));
        serde_json::json!({ "expr": text, "eval_time": "10m", "exp_samples": [{ "labels": "{}", "value": 1 }] })
    });
    let (series, queries): (Vec<_>, Vec<_>) = (series.collect(), queries.collect());
    serde_json::json!({ "tests": [{ "interval": "1m", "input_series": series, "promql_expr_test": queries }] })
}

#[test]
fn every_alert_has_a_page_and_is_tried() {
    let read = |name: &str| std::fs::read_to_string(packaging(name)).unwrap();
    let (rules, tests) = (read("prometheus/trued.rules.yml"), read("prometheus/trued.rules.test.yml"));
    let runbook = std::fs::read_to_string(packaging("../docs/runbook/README.md")).unwrap();
    let mut many = 0;
    for rule in rules.split("- alert: ").skip(1) {
        many += 1;
        let name = rule.lines().next().unwrap();
        let page =
            rule.lines().find_map(|line| line.trim().strip_prefix("runbook: docs/runbook/")).expect(name);
        let text = std::fs::read_to_string(packaging("../docs/runbook").join(page)).expect(name);
        assert!(text.contains("## What to do"), "{page}");
        assert!(
            runbook.contains(&format!("| `{name}` | [{}]({page}) |", page.trim_end_matches(".md"))),
            "{name}"
        );
        let mark = format!("alertname: {name}\n");
        let tried = tests.split(&mark).skip(1);
        let ends: Vec<_> = tried.map(|one| one.trim_start().starts_with("exp_alerts: []")).collect();
        let fires_and_clears = |case: &[bool]| case == [false, true];
        assert!(
            !ends.is_empty() && ends.chunks(2).all(fires_and_clears),
            "{name} fires and clears in each test"
        );
    }
    assert!((1..=12).contains(&many), "{many} alerts: a person reads twelve at most");
}
