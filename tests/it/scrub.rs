//! Silent pack corruption is found on request, or after the replica has served a clone.

use crate::router::read_order;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::Path;
use trued_testkit::git::{git, git_client, git_client_ok, git_succeeds};
use trued_testkit::source::heavy;
use trued_testkit::up::{LocalFleet, assert_healthy};
use trued_testkit::{secs, wait_until};

/// Flips a byte in the middle of the largest pack and keeps its size and modification time.
fn corrupt_pack(replica: &Path) {
    let files =
        fs::read_dir(replica.join("objects/pack")).unwrap().map(|entry| entry.unwrap().path());
    let pack = files.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    let metadata = pack.metadata().unwrap();
    fs::set_permissions(&pack, Permissions::from_mode(0o644)).unwrap();
    let file = File::options().read(true).write(true).open(pack).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, metadata.len() / 2).unwrap();
    file.write_all_at(&[!byte[0]], metadata.len() / 2).unwrap();
    file.set_modified(metadata.modified().unwrap()).unwrap();
}

#[test]
fn a_requested_scrub_heals_a_flipped_byte_without_a_scheduled_evaluation() {
    let up = LocalFleet::start(&["--schedule", "0 0 0 1 1 *"]);
    let source = heavy(&up.sources(), "data", 1 << 20);
    up.run_ok(&["repo", "import", source.to_str().unwrap()]);
    for replica in &up.replicas("data")[..2] {
        corrupt_pack(&replica.path);
        let report = up.run_ok(&["repo", "scrub", "data", "--wait", "--timeout", "100s"]);
        assert!(
            report.contains("3 replicas checked and healthy") && report.contains(".pack"),
            "{report}"
        );
        assert_healthy(&up.replicas("data"), &source, 3);
    }
}

#[test]
#[ignore = "runs with --full"]
fn rot_after_a_clean_check_fails_at_most_two_full_or_shallow_clones_and_heals() {
    let up = LocalFleet::quiet(&[]);
    for (name, option) in [("full", "--no-single-branch"), ("shallow", "--depth=1")] {
        let source = heavy(&up.sources(), name, 1 << 20);
        up.run_ok(&["repo", "import", source.to_str().unwrap()]);
        let url = crate::router::clone_url(&up, name);
        let clones = || {
            let directory = tempfile::tempdir().unwrap();
            git_client(directory.path(), &["clone", "--bare", option, &url]).status.success()
        };
        assert!(clones());
        let replica = read_order(&up.json(&["repo", "show", name])).remove(0).path;
        corrupt_pack(&replica);
        // With this branch, shallow clones are too small to pay for a check of the whole replica.
        let ballast = heavy(&up.sources(), &format!("{name}-ballast"), 6 << 20);
        git_client_ok(&ballast, &["push", &url, "main:ballast"]);
        git(&source, &["commit", "--allow-empty", "-m", "bypass the cache"]);
        git_client_ok(&source, &["push", &url, "main"]);
        let results = [(); 5].map(|()| clones());
        assert_eq!(results[2..], [true; 3], "{name}: {}", up.logs());
        wait_until("the replica is rebuilt without a scrub request", secs(120), || {
            if git_succeeds(&replica, &["fsck", "--full"]) { Ok(()) } else { Err(up.logs()) }
        });
    }
}

#[test]
#[ignore = "runs with --full"]
fn quarantined_copy_is_purged_after_the_scrub_that_its_purge_requests() {
    let up = LocalFleet::start(&["--fileservers", "3"]);
    let source = trued_testkit::source::small(&up.sources(), "site", 2);
    up.run_ok(&["repo", "import", source.to_str().unwrap()]);
    up.policy().set_goal("replicas-not-excess", &["param.grace=1ms"]);
    up.policy().set_goal("quarantine-purged", &["param.age=1ms"]);
    up.run_ok(&["repo", "set", "site", "--replicas", "2", "--reason", "test"]);
    wait_until("the copy is purged", secs(120), || {
        let why = up.json(&["why", "site"]).to_string();
        let is_purged = why.contains("passes the scrub") && why.contains(" freed");
        if is_purged { Ok(()) } else { Err(why) }
    });
}
