//! Tests the commands that check, run and override goals, and their exit codes.

use trued_db::testing::postgres_server;
use trued_testkit::engine::TestDatabase;
use trued_testkit::goals::run_confirmed;
use trued_testkit::process::trued;
use trued_testkit::up::LocalFleet;
use trued_testkit::{secs, wait_until};

const LOW_SEVERITY_GOAL: &str = "-- summary: Nothing is wrong.\n\
     -- severity: low\n--\n\
     SELECT 'a' AS key, 'r' AS reason WHERE 1 > 0 UNION ALL SELECT 'b', 'r' WHERE 1 > 0\n";

/// A query error is neither success nor a finding.
#[test]
fn goal_check_fails_on_missing_table() {
    let directory = tempfile::tempdir().expect("create directory");
    let file = directory.path().join("probe.sql");
    std::fs::write(&file, LOW_SEVERITY_GOAL.replace("WHERE 1 > 0 UNION", "FROM nowhere UNION"))
        .expect("written");
    let mut engines = vec![TestDatabase::sqlite(directory.path())];
    engines.extend(postgres_server().map(|server| TestDatabase::postgres(&server, "trials")));
    for engine in &engines {
        let migrated =
            trued().args(["migrate", "--database-url", &engine.url]).output().expect("runs");
        assert!(migrated.status.success(), "{}", String::from_utf8_lossy(&migrated.stderr));
        let check = trued()
            .args(["goal", "check", "--database-url", &engine.url])
            .arg(&file)
            .output()
            .expect("runs");
        let printed = String::from_utf8_lossy(&check.stderr).into_owned();
        assert_eq!(check.status.code(), Some(1), "{printed}");
        assert!(printed.contains("probe.sql:4:39: ") && printed.contains("nowhere"), "{printed}");
        assert!(printed.contains("(42P01)"), "{printed}");
    }
}

/// For a goal with one file per engine, only the current engine's file is checked.
#[test]
#[ignore = "runs with --full"]
fn goal_check_uses_current_engines_files() {
    let directory = tempfile::tempdir().expect("create directory");
    let goals = directory.path().join("goals");
    std::fs::create_dir(&goals).expect("made");
    let write = |file: &str, condition: &str| {
        let text = format!(
            "-- summary: No rack has this name.\n--\n\
             SELECT name AS key FROM racks WHERE {condition}\n"
        );
        std::fs::write(goals.join(file), text).expect("written");
    };
    write("common.sql", "name = 'a'");
    write("other.sqlite.sql", "name GLOB 'a*'");
    write("other.postgres.sql", "name = 'a'::text");
    let mut engines = vec![("sqlite", "postgres", TestDatabase::sqlite(directory.path()))];
    engines.extend(
        postgres_server()
            .map(|server| ("postgres", "sqlite", TestDatabase::postgres(&server, "checks"))),
    );
    for (this_engine, other_engine, engine) in &engines {
        let migrated =
            trued().args(["migrate", "--database-url", &engine.url]).output().expect("runs");
        assert!(migrated.status.success(), "{}", String::from_utf8_lossy(&migrated.stderr));
        let check = |files: &[std::path::PathBuf]| {
            let mut command = trued();
            command
                .args(["goal", "check", "--database-url", &engine.url, "--data"])
                .arg(directory.path());
            let output = command.args(files).output().expect("runs");
            let printed = [output.stdout, output.stderr].concat();
            (output.status.code(), String::from_utf8_lossy(&printed).into_owned())
        };
        let (code, printed) = check(&[]);
        assert_eq!(code, Some(0), "{printed}");
        assert!(
            printed.contains("common.sql: ok")
                && printed.contains(&format!("other.{this_engine}.sql: ok")),
            "{printed}"
        );
        assert!(
            printed
                .contains(&format!("other.{other_engine}.sql: {this_engine} uses another variant")),
            "{printed}"
        );
        let (code, printed) = check(&[goals.join(format!("other.{other_engine}.sql"))]);
        assert!(code == Some(1) && printed.contains("no goals were checked"), "{printed}");
    }
}

#[test]
fn goals_are_queried_and_changed_on_a_running_fleet() {
    let up = LocalFleet::quiet(&[]);
    sql_prints_rows_safely_and_reports_truncation(&up);
    invalid_goal_override_is_refused(&up);
    low_severity_goal_can_be_run_paused_and_overridden(&up);
}

fn invalid_goal_override_is_refused(up: &LocalFleet) {
    let set = |goal: &str, param: &str| {
        up.run(&["policy", "set", &format!("goals.{goal}.param.{param}")])
    };
    for (goal, param, expected) in [
        ("replicas-suffice", "nonesuch=1", "resync_timeout"),
        ("replicas-suffice", "resync_timeout=soon", "\"soon\" does not match the type"),
        ("replicas-sufice", "resync_timeout=7m", "replicas-suffice"),
    ] {
        let output = set(goal, param);
        let printed = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && printed.contains(expected), "{printed}");
    }
    let valid = ["policy", "set", "goals.replicas-suffice.param.resync_timeout=7m"];
    run_confirmed(&valid, |line| up.run(line));
}

