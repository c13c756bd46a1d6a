//! Reports and settles the forks and imports that a crash has interrupted.

use super::crashes::{Victim, assert_complete, crash};
use crate::commands::assert_documented;
use crate::lfs;
use crate::usage_errors::execute_sql;
use std::path::{Path, PathBuf};
use trued_object_store::Digest;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::output_text;
use trued_testkit::up::replica_path;
use trued_testkit::{secs, wait_until};

/// Waits until `status` names the interrupted fork or import, and returns its ID.
pub fn wait_until_reported(fleet: &TestFleet, name: &str) -> String {
    wait_until("status reports the interruption", secs(120), || {
        let status = fleet.run_unchecked(&["status", "-o", "json"]);
        if status.contains(&format!(" {name} (ID ")) { Ok(()) } else { Err(status) }
    });
    let list = fleet.json(&["repo", "list", "--interrupted"]);
    assert_documented("repo list --interrupted", &list);
    let found = list["imports"].as_array().unwrap().iter().find(|entry| entry["name"] == name);
    found.unwrap()["id"].to_string()
}

pub fn assert_none_is_reported(fleet: &TestFleet) {
    let status = fleet.run_unchecked(&["status", "-o", "json"]);
    assert!(status.contains("HEALTH_") && !status.contains("UNKNOWN_REPOSITORY"), "{status}");
}

fn execute(fleet: &TestFleet, sql: &str) {
    execute_sql(&fleet.directory.join("trued.sqlite"), sql);
}

fn interrupt(fleet: &mut TestFleet, command: &[&str], name: &str, point: &str) -> String {
    crash(fleet, &[command, &[name]].concat(), point, Victim::Coordinator);
    execute(fleet, "UPDATE imports SET active_at = strftime('%s') * 1000 - 31000");
    wait_until_reported(fleet, name)
}

fn interrupt_fork(fleet: &mut TestFleet, name: &str, point: &str) -> String {
    interrupt(fleet, &["repo", "fork", "parent"], name, point)
}

#[track_caller]
fn assert_prints(fleet: &TestFleet, command: &[&str], expected: &str) {
    let output = fleet.run(&[&["repo"], command, &["--yes", "--reason", "a test"]].concat());
    assert!(output_text(&output).contains(expected), "{}", output_text(&output));
}

fn lfs_object(fleet: &TestFleet, id: &str) -> PathBuf {
    let mut fleets = std::fs::read_dir(fleet.directory.join("store/lfs")).unwrap();
    fleets.next().unwrap().unwrap().path().join(id).join(Digest::of(b"large").sha256.to_string())
}

#[test]
#[ignore = "runs with --full"]
fn interrupted_creation_is_reported_until_one_command_settles_it() {
    if !lfs::require_git_lfs() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let store = root.join("store");
    std::fs::create_dir(&store).unwrap();
    let settings =
        format!("[goals]\nschedule = \"0 0 0 1 1 *\"\n[lfs]\nurl = \"{}\"\n", store.display());
    let mut fleet = TestFleet::start(root, &TestDatabase::sqlite(root).url, 3, &settings);
    let source = lfs::init(root);
    lfs::commit(&source, "a.bin", b"large");
    fleet.run_ok(&["repo", "import", source.to_str().unwrap(), "--name", "parent"]);

    adoption_completes_a_fork_whose_name_is_taken(&mut fleet, &source);
    let id = interrupt_fork(&mut fleet, "empty", "fork.planned");
    assert_prints(&fleet, &["adopt", &id], "too few");
    assert_prints(&fleet, &["abandon", &id], "abandoned");
    let id = interrupt(&mut fleet, &["repo", "create"], "new", "import.written");
    assert_prints(&fleet, &["abandon", &id], "abandoned; 3 replicas");
    fork_with_a_purged_object_can_only_be_abandoned(&mut fleet);
    assert_none_is_reported(&fleet);
}

