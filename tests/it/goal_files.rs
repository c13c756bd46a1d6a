//! Broken goal files on a running fleet, on both engines. The last valid version keeps running, and
//! the error appears in status, logs and metrics.

use crate::router::http_get;
use std::path::Path;
use trued_db::testing::postgres_server;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::{is_long, secs, wait_until};

const SETTINGS: &str = "schedule = \"*/2 * * * * *\"\npoll_interval = \"1s\"\n";

/// Always has exactly one finding, which shows that it is still running.
const VALID_GOAL: &str = "-- goal: probe\n-- summary: The clock stands still.\n-- subject: key\n\
     --\n\
     SELECT 'a' AS key, 'r' AS reason\n  FROM clock WHERE now > 0\n";

/// A file change and, if it is invalid, the expected error fragments on SQLite and PostgreSQL.
struct FileEdit {
    name: &'static str,
    apply: fn(&Path),
    errors: Option<[&'static [&'static str]; 2]>,
}

const EDITS: [FileEdit; 8] = [
    FileEdit {
        name: "half a file",
        apply: |goals| write(goals, &VALID_GOAL[..VALID_GOAL.len() - 3]),
        errors: Some([
            &["probe.sql:6:25: ", "and may be truncated (42601); end it with"],
            &["probe.sql:6:25: ", "and may be truncated (42601); end it with"],
        ]),
    },
    FileEdit {
        name: "half a query",
        apply: |goals| write(goals, &VALID_GOAL.replace("> 0", ">")),
        errors: Some([
            &["probe.sql:", "incomplete input (42601)"],
            &["probe.sql:", "syntax error at end of input (42601)"],
        ]),
    },
    FileEdit {
        name: "half a header",
        apply: |goals| write(goals, &VALID_GOAL[..30]),
        errors: Some([&["probe.sql:", "(42601); "], &["probe.sql:", "(42601); "]]),
    },
    FileEdit {
        name: "a link swapped",
        apply: |goals| {
            let other = goals.with_file_name("other.sql");
            std::fs::write(&other, VALID_GOAL.replace("FROM clock", "FROM clocks"))
                .expect("written");
            let link = goals.with_file_name("link");
            let _ = std::fs::remove_file(&link);
            std::os::unix::fs::symlink(&other, &link).expect("linked");
            std::fs::rename(link, goals.join("probe.sql")).expect("swapped");
        },
        errors: Some([
            &["probe.sql:6:8: no such table: clocks (42P01)", "did you mean \"clock\"?"],
            &[
                "probe.sql:6:8: relation \"clocks\" does not exist (42P01)",
                "did you mean \"clock\"?",
            ],
        ]),
    },
    FileEdit {
        name: "a link to nowhere",
        apply: |goals| {
            let link = goals.with_file_name("link");
            std::os::unix::fs::symlink(goals.with_file_name("nowhere.sql"), &link).expect("linked");
            std::fs::rename(link, goals.join("probe.sql")).expect("swapped");
        },
        errors: Some([&["probe.sql:1:1: No such file", "(58P01); check any symlink target"]; 2]),
    },
    FileEdit {
        name: "deleted",
        apply: |goals| std::fs::remove_file(goals.join("probe.sql")).expect("removed"),
        errors: Some([&["probe.sql:1:1: the file is missing (58P01); the goal"]; 2]),
    },
    FileEdit {
        name: "renamed",
        apply: |goals| {
            std::fs::rename(goals.join("probe.sql"), goals.join("probes.sql")).expect("renamed");
        },
        errors: Some([&["probe.sql:1:1: the file is missing (58P01); the goal"]; 2]),
    },
    FileEdit {
        name: "an editor's backup files",
        apply: |goals| {
            for name in [
                "probe.sql~",
                ".probe.sql.swp",
                "#probe.sql#",
                ".#probe.sql",
                "probe.sql.bak",
                "4913",
            ] {
                std::fs::write(goals.join(name), "not SQL").expect("written");
            }
        },
        errors: None,
    },
];

fn write(goals: &Path, text: &str) {
    std::fs::write(goals.join("probe.sql"), text).expect("written");
}

