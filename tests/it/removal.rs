//! Tests crashes during replica removal, and removing and undeleting repositories.

use serde_json::Value;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use trued_db::testing::postgres_server;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::git_succeeds;
use trued_testkit::process::{Process, trued};
use trued_testkit::source::{references, small, try_references};
use trued_testkit::up::{LocalFleet, ReplicaInfo, assert_healthy, replicas};
use trued_testkit::{is_long, secs, wait_until};

/// Uses short leases so that they expire during the test. Goals are evaluated only on request.
const SETTINGS: &str = r#"
[goals]
schedule = "0 0 0 1 1 *"
[worker]
lease = "6s"
"#;

/// The goals that start a removal or repair what an interrupted one leaves behind.
const REMOVAL_GOALS: &[&str] =
    &["replicas-not-excess", "changes-finish", "inventory-matches", "replicas-match"];

/// Which process to kill.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victim {
    Worker,
    Agent,
    Both,
}

/// Failpoints in a removal: before and after the intent is recorded, during and after the rename,
/// and before the outcome is recorded.
const SINGLE_CRASHES: [(&str, Victim); 9] = [
    ("removal.confirmed", Victim::Worker),
    ("removal.marked", Victim::Agent),
    ("quarantine.metadata-written", Victim::Agent),
    ("quarantine.renamed", Victim::Worker),
    ("removal.renamed", Victim::Agent),
    ("removal.confirmed", Victim::Agent),
    ("removal.marked", Victim::Worker),
    ("quarantine.renamed", Victim::Agent),
    ("removal.renamed", Victim::Worker),
];
const DOUBLE_CRASHES: [(&str, Victim); 4] = [
    ("removal.confirmed", Victim::Both),
    ("removal.marked", Victim::Both),
    ("quarantine.renamed", Victim::Both),
    ("removal.renamed", Victim::Both),
];

/// Covers each failpoint once, or with both the worker and the agent under `TRUED_TEST_LONG`.
#[test]
#[ignore = "runs with --full"]
fn removal_survives_crash_at_every_failpoint() {
    let directory = tempfile::tempdir().expect("create directory");
    let cases = if is_long() { &SINGLE_CRASHES[..] } else { &SINGLE_CRASHES[..5] };
    crash_cases(directory.path(), &TestDatabase::sqlite(directory.path()), cases);
}

#[test]
#[ignore = "runs with --full"]
fn removal_survives_worker_and_agent_crashing_together() {
    let directory = tempfile::tempdir().expect("create directory");
    let engine = postgres_server().map(|server| TestDatabase::postgres(&server, "removal"));
    crash_cases(
        directory.path(),
        &engine.unwrap_or_else(|| TestDatabase::sqlite(directory.path())),
        &DOUBLE_CRASHES,
    );
}

fn crash_cases(directory: &Path, engine: &TestDatabase, crash_cases: &[(&str, Victim)]) {
    let mut fleet = TestFleet::start(directory, &engine.url, 4, SETTINGS);
    trim_immediately(&fleet);
    fleet.start_worker();
    let names: Vec<String> = (0..crash_cases.len()).map(|n| format!("r{n}")).collect();
    for name in &names {
        let source = small(directory, name, 3);
        fleet.run_ok(&["repo", "import", source.to_str().expect("text"), "--replicas", "4"]);
    }
    evaluate_until_met(&fleet);
    for (name, (point, victim)) in names.iter().zip(crash_cases) {
        crash_at(&mut fleet, name, point, *victim);
    }
    evaluate_until_met(&fleet);
    for name in &names {
        assert_healthy(&fleet.replicas(name), &directory.join(name), 3);
        assert_eq!(quarantined_count(&fleet, &fleet.json(&["repo", "show", name])), 1, "{name}");
    }
}

/// Removes excess replicas without the usual grace period.
pub fn trim_immediately(fleet: &TestFleet) {
    fleet.policy().set_goal("replicas-not-excess", &["param.grace=1s"]);
}

/// Evaluates all goals once. Returns the output as an error unless all are met.
pub fn evaluate(fleet: &TestFleet) -> Result<(), String> {
    evaluate_goals(fleet, &[])
}

/// Like [`evaluate`], but only for `goals` unless that list is empty.
fn evaluate_goals(fleet: &TestFleet, goals: &[&str]) -> Result<(), String> {
    let output = fleet.run(&[&["goal", "evaluate"], goals].concat());
    let result = [output.stdout, output.stderr].concat();
    if output.status.success() {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&result).into_owned())
    }
}

/// Evaluates all goals repeatedly until they are met.
pub fn evaluate_until_met(fleet: &TestFleet) {
    wait_until("every goal is met", secs(120), || {
        evaluate(fleet).map_err(|unmet| format!("{unmet}\n{}", fleet.logs()))
    });
}

