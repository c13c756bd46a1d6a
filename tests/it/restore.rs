//! Restores from backups. A database that is rolled back catches up with the disks by itself.
//! Rolled-back disks never win by majority.

use crate::push::{clone_with_commit, identical_refs, wait_for_identical_refs};
use crate::records::wait_for_record;
use crate::router::clone_url;
use std::path::{Path, PathBuf};
use std::process::Command;
use trued_testkit::description::wait_for_description;
use trued_testkit::git::{git, git_client, git_client_ok, git_succeeds, output_text};
use trued_testkit::source::{references, small};
use trued_testkit::up::{LocalFleet, ReplicaInfo};
use trued_testkit::{secs, wait_until};

/// The database file and SQLite's write-ahead log files.
const DATABASE_FILES: [&str; 3] = ["trued.db", "trued.db-wal", "trued.db-shm"];

/// Starts three fileservers. Only the goals that handle a rollback are evaluated frequently.
fn start_fleet() -> LocalFleet {
    let up = LocalFleet::quiet(&["--fileservers", "3"]);
    up.policy()
        .schedule(&["inventory-matches", "pushes-finish", "replicas-exist", "replicas-match"], 5);
    up
}

pub fn stop(up: &mut LocalFleet) {
    up.process().signal("TERM");
    up.process().wait_for_exit(secs(30));
}

/// Replaces the database files in `to` with those in `from`.
pub fn copy_database(from: &Path, to: &Path) {
    for name in DATABASE_FILES {
        let _ = std::fs::remove_file(to.join(name));
        if from.join(name).exists() {
            std::fs::copy(from.join(name), to.join(name)).expect("copied");
        }
    }
}

#[test]
#[ignore = "runs with --full"]
fn restored_database_loses_no_push() {
    let mut up = start_fleet();
    let sources = up.sources();
    for name in ["lost", "kept"] {
        let source = small(&sources, name, 3);
        up.run_ok(&["repo", "import", source.to_str().expect("text")]);
    }
    let dir = up.directory.path().join("clients");
    std::fs::create_dir(&dir).expect("create directory");
    let work_dir = clone_with_commit(&dir, &clone_url(&up, "lost"), "before");
    git_client_ok(&work_dir, &["push", "-q", "origin", "before"]);
    up.wait_until_goals_met(secs(60));

    stop(&mut up);
    let backup = up.directory.path().join("backup");
    std::fs::create_dir(&backup).expect("create directory");
    copy_database(&up.data(), &backup);
    up.launch();
    // The router's address has changed. Each push creates an epoch that the backup lacks.
    git_client_ok(&work_dir, &["remote", "set-url", "origin", &clone_url(&up, "lost")]);
    for n in 0..5 {
        git(&work_dir, &["commit", "-q", "--allow-empty", "-m", &format!("after {n}")]);
        git_client_ok(&work_dir, &["push", "-q", "origin", "before"]);
    }
    let tip = git(&work_dir, &["rev-parse", "HEAD"]);
    let acknowledged = wait_for_identical_refs(|| up.replicas("lost"), 3);
    assert!(acknowledged.contains(&tip), "{acknowledged}");
    stop(&mut up);
    copy_database(&backup, &up.data());
    up.launch();

    // A push that comes before the controller has noticed the rollback must overwrite nothing.
    let url = clone_url(&up, "lost");
    wait_until("the database has caught up", secs(90), || {
        let pushed = git_client(&work_dir, &["push", "-q", &url, "HEAD:refs/heads/late"]);
        if pushed.status.success() { Ok(()) } else { Err(output_text(&pushed)) }
    });
    let other = clone_with_commit(&dir, &clone_url(&up, "kept"), "other");
    git_client_ok(&other, &["push", "-q", "origin", "other"]);
    let status = up.json(&["status"])["health"].to_string();
    assert!(status.contains("tokens") && !status.contains("DATABASE_BEHIND"), "{status}");
    up.run_ok(&["goal", "approve", "--breaker", "recovered", "--reason", "reviewed"]);
    up.wait_until_goals_met(secs(60));
    let all = wait_for_identical_refs(|| up.replicas("lost"), 3);
    assert!(all.contains(&format!("{tip} refs/heads/before")), "{all}");
    assert!(all.contains(&format!("{tip} refs/heads/late")), "{all}");
}

