//! Kills each process that takes part in a fork or an import.

use super::history;
use crate::batches::replica_rows;
use std::path::Path;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git, git_succeeds, output_text};
use trued_testkit::process::{Process, trued};
use trued_testkit::source::{heavy, references, try_references};
use trued_testkit::{secs, wait_until, wait_until_with_diagnostics};

/// There is no worker, so nothing repairs a fork before it is checked.
const SETTINGS: &str = "[goals]\nschedule = \"0 0 0 1 1 *\"\n";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Victim {
    /// The agent that has reached the failpoint.
    Agent,
    Client,
    Coordinator,
    Everyone,
}

/// Only the first fork has to add a base to the cache.
const CRASHES: [(&str, Victim); 7] = [
    ("base.adopting", Victim::Everyone),
    ("fork.planned", Victim::Coordinator),
    ("fork.linked", Victim::Agent),
    ("fork.written", Victim::Coordinator),
    ("staging.publishing", Victim::Everyone),
    ("staging.publishing", Victim::Agent),
    ("staging.publishing", Victim::Coordinator),
];

#[test]
#[ignore = "runs with --full"]
fn a_crash_leaves_a_complete_fork_or_none() {
    let directory = tempfile::tempdir().unwrap();
    let database = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &database.url, 3, SETTINGS);
    let source = directory.path().join("parent");
    history::generate(&source, 3);
    fleet.run_ok(&["repo", "import", source.to_str().unwrap()]);

    for (number, (point, victim)) in CRASHES.into_iter().enumerate() {
        let name = format!("fork-{number}");
        crash_fork(&mut fleet, &name, point, victim);
        if exists(&fleet, &name) {
            assert_complete(&fleet, &name, &source);
        }
        repeat_until_it_exists(&fleet, &name, &["repo", "fork", "parent", &name]);
        assert_complete(&fleet, &name, &source);
    }
    abandoned_fork_is_not_adopted(&mut fleet, &source);
}

#[test]
#[ignore = "runs with --full"]
fn a_first_fork_finishes_after_its_client_has_given_up() {
    let directory = tempfile::tempdir().unwrap();
    let database = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &database.url, 3, SETTINGS);
    let source = directory.path().join("parent");
    history::generate(&source, 3);
    fleet.run_ok(&["repo", "import", source.to_str().unwrap()]);

    crash_fork(&mut fleet, "fork", "fork.planned", Victim::Client);
    wait_until("the fork exists", secs(120), || {
        exists(&fleet, "fork").then_some(()).ok_or_else(String::new)
    });
    assert_complete(&fleet, "fork", &source);
}

#[test]
#[ignore = "runs with --full"]
fn a_crash_leaves_a_complete_import_or_none() {
    let directory = tempfile::tempdir().unwrap();
    let database = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &database.url, 3, SETTINGS);
    // More than the sockets buffer, so that a client is cut off within its pack.
    let source = heavy(directory.path(), "source", 12 << 20);
    git(&source, &["config", "pack.compression", "0"]);
    for (name, point, victim) in [
        ("cut", "import.planned", Victim::Client),
        ("written", "import.written", Victim::Coordinator),
        ("staged", "staging.publishing", Victim::Everyone),
        ("degraded", "staging.publishing", Victim::Agent),
    ] {
        let command = ["repo", "import", source.to_str().unwrap(), "--name", name];
        crash(&mut fleet, &command, point, victim);
        assert_eq!(exists(&fleet, name), victim == Victim::Agent, "{name}");
        repeat_until_it_exists(&fleet, name, &command);
        assert_complete(&fleet, name, &source);
    }
}

/// Whoever creates the name next may have no right to read the parent.
fn abandoned_fork_is_not_adopted(fleet: &mut TestFleet, source: &Path) {
    crash_fork(fleet, "reused", "fork.written", Victim::Coordinator);
    assert!(!exists(fleet, "reused"));
    repeat_until_it_exists(fleet, "reused", &["repo", "create", "reused"]);
    let tip = git(source, &["rev-parse", "main"]);
    for replica in fleet.replicas("reused") {
        assert!(!git_succeeds(&replica.path, &["cat-file", "-e", &tip]), "{replica:?}");
    }
}

fn crash_fork(fleet: &mut TestFleet, name: &str, point: &str, victim: Victim) {
    crash(fleet, &["repo", "fork", "parent", name], point, victim);
}

/// Holds a command at the failpoint, kills the victim and restarts it.
pub(super) fn crash(fleet: &mut TestFleet, command: &[&str], point: &str, victim: Victim) {
    std::fs::write(fleet.failpoints_file(), format!("{point} stop")).unwrap();
    let start = || Process::start(trued().args(["--url", &fleet.url]).args(command));
    let mut client = start();
    let has_stopped = || {
        // An earlier crash may have interrupted the scan that new names wait for.
        if client.has_exited() && client.logs().contains("new names wait") {
            client = start();
        }
        let mut processes = fleet.agents.iter().chain(&fleet.controller);
        if processes.any(Process::is_stopped) { Ok(()) } else { Err(client.logs()) }
    };
    let what = format!("a process stops at {point}");
    wait_until_with_diagnostics(&what, secs(120), has_stopped, || fleet.logs());

    if victim == Victim::Client {
        client.kill();
        fleet.controller.as_ref().unwrap().signal("CONT");
        return;
    }
    if victim != Victim::Agent {
        client.kill();
        fleet.controller.as_mut().unwrap().kill();
    }
    for agent in &mut fleet.agents {
        match victim {
            Victim::Client | Victim::Coordinator => agent.signal("CONT"),
            Victim::Agent if !agent.is_stopped() => {}
            Victim::Agent | Victim::Everyone => agent.kill(),
        }
    }
    client.wait_for_exit(secs(180));

    if victim != Victim::Agent {
        fleet.start_controller();
    }
    for number in 1..=fleet.agents.len() {
        if fleet.agents[number - 1].has_exited() {
            fleet.restart_agent(number);
        }
        wait_until("the agent responds", secs(60), || fleet.check_agent(number));
    }
    fleet.wait_until_countable();
}

fn exists(fleet: &TestFleet, name: &str) -> bool {
    fleet.run(&["repo", "show", name]).status.success()
}

/// Repeats a command that a crash has interrupted, unless it took effect.
pub fn repeat_until_it_exists(fleet: &TestFleet, name: &str, command: &[&str]) {
    wait_until(&format!("{name} can be created"), secs(120), || {
        let output = fleet.run(command);
        if exists(fleet, name) { Ok(()) } else { Err(output_text(&output)) }
    });
}

/// Asserts that a quorum is recorded as healthy, and that every such replica is.
pub(super) fn assert_complete(fleet: &TestFleet, name: &str, source: &Path) {
    let mut replicas = replica_rows(fleet);
    replicas.retain(|replica| replica.name == name && replica.is_healthy());
    assert!(replicas.len() >= 2, "{name}: {replicas:#?}");
    for replica in replicas {
        assert_eq!(try_references(&replica.path), Some(references(source)), "{replica:?}");
        assert!(git_succeeds(&replica.path, &["fsck", "--full"]), "{replica:?}");
    }
}
