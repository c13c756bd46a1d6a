//! Valid and invalid edits to goal files on a running fleet.

use trued_testkit::up::LocalFleet;
use trued_testkit::{scaled_timeout, secs, wait_until};

/// Invalid goals: label, content, expected error location and SQLSTATE.
const INVALID_GOALS: [(&str, &str, &str, &str); 11] = [
    ("empty", "", "probe.sql:1:1: ", "42601"),
    ("half", "-- goal: probe\n-- summary: Some", "probe.sql:2:17: ", "42601"),
    ("half a line of the header", "-- goal: probe\n-- summ", "probe.sql:2:8: ", "42601"),
    (
        "syntax",
        "-- goal: probe\n-- summary: Nothing.\n-- subject: repository\n--\nSELEC id \
         FROM repositories\n",
        "probe.sql:5:1: ",
        "42601",
    ),
    (
        "column",
        "-- goal: probe\n-- summary: Nothing.\n-- subject: repository\n--\n\
         SELECT r.repo_idd AS repository_id\n  FROM replicas r\n",
        "probe.sql:5:",
        "42703",
    ),
    (
        "table",
        "-- goal: probe\n-- summary: Nothing.\n-- subject: repository\n--\n\
         SELECT id AS repository_id FROM repositoris\n",
        "probe.sql:5:",
        "42P01",
    ),
    (
        "delete",
        "-- goal: probe\n-- summary: Nothing.\n-- subject: repository\n--\nDELETE FROM replicas\n",
        "probe.sql:5:1: ",
        "25006",
    ),
    (
        "two",
        "-- goal: probe\n-- summary: Nothing.\n-- subject: repository\n--\n\
         SELECT id AS repository_id FROM repositories; DELETE FROM replicas\n",
        "probe.sql:5:47: ",
        "42601",
    ),
    (
        "no condition",
        "-- goal: probe\n-- summary: Nothing.\n-- subject: repository\n-- repair: re-replicate\n\
         --\n\
         SELECT id AS repository_id FROM repositories\n",
        "probe.sql:6:1: the query has no condition",
        "F0000",
    ),
    (
        "sleep",
        "-- goal: probe\n-- summary: Nothing.\n-- subject: repository\n--\n\
         SELECT id AS repository_id FROM repositories WHERE pg_sleep(9) IS NULL\n",
        "probe.sql:5:52: ",
        "42501",
    ),
    (
        "now",
        "-- goal: probe\n-- summary: Nothing.\n-- subject: repository\n--\n\
         SELECT id AS repository_id FROM repositories WHERE created_at > now()\n",
        "probe.sql:5:65: ",
        "42501",
    ),
];

const VALID_GOAL: &str = "-- goal: probe\n-- summary: No repository is called forbidden.\n\
     -- subject: repository\n--\n\
     SELECT id AS repository_id FROM repositories WHERE name = 'forbidden'\n";
const ENDLESS_GOAL: &str = "-- goal: probe\n-- summary: Endless.\n-- subject: repository\n\
     -- timeout: 2s\n--\n\
     WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i AS repository_id \
     FROM n WHERE i < 0\n";

#[test]
fn invalid_edit_keeps_previous_version_and_reports_location() {
    let up = LocalFleet::quiet(&["--fileservers", "1"]);
    let file = up.data().join("goals/probe.sql");
    std::fs::write(&file, VALID_GOAL).expect("written");
    wait_for_probe(&up, |goal| goal["state"] == "met" && goal["error"].is_null());
    for (name, text, location, code) in INVALID_GOALS {
        let code = format!(" ({code})");
        let is_reported = |printed: &str| printed.contains(location) && printed.contains(&code);
        std::fs::write(&file, text).expect("written");
        let edited = std::time::Instant::now();
        wait_for_probe(&up, |goal| {
            goal["error"].as_str().is_some_and(is_reported) && goal["state"] == "met"
        });
        assert!(
            edited.elapsed() < scaled_timeout(secs(30)),
            "{name}: reported after {:?}",
            edited.elapsed()
        );
        let check = up.run(&["goal", "check", file.to_str().expect("text")]);
        let printed = format!(
            "{}{}",
            String::from_utf8_lossy(&check.stdout),
            String::from_utf8_lossy(&check.stderr)
        );
        assert_eq!(check.status.code(), Some(1), "{name}: {printed}");
        assert!(is_reported(&printed), "{name}: {printed}");
        std::fs::write(&file, VALID_GOAL).expect("written");
        wait_for_probe(&up, |goal| goal["error"].is_null());
    }
}