/// Returns the number of the fileserver targeted by the repository's running removal.
fn removal_target(fleet: &TestFleet, name: &str) -> Option<usize> {
    let live = fleet.json(&["backlog", "--attempts"]);
    let attempts = live["attempts"].as_array().expect("attempts");
    let ours = attempts
        .iter()
        .find(|attempt| attempt["repository"] == name && attempt["step"] == "remove")?;
    ours["destination"].as_str()?.strip_prefix("fs-")?.parse().ok()
}

fn crash_at(fleet: &mut TestFleet, name: &str, point: &str, victim: Victim) {
    let label = format!("{victim:?} killed at {point}");
    std::fs::write(fleet.failpoints_file(), format!("{point} stop")).expect("written");
    fleet.run_ok(&["repo", "set", name, "--replicas", "3"]);
    wait_until(&format!("a process stops at {point}"), secs(90), || {
        if !fleet.failpoints_file().exists() {
            return Ok(());
        }
        let result = evaluate_goals(fleet, REMOVAL_GOALS);
        Err(format!("{result:?}\n{}", fleet.logs()))
    });
    // A process deletes the file before it stops itself, and would miss a `CONT` in between.
    wait_until(&format!("the process has stopped, {label}"), secs(30), || {
        let has_stopped = fleet.agents.iter().chain(&fleet.workers).any(Process::is_stopped);
        if has_stopped { Ok(()) } else { Err(fleet.logs()) }
    });
    let mut agent_number = fleet.agents.iter().position(Process::is_stopped).map(|index| index + 1);
    // The stopped worker's lease may expire first. A replica that is already marked then has no
    // attempt until the next evaluation, but its state identifies it.
    let marked = || {
        let shown = replicas(&fleet.json(&["repo", "show", name]));
        shown.iter().find(|replica| replica.state == "removing").map(ReplicaInfo::fileserver_number)
    };
    wait_until(&format!("the removal's target is known, {label}"), secs(30), || {
        agent_number = agent_number.or_else(marked).or_else(|| removal_target(fleet, name));
        if agent_number.is_some() {
            return Ok(());
        }
        let result = evaluate_goals(fleet, REMOVAL_GOALS);
        Err(format!("{result:?}\n{}", fleet.logs()))
    });
    let agent_number = agent_number.expect("no attempt found");
    // The surviving process resumes from where it stopped.
    match victim {
        Victim::Worker => {
            fleet.workers[0].kill();
            fleet.agents[agent_number - 1].signal("CONT");
        }
        Victim::Agent => {
            fleet.agents[agent_number - 1].kill();
            fleet.workers[0].signal("CONT");
        }
        Victim::Both => {
            fleet.workers[0].kill();
            fleet.agents[agent_number - 1].kill();
        }
    }
    assert!(intact_replicas(fleet, name).len() >= 3, "{label}: too few replicas remain");
    fleet.restart_exited();
    // The dead worker's lease may still be valid during the first evaluation. The second must be
    // enough.
    let _ = evaluate_goals(fleet, REMOVAL_GOALS);
    wait_until(&format!("no removal is running, {label}"), secs(60), || {
        removal_target(fleet, name).map_or(Ok(()), |_| Err(fleet.logs()))
    });
    fleet.wait_until_countable();
    let _ = evaluate(fleet);
    wait_until(&format!("the database matches the disks, {label}"), secs(90), || {
        let shown = fleet.json(&["repo", "show", name]);
        let rows = replicas(&shown);
        let on_disk = intact_replicas(fleet, name);
        assert!(on_disk.len() >= 3, "{label}: {on_disk:?}");
        let is_healthy = |replica: &ReplicaInfo| {
            replica.state == "live" && replica.in_sync && replica.path.is_dir()
        };
        let recorded = shown["quarantined"].as_array().map_or(0, Vec::len);
        let quarantined = quarantined_count(fleet, &shown);
        let same =
            rows.iter().all(is_healthy) && rows.len() == on_disk.len() && recorded == quarantined;
        if same && rows.len() + quarantined == 4 {
            return Ok(());
        }
        Err(format!("{on_disk:?} {quarantined}\n{shown:#}\n{}", fleet.logs()))
    });
    // Finish this removal so that it does not hit the next case's failpoint.
    wait_until(&format!("one replica is quarantined, {label}"), secs(120), || {
        let shown = fleet.json(&["repo", "show", name]);
        if replicas(&shown).len() == 3 && quarantined_count(fleet, &shown) == 1 {
            return Ok(());
        }
        let result = evaluate_goals(fleet, REMOVAL_GOALS);
        Err(format!("{result:?}\n{}", fleet.logs()))
    });
}

