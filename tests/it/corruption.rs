//! Checks that silent corruption of every kind of file is repaired, at the latest after `trued repo
//! scrub`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git, git_succeeds};
use trued_testkit::source::{references, small, try_references};
use trued_testkit::up::QUIET_SCHEDULE;
use trued_testkit::{secs, wait_until};

const FILES: [&str; 14] = [
    "pack",
    "idx",
    "rev",
    "bitmap",
    "midx",
    "commit-graph",
    "loose-object",
    "loose-ref",
    "packed-refs",
    "HEAD",
    "config",
    "identity",
    "fingerprint",
    "epochs",
];
const FAULTS: [&str; 4] = ["truncate", "zero", "flip", "delete"];

fn start(directory: &Path) -> TestFleet {
    let settings = format!("[goals]\nschedule = \"{QUIET_SCHEDULE}\"\n");
    let fleet = TestFleet::start(directory, &TestDatabase::sqlite(directory).url, 3, &settings);
    let frequent =
        ["replicas-scrubbed", "replicas-verified", "inventory-matches", "replicas-match"];
    fleet.policy().schedule(&frequent, 5);
    fleet
}

/// Returns the path of a file of this kind, first creating it if a new replica has none.
fn prepare(replica: &Path, kind: &str) -> PathBuf {
    let packs = replica.join("objects/pack");
    match kind {
        "pack" | "idx" | "rev" | "bitmap" => {
            if matches!(kind, "rev" | "bitmap") {
                git(replica, &["-c", "pack.writeReverseIndex=true", "repack", "-adbnq"]);
            }
            let mut files = fs::read_dir(packs).expect("packs").flatten().map(|entry| entry.path());
            files.find(|path| path.extension().is_some_and(|found| found == kind)).expect(kind)
        }
        "midx" => {
            git(replica, &["multi-pack-index", "write"]);
            packs.join("multi-pack-index")
        }
        "commit-graph" => {
            git(replica, &["commit-graph", "write", "--reachable"]);
            replica.join("objects/info/commit-graph")
        }
        "loose-object" => crate::disks::unpack_objects(replica),
        "loose-ref" => {
            let tip = git(replica, &["rev-parse", "v0"]);
            git(replica, &["update-ref", "-d", "refs/tags/v0"]);
            git(replica, &["update-ref", "refs/tags/v0", &tip]);
            replica.join("refs/tags/v0")
        }
        "identity" => replica.with_extension("json"),
        "fingerprint" => replica.with_extension("seen"),
        "epochs" => {
            let path = replica.to_str().expect("UTF-8").replace("/repositories/", "/journal/");
            let path = Path::new(&path).with_extension("json");
            fs::create_dir_all(path.parent().expect("missing parent directory")).expect("created");
            fs::write(&path, r#"{"repair":0,"push":0,"pushed":0}"#).expect("written");
            path
        }
        name => replica.join(name),
    }
}

/// Changes a file in place and preserves its modification time.
pub fn edit(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let modified = path.metadata().and_then(|metadata| metadata.modified()).expect("read mtime");
    let mut bytes = fs::read(path).expect("readable");
    change(&mut bytes);
    fs::set_permissions(path, fs::Permissions::from_mode(0o644)).expect("writable");
    fs::write(path, bytes).expect("written");
    fs::File::open(path).and_then(|file| file.set_modified(modified)).expect("restore mtime");
}

fn corrupt(path: &Path, fault: &str) {
    match fault {
        "truncate" => edit(path, |bytes| bytes.truncate(bytes.len() / 2)),
        "zero" => edit(path, |bytes| bytes.fill(0)),
        "flip" => edit(path, |bytes| {
            // In metadata, the worst case is a counter that increases while the file remains valid
            // JSON.
            let after = |key: &[u8]| {
                Some(bytes.windows(key.len()).position(|found| found == key)? + key.len())
            };
            let position =
                after(b"\"version\": ").or_else(|| after(b"\"push\":")).unwrap_or(bytes.len() / 2);
            bytes[position] ^= 4;
        }),
        _ => fs::remove_file(path).expect("deleted"),
    }
}

fn wait_until_healthy(fleet: &TestFleet, name: &str, refs: &str) {
    wait_until(&format!("{name} is healthy"), secs(120), || {
        let replicas = fleet.replicas(name);
        let healthy = replicas.iter().filter(|replica| {
            let identity = fs::read(replica.path.with_extension("json")).unwrap_or_default();
            replica.in_sync
                && serde_json::from_slice::<serde_json::Value>(&identity)
                    .is_ok_and(|found| found["version"] == 1)
                && git_succeeds(&replica.path, &["fsck", "--full"])
                && try_references(&replica.path).as_deref() == Some(refs)
        });
        if healthy.count() == 3 { Ok(()) } else { Err(fleet.run_ok(&["why", name])) }
    });
}

#[test]
#[ignore = "runs with --full"]
fn every_kind_of_file_heals_from_every_kind_of_corruption() {
    let directory = tempfile::tempdir().expect("create directory");
    let mut fleet = start(directory.path());
    let source = small(directory.path(), "source", 2);
    // Each file gets every second fault, or every fault in a full run.
    let step = if trued_testkit::is_full_run() { 1 } else { 2 };
    let cases = FILES.into_iter().enumerate().flat_map(|(number, file)| {
        let faults = FAULTS.into_iter().skip(number % step).step_by(step);
        faults.map(move |fault| (format!("{file}-{fault}").to_lowercase(), file, fault))
    });
    let cases: Vec<_> = cases.collect();
    for (name, ..) in &cases {
        git(
            directory.path(),
            &["clone", "-q", "--mirror", "--template=", "source", &format!("all/{name}.git")],
        );
    }
    let all = source.with_file_name("all");
    let refs = references(&all.join("pack-flip.git"));
    fleet.run_ok(&["repo", "import", all.to_str().expect("UTF-8")]);
    fleet.set_limit("scrub.per_fileserver", "8");
    for (number, (name, file, fault)) in cases.iter().enumerate() {
        corrupt(&prepare(&fleet.replicas(name)[number % 3].path, file), fault);
        fleet.run_ok(&["repo", "scrub", name]);
    }
    fleet.start_worker();
    fleet.wait_until_goals_met(secs(240));
    for (name, ..) in &cases {
        wait_until_healthy(&fleet, name, &refs);
    }
}

#[test]
#[ignore = "runs with --full"]
fn replicas_that_are_corrupt_in_different_objects_are_salvaged() {
    let directory = tempfile::tempdir().expect("create directory");
    let mut fleet = start(directory.path());
    let source = small(directory.path(), "project", 6);
    fleet.run_ok(&["repo", "import", source.to_str().expect("UTF-8")]);
    let replicas = fleet.replicas("project");
    for (number, replica) in replicas.iter().enumerate() {
        edit(&prepare(&replica.path, "pack"), |bytes| {
            let position = bytes.len() * (number + 1) / 4;
            bytes[position] ^= 1;
        });
    }
    fleet.run_ok(&["repo", "scrub", "project"]);
    fleet.start_worker();
    wait_until_healthy(&fleet, "project", &references(&source));
    for replica in replicas {
        let quarantine =
            replica.path.ancestors().nth(4).expect("missing agent root").join("quarantine");
        assert!(fs::read_dir(quarantine).expect("read quarantine").count() > 0, "{replica:?}");
    }
}

#[test]
#[ignore = "runs with --full"]
fn refs_that_are_damaged_on_every_replica_heal_without_a_backup() {
    let directory = tempfile::tempdir().expect("create directory");
    let mut fleet = start(directory.path());
    let source = small(directory.path(), "project", 2);
    for number in 0..3 {
        git(&source, &["branch", &format!("b{number}"), "main"]);
    }
    git(&source, &["symbolic-ref", "HEAD", "refs/heads/b1"]);
    let names = ["deleted", "garbled", "headless"];
    for name in names {
        fleet.run_ok(&["repo", "import", source.to_str().expect("UTF-8"), "--name", name]);
        for (number, replica) in fleet.replicas(name).iter().enumerate() {
            let branch = format!("refs/heads/b{number}");
            match name {
                "deleted" => drop(git(&replica.path, &["update-ref", "-d", &branch])),
                "garbled" => fs::write(replica.path.join(branch), "?").expect("written"),
                _ => fs::write(replica.path.join("HEAD"), "").expect("written"),
            }
        }
        fleet.run_ok(&["repo", "scrub", name]);
    }
    fleet.start_worker();
    for name in names {
        wait_until_healthy(&fleet, name, &references(&source));
    }
}

#[test]
#[ignore = "runs with --full"]
fn waiting_for_a_scrub_ends_when_salvage_fails() {
    let directory = tempfile::tempdir().expect("create directory");
    let mut fleet = start(directory.path());
    let source = small(directory.path(), "project", 2);
    fleet.run_ok(&["repo", "import", source.to_str().expect("UTF-8")]);
    for replica in fleet.replicas("project") {
        edit(&prepare(&replica.path, "pack"), |bytes| bytes[20] ^= 1);
    }
    fleet.start_worker();
    let output = fleet.run(&["repo", "scrub", "project", "--wait", "--timeout", "120s"]);
    assert_eq!(output.status.code(), Some(3), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains("salvage failed"), "{output:?}");
}
