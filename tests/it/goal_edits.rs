//! Valid and invalid edits to the goal files that `trued up` watches.

use serde_json::Value;
use trued_testkit::goals::{active_revision, run_confirmed, write_file};
use trued_testkit::up::LocalFleet;
use trued_testkit::{scaled_timeout, secs, wait_until};

/// Invalid goals: label, content, expected error location and SQLSTATE.
const INVALID_GOALS: [(&str, &str, &str, &str); 11] = [
    ("empty", "", "probe.sql:1:1: ", "42601"),
    ("half", "-- summary: Some", "probe.sql:1:17: ", "42601"),
    ("half a line of the header", "-- summ", "probe.sql:1:8: ", "42601"),
    (
        "syntax",
        "-- summary: Nothing.\n--\nSELEC id FROM repositories\n",
        "probe.sql:3:1: ",
        "42601",
    ),
    (
        "column",
        "-- summary: Nothing.\n--\n\
         SELECT r.repo_idd AS repository_id\n  FROM replicas r\n",
        "probe.sql:3:",
        "42703",
    ),
    (
        "table",
        "-- summary: Nothing.\n--\n\
         SELECT id AS repository_id FROM repositoris\n",
        "probe.sql:3:",
        "42P01",
    ),
    ("delete", "-- summary: Nothing.\n--\nDELETE FROM replicas\n", "probe.sql:3:1: ", "25006"),
    (
        "two",
        "-- summary: Nothing.\n--\n\
         SELECT id AS repository_id FROM repositories; DELETE FROM replicas\n",
        "probe.sql:3:47: ",
        "42601",
    ),
    (
        "no condition",
        "-- summary: Nothing.\n-- repair: re-replicate\n--\n\
         SELECT id AS repository_id FROM repositories\n",
        "probe.sql:4:1: the query has no condition",
        "F0000",
    ),
    (
        "sleep",
        "-- summary: Nothing.\n--\n\
         SELECT id AS repository_id FROM repositories WHERE pg_sleep(9) IS NULL\n",
        "probe.sql:3:52: ",
        "42501",
    ),
    (
        "now",
        "-- summary: Nothing.\n--\n\
         SELECT id AS repository_id FROM repositories WHERE created_at > now()\n",
        "probe.sql:3:65: ",
        "42501",
    ),
];

const VALID_GOAL: &str = "\
-- summary: No repository is called forbidden.
SELECT id AS repository_id
  FROM repositories
 WHERE name = 'forbidden';
";
const ENDLESS_GOAL: &str = "\
-- summary: Endless.
-- timeout: 1s
--
WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)
SELECT i AS repository_id
  FROM n
 WHERE i < 0;
";

#[test]
fn invalid_edit_keeps_previous_version_and_reports_location() {
    let up = LocalFleet::quiet(&["--fileservers", "1"]);
    let file = up.data().join("goals/probe.sql");
    std::fs::write(&file, VALID_GOAL).expect("written");
    wait_for_probe(&up, |goal| goal["state"] == "met" && goal["error"].is_null());
    let revision = active_revision(&up.url());
    for (name, text, location, code) in INVALID_GOALS {
        let code = format!(" ({code})");
        let is_reported = |printed: &str| printed.contains(location) && printed.contains(&code);
        std::fs::write(&file, text).expect("written");
        let edited = std::time::Instant::now();
        wait_for_refusal(&up, is_reported);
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
    }
    std::fs::write(&file, ENDLESS_GOAL).expect("written");
    let timeout = "probe.sql:4:1: timed out after 1s (57014); ";
    wait_for_refusal(&up, |refusal| refusal.contains(timeout));
    let status = String::from_utf8(up.run(&["status"]).stdout).expect("text");
    assert!(status.contains("GOAL_BROKEN") && status.contains("probe.sql:4:1"), "{status}");
    assert_eq!(up.run(&["goal", "evaluate", "probe"]).status.code(), Some(7));
    up.run_ok(&["goal", "evaluate", "--dry-run", "probe"]);
    assert_eq!(active_revision(&up.url()), revision);

    std::fs::write(&file, VALID_GOAL).expect("written");
    wait_for_refusal(&up, str::is_empty);

    std::fs::rename(&file, up.data().join("repairs/probe.sql")).expect("renamed");
    wait_for_refusal(&up, |refusal| refusal.contains("repairs/probe.sql:1:1: misplaced"));
    assert_eq!(active_revision(&up.url()), revision);
}