/// Lists the repository's intact replicas on disk.
fn intact_replicas(fleet: &TestFleet, name: &str) -> Vec<PathBuf> {
    let source = fleet.directory.join(name);
    let id = fleet.json(&["repo", "show", name])["id"].as_i64().expect("missing id");
    let relative_path = trued_testkit::up::replica_path(id);
    let paths = (1..=4).map(|n| fleet.directory.join(format!("fs-{n}")).join(&relative_path));
    let is_intact = |path: &PathBuf| {
        path.is_dir()
            && git_succeeds(path, &["fsck", "--connectivity-only"])
            && try_references(path) == Some(references(&source))
    };
    paths.filter(is_intact).collect()
}

/// Counts the repository's intact replicas in quarantine.
fn quarantined_count(fleet: &TestFleet, shown: &Value) -> usize {
    let id = shown["id"].as_i64().expect("missing id");
    let mut found = 0;
    for n in 1..=4 {
        let Ok(entries) = std::fs::read_dir(fleet.directory.join(format!("fs-{n}/quarantine")))
        else {
            continue;
        };
        for entry in entries {
            let path = entry.expect("read directory entry").path();
            let name = path.file_name().expect("missing file name").to_string_lossy().into_owned();
            let own = name.starts_with(&format!("{id}-")) && path.is_dir();
            found += usize::from(own && git_succeeds(&path, &["fsck", "--connectivity-only"]));
        }
    }
    found
}

/// Reads all files of a replica.
fn snapshot(replica: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    let mut pending = vec![replica.to_owned()];
    while let Some(directory) = pending.pop() {
        for entry in std::fs::read_dir(&directory).expect("read directory") {
            let path = entry.expect("read directory entry").path();
            if path.is_dir() {
                pending.push(path);
            } else {
                files.insert(
                    path.strip_prefix(replica).expect("below").to_owned(),
                    std::fs::read(&path).expect("read"),
                );
            }
        }
    }
    files
}

fn snapshots(replica_list: &[ReplicaInfo]) -> Vec<BTreeMap<PathBuf, Vec<u8>>> {
    replica_list.iter().map(|replica| snapshot(&replica.path)).collect()
}

#[test]
fn undelete_restores_removed_repository_exactly() {
    let up = LocalFleet::quiet(&[]);
    let source = small(&up.sources(), "kept", 4);
    up.run_ok(&["repo", "import", source.to_str().expect("text")]);
    up.wait_until_goals_met(secs(60));
    let replica_list = up.replicas("kept");
    let before = snapshots(&replica_list);
    let id = up.json(&["repo", "show", "kept"])["id"].to_string();

    let rejected = trued()
        .arg("--data")
        .arg(up.data())
        .args(["repo", "remove", "kept", "--reason", "over"])
        .output();
    let rejected = rejected.expect("run trued");
    assert_eq!(rejected.status.code(), Some(4), "removal must require confirmation");
    assert_eq!(
        up.run(&["repo", "remove", "kept", "--yes"]).status.code(),
        Some(2),
        "removal must require a reason"
    );
    let dry = up.run_ok(&["repo", "remove", "kept", "--reason", "over", "--dry-run"]);
    assert!(dry.contains("would be removed"), "{dry}");
    assert_eq!(up.replicas("kept").len(), 3);

    up.run_ok(&["repo", "remove", "kept", "--reason", "over", "--yes"]);
    assert_eq!(
        up.run(&["repo", "show", "kept"]).status.code(),
        Some(2),
        "the name should no longer resolve"
    );
    let listed = up.run_ok(&["repo", "list", "--removed"]);
    assert!(listed.contains("kept"), "{listed}");
    up.run_ok(&["repo", "create", "kept"]);
    up.wait_until_goals_met(secs(60));
    assert_eq!(
        snapshots(&replica_list),
        before,
        "disks must not change during the retention period"
    );

    let taken = up.run(&["repo", "undelete", "kept"]);
    assert!(!taken.status.success() && String::from_utf8_lossy(&taken.stderr).contains("--name"));
    up.run_ok(&["repo", "undelete", &id, "--name", "back"]);
    up.wait_until_goals_met(secs(60));
    assert_healthy(&up.replicas("back"), &source, 3);
    assert_eq!(snapshots(&up.replicas("back")), before, "the replicas should be byte-identical");

    up.run_ok(&["repo", "rename", "back", "kept-again"]);
    let replica_list = up.replicas("kept-again");
    assert_eq!(replica_list.len(), 3);
    // Each replica's identity file must get the new name, because the database may be rebuilt from
    // it.
    wait_until("every identity file is updated", secs(60), || {
        let identity = |replica: &ReplicaInfo| {
            std::fs::read_to_string(replica.path.with_extension("json")).unwrap_or_default()
        };
        let old: Vec<_> = replica_list
            .iter()
            .filter(|replica| !identity(replica).contains("kept-again"))
            .collect();
        if old.is_empty() { Ok(()) } else { Err(format!("{old:#?}")) }
    });
    assert_eq!(up.run(&["repo", "show", "back"]).status.code(), Some(2));
}