#[test]
#[ignore = "runs with --full"]
fn fileserver_that_claims_to_be_ahead_is_overruled_and_copied_again() {
    let mut up = start_fleet();
    let source = small(&up.sources(), "thing", 1);
    up.run_ok(&["repo", "import", source.to_str().expect("text")]);
    let before = catalog(&up);
    let faulty = up.replicas("thing").remove(0);
    stop(&mut up);
    let file = faulty.path.with_extension("json");
    let version = || {
        let identity = serde_json::from_slice::<serde_json::Value>(&std::fs::read(&file).ok()?);
        identity.ok()?["version"].as_i64()
    };
    let mut identity: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    identity["version"] = 999.into();
    identity.as_object_mut().unwrap().remove("crc32");
    std::fs::write(&file, identity.to_string()).unwrap();
    let seen = faulty.path.with_extension("seen");
    let mut entry: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&seen).unwrap()).unwrap();
    entry["version"] = 999.into();
    std::fs::write(&seen, entry.to_string()).unwrap();
    up.launch();

    wait_until("the replica is copied again", secs(60), || match version() {
        Some(1) => Ok(()),
        other => Err(format!("{other:?}: {}", up.run_ok(&["why", "thing"]))),
    });
    assert_eq!(catalog(&up), before);
    assert!(std::fs::read_dir(root(&faulty).join("quarantine")).unwrap().next().is_some());
    git_client_ok(&source, &["push", "-q", &clone_url(&up, "thing"), "main:refs/heads/later"]);
    let health = up.json(&["status"])["health"].to_string();
    assert!(
        !health.contains("DATABASE_BEHIND") && !health.contains("GOALS_UNCONFIRMED"),
        "{health}"
    );
}

/// Returns the ID, name and version of every repository that is not removed.
fn catalog(up: &LocalFleet) -> Vec<String> {
    let list = up.json(&["repo", "list"]);
    let rows = list["repositories"].as_array().expect("expected an array").iter().map(|row| {
        let shown = up.json(&["repo", "show", row["name"].as_str().expect("missing name")]);
        format!("{} {} {} {}", shown["id"], shown["name"], shown["version"], shown["checksum"])
    });
    rows.collect()
}

