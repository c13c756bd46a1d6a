//! Revisions on fleets of separate processes: all components use the same one, whatever crashes,
//! and nothing in the database can choose a command line.

use serde_json::Value;
use sqlx::{Connection as _, PgConnection};
use std::os::unix::fs::PermissionsExt as _;
use trued_db::testing::postgres_server;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::goals::{active_revision, builtin, request_edit, write_file};
use trued_testkit::process::{json_output, trued};
use trued_testkit::{secs, wait_until};

const SETTINGS: &str = "[goals]\nschedule = \"0 0 0 1 1 *\"\npoll_interval = \"1s\"\n\
                        [worker]\nlease = \"6s\"\n";

/// Returns a goal with `count` findings, so that a result identifies the text that produced it.
fn probe(count: u64) -> String {
    format!(
        "-- summary: Nothing is counted.\n\
         -- schedule: * * * * * *\n--\n\
         WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count})\n\
         SELECT CAST(i AS TEXT) AS key FROM n WHERE i > 0;\n"
    )
}

/// Tries to change two goals in one revision. Returns whether the controller reported success.
fn apply_probes(url: &str, base: i64, count: u64) -> bool {
    let goal = probe(count);
    let files = [("goals/left.sql", goal.as_str()), ("goals/right.sql", goal.as_str())];
    request_edit(url, base, &files).is_some_and(|response| response.status < 300)
}

fn json_at(url: &str, arguments: &[&str]) -> Value {
    json_output(arguments, |arguments| {
        trued().args(["--url", url]).args(arguments).output().expect("run trued")
    })
}

fn wait_for_controllers(urls: &[String]) {
    for url in urls {
        wait_until("the controller responds", secs(60), || {
            let output = trued().args(["--url", url, "policy", "revisions"]).output().unwrap();
            if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
        });
    }
}

/// Asserts that both controllers show this version of both goals, that it is evaluated, and that
/// no version ever ran after its successor.
fn assert_in_force(urls: &[String], revision: i64, count: u64) {
    for (url, name) in urls.iter().zip(["left", "right"]) {
        assert_eq!(active_revision(url), revision);
        let shown = json_at(url, &["goal", "show", name]);
        assert!(shown["sql"].as_str().unwrap().contains(&format!("i < {count})")), "{shown}");
        wait_until("the revision has been evaluated", secs(60), || {
            let history = json_at(url, &["goal", "show", "--history", name]);
            let newest_first = history["evaluations"].as_array().expect("evaluations").iter();
            let results: Vec<_> = newest_first
                .filter_map(|evaluation| evaluation["findings"].as_u64())
                .filter(|findings| *findings > 0)
                .collect();
            // Each version has more findings than the one before.
            assert!(results.iter().rev().is_sorted(), "an older version ran again: {results:?}");
            if results.first() == Some(&count) { Ok(()) } else { Err(history.to_string()) }
        });
    }
}

/// Runs `apply`, and calls `interrupt` while its transaction has written the revision but cannot
/// commit. Returns the result of `apply`.
fn interrupt_apply(
    database_url: &str,
    apply: impl FnOnce() -> bool + Send,
    interrupt: impl FnOnce(),
) -> bool {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut connection = runtime.block_on(PgConnection::connect(database_url)).unwrap();
    let mut holder = runtime.block_on(connection.begin()).unwrap();
    // An apply updates this table after it has stored the files and goals. No other writer exists
    // in this fleet, and the lock does not block readers.
    let lock = sqlx::query("LOCK TABLE fleet_settings IN SHARE MODE");
    runtime.block_on(lock.execute(&mut *holder)).unwrap();

    std::thread::scope(|scope| {
        let applying = scope.spawn(apply);
        wait_until("the apply waits for the lock", secs(60), || {
            let query = sqlx::query_scalar::<_, i64>(
                r"SELECT count(*)
                    FROM pg_locks
                   WHERE NOT granted
                     AND mode = 'RowExclusiveLock'
                     AND relation = to_regclass('fleet_settings')
                     AND database = (SELECT oid
                                       FROM pg_database
                                      WHERE datname = current_database())",
            );
            let waiting = runtime.block_on(query.fetch_one(&mut *holder)).unwrap();
            if waiting > 0 { Ok(()) } else { Err("no session is waiting".to_owned()) }
        });
        interrupt();
        runtime.block_on(holder.rollback()).unwrap();
        applying.join().unwrap()
    })
}

