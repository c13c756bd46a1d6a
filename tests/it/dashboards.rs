//! Runs the queries of every Grafana panel against a damaged fleet and a real Prometheus, and works
//! out from the panel's JSON what Grafana shows.

use crate::router::{clone_url, http_get};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::process::Command;
use trued_testkit::git::git_client_ok;
use trued_testkit::port::free_port;
use trued_testkit::process::{Process, signal};
use trued_testkit::up::{LocalFleet, agent_pid};
use trued_testkit::{secs, source, wait_until};

/// For each panel, the start of some of its lines. See [`shown`].
const EXPECTED: [(&str, &[&str]); 33] = [
    ("Findings", &["findings text 2"]),
    ("To copy", &["bytes_to_copy text"]),
    ("Oldest finding", &["oldest text"]),
    ("Empty in", &["replicas-suffice orange no estimate"]),
    ("By goal", &["replicas-suffice, 2, "]),
    ("Why it waits", &["replicas-suffice, no_destination"]),
    ("The last 31 days", &["findings blue", "bytes_to_copy purple"]),
    ("Findings by state", &["held orange", "stuck red", "running blue"]),
    ("Attempts per minute", &["succeeded green", "failed red", "other gray"]),
    ("Repositories that are not healthy", &["one, degraded orange", "two, degraded orange"]),
    ("Most urgent findings", &["1, replicas-suffice", "2, replicas-suffice"]),
    // The tests of the database have a fleet with a failed attempt.
    ("Failed attempts", &[]),
    ("Raised health codes", &["FILESERVER_DOWN red"]),
    ("Repositories", &["healthy green 1", "degraded orange 2", "unavailable text 0"]),
    ("Fileservers", &["online green 4", "suspect text 0", "offline red 1"]),
    ("Other components down", &["down text 0"]),
    ("Goals", &["unmet orange", "unknown text 0"]),
    ("Goals that are not met", &["replicas-suffice, unmet orange, 2"]),
    (
        "Fileservers by rack",
        &["rack-1, fs-1, serve, offline red", "rack-2, fs-2, serve, online green"],
    ),
    ("Disk utilization", &["fs-1 blue", "fs-5 blue"]),
    ("Evacuations", &["fs-5"]),
    ("Database latency", &["round trip blue", "backpressure rate purple"]),
    ("Fileservers unreachable from a router", &["offline"]),
    ("Routers using stale routes", &["routers text 0"]),
    ("Reads per second", &["served green", "refused or abandoned gray", "failed red"]),
    ("Pushes per second", &["committed green", "refused gray", "failed red"]),
    ("Read latency", &["p50 blue", "p99 purple"]),
    ("Push latency", &["p50 blue", "p99 purple"]),
    ("Throughput", &["read blue", "pushed purple"]),
    ("CPU used for clients", &["fs-2 blue"]),
    ("Cache hit ratio", &["hits blue"]),
    ("Queue length", &["fs-2 blue"]),
    ("Queued and shed requests", &["queued orange", "shed red"]),
];

/// A series of Prometheus, or a column of SQL.
struct Field {
    name: String,
    values: Vec<Value>,
}

struct Sources<'a> {
    up: &'a LocalFleet,
    prometheus: String,
}

impl Sources<'_> {
    fn fields(&self, target: &Value) -> Result<Vec<Field>, String> {
        if let Some(sql) = target["rawSql"].as_str() {
            let now = trued_runtime::clock::now().as_millis().to_string();
            let result =
                self.up.json(&["sql", &sql.replace("$__from", "0").replace("$__to", &now)]);
            let column = |(at, name): (usize, &Value)| Field {
                name: name.as_str().unwrap().to_owned(),
                values: items(&result["rows"]).map(|row| row[at].clone()).collect(),
            };
            return Ok(items(&result["columns"]).enumerate().map(column).collect());
        }
        let query = target["expr"].as_str().unwrap().replace("$__rate_interval", "5m");
        let path = format!("/api/v1/query?query={}", utf8_percent_encode(&query, NON_ALPHANUMERIC));
        let response = http_get(&self.prometheus, &path);
        let body = response.lines().find(|line| line.starts_with('{')).ok_or(&response)?;
        let body: Value = serde_json::from_str(body).map_err(|_| response.clone())?;
        let series = |series: &Value| {
            let labels = series["metric"].as_object().unwrap().iter();
            let legend = target["legendFormat"].as_str().unwrap().to_owned();
            let name = labels.fold(legend, |name, (label, value)| {
                name.replace(&format!("{{{{{label}}}}}"), value.as_str().unwrap())
            });
            Field { name, values: vec![series["value"][1].clone()] }
        };
        Ok(items(&body["data"]["result"]).map(series).collect())
    }
}