#[test]
fn broken_goal_file_keeps_running_and_is_reported() {
    let directory = tempfile::tempdir().expect("create directory");
    let mut engines = vec![TestDatabase::sqlite(directory.path())];
    engines.extend(postgres_server().map(|server| TestDatabase::postgres(&server, "files")));
    for (n, engine) in engines.iter().enumerate() {
        let dir = directory.path().join(n.to_string());
        let goals = dir.join("goals");
        std::fs::create_dir_all(&goals).expect("create directory");
        write(&goals, VALID_GOAL);
        let settings = format!("[goals]\ndirectory = \"{}\"\n{SETTINGS}", goals.display());
        let fleet = TestFleet::start(&dir, &engine.url, 0, &settings);
        // On the second engine, run only the edits whose errors differ, unless `TRUED_TEST_LONG` is
        // set.
        let differs = |edit: &&FileEdit| edit.errors.is_some_and(|[one, other]| one != other);
        for edit in EDITS.iter().filter(|edit| n == 0 || is_long() || differs(edit)) {
            assert_still_evaluated(&fleet, edit.name);
            let evaluated = evaluated(&fleet);
            let earlier = logged(&fleet).len();
            (edit.apply)(&goals);
            match edit.errors {
                Some(messages) => wait_until_reported(&fleet, edit.name, messages[n], earlier),
                None => wait_until("two more evaluations have run", secs(30), || {
                    evaluated_after(&fleet, evaluated + 4_000)
                }),
            }
            assert_still_evaluated(&fleet, edit.name);
            for leftover in ["probe.sql", "probes.sql"] {
                let _ = std::fs::remove_file(goals.join(leftover));
            }
            write(&goals, VALID_GOAL);
            wait_until("the file error is cleared", secs(30), || {
                let goals = fleet.json(&["status"])["goals"].clone();
                let one = goals.as_array().expect("goals").len() == 1;
                if one && goals[0]["file_error"].is_null() {
                    Ok(())
                } else {
                    Err(format!("{}: {goals}", edit.name))
                }
            });
            if edit.name == "renamed" {
                wait_until("removal of the renamed goal is logged", secs(30), || {
                    let messages = fleet.logs();
                    if messages.contains("the file of goal probes was removed") {
                        Ok(())
                    } else {
                        Err(messages)
                    }
                });
            }
        }
    }
}

/// Returns the controller's log lines about goal files.
fn logged(fleet: &TestFleet) -> Vec<String> {
    let logs = fleet.logs().replace("\\\"", "\"");
    logs.lines().filter(|line| line.contains("kind=\"goal.file\"")).map(str::to_owned).collect()
}

/// Waits up to 30 seconds for the error in status, logs and metrics. Skips the `earlier` log lines:
/// two edits share an error and status reads the files itself, so only a new line proves that the
/// controller saw this edit.
fn wait_until_reported(fleet: &TestFleet, name: &str, all: &[&str], earlier: usize) {
    let has = |text: &str| {
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        let lacks = all.iter().find(|what| !text.contains(what.trim()));
        lacks.map_or(Ok(()), |what| Err(format!("{name}: no {what:?} in {text}")))
    };
    wait_until("the error appears in JSON, status, logs and metrics", secs(30), || {
        let status = fleet.json(&["status"]);
        let goals = status["goals"].as_array().expect("goals");
        let probe = goals.iter().find(|goal| goal["name"] == "probe").expect("missing probe goal");
        has(probe["file_error"].as_str().unwrap_or_default())?;
        has(&String::from_utf8_lossy(&fleet.run(&["status"]).stdout))?;
        has(&logged(fleet)[earlier..].join("\n"))?;
        let metrics = metrics(fleet);
        let line = "trued_goal_file_error{goal=\"probe\"} 1";
        if metrics.contains(line) { Ok(()) } else { Err(format!("{name}: no {line} in {metrics}")) }
    });
}

/// Waits for an evaluation of the last valid version that starts after this call.
fn assert_still_evaluated(fleet: &TestFleet, name: &str) {
    let now = trued_runtime::clock::now().as_millis();
    wait_until("the last valid version is evaluated", secs(30), || {
        let status = fleet.json(&["status"]);
        let goals = status["goals"].as_array().expect("goals");
        let probe =
            goals.iter().find(|goal| goal["name"] == "probe").ok_or("the goal is missing")?;
        let is_unmet = probe["state"] == "unmet" && probe["findings"] == 1;
        if is_unmet && probe["evaluated_at"].as_i64().is_some_and(|at| at > now) {
            return Ok(());
        }
        Err(format!("{name}: {probe}"))
    });
}

fn evaluated(fleet: &TestFleet) -> i64 {
    fleet.json(&["status"])["goals"][0]["evaluated_at"].as_i64().expect("missing evaluated_at")
}

fn evaluated_after(fleet: &TestFleet, timestamp: i64) -> Result<(), String> {
    let at = evaluated(fleet);
    if at > timestamp { Ok(()) } else { Err(format!("{at} is not after {timestamp}")) }
}

pub fn metrics(fleet: &TestFleet) -> String {
    http_get(fleet.url.trim_start_matches("http://"), "/metrics")
}