/// Findings are counted regardless of severity. Also covers pause, set, plan and history.
fn low_severity_goal_can_be_run_paused_and_overridden(up: &LocalFleet) {
    let file = up.data().join("goals/probe.sql");
    std::fs::write(&file, LOW_SEVERITY_GOAL).expect("written");
    wait_until("the goal has two findings", secs(45), || {
        let status = up.json(&["status"]);
        let found =
            status["goals"].as_array().expect("goals").iter().find(|goal| goal["name"] == "probe");
        match found {
            Some(goal) if goal["findings"] == 2 && goal["state"] == "unmet" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    wait_until("the metric has the same count", secs(30), || {
        let metrics = up.metrics();
        let line = "trued_goal_findings{goal=\"probe\"} 2\n";
        if metrics.contains(line) { Ok(()) } else { Err(format!("no {line} in {metrics}")) }
    });
    assert_eq!(up.json(&["goal", "show", "probe"])["severity"], "low");
    assert_eq!(up.run(&["goal", "evaluate", "--dry-run", "probe"]).status.code(), Some(3));
    let history = up.json(&["goal", "show", "--history", "probe"]);
    assert_eq!(history["evaluations"][0]["findings"], 2);
    let met = up.run(&["goal", "evaluate", "--dry-run", "replicas-exist"]);
    let printed = String::from_utf8_lossy(&met.stderr);
    assert!(
        printed.contains("replicas-exist returned no violations in ") && met.stdout.is_empty(),
        "{met:?}"
    );
    let approved = up.run(&["goal", "approve", "probe"]);
    let printed = String::from_utf8_lossy(&approved.stderr);
    assert!(
        printed.contains("hint: add --reason 'TEXT'; it is recorded in the audit log\n"),
        "{printed}"
    );
    let edit = up.directory.path().join("probe.sql");
    std::fs::write(&edit, LOW_SEVERITY_GOAL.replace("'b', 'r'", "'c', 'r'")).expect("written");
    let plan = up.json(&["plan", edit.to_str().expect("text")]);
    assert_eq!(plan["review"]["changes"][0]["path"], "goals/probe.sql", "{plan}");
    assert_eq!(plan["review"]["goals"][0]["rows"], 2, "{plan}");
    assert_eq!(up.run(&["exception", "pause", "probe"]).status.code(), Some(2));
    let paused = up.run(&["exception", "pause", "probe", "--for", "2h", "--reason", "night"]);
    let printed = String::from_utf8_lossy(&paused.stderr);
    assert!(
        paused.status.success() && printed.contains(" exception end probe` ends the pause\n"),
        "{printed}"
    );
    let shown = up.json(&["goal", "show", "probe"]);
    assert_eq!(shown["paused"]["reason"], "night");
    assert!(up.run(&["exception", "end", "probe"]).status.success());
    up.policy().schedule(&["probe"], 2);
    let shown = up.json(&["goal", "show", "probe"]);
    assert_eq!(shown["schedule"], "*/2 * * * * *", "{shown}");
    let evaluated = up.run(&["goal", "evaluate", "probe"]);
    let printed = String::from_utf8_lossy(&evaluated.stderr);
    assert!(printed.contains(" goal evaluate --dry-run probe` shows its findings\n"), "{printed}");
    assert!(up.run(&["goal", "show", "--explain", "probe"]).status.success());
}

#[test]
fn goal_test_prints_diff_for_failing_case() {
    let directory = tempfile::tempdir().expect("create directory");
    std::fs::create_dir(directory.path().join("tests")).expect("made");
    let file = directory.path().join("few.sql");
    let goal = r"
        SELECT id AS repository_id
          FROM repositories
         WHERE replication_factor < 4;";
    std::fs::write(&file, goal).expect("written");
    let run = || {
        let output =
            trued().args(["goal", "check", "--fixtures"]).arg(&file).output().expect("runs");
        let printed = format!(
            "{}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
        (output.status.code(), printed)
    };
    let (code, printed) = run();
    assert!(
        code == Some(1)
            && printed.contains("missing fixture ")
            && printed.contains("tests/few.toml; see "),
        "{printed}"
    );
    let fixture = directory.path().join("tests/few.toml");
    let cases = "[[case]]\nname = \"four\"\n\
         repositories = [{ name = \"p\", replication_factor = 4 }]\n\
         expect = []\n[[case]]\nname = \"three\"\n\
         repositories = [{ name = \"q\", replication_factor = 3 }]\nexpect = [\"q\"]\n";
    std::fs::write(&fixture, cases).expect("written");
    let (code, printed) = run();
    assert_eq!(code, Some(0), "{printed}");
    std::fs::write(&fixture, cases.replace("replication_factor = 3", "replication_factor = 5"))
        .expect("written");
    let (code, printed) = run();
    assert!(code == Some(1) && printed.contains("- q (expected"), "{printed}");
    assert!(printed.ends_with(&format!(" failed: see {}\n", fixture.display())), "{printed}");
}

fn sql_prints_rows_safely_and_reports_truncation(up: &LocalFleet) {
    let query = "-- param: size = 1KiB
        SELECT :size AS a, NULL AS a, char(27) || ',' || name AS b
          FROM fileservers
         ORDER BY name";
    let table = up.run_ok(&["sql", "--", query]);
    let cells: Vec<_> = table.split_whitespace().take(6).collect();
    assert_eq!(cells, ["a", "a", "b", "1024", "NULL", "\\u001b,fs-1"]);

    let file = up.directory.path().join("query");
    std::fs::write(&file, query).expect("written");
    let mut command = trued_testkit::process::trued();
    command.args(["sql", "-", "--limit", "1", "-ocsv", "--url", &up.url()]);
    let csv = command.stdin(std::fs::File::open(file).expect("open")).output().expect("run trued");
    assert_eq!(String::from_utf8_lossy(&csv.stdout), "a,a,b\n1024,,\"\\u001b,fs-1\"\n");
    assert!(String::from_utf8_lossy(&csv.stderr).starts_with("truncated after 1 row"), "{csv:?}");
}
