//! Forks share one base per fileserver, and stay complete whatever happens to their relatives.
//!
//! `content_api/forks.py` checks that a fork reveals nothing but what its refs reach.

pub mod crashes;
mod family;
mod history;
pub mod interrupted;
mod sharing;

use crate::batches::replica_rows;
use crate::content_api::has_own_history;
use family::{Family, PARENT};
use sharing::{Base, shared_files};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use trued_testkit::git::{git, git_client_ok, git_succeeds};
use trued_testkit::process::{expect_success, trued};
use trued_testkit::source::references;
use trued_testkit::{secs, wait_until};

const FORKS: usize = 4;
const MANY_FORKS: usize = 200;
const MANY_OBJECTS: usize = 20_000;

/// No shipped goal repacks a replica because of one small commit.
const REPACK_GOAL: &str = "\
-- summary:  Every replica has been repacked.
-- repair:   repack
-- triggers: repair-finished
-- breaker:  none
-- severity: routine
SELECT repository_id, fileserver_id, 30 AS priority, bytes, 'never repacked' AS reason
  FROM replica_details
 WHERE repacked_at IS NULL AND in_sync AND state = 'live' AND online;
";

#[test]
fn forks_share_a_base_through_repacks_corruption_and_the_loss_of_their_parent() {
    let mut family = Family::start(|path| history::generate(path, 20));
    let bases = create_forks(&mut family, FORKS);
    push_small_commits(&mut family);
    repack(&family);
    scrub(&family);
    assert_eq!(family.bases(), Ok(bases), "the shared files or their times have changed");
    family.assert_intact();

    heal_a_flipped_bit(&mut family);
    purge_the_parent(&family);
    lose_and_evacuate_fileservers(&mut family);
    family.assert_intact();
    restore_without_the_parent(&mut family);
}

#[test]
#[ignore = "runs with --full"]
fn large_family_uses_the_whole_fleet_and_still_shares() {
    let mut family = Family::start(|path| history::generate(path, 2));
    for number in 4..=6 {
        family.add_fileserver(number);
    }
    for number in 0..24 {
        family.fork(&format!("fork-{number}"));
        if number == 5 {
            family.bases().expect("a small family should stay with its parent");
        }
    }
    let replicas = replica_rows(&family.fleet);
    assert_eq!(replicas.iter().filter(|replica| replica.is_healthy()).count(), 75);
    for number in 1..=6 {
        let stored: Vec<_> = replicas.iter().filter(|row| row.fileserver_is(number)).collect();
        println!("fs-{number} has {} replicas", stored.len());
        let unshared = stored.iter().filter(|replica| Base::of(&replica.path).is_err());
        assert_eq!(unshared.count(), 0, "even the first copy lends its pack: {stored:#?}");
    }
    for replica in &replicas {
        git(&replica.path, &["fsck", "--connectivity-only"]);
    }
}

#[test]
#[ignore = "runs with --full"]
fn many_forks_of_a_long_history_use_one_base_per_fileserver() {
    let mut family = Family::start(|path| {
        if has_own_history() {
            history::copy_checkout(path);
        } else {
            history::generate(path, MANY_OBJECTS / 3);
        }
    });
    let objects = git(&family.source, &["rev-list", "--objects", "--all"]).lines().count();
    assert!(objects >= MANY_OBJECTS, "the history has only {objects} objects");
    let bases = create_forks(&mut family, MANY_FORKS);
    push_small_commits(&mut family);
    repack(&family);
    assert_eq!(family.bases(), Ok(bases), "the shared files or their times have changed");
    family.assert_intact();
}

/// Returns each fileserver's base as it was when the first fork linked it.
fn create_forks(family: &mut Family, count: usize) -> Vec<Base> {
    family.fork("fork-0");
    family.wait_until_shared();
    let bases = family.bases().unwrap();
    for number in 1..count {
        family.fork(&format!("fork-{number}"));
    }
    family.wait_until_shared();
    assert_eq!(family.bases().as_ref(), Ok(&bases));
    bases
}

fn push_small_commits(family: &mut Family) {
    for (name, tip) in &mut family.tips {
        *tip = history::small_commit(&family.source, name);
        let url = format!("http://{}/{name}.git", family.router);
        git_client_ok(&family.source, &["push", "-q", &url, &format!("{tip}:refs/heads/main")]);
    }
    family.wait_until_shared();
}

fn repack(family: &Family) {
    family.fleet.policy().install(&[("goals/repacked-once.sql", REPACK_GOAL)]);
    family.fleet.policy().schedule(&["repacked-once"], 3);
    let pending = "SELECT count(*) FROM replicas WHERE repacked_at IS NULL";
    family.wait_for_none("every replica is repacked", pending);
    family.fleet.run_ok(&[
        "exception",
        "pause",
        "repacked-once",
        "--for",
        "1h",
        "--reason",
        "a test",
    ]);
}

fn scrub(family: &Family) {
    for name in family.tips.keys() {
        family.fleet.run_ok(&["repo", "scrub", name]);
    }
    let pending = "SELECT count(*) FROM replicas WHERE scrubbed_at = 0";
    family.wait_for_none("every fork is scrubbed", pending);
}