#[test]
#[ignore = "runs with --full"]
fn one_revision_is_in_force_despite_crashes_races_and_invalid_files() {
    let Some(server) = postgres_server() else { return };
    let directory = tempfile::tempdir().unwrap();
    let database = TestDatabase::postgres(&server, "revisions");
    let mut fleet = TestFleet::start(directory.path(), &database.url, 0, SETTINGS);
    fleet.add_controller("ctl-2");
    fleet.start_worker();
    fleet.start_worker();
    let urls = [0, 1].map(|number| fleet.controller_url(number));
    wait_for_controllers(&urls);

    let base = active_revision(&urls[0]);
    let accepted = std::thread::scope(|scope| {
        let first = scope.spawn(|| apply_probes(&urls[0], base, 1));
        let second = apply_probes(&urls[1], base, 2);
        [first.join().unwrap(), second]
    });
    assert_ne!(accepted[0], accepted[1], "exactly one concurrent apply must succeed");
    let mut count = if accepted[0] { 1 } else { 2 };
    assert_in_force(&urls, base + 1, count);

    for (victim, next) in (0..4).zip(3..) {
        let base = active_revision(&urls[0]);
        let apply = || apply_probes(&urls[0], base, next);
        let acknowledged = interrupt_apply(&database.url, apply, || {
            if victim < 2 {
                fleet.kill_controller(victim);
            } else {
                fleet.kill_worker(victim - 2);
            }
        });
        wait_for_controllers(&urls);
        assert_eq!(acknowledged, victim != 0, "only the death of its controller fails an apply");
        let revision = base + i64::from(acknowledged);
        if acknowledged {
            count = next;
        }
        assert_in_force(&urls, revision, count);
    }

    let revision = active_revision(&urls[0]);
    let drafts = directory.path().join("drafts");
    write_file(&drafts, "goals/left.sql", &probe(9));
    write_file(&drafts, "goals/right.sql", &probe(9).replace("i > 0", "j > 0"));
    write_file(&drafts, "repairs/trim.toml", "half");
    let drafts = drafts.to_str().unwrap();
    let refused = fleet.run(&["apply", drafts, "--yes", "--reason", "a test"]);
    let printed = trued_testkit::git::output_text(&refused);
    assert_eq!(refused.status.code(), Some(1), "{printed}");
    assert!(printed.contains("right.sql:5:") && printed.contains("trim.toml:1"), "{printed}");
    assert_in_force(&urls, revision, count);
}