#[test]
#[ignore = "runs with --full"]
fn one_command_recovers_an_old_or_lost_database() {
    let mut up = LocalFleet::quiet(&["--fileservers", "4"]);
    up.run_ok(&["fileserver", "retire", "fs-4"]);
    let source = small(&up.sources(), "pushed", 1);
    up.run_ok(&["repo", "import", source.to_str().expect("text")]);
    for name in ["old-name", "removed"] {
        up.run_ok(&["repo", "create", name]);
    }
    stop(&mut up);
    let backup = up.directory.path().join("backup");
    std::fs::create_dir(&backup).expect("create directory");
    copy_database(&up.data(), &backup);

    // The retired fileserver's agent no longer runs, and nothing waits for it.
    up.launch();
    assert!(!up.logs().contains("fs-4"), "{}", up.logs());
    for command in [&["status"][..], &["component", "list"], &["inventory", "verify"]] {
        let shown = up.json(command).to_string();
        assert!(shown.contains("fs-3") && !shown.contains("fs-4"), "{shown}");
    }
    assert!(!up.metrics().contains("fs-4"));

    let work_dir = clone_with_commit(&backup, &clone_url(&up, "pushed"), "topic");
    git_client_ok(&work_dir, &["push", "-q", "origin", "topic"]);
    wait_for_identical_refs(|| up.replicas("pushed"), 3);
    up.run_ok(&["repo", "rename", "old-name", "new-name"]);
    wait_for_record(&up.replicas("new-name"), "new-name");
    let removed = up.replicas("removed");
    up.run_ok(&["repo", "remove", "removed", "--yes", "--reason", "test"]);
    wait_for_record(&removed, r#""removed_at_version":1"#);
    up.run_ok(&["repo", "create", "created"]);
    change_policy(&up);
    wait_for_record(&up.replicas("created"), "created");
    up.run_ok(&["branch-rule", "set", "keep-topic", "--repo", "pushed", "--branch", "topic"]);
    let policy = described_policy(&up);
    assert!(policy["ssh_host_key"].is_string() && policy.to_string().contains("keep-topic"));
    let assert_policy_holds = |up: &LocalFleet, policy: &serde_json::Value| {
        assert_eq!(&described_policy(up), policy);
        let deletion = git_client(&work_dir, &["push", &clone_url(up, "pushed"), ":topic"]);
        let printed = output_text(&deletion);
        assert!(!deletion.status.success() && printed.contains("keep-topic"), "{printed}");
    };
    let expected = catalog(&up);
    // Like a purged repository, this one leaves no replica behind.
    up.run_ok(&["repo", "create", "forgotten"]);
    let forgotten = up.json(&["repo", "show", "forgotten"])["id"].as_i64();
    let replicas = up.replicas("forgotten");
    stop(&mut up);
    for replica in replicas {
        shell(&format!("rm -r {}.*", replica.path.with_extension("").display()));
    }

    copy_database(&backup, &up.data());
    for flags in [&["--dry-run"][..], &[]] {
        let report = up.json(&[&["inventory", "rebuild"][..], flags].concat());
        for count in ["repositories", "rolled_forward", "renamed", "removed"] {
            assert_eq!(report[count], 1, "{count} in {report:#}");
        }
        assert_eq!(report["highest"].as_i64(), forgotten);
        assert_eq!(report["unresolved"], 0, "{report:#}");
    }
    up.launch();
    assert_eq!(catalog(&up), expected);
    assert_policy_holds(&up, &policy);
    git_client_ok(&work_dir, &["push", "-q", &clone_url(&up, "pushed"), "topic:late"]);
    wait_for_identical_refs(|| up.replicas("pushed"), 3);
    let expected = catalog(&up);
    stop(&mut up);

    copy_database(Path::new("/nonexistent"), &up.data());
    assert_rebuild_without_the_key_needs_approval(&up);
    let _ = std::fs::remove_file(up.data().join("fileservers/fs-4/policy.json"));
    let report = up.run_ok(&["inventory", "rebuild"]);
    assert!(report.contains("WEIGHT 0     fs-4:") && report.contains("tokens"), "{report}");
    up.launch();
    assert_eq!(catalog(&up), expected);
    assert_policy_holds(&up, &policy);
    assert_rebuild_holds_deletions_until_it_is_approved(&up);
    // That has tuned a goal, which must return too.
    let policy = described_policy(&up);
    assert!(policy["files"]["policy.toml"].is_string(), "{policy}");
    stop(&mut up);

    // A start is enough, with an old database and with none.
    for database in [backup.as_path(), Path::new("/nonexistent")] {
        copy_database(database, &up.data());
        up.launch();
        assert!(!up.run(&["repo", "create", "created"]).status.success(), "the name is taken");
        wait_until("everything is back", secs(90), || {
            let found = catalog(&up);
            if found == expected { Ok(()) } else { Err(format!("{found:?}")) }
        });
        assert_policy_holds(&up, &policy);
        stop(&mut up);
    }
    up.launch();
    // The agents protect the forgotten ID.
    up.run_ok(&["repo", "create", "newest"]);
    assert!(up.json(&["repo", "show", "newest"])["id"].as_i64() > forgotten);
}

fn change_policy(up: &LocalFleet) {
    up.run_ok(&["fileserver", "label", "fs-1", "region=eu"]);
    up.run_ok(&["fileserver", "set", "fs-2", "--weight", "50", "--reason", "test"]);
    up.run_ok(&["fileserver", "set", "rack-1", "--zone", "west", "--reason", "test"]);
    up.run_ok(&["exception", "pause", "disks-balance", "--for", "1h", "--reason", "test"]);

    // The saved file of a goal that a command has removed must not bring it back.
    let before = up.directory.path().join("exported").display().to_string();
    up.run_ok(&["policy", "export", &before]);
    let goal = "-- summary: Weights are small.\n--\n\
                SELECT id AS fileserver_id FROM fileservers WHERE weight > 999\n";
    std::fs::write(up.data().join("goals/weights-are-small.sql"), goal).expect("written");
    wait_for_description(&up.data().join("fileservers/fs-1"), "weights-are-small");
    let apply = ["apply", &before, "--yes", "--reason", "test"];
    trued_testkit::goals::run_confirmed(&apply, |arguments| up.run(arguments));
}

/// Returns the policy as the running fleet's database has it.
fn described_policy(up: &LocalFleet) -> serde_json::Value {
    // This waits for saved files to be applied.
    up.run_ok(&["goal", "evaluate", "disks-balance"]);
    // A change of the rules is on the fileservers when it is acknowledged.
    up.run_ok(&["branch-rule", "set", "probe", "--branch", "probe"]);
    let text = std::fs::read_to_string(up.data().join("fileservers/fs-1/policy.json")).unwrap();
    up.run_ok(&["branch-rule", "remove", "probe", "--reason", "test"]);
    assert!(text.contains("probe"), "{text}");
    let mut policy = serde_json::from_str::<serde_json::Value>(&text).unwrap()["policy"].take();
    policy["branch_rules"]["version"].take();
    // Intents are lost, so this one is no longer retired after a rebuild.
    policy["fileservers"]["fs-4"].take();
    policy["exceptions"][0]["id"].take();
    policy
}

fn assert_rebuild_without_the_key_needs_approval(up: &LocalFleet) {
    let key = up.data().join("recovery.key");
    let elsewhere = up.directory.path().join("moved.key");
    std::fs::rename(&key, &elsewhere).expect("moved");
    let held = up.run(&["inventory", "rebuild"]);
    let printed = output_text(&held);
    assert!(held.status.code() == Some(3) && printed.contains("cannot trust"), "{printed}");
    let approved = up.run(&["inventory", "rebuild", "--dry-run", "--allow-unauthenticated"]);
    let printed = output_text(&approved);
    assert!(approved.status.success() && printed.contains("the SSH host key"), "{printed}");
    std::fs::rename(&elsewhere, &key).expect("moved");
}

fn assert_rebuild_holds_deletions_until_it_is_approved(up: &LocalFleet) {
    let codes = || up.json(&["status"])["health"]["codes"].to_string();
    assert!(codes().contains("GOALS_UNCONFIRMED"), "{}", codes());
    up.policy().set_goal("replicas-not-excess", &["param.grace=1s"]);
    up.run_ok(&["repo", "set", "pushed", "--replicas", "2"]);
    wait_until("the surplus replica is held", secs(60), || {
        up.json(&["goal", "evaluate", "replicas-not-excess"]);
        let breakers = up.json(&["status"])["breakers"].clone();
        let mut all = breakers.as_array().into_iter().flatten();
        let is_held = all.any(|breaker| breaker["name"] == "recovered" && breaker["held"] != 0);
        if is_held { Ok(()) } else { Err(breakers.to_string()) }
    });
    assert_eq!(up.replicas("pushed").len(), 3);
    // The rest of the test needs all three replicas.
    up.run_ok(&["repo", "set", "pushed", "--replicas", "3"]);

    up.run_ok(&["goal", "approve", "--breaker", "recovered", "--reason", "reviewed"]);
    wait_until("the hold ends", secs(60), || {
        let codes = codes();
        if codes.contains("GOALS_UNCONFIRMED") { Err(codes) } else { Ok(()) }
    });
}

/// Returns the agent root that contains a replica.
fn root(replica: &ReplicaInfo) -> &Path {
    replica.path.ancestors().find(|dir| dir.join("staging").is_dir()).expect("missing agent root")
}

fn shell(script: &str) {
    let status = Command::new("sh").args(["-c", script]).status();
    assert!(status.expect("run sh").success(), "{script}");
}

/// Snapshots a replica's disk. Its agent must be stopped.
fn snapshot_disk(replica: &ReplicaInfo) {
    shell(&format!("cp -a {0} {0}.snapshot", root(replica).display()));
}

/// Replaces the disk with its snapshot.
fn restore_disk(replica: &ReplicaInfo) {
    shell(&format!("rm -r {0} && mv {0}.snapshot {0}", root(replica).display()));
}

// Reads may reach the rolled-back replicas until they are checked. A push detects them immediately.
#[test]
fn rolled_back_majority_is_resynced_from_current_replica() {
    let mut up = start_fleet();
    let source = small(&up.sources(), "thing", 3);
    up.run_ok(&["repo", "import", source.to_str().expect("text")]);
    up.wait_until_goals_met(secs(60));
    let replicas = up.replicas("thing");
    stop(&mut up);
    replicas[..2].iter().for_each(snapshot_disk);
    up.launch();
    let dir = up.directory.path().join("clients");
    std::fs::create_dir(&dir).expect("create directory");
    let work_dir = clone_with_commit(&dir, &clone_url(&up, "thing"), "one");
    git_client_ok(&work_dir, &["push", "-q", "origin", "one"]);
    let acknowledged = wait_for_identical_refs(|| up.replicas("thing"), 3);
    stop(&mut up);
    replicas[..2].iter().for_each(restore_disk);
    up.launch();
    wait_until("all replicas have the push again", secs(90), || {
        match identical_refs(&up.replicas("thing"), 3)? {
            all if all == acknowledged => Ok(()),
            all => Err(all),
        }
    });
    up.wait_until_goals_met(secs(60));
}

/// Returns the agent's record of refs that were overwritten in a replica.
fn overwritten(replica: &ReplicaInfo) -> String {
    let list_dir = |dir: PathBuf| {
        std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
    };
    let lists = list_dir(root(replica).join("journal/overwritten")).flat_map(list_dir);
    lists.map(|list| std::fs::read_to_string(list).expect("read ref list")).collect()
}

// In another system, an older majority silently overwrote a newer minority. Here no replica has the
// last acknowledged push.
#[test]
#[ignore = "runs with --full"]
fn operator_chooses_when_all_replicas_are_rolled_back() {
    let mut up = start_fleet();
    let source = small(&up.sources(), "thing", 3);
    up.run_ok(&["repo", "import", source.to_str().expect("text")]);
    let dir = up.directory.path().join("clients");
    std::fs::create_dir(&dir).expect("create directory");
    let work_dir = clone_with_commit(&dir, &clone_url(&up, "thing"), "older");
    // The router's address changes on every start.
    let push = |up: &LocalFleet, what: &str| {
        git_client_ok(&work_dir, &["push", "-q", &clone_url(up, "thing"), what]);
        wait_for_identical_refs(|| up.replicas("thing"), 3)
    };
    push(&up, "older");
    up.wait_until_goals_met(secs(60));
    let replicas = up.replicas("thing");
    let tip = git(&work_dir, &["rev-parse", "older"]);
    stop(&mut up);
    replicas[..2].iter().for_each(snapshot_disk);
    up.launch();
    push(&up, ":older");
    let newer = push(&up, "main:refs/heads/newer");
    stop(&mut up);
    snapshot_disk(&replicas[2]);
    up.launch();
    push(&up, "main:refs/heads/newest");
    stop(&mut up);
    replicas.iter().for_each(restore_disk);
    let read = || replicas.iter().map(|replica| references(&replica.path)).collect::<Vec<_>>();
    let before = read();
    assert!(before[0] == before[1] && before[2] == newer, "{before:#?}");
    up.launch();

    wait_until("health reports that no healthy replica exists", secs(120), || {
        let status = up.json(&["status"]);
        let codes = status["health"]["codes"].as_array().expect("codes");
        if codes.iter().any(|code| code == "NO_REPLICA") {
            Ok(())
        } else {
            Err(up.run_ok(&["why", "thing"]))
        }
    });
    let history = up.run_ok(&["why", "thing"]);
    assert!(history.contains("healthy replicas: 0 of 3"), "{history}");
    let rejected =
        git_client(&work_dir, &["push", "-q", &clone_url(&up, "thing"), "main:refs/heads/late"]);
    assert!(
        !rejected.status.success(),
        "a push must fail without an authoritative replica: {}",
        output_text(&rejected)
    );
    assert_eq!(read(), before, "the majority must not overwrite anything");

    let chosen = &replicas[2].fileserver;
    up.run_ok(&[
        "repo",
        "adopt",
        "thing",
        "--fileserver",
        chosen,
        "--reason",
        "the newest that is left",
        "--yes",
    ]);
    wait_until("all replicas match the adopted one", secs(180), || {
        match identical_refs(&up.replicas("thing"), 3)? {
            all if all == newer => Ok(()),
            all => Err(all),
        }
    });
    for replica in &replicas[..2] {
        let preserved = overwritten(replica);
        assert!(preserved.contains(&format!("{tip} refs/heads/older")), "{replica:?}: {preserved}");
        assert!(
            git_succeeds(&replica.path, &["cat-file", "-e", &tip]),
            "overwritten commits should still exist: {replica:?}"
        );
    }
    up.wait_until_goals_met(secs(60));
}