fn items(array: &Value) -> impl DoubleEndedIterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// Returns the colour, and the text, in which Grafana shows a value of a field.
fn display(panel: &Value, field: &str, value: &Value) -> [String; 2] {
    let mut config = panel["fieldConfig"]["defaults"].clone();
    let overrides = items(&panel["fieldConfig"]["overrides"]);
    let own = overrides.filter(|entry| entry["matcher"]["options"] == field);
    for property in own.flat_map(|entry| items(&entry["properties"])) {
        config[property["id"].as_str().unwrap()] = property["value"].clone();
    }
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let mapped = &config["mappings"][0]["options"][&text];
    let number = text.parse().unwrap_or(f64::NAN);
    let is_reached = |step: &&Value| step["value"].as_f64().is_none_or(|least| number >= least);
    let by_mode = match config["color"]["mode"].as_str() {
        Some("thresholds") => {
            &items(&config["thresholds"]["steps"]).rfind(is_reached).unwrap()["color"]
        }
        Some("fixed" | "shades") => &config["color"]["fixedColor"],
        mode => panic!("{}: the colour mode {mode:?} means nothing", panel["title"]),
    };
    let colour = mapped["color"].as_str().or(by_mode.as_str()).unwrap().to_owned();
    [colour, mapped["text"].as_str().map_or(text, str::to_owned)]
}

/// Returns a table's rows, or else the name, the colour and the last value of each field.
fn shown(panel: &Value, fields: &[Field]) -> Vec<String> {
    if panel["type"] != "table" {
        let line = |field: &Field| {
            let [colour, text] = display(panel, &field.name, field.values.last()?);
            Some(format!("{} {colour} {text}", field.name))
        };
        return fields.iter().filter_map(line).collect();
    }
    let row = |at: usize| {
        let cells =
            fields.iter().map(|field| match display(panel, &field.name, &field.values[at]) {
                [colour, text] if colour == "text" => text,
                [colour, text] => format!("{text} {colour}"),
            });
        cells.collect::<Vec<_>>().join(", ")
    };
    (0..fields[0].values.len()).map(row).collect()
}

fn check(panel: &Value, sources: &Sources<'_>, expected: &[&str]) -> Result<(), String> {
    assert!(panel["fieldConfig"]["defaults"]["unit"].is_string(), "{panel}");
    let mut fields = Vec::new();
    for target in items(&panel["targets"]) {
        fields.extend(sources.fields(target)?);
    }
    for entry in items(&panel["fieldConfig"]["overrides"]) {
        assert_eq!(entry["matcher"]["id"], "byName");
        if fields.iter().all(|field| entry["matcher"]["options"] != field.name) {
            return Err(format!("an override names no field: {entry}"));
        }
    }
    let lines = shown(panel, &fields);
    let is_shown = |start: &&str| lines.iter().any(|line| line.starts_with(*start));
    // Nothing that is absent may look like an alarm.
    let is_false_alarm =
        panel["type"] == "stat" && lines.iter().any(|line| line.ends_with("red 0"));
    if expected.iter().all(is_shown) && !is_false_alarm {
        Ok(())
    } else {
        Err(format!("{lines:#?}"))
    }
}

#[test]
#[ignore = "runs with --full"]
fn every_panel_shows_a_damaged_fleet_in_the_right_colours() {
    if Command::new("prometheus").arg("--version").output().is_err() {
        return trued_testkit::skip("prometheus is not installed");
    }
    let mut up = LocalFleet::quiet(&["--no-respawn", "--grace", "1s", "--fileservers", "5"]);
    let directory = up.sources();
    let scrape = json!({ "job_name": "trued", "scrape_interval": "1s",
        "static_configs": [{ "targets": [up.url().trim_start_matches("http://")] }] });
    let settings = json!({ "scrape_configs": [scrape] }).to_string();
    std::fs::write(directory.join("prometheus.yml"), settings).unwrap();
    let prometheus = format!("127.0.0.1:{}", free_port());
    let listen = format!("--web.listen-address={prometheus}");
    // Debian's defaults are the system's own files.
    let flags = [&*listen, "--config.file=prometheus.yml", "--storage.tsdb.path=samples"];
    let _server = Process::start(Command::new("prometheus").args(flags).current_dir(&directory));

    up.run_ok(&["fileserver", "evacuate", "fs-5", "--reason", "test"]);
    let from = source::small(&directory, "source", 1);
    for name in ["one", "two"] {
        up.run_ok(&["repo", "create", name, "--replicas", "4"]);
        git_client_ok(&from, &["push", &clone_url(&up, name), "main"]);
    }
    up.run_ok(&["fileserver", "quiesce", "fs-1", "--reason", "test"]);
    up.run_ok(&["repo", "create", "intact"]);
    up.run_ok(&["fileserver", "serve", "fs-1", "--reason", "test"]);
    signal(agent_pid(up.process().pid(), "fs-1"), "KILL");

    let sources = Sources { up: &up, prometheus };
    let mut expected = BTreeMap::from(EXPECTED);
    for file in
        std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/packaging/grafana")).unwrap()
    {
        let board: Value =
            serde_json::from_slice(&std::fs::read(file.unwrap().path()).unwrap()).unwrap();
        for panel in items(&board["panels"]) {
            let title = panel["title"].as_str().unwrap();
            let lines = expected.remove(title).expect(title);
            wait_until(title, secs(90), || check(panel, &sources, lines));
        }
    }
    assert!(expected.is_empty(), "no such panels: {expected:?}");
}