/// Only one fork is scrubbed, but all of those on the disk must heal.
fn heal_a_flipped_bit(family: &mut Family) {
    let before = family.bases().unwrap();
    let replicas = family.replicas();
    let on_first = replicas.iter().find(|replica| replica.fileserver_is(1)).unwrap();
    // While the file is open, no new file can get its inode number.
    let corrupt = flip_a_bit_in_the_base(&on_first.path);
    let inode = corrupt.metadata().unwrap().ino();
    family.fleet.run_ok(&["repo", "scrub", "fork-0"]);
    family.wait_until("no fork links the corrupt base", || {
        let bases = family.bases()?;
        if bases[0].has_inode(inode) { Err(format!("{bases:#?}")) } else { Ok(()) }
    });

    family.fork("fork-after-corruption");
    family.wait_until_shared();
    let after = family.bases().unwrap();
    assert!(!after[0].has_inode(inode), "the corrupt base was linked again");
    assert_eq!(after[1..], before[1..], "the intact bases were replaced");
    family.assert_intact();
}

/// Keeps the pack's size and modification time.
fn flip_a_bit_in_the_base(replica: &Path) -> File {
    let files = shared_files(replica);
    let pack = files.iter().find(|path| path.extension().is_some_and(|found| found == "pack"));
    let pack = pack.expect("no pack is shared");
    let metadata = pack.metadata().unwrap();
    fs::set_permissions(pack, Permissions::from_mode(0o644)).unwrap();
    let file = File::options().read(true).write(true).open(pack).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, metadata.len() / 2).unwrap();
    file.write_all_at(&[byte[0] ^ 1], metadata.len() / 2).unwrap();
    file.set_modified(metadata.modified().unwrap()).unwrap();
    file.set_permissions(metadata.permissions()).unwrap();
    file
}

fn purge_the_parent(family: &Family) {
    let fleet = &family.fleet;
    let bases = family.bases().unwrap();
    let replicas = fleet.replicas(PARENT);
    let preview = fleet.run_ok(&["repo", "remove", PARENT, "--reason", "a test", "--dry-run"]);
    assert!(preview.contains("fork-0"), "{preview}");
    fleet.run_ok(&["repo", "remove", PARENT, "--reason", "a test", "--yes"]);
    fleet.policy().set_goal("removals-finish", &["param.retention=1s"]);
    fleet.policy().set_goal("quarantine-purged", &["param.age=1s"]);
    let left = r"
        SELECT (SELECT count(*) FROM replicas WHERE state = 'removing')
               + (SELECT count(*) FROM quarantine)";
    family.wait_for_none("the parent is purged", left);
    assert!(replicas.iter().all(|replica| !replica.path.exists()), "{replicas:#?}");
    family.wait_until_shared();
    assert_eq!(family.bases(), Ok(bases));
}

/// Each destination is empty, so concurrent copies must agree on one download of the base.
fn lose_and_evacuate_fileservers(family: &mut Family) {
    family.add_fileserver(4);
    family.fleet.agents[0].kill();
    wait_until("fs-1 is offline", secs(120), || {
        let health = family.fleet.json(&["fileserver", "show", "fs-1"])["health"].clone();
        if health == "offline" { Ok(()) } else { Err(health.to_string()) }
    });
    family.fleet.run_ok(&["fileserver", "lost", "fs-1", "--yes", "--reason", "fire"]);
    family.holders = [2, 3, 4];
    family.wait_until_shared();

    family.add_fileserver(5);
    family.fleet.run_ok(&["fileserver", "evacuate", "fs-2"]);
    family.holders = [3, 4, 5];
    family.wait_until_shared();
}

fn restore_without_the_parent(family: &mut Family) {
    let fleet = &family.fleet;
    fleet.run_ok(&["exception", "end", "backups-current"]);
    fleet.run_ok(&["backup", "now", "fork-1"]);
    family.wait_until("the fork is backed up", || {
        fleet.run(&["goal", "evaluate", "backups-current"]);
        let backup = fleet.json(&["repo", "show", "fork-1"])["backup"].clone();
        if backup["due"] == false { Ok(()) } else { Err(backup.to_string()) }
    });

    // A worker could write the parent's backup again.
    family.fleet.workers.clear();
    let fleet = &family.fleet;
    let status = fleet.json(&["status"]);
    let chains = family.backups().join("backups").join(status["fleet_id"].as_str().unwrap());
    let of_parent = chains.join(family.parent_id.to_string());
    if of_parent.exists() {
        fs::remove_dir_all(of_parent).unwrap();
    }
    let restore = ["backup", "restore", "fork-1", "--name", "restored"];
    let mut command = trued();
    command.env("TRUED_RECOVERY__KEY_FILE", fleet.directory.join("recovery.key"));
    command.env("TRUED_BACKUP__URL", family.backups()).args(["--url", &fleet.url]).args(restore);
    expect_success(&restore, command.output().unwrap(), || fleet.logs());

    let original = family.replicas().into_iter().find(|replica| replica.name == "fork-1").unwrap();
    let mut restored = fleet.replicas("restored");
    restored.retain(|replica| replica.in_sync);
    assert!(restored.len() >= 2, "{restored:#?}");
    for replica in &restored {
        assert_eq!(references(&replica.path), references(&original.path));
        assert!(git_succeeds(&replica.path, &["fsck", "--full"]), "{replica:?}");
    }
}
