//! Silent pack corruption is found on request, or after the replica has served a clone.

use crate::router::read_order;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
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

fn fleet_with_repository(arguments: &[&str]) -> (LocalFleet, PathBuf) {
    let up = LocalFleet::start(arguments);
    let source = heavy(&up.sources(), "data", 1 << 20);
    up.run_ok(&["repo", "import", source.to_str().unwrap()]);
    (up, source)
}

#[test]
fn a_requested_scrub_heals_a_flipped_byte_without_a_scheduled_evaluation() {
    let (up, source) = fleet_with_repository(&["--schedule", "0 0 0 1 1 *"]);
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
fn a_corrupt_replica_that_serves_clones_heals_without_a_scrub_request() {
    let (up, _) = fleet_with_repository(&[]);
    up.wait_until_goals_met(secs(60));
    let url = up.json(&["repo", "show", "data"])["clone_url"].as_str().unwrap().to_owned();
    let replica = read_order(&up.json(&["repo", "show", "data"])).remove(0);
    corrupt_pack(&replica.path);
    wait_until("the replica is rebuilt", secs(120), || {
        git_client(tempfile::tempdir().unwrap().path(), &["clone", "--bare", &url]);
        if git_succeeds(&replica.path, &["fsck", "--full"]) {
            Ok(())
        } else {
            Err("still corrupt".to_owned())
        }
    });
}

#[test]
fn rot_after_a_clean_check_fails_at_most_two_full_or_shallow_clones() {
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
        corrupt_pack(&read_order(&up.json(&["repo", "show", name]))[0].path);
        // With this branch, shallow clones are too small to pay for a check of the whole replica.
        let ballast = heavy(&up.sources(), &format!("{name}-ballast"), 6 << 20);
        git_client_ok(&ballast, &["push", &url, "main:ballast"]);
        git(&source, &["commit", "--allow-empty", "-m", "bypass the cache"]);
        git_client_ok(&source, &["push", &url, "main"]);
        let results = [(); 5].map(|()| clones());
        assert_eq!(results[2..], [true; 3], "{name}: {}", up.logs());
    }
}
