//! Full and read-only disks, on real file systems. These tests need the privilege to mount.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git, git_client, git_client_ok, output_text};
use trued_testkit::source::small;
use trued_testkit::up::check_healthy;
use trued_testkit::{secs, wait_until};

/// The grace period is far longer than a test, so nothing waits for it.
const SETTINGS: &str = "[router]\nanonymous_reads = true\nanonymous_writes = true\n\
     [heartbeat]\ninterval = \"1s\"\n[fleet]\ngrace = \"1h\"\n";

/// A mount that is detached on drop.
struct Mount(PathBuf);

impl Mount {
    fn new(arguments: &[&str], target: &Path) -> Option<Self> {
        fs::create_dir_all(target).expect("create directory");
        let output = Command::new("mount").args(arguments).arg(target).output().ok()?;
        output.status.success().then(|| Self(target.to_owned()))
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// A fleet in which each fileserver has its own small disk, with the repository `thing`.
struct Fixture {
    fleet: TestFleet,
    source: PathBuf,
    url: String,
    disks: Vec<Mount>,
    _directory: tempfile::TempDir,
}

impl Fixture {
    fn start(fileservers: usize) -> Option<Self> {
        let directory = tempfile::tempdir().expect("create directory");
        let tmpfs = ["-t", "tmpfs", "-o", "size=32m,nr_inodes=1000", "tmpfs"];
        let mount = |n| Mount::new(&tmpfs, &directory.path().join(format!("fs-{n}")));
        let Some(disks) = (1..=fileservers).map(mount).collect() else {
            trued_testkit::skip("cannot mount a tmpfs");
            return None;
        };
        let engine = TestDatabase::sqlite(directory.path());
        let mut fleet = TestFleet::start(directory.path(), &engine.url, 0, SETTINGS);
        (1..=fileservers).for_each(|n| fleet.add_agent_in(n, n, "0".to_owned()));
        fleet.wait_until_countable();
        fleet.start_worker();
        let source = small(directory.path(), "thing", 3);
        fleet.run_ok(&["repo", "import", source.to_str().expect("text")]);
        let url = format!("http://{}/thing.git", fleet.add_router("rt-1", &[]).git);
        Some(Self { fleet, source, url, disks, _directory: directory })
    }

    /// Returns the number of a fileserver that has a replica.
    fn replica_host(&self) -> usize {
        self.fleet.replicas("thing")[0].fileserver_number()
    }

    fn root(&self, n: usize) -> &Path {
        &self.disks[n - 1].0
    }

    fn fill_bytes(&self, n: usize) {
        let mut file = File::create(self.root(n).join("filler")).expect("create file");
        std::io::copy(&mut std::io::repeat(1), &mut file).expect_err("the disk fills up");
    }

    fn fill_inodes(&self, n: usize) {
        let create = |name: &u32| File::create(self.root(n).join(format!("filler-{name}"))).is_ok();
        assert!((0..2_000).take_while(create).count() < 1_000);
    }

    fn commit(&self) {
        git(&self.source, &["commit", "-q", "--allow-empty", "-m", "more"]);
    }

    /// Waits until the health report contains this text, and returns the report.
    fn wait_for_health(&self, expected: &str) -> String {
        let mut health = String::new();
        wait_until(expected, secs(90), || {
            health = self.fleet.json(&["status"])["health"].to_string();
            if health.contains(expected) { Ok(()) } else { Err(health.clone()) }
        });
        health
    }

    /// Waits until three other fileservers have current replicas.
    fn wait_until_replaced(&self, n: usize) {
        wait_until("the replica is replaced", secs(120), || {
            let mut replicas = self.fleet.replicas("thing");
            replicas.retain(|replica| replica.fileserver_number() != n);
            if replicas.len() < 3 {
                return Err(self.fleet.run_unchecked(&["why", "thing"]));
            }
            check_healthy(&replicas, &self.source)
        });
    }
}

#[test]
fn full_disks_are_reported_reject_pushes_and_accept_deletions() {
    let Some(test) = Fixture::start(3) else { return };
    test.fill_bytes(1);
    test.fill_bytes(2);
    test.fill_inodes(3);
    let health = test.wait_for_health("fs-1, fs-2, fs-3: the disk is full");
    assert!(health.contains("DISK_FULL") && health.contains("HEALTH_ERR"), "{health}");
    let list = test.fleet.run_unchecked(&["fileserver", "list"]);
    let short_of_inodes: Vec<&str> = list.lines().filter(|row| row.contains("of inodes")).collect();
    assert!(matches!(short_of_inodes[..], [row] if row.contains("fs-3")), "{list}");

    test.commit();
    let push = git_client(&test.source, &["push", &test.url, "main"]);
    assert!(output_text(&push).contains("disk is full"), "{}", output_text(&push));
    git_client_ok(&test.source, &["push", &test.url, ":refs/tags/v1"]);
    let replicas = test.fleet.replicas("thing");
    assert!(replicas.iter().all(|replica| replica.in_sync), "{}", test.fleet.logs());
    assert!(!git_client_ok(&test.source, &["ls-remote", &test.url]).contains("refs/tags/v1"));

    for n in [1, 2] {
        let filler = File::options().write(true).open(test.root(n).join("filler"));
        filler.and_then(|file| file.set_len(28 << 20)).expect("truncate");
    }
    test.wait_for_health("DISK_NEARLY_FULL");
    git_client_ok(&test.source, &["push", &test.url, "main"]);
}

#[test]
#[ignore = "runs with --full"]
fn replica_that_a_full_disk_cannot_update_is_moved() {
    let Some(test) = Fixture::start(4) else { return };
    let full = test.replica_host();
    test.fill_bytes(full);
    test.commit();
    git_client_ok(&test.source, &["push", &test.url, "main"]);
    test.wait_until_replaced(full);
    wait_until("the stale replica is removed", secs(120), || {
        let is_removed = test.fleet.replicas("thing").len() == 3;
        if is_removed { Ok(()) } else { Err(test.fleet.run_unchecked(&["why", "thing"])) }
    });
}

#[test]
#[ignore = "runs with --full"]
fn read_only_disk_is_reported_as_failing_and_replaced() {
    let Some(mut test) = Fixture::start(4) else { return };
    let failing = test.replica_host();
    let root = test.root(failing).to_owned();
    let _read_only = Mount::new(&["--bind", "-o", "ro", root.to_str().expect("text")], &root);
    test.commit();
    git_client_ok(&test.source, &["push", &test.url, "main"]);
    test.wait_for_health("DISK_FAILING");
    test.wait_until_replaced(failing);

    test.fleet.restart_agent(failing);
    wait_until("the agent starts on the read-only disk", secs(60), || {
        test.fleet.check_agent(failing)
    });
    let health = test.wait_for_health("Read-only file system");
    assert!(!health.contains("no response"), "{health}");
}