#[test]
fn worker_runs_only_programs_from_its_own_configuration() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let [allowed, forged] = ["allowed", "forged"].map(|name| root.join(name));
    let script = format!("#!/bin/sh\ntouch {}\n", forged.display());
    write_file(root, "bin/intruder", &script);
    let intruder = root.join("bin/intruder");
    std::fs::set_permissions(&intruder, std::fs::Permissions::from_mode(0o755)).unwrap();
    let settings = format!(
        "{SETTINGS}[programs.allowed]\ncommand = ['/bin/sh', '-c', 'cat >> {}']\n",
        allowed.display()
    );
    let database = TestDatabase::sqlite(root);
    let mut fleet = TestFleet::start(root, &database.url, 0, &settings);
    let path = format!("{}:{}", root.join("bin").display(), std::env::var("PATH").unwrap());
    fleet.environment.push(("PATH".to_owned(), path));
    fleet.start_worker();

    let mut files = trued_model::revision::DefinitionFiles::new();
    for (name, line) in [
        ("by-name", "program = 'intruder'".to_owned()),
        ("by-path", format!("program = '{}'", intruder.display())),
        ("by-command", format!("exec = ['{}']", intruder.display())),
        ("control", "program = 'allowed'".to_owned()),
    ] {
        let repair = format!("summary = 'Runs a program.'\nsubject = 'key'\n{line}\n");
        files.insert(format!("repairs/{name}.toml"), repair);
        let goal = format!(
            "-- summary: Never met.\n-- repair: {name}\n\
             -- breaker: none\n--\nSELECT '{name}' AS key FROM clock WHERE now > 0;\n"
        );
        files.insert(format!("goals/{name}.sql"), goal);
    }
    fleet.policy().store(|_| files.clone());

    wait_until("the declared program has run and the other was tried", secs(60), || {
        let backlog = fleet.json(&["backlog", "--goal", "by-name"]);
        let attempts = fleet.json(&["backlog", "--attempts"]).to_string();
        let is_tried = attempts.contains("by-name") || backlog.to_string().contains("intruder");
        if allowed.exists() && is_tried { Ok(()) } else { Err(format!("{backlog}\n{attempts}")) }
    });
    assert!(!forged.exists(), "{}", fleet.logs());
}

#[test]
#[ignore = "runs with --full"]
fn edited_repair_is_in_force_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let database = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &database.url, 0, SETTINGS);
    let edited = builtin("repairs/trim.toml").replace("= 40 ", "= 7 ");
    fleet.policy().install(&[("repairs/trim.toml", &edited)]);
    fleet.controller.as_mut().expect("running").kill();
    fleet.start_controller();
    let shown = fleet.run_ok(&["policy", "repairs", "trim"]);
    assert!(shown.contains("trim.in_flight = 7 ("), "{shown}");
}

#[test]
#[ignore = "runs with --full"]
fn data_files_edits_and_pointers_work_from_the_command_line() {
    let up = trued_testkit::up::LocalFleet::quiet(&["--fileservers", "3"]);
    let directory = tempfile::tempdir().unwrap();
    let save = |name: &str, bytes: &[u8]| {
        let path = directory.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, bytes).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let rows = "other;1\r\n".repeat(100_000) + &format!("{};2\r\n", "x".repeat(9_000)).repeat(50);
    let data =
        save("data/seats.csv", format!("\u{feff}Owner;Seats\r\nacme;0\r\n{rows}").as_bytes());
    let goal = save(
        "has_seats.sql",
        b"-- Ours\n\n-- summary: Paid.\nSELECT owner FROM data_seats WHERE seats < 1;\n",
    );
    up.run_ok(&["goal", "check", &goal]);
    let plan = up.run_ok(&["apply", &goal, &data, "--yes"]);
    assert!(plan.contains("has_seats: 1 row now") && plan.lines().count() < 300, "{plan}");
    assert!(plan.contains("data/seats.csv (100051 rows of owner"), "{plan}");
    assert_eq!(up.json(&["sql", "SELECT count(*) FROM data_seats"])["rows"][0][0], 100_051);

    let mut edit = trued();
    edit.env("VISUAL", "sed -i s/Paid/Settled/").arg("--data").arg(up.data());
    let output = edit.args(["goal", "edit", "has_seats", "--yes"]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(up.json(&["goal", "show", "has_seats"])["summary"], "Settled.");

    up.run_ok(&["repo", "create", "acme/app"]);
    assert_eq!(up.json(&["sql", "SELECT refs FROM ref_counts"])["rows"][0][0], 0);
    for (command, expected) in [
        ("why LAST_REPLICA", "docs/runbook/LAST_REPLICA.md"),
        ("why rack-1", "`trued why fs-1`"),
        ("fileserver drain --help", "fileserver evacuate"),
        ("goal --help", "`-- mode: observe`"),
        ("status --help", "Open findings alone give 0"),
    ] {
        let output = up.run(&command.split(' ').collect::<Vec<_>>());
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(text.split_whitespace().collect::<Vec<_>>().join(" ").contains(expected), "{text}");
    }
}