#[test]
fn edit_that_times_out_falls_back_to_previous_version() {
    let up = LocalFleet::start(&["--fileservers", "1"]);
    let file = up.data().join("goals/probe.sql");
    std::fs::write(&file, VALID_GOAL).expect("written");
    wait_for_probe(&up, |goal| goal["state"] == "met" && goal["error"].is_null());
    std::fs::write(&file, ENDLESS_GOAL).expect("written");
    wait_for_probe(&up, |goal| {
        let error = goal["error"].as_str().unwrap_or_default();
        goal["state"] == "met" && error.contains("probe.sql:6:1: timed out after 2s (57014); ")
    });
    let first = evaluation_times(&up);
    wait_until("the previous version is evaluated again", secs(20), || {
        let at =
            |all: &[(String, i64)]| all.iter().find(|(name, _)| name == "probe").map(|(_, at)| *at);
        let now = evaluation_times(&up);
        if at(&now) > at(&first) { Ok(()) } else { Err(format!("{now:?}")) }
    });
    wait_until("goal show reports that the previous version is running", secs(20), || {
        let shown = up.json(&["goal", "show", "probe"]);
        let sql = shown["sql"].as_str().unwrap_or_default();
        let is_reported =
            shown["other_version"]["shown"] == true && shown["other_version"]["since"].is_i64();
        if is_reported && sql.contains("forbidden") { Ok(()) } else { Err(format!("{shown}")) }
    });
    for verb in ["run", "explain"] {
        let printed = String::from_utf8(up.run(&["goal", verb, "probe"]).stderr).expect("text");
        let fragments = [
            "probe runs a version that differs from its file, since",
            "timed out after 2s",
            "refers to the active version",
        ];
        assert!(fragments.iter().all(|fragment| printed.contains(fragment)), "{printed}");
    }
    std::fs::write(&file, VALID_GOAL.replace("forbidden", "other")).expect("written");
    wait_for_probe(&up, |goal| goal["state"] == "met" && goal["error"].is_null());
}

#[test]
fn goal_show_reflects_current_file() {
    let up = LocalFleet::quiet(&["--fileservers", "1"]);
    let file = up.data().join("goals/probe.sql");
    std::fs::write(&file, VALID_GOAL).expect("written");
    wait_for_probe(&up, |goal| goal["state"] == "met");
    for marker in ["one", "two", "three"] {
        let text = VALID_GOAL
            .replace("repository_id FROM", &format!("repository_id, '{marker}' AS reason FROM"));
        std::fs::write(&file, text.replace("name = 'forbidden'", "true")).expect("written");
        let shown = up.json(&["goal", "show", "probe"]);
        assert!(shown["sql"].as_str().is_some_and(|sql| sql.contains(marker)), "{marker}: {shown}");
        // Until a controller loads the edit, the response describes the file and not the running
        // version.
        assert_ne!(shown["other_version"]["shown"], true, "{shown}");
    }
}

#[test]
fn goal_that_times_out_does_not_delay_others() {
    let up = LocalFleet::start(&[]);
    std::fs::write(up.data().join("goals/probe.sql"), ENDLESS_GOAL).expect("written");
    wait_for_probe(&up, |goal| {
        goal["state"] == "unknown"
            && goal["error"]
                .as_str()
                .is_some_and(|error| error.contains("2s") || error.contains("timeout"))
    });
    let first = evaluation_times(&up);
    wait_until("the other goals are evaluated again", secs(20), || {
        let now = evaluation_times(&up);
        let moved = first.iter().zip(&now).all(|((name, a), (_, b))| name == "probe" || b > a);
        if moved { Ok(()) } else { Err(format!("{first:?} {now:?}")) }
    });
    assert_eq!(up.run(&["status"]).status.code(), Some(7));
    wait_until("three consecutive failures raise GOAL_STALE", secs(60), || {
        let health = up.json(&["status"])["health"].clone();
        let codes = health["codes"].as_array().expect("codes");
        if codes.iter().any(|code| code == "GOAL_STALE") {
            Ok(())
        } else {
            Err(format!("{health}"))
        }
    });
}

fn wait_for_probe(up: &LocalFleet, predicate: impl Fn(&serde_json::Value) -> bool) {
    wait_until("the probe goal reaches the expected state", secs(45), || {
        let status = up.json(&["status"]);
        let found =
            status["goals"].as_array().expect("goals").iter().find(|goal| goal["name"] == "probe");
        match found {
            Some(goal) if predicate(goal) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

fn evaluation_times(up: &LocalFleet) -> Vec<(String, i64)> {
    let status = up.json(&["status"]);
    let goals = status["goals"].as_array().expect("goals").iter();
    goals
        .map(|goal| {
            (
                goal["name"].as_str().expect("missing name").to_owned(),
                goal["evaluated_at"].as_i64().unwrap_or(0),
            )
        })
        .collect()
}