#[test]
#[ignore = "runs with --full"]
fn saved_files_never_revert_a_command() {
    let mut up = LocalFleet::quiet(&["--fileservers", "1"]);
    let save_limit = |up: &LocalFleet, limit: u32| {
        write_file(&up.data(), "policy.toml", &format!("[limits.fleet]\nin_flight = {limit}\n"));
    };
    let limit = |up: &LocalFleet| {
        up.json(&["policy", "show"])["values"]["limits.fleet.in_flight"]["value"].clone()
    };
    let is_conflict = |refusal: &str| refusal.contains("a command has also changed policy.toml");
    std::fs::write(up.data().join("dump.sql"), [0xff_u8]).expect("written");
    save_limit(&up, 2501);
    wait_until("the limit is applied", secs(60), || {
        if limit(&up) == "2501" { Ok(()) } else { Err(up.logs()) }
    });

    run_confirmed(&["policy", "set", "limits.fleet.in_flight=2502"], |line| up.run(line));
    write_file(&up.data(), "goals/probe.sql", VALID_GOAL);
    wait_for_probe(&up, |_| true);
    save_limit(&up, 2503);
    wait_for_refusal(&up, is_conflict);
    up.process().signal("TERM");
    up.process().wait_for_exit(secs(60));
    up.launch();
    wait_for_refusal(&up, is_conflict);
    assert!(is_conflict(&up.logs()), "{}", up.logs());
    assert_eq!(limit(&up), "2502");

    up.run_ok(&["apply", up.data().to_str().expect("text"), "--yes"]);
    assert_eq!(limit(&up), "2503");
    up.run_ok(&["policy", "rollback", "--emergency"]);
    wait_for_refusal(&up, str::is_empty);
    assert_eq!(limit(&up), "2502");

    // The record of what was applied does not hold for another database.
    let mut other = LocalFleet::idle(&["--fileservers", "1"]);
    for path in ["applied.json", "policy.toml", "goals/probe.sql"] {
        write_file(&other.data(), path, &std::fs::read_to_string(up.data().join(path)).unwrap());
    }
    drop(up);
    other.launch();
    assert_eq!(limit(&other), "2503");
}

#[test]
#[ignore = "runs with --full"]
fn saving_a_file_applies_it_and_saving_by_rename_deletes_nothing() {
    let up = LocalFleet::quiet(&["--fileservers", "1"]);
    let goals = up.data().join("goals");
    let file = goals.join("probe.sql");
    std::fs::write(&file, VALID_GOAL).expect("written");
    up.run_ok(&["goal", "evaluate", "probe"]);
    up.run_ok(&["exception", "pause", "probe", "--for", "1h", "--reason", "night"]);
    for name in [".probe.sql.swp", "#probe.sql#", ".#probe.sql", "probe.sql.bak", "4913"] {
        std::fs::write(goals.join(name), "not SQL").expect("written");
    }

    let first = active_revision(&up.url());
    for marker in ["first-save", "second-save"] {
        std::fs::rename(&file, goals.join("probe.sql~")).expect("renamed");
        std::fs::write(&file, VALID_GOAL.replace("'forbidden'", &format!("'{marker}'")))
            .expect("written");
        wait_until("the save is in force", secs(30), || {
            let shown = up.json(&["goal", "show", "probe"]);
            assert_eq!(shown["paused"]["reason"], "night", "{shown}");
            let is_applied = shown["sql"].as_str().is_some_and(|sql| sql.contains(marker));
            if is_applied { Ok(()) } else { Err(shown.to_string()) }
        });
    }
    assert_eq!(active_revision(&up.url()), first + 2);

    std::fs::remove_file(&file).expect("removed");
    wait_until("the goal is removed", secs(30), || {
        let listed = up.json(&["goal", "list"]);
        let is_listed =
            listed["goals"].as_array().unwrap().iter().any(|goal| goal["name"] == "probe");
        if is_listed { Err(up.logs()) } else { Ok(()) }
    });
}

#[test]
#[ignore = "runs with --full"]
fn goal_that_times_out_does_not_delay_others() {
    let up = LocalFleet::start(&[]);
    // A goal must finish to be applied, so this one is endless only once a repository exists.
    let goal = ENDLESS_GOAL.replace("SELECT 1 UNION", "SELECT id FROM repositories UNION");
    up.policy().install(&[("goals/probe.sql", &goal)]);
    up.run_ok(&["repo", "create", "first"]);
    wait_for_probe(&up, |goal| {
        goal["state"] == "unknown"
            && goal["error"]
                .as_str()
                .is_some_and(|error| error.contains("1s") || error.contains("timeout"))
    });
    let first = evaluation_times(&up);
    wait_until("the other goals are evaluated again", secs(20), || {
        let now = evaluation_times(&up);
        let moved = first.iter().zip(&now).all(|((name, a), (_, b))| name == "probe" || b > a);
        if moved { Ok(()) } else { Err(format!("{first:?} {now:?}")) }
    });
    assert_eq!(up.run(&["status"]).status.code(), Some(7));
    wait_until("three consecutive failures raise GOAL_BROKEN", secs(60), || {
        let health = up.json(&["status"])["health"].clone();
        let codes = health["codes"].as_array().expect("codes");
        if codes.iter().any(|code| code == "GOAL_BROKEN") {
            Ok(())
        } else {
            Err(format!("{health}"))
        }
    });
}

/// Waits until what `status` says about unapplied files, or an empty text, satisfies the predicate.
pub fn wait_for_refusal(up: &LocalFleet, predicate: impl Fn(&str) -> bool) {
    wait_until("the saved files reach the expected state", secs(90), || {
        let status = up.json(&["status"]);
        let refusal: String = (status["health"]["details"].as_array().into_iter().flatten())
            .filter(|raised| raised["code"] == "GOAL_BROKEN")
            .map(Value::to_string)
            .collect();
        if predicate(&refusal) { Ok(()) } else { Err(format!("{refusal}\n{}", up.logs())) }
    });
}

fn wait_for_probe(up: &LocalFleet, predicate: impl Fn(&Value) -> bool) {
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