#[test]
#[ignore = "runs with --full"]
fn interrupted_creation_expires_only_if_it_has_certainly_stored_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let store = root.join("store");
    std::fs::create_dir(&store).unwrap();
    let settings = format!("[backup]\nurl = \"{}\"\n", store.display());
    let mut fleet = TestFleet::start(root, &TestDatabase::sqlite(root).url, 3, &settings);
    crash(&mut fleet, &["repo", "create", "written"], "import.written", Victim::Coordinator);
    let backed_up = interrupt(&mut fleet, &["repo", "create"], "backed-up", "import.planned");
    for name in ["on-former-disk", "recent", "empty"] {
        crash(&mut fleet, &["repo", "create", name], "import.planned", Victim::Coordinator);
    }

    let status = fleet.json(&["status"]);
    let backup = store.join("backups").join(status["fleet_id"].as_str().unwrap()).join(backed_up);
    std::fs::create_dir_all(&backup).unwrap();
    std::fs::write(backup.join("record"), "").unwrap();
    execute(&fleet, "UPDATE fileservers SET root_changed_at = 2 WHERE id = 1");
    execute(&fleet, "UPDATE imports SET created_at = 1 WHERE name = 'on-former-disk'");
    execute(&fleet, "UPDATE imports SET active_at = strftime('%s') * 1000 - 31000");
    execute(&fleet, "UPDATE imports SET active_at = 0 WHERE name <> 'recent'");
    fleet.start_worker();
    wait_until("only the empty one has expired", secs(80), || {
        let list = fleet.json(&["repo", "list", "--interrupted"]);
        let names: Vec<_> =
            list["imports"].as_array().unwrap().iter().map(|entry| &entry["name"]).collect();
        let is_expected = names == ["written", "backed-up", "on-former-disk", "recent"];
        if is_expected { Ok(()) } else { Err(format!("{list}\n{}", fleet.logs())) }
    });
}

fn adoption_completes_a_fork_whose_name_is_taken(fleet: &mut TestFleet, source: &Path) {
    let id = interrupt_fork(fleet, "taken", "fork.written");
    let assert_both_refuse = |expected: &str| {
        assert_prints(fleet, &["adopt", &id], expected);
        assert_prints(fleet, &["abandon", &id], expected);
    };
    execute(fleet, "UPDATE imports SET active_at = created_at + 3600000");
    assert_none_is_reported(fleet);
    assert_both_refuse("may still be running");
    execute(fleet, "UPDATE imports SET active_at = strftime('%s') * 1000 - 31000");

    // A push that a restored database has lost.
    let replica = fleet.directory.join("fs-1").join(replica_path(id.parse().unwrap()));
    let file = replica.with_extension("json");
    let original = std::fs::read(&file).unwrap();
    let mut identity: serde_json::Value = serde_json::from_slice(&original).unwrap();
    identity["version"] = 2.into();
    identity.as_object_mut().unwrap().remove("crc32");
    std::fs::write(&file, identity.to_string()).unwrap();
    assert_both_refuse("trued inventory rebuild");
    std::fs::write(&file, original).unwrap();

    fleet.run_ok(&["repo", "create", "taken"]);
    assert_prints(fleet, &["adopt", &id], "is taken");
    assert_prints(fleet, &["adopt", &id, "--name", "kept", "--dry-run"], "would become");
    assert!(!lfs_object(fleet, &id).exists());
    assert_prints(fleet, &["adopt", &id, "--name", "kept"], "is now the repository kept");
    assert_complete(fleet, "kept", source);
    lfs::assert_content(&lfs_object(fleet, &id), b"large");
    assert_eq!(fleet.json(&["repo", "show", "kept"])["parent"]["name"], "parent");
    assert!(fleet.run_ok(&["audit"]).contains("repo.adopt"));
}

fn fork_with_a_purged_object_can_only_be_abandoned(fleet: &mut TestFleet) {
    let id = interrupt_fork(fleet, "leaky", "fork.written");
    let object = lfs_object(fleet, &id);
    std::fs::create_dir(object.parent().unwrap()).unwrap();
    std::fs::write(&object, b"large").unwrap();
    let oid = Digest::of(b"large").sha256.to_string();
    let purge = ["repo", "purge-lfs", "parent", &oid, "--yes", "--reason", "a leak"];
    let unfinished = fleet.run(&[purge.as_slice(), &["--timeout", "1ms"]].concat());
    assert_eq!(unfinished.status.code(), Some(6), "no worker runs: {unfinished:?}");
    assert_prints(fleet, &["adopt", &id], "were purged");
    assert!(object.exists());

    assert_prints(fleet, &["abandon", &id], "abandoned; 3 replicas");
    fleet.start_worker();
    let replica = replica_path(id.parse().unwrap());
    wait_until("its files are deleted", secs(120), || {
        let findings = fleet.run_unchecked(&["goal", "evaluate", "orphans-removed"]);
        let has_replica = |name: &&str| fleet.directory.join(name).join(&replica).exists();
        let remains = object.exists() || ["fs-1", "fs-2", "fs-3"].iter().any(has_replica);
        if remains { Err(findings) } else { Ok(()) }
    });
}
