//! LFS objects that live with the replicas, under the default settings and with the real `git-lfs`.

use crate::backup_goals::files;
use crate::lfs::{assert_content, commit, git, init, require_git_lfs, try_git};
use crate::router::clone_url;
use rustix::process::{Pid, Signal, kill_process};
use std::cell::Cell;
use std::fs;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use trued_model::digest::Digest;
use trued_testkit::git::output_text;
use trued_testkit::http::http_client;
use trued_testkit::up::{LocalFleet, agent_pid};
use trued_testkit::{secs, wait_until_with_diagnostics};

const SMALL: &[u8] = b"small";

/// Has several blocks, none like another.
fn large() -> Vec<u8> {
    (0..400_000_u32).flat_map(u32::to_be_bytes).collect()
}

fn oid(content: &[u8]) -> String {
    Digest::of(content).sha256.to_string()
}

/// Flips a bit as a disk does, without a trace in the file's times.
fn rot(path: &Path, offset: u64) {
    let file = fs::File::options().read(true).write(true).open(path).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
    file.set_modified(modified).unwrap();
}

/// A fleet whose repository `site` has a small and a large object.
struct Fixture {
    up: LocalFleet,
    source: PathBuf,
    clones: Cell<u32>,
}

impl Fixture {
    fn start(fileservers: &str) -> Option<Self> {
        Self::start_with(fileservers, &[])
    }

    fn start_with(fileservers: &str, settings: &[(&'static str, &str)]) -> Option<Self> {
        if !require_git_lfs() {
            return None;
        }
        let mut up =
            LocalFleet::idle(&["--fileservers", fileservers, "--schedule", "*/10 * * * * *"]);
        up.environment.push(("TRUED_AGENT__SCAN_INTERVAL", "1s".to_owned()));
        up.environment.extend(settings.iter().map(|(key, value)| (*key, (*value).to_owned())));
        up.launch();
        let source = init(&up.sources());
        commit(&source, "small.bin", SMALL);
        commit(&source, "large.bin", &large());
        let fixture = Self { up, source, clones: Cell::new(0) };
        fixture.run("repo create site");
        fixture.push();
        Some(fixture)
    }

    fn run(&self, command: &str) -> String {
        self.up.run_ok(&command.split(' ').collect::<Vec<_>>())
    }

    fn push(&self) {
        git(&self.source, &["push", &clone_url(&self.up, "site"), "main"]);
    }

    /// Returns where each live replica of a repository should have an object.
    fn copies(&self, name: &str, content: &[u8]) -> Vec<PathBuf> {
        let mut replicas = self.up.replicas(name);
        replicas.retain(|replica| replica.state == "live");
        let path = |replica: &trued_testkit::up::ReplicaInfo| {
            let directory = replica.path.to_str().unwrap().replace("/repositories/", "/lfs/");
            Path::new(&directory).with_extension("").join(oid(content))
        };
        replicas.iter().map(path).collect()
    }

    /// Returns all files of an object, whichever repository or replica they belong to.
    fn on_disks(&self, content: &[u8]) -> Vec<PathBuf> {
        files(&self.up.data().join("fileservers"), &oid(content))
    }

    fn root(&self, fileserver: &str) -> PathBuf {
        self.up.data().join("fileservers").join(fileserver)
    }

    fn wait(&self, what: &str, condition: impl Fn() -> bool) {
        let check = || if condition() { Ok(()) } else { Err(self.run("backlog")) };
        wait_until_with_diagnostics(what, secs(90), check, || self.up.logs());
    }

    fn wait_for_copies(&self, name: &str, content: &[u8]) {
        self.wait("three replicas have an intact copy", || {
            let is_intact = |path: &&PathBuf| fs::read(path).is_ok_and(|found| found == content);
            self.copies(name, content).iter().filter(is_intact).count() == 3
        });
    }

    fn assert_clones(&self, name: &str) {
        let into = format!("clone-{}", self.clones.replace(self.clones.get() + 1));
        let root = self.up.sources();
        // A retry would hide a download that broke off.
        let url = clone_url(&self.up, name);
        git(&root, &["-c", "lfs.transfer.maxretries=1", "clone", "-b", "main", &url, &into]);
        assert_content(&root.join(&into).join("small.bin"), SMALL);
        assert_content(&root.join(&into).join("large.bin"), &large());
    }

    /// Requests an object's URL, and returns the status and the body.
    fn transfer(&self, content: &[u8], body: Option<Vec<u8>>, range: &str) -> (u16, Vec<u8>) {
        let url = clone_url(&self.up, "site");
        let url = format!("{url}/info/lfs/objects/{}/{}", oid(content), content.len());
        let request = match body {
            Some(body) => http_client().put(url).body(body),
            None => http_client().get(url).header("range", range),
        };
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let response = request.send().await.unwrap();
            (response.status().as_u16(), response.bytes().await.unwrap().to_vec())
        })
    }

    fn states(&self) -> String {
        self.up.json(&["sql", "SELECT oid || ' ' || state AS object FROM lfs_details"]).to_string()
    }

    fn signal(&mut self, fileserver: &str, signal: Signal) {
        let pid = agent_pid(self.up.process().pid(), fileserver);
        kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap();
    }
}

#[test]
fn rotten_and_deleted_lfs_copies_are_never_served_and_return_unaided() {
    let Some(mut fleet) = Fixture::start("3") else { return };
    let large = large();
    let copies = fleet.copies("site", &large);
    assert_eq!(fleet.on_disks(&large).len(), 3);
    let (status, tail) = fleet.transfer(&large, None, "bytes=300001-");
    assert!(status == 206 && tail == large[300_001..], "{status}");

    // Whichever replica a download starts with, it meets a bad block unless that is the third.
    rot(&copies[0], 10);
    rot(&copies[1], 1_000_000);
    assert!(fleet.transfer(&large, None, "bytes=0-").1 == large);
    fleet.assert_clones("site");
    fleet.run("repo scrub site");
    fleet.wait_for_copies("site", &large);

    // Nothing reads these, so the agents must notice.
    fs::remove_file(&copies[2]).unwrap();
    fs::write(&fleet.copies("site", SMALL)[0], "Small").unwrap();
    fleet.wait_for_copies("site", &large);
    fleet.wait_for_copies("site", SMALL);

    // Nor is a deletion missed while the agent is stopped.
    let counts = fleet.root(&fleet.up.replicas("site")[0].fileserver).join("lfs-counts.json");
    fleet.wait("the agent has counted", || fs::read_to_string(&counts).unwrap().ends_with(":2}"));
    fleet.up.process().signal("TERM");
    fleet.up.process().wait_for_exit(secs(30));
    fs::remove_file(&copies[0]).unwrap();
    fleet.up.launch();
    fleet.wait_for_copies("site", &large);

    // A fileserver loses all that it stores.
    let root = fleet.root(&fleet.up.replicas("site")[1].fileserver);
    for directory in ["repositories", "lfs"] {
        for entry in fs::read_dir(root.join(directory)).unwrap() {
            fs::remove_dir_all(entry.unwrap().path()).unwrap();
        }
    }
    fleet.assert_clones("site");
    fleet.wait_for_copies("site", &large);
    fleet.wait_for_copies("site", SMALL);
}

#[test]
#[ignore = "runs with --full"]
fn an_evacuation_hands_over_the_last_intact_lfs_copy_and_a_purge_reaches_the_quarantine() {
    let Some(fleet) = Fixture::start("4") else { return };
    let large = large();
    let leaving = fleet.up.replicas("site").remove(0).fileserver;
    for path in &fleet.copies("site", &large)[1..] {
        rot(path, 10);
    }
    fleet.run(&format!("fileserver evacuate {leaving} --watch --timeout 120s"));
    let copies = fleet.copies("site", &large);
    assert_eq!(copies.len(), 3);
    for path in &copies {
        assert_content(path, &large);
    }

    fleet.run("repo fork site fork");
    fleet.assert_clones("fork");
    let links = |path: &PathBuf| fs::metadata(path).unwrap().nlink();
    assert!(fleet.copies("fork", &large).iter().all(|path| links(path) == 2));

    // The fork's three copies stay.
    assert_eq!(fleet.on_disks(SMALL).len(), 7);
    fleet.run(&format!("repo purge-lfs site {} --reason leak --yes", oid(SMALL)));
    assert_eq!(fleet.on_disks(SMALL), fleet.copies("fork", SMALL));

    // The quarantine now has the last intact copy.
    for path in &copies {
        rot(path, 10);
    }
    fleet.up.policy().set_goal("quarantine-purged", &["param.age=1ms"]);
    fleet.wait("the quarantine is purged", || {
        files(&fleet.root(&leaving).join("lfs"), "").is_empty()
    });
    for path in &copies {
        assert_content(path, &large);
    }
}

#[test]
#[ignore = "runs with --full"]
fn a_fileserver_that_hung_during_lfs_uploads_and_a_purge_catches_up() {
    let Some(mut fleet) = Fixture::start("3") else { return };
    fleet.signal("fs-2", Signal::STOP);
    commit(&fleet.source, "later.bin", b"later");
    fleet.push();
    fleet.assert_clones("site");
    assert_eq!(fleet.on_disks(b"later").len(), 2);

    let purge = format!("repo purge-lfs site {} --reason leak --yes --timeout 2s", oid(SMALL));
    assert_eq!(fleet.up.run(&purge.split(' ').collect::<Vec<_>>()).status.code(), Some(6));
    fleet.wait("the others delete the object", || fleet.on_disks(SMALL).len() == 1);
    assert!(fleet.states().contains(" purging"), "one copy remains");
    assert_eq!(fleet.transfer(SMALL, None, "").0, 404);

    fleet.signal("fs-2", Signal::CONT);
    fleet.wait_for_copies("site", b"later");
    fleet.wait("the purge is complete", || fleet.states().contains(" purged"));
    assert_eq!(fleet.on_disks(SMALL), [] as [PathBuf; 0]);
}

#[test]
#[ignore = "runs with --full"]
fn a_lost_lfs_object_blocks_nothing_and_one_fileserver_neither_adds_nor_purges() {
    let Some(fleet) = Fixture::start("4") else { return };
    let large = large();
    let on_first = fleet.copies("site", &large).remove(0);
    fs::write(on_first.with_extension("purged"), "").unwrap();
    fs::write(on_first.with_file_name(oid(b"planted")), "planted").unwrap();
    fs::write(on_first.with_file_name(oid(b"future")).with_extension("purged"), "").unwrap();
    for path in fleet.copies("site", SMALL) {
        fs::write(path, "Small").unwrap();
    }
    fleet.wait("the object is lost", || fleet.states().contains(&format!("{} lost", oid(SMALL))));
    assert!(!fleet.states().contains("purg") && !fleet.states().contains(&oid(b"planted")));
    assert_eq!(fleet.transfer(b"planted", None, "").0, 404);
    assert_eq!(fleet.transfer(b"future", Some(b"future".to_vec()), "").0, 200);

    let leaving = fleet.up.replicas("site").remove(1).fileserver;
    fleet.run(&format!("fileserver evacuate {leaving} --watch --timeout 120s"));
    git(&fleet.source, &["lfs", "push", "--all", &clone_url(&fleet.up, "site")]);
    fleet.assert_clones("site");
    fleet.wait_for_copies("site", SMALL);
}

#[test]
#[ignore = "runs with --full"]
fn a_refused_lfs_upload_says_why_and_leaves_nothing_behind() {
    let Some(fleet) = Fixture::start_with("3", &[("TRUED_AGENT__CAPACITY", "48MiB")]) else {
        return;
    };
    let large = large();
    let before = files(&fleet.up.data().join("fileservers"), "");
    // An agent saves its counts some time after the fixture's own uploads.
    let is_lfs = |path: &PathBuf| {
        path.to_string_lossy().contains("/lfs") && !path.ends_with("lfs-counts.json")
    };

    let (status, text) = fleet.transfer(b"right", Some(b"wrong".to_vec()), "");
    assert!(status == 400 && String::from_utf8_lossy(&text).contains("SHA-256"), "{status}");
    let longer = [large.as_slice(), b"x"].concat();
    assert_eq!(fleet.transfer(&longer, Some(large.clone()), "").0, 400);
    assert_eq!(fleet.transfer(&large[1..], Some(large.clone()), "").0, 400);
    assert_eq!(fleet.transfer(&large[..1_000], Some(large.clone()), "").0, 400);

    commit(&fleet.source, "huge.bin", &vec![7; 50 << 20]);
    let url = clone_url(&fleet.up, "site");
    let refused =
        try_git(&fleet.source, &["-c", "lfs.transfer.maxretries=1", "push", &url, "main"]);
    assert!(output_text(&refused).contains("no disk space"), "{}", output_text(&refused));

    fleet.wait("no file of these uploads is left", || {
        let after = files(&fleet.up.data().join("fileservers"), "");
        after.iter().filter(|path| is_lfs(path)).eq(before.iter().filter(|path| is_lfs(path)))
    });
}

#[test]
#[ignore = "runs with --full"]
fn replicated_lfs_objects_outlast_the_database_and_return_from_a_backup() {
    let backups = tempfile::tempdir().unwrap();
    let settings = [("TRUED_BACKUP__URL", backups.path().to_str().unwrap())];
    let Some(mut fleet) = Fixture::start_with("3", &settings) else { return };
    let large = large();
    fleet.run("backup now site");
    fleet.wait("the object is backed up", || files(backups.path(), &oid(&large)).len() == 1);
    fleet.copies("site", &large).iter().for_each(|path| fs::remove_file(path).unwrap());
    fleet.wait_for_copies("site", &large);
    fleet.run("backup restore site --name copy");
    fleet.assert_clones("copy");

    // No backup and no commit knows this one.
    fleet.run("exception pause backups-current --for 1h --reason test");
    assert_eq!(fleet.transfer(b"fresh", Some(b"fresh".to_vec()), "").0, 200);
    fleet.up.process().signal("TERM");
    fleet.up.process().wait_for_exit(secs(30));
    for suffix in [".db", ".db-wal", ".db-shm"] {
        let _ = fs::remove_file(fleet.up.data().join(format!("trued{suffix}")));
    }
    fleet.up.launch();
    fleet.wait("the object is recorded again", || {
        let sql = "SELECT oid FROM lfs_details WHERE state = 'intact' AND replicated";
        output_text(&fleet.up.run(&["sql", sql, "--output", "json"])).contains(&oid(b"fresh"))
    });
    fleet.assert_clones("site");
}

#[test]
#[ignore = "runs with --full"]
fn a_move_from_an_unmounted_lfs_store_fails_and_its_objects_return_once_it_is_mounted() {
    let parent = tempfile::tempdir().unwrap();
    let store = parent.path().join("store");
    let unmounted = parent.path().join("unmounted");
    fs::create_dir(&store).unwrap();
    let settings = [("TRUED_LFS__URL", store.to_str().unwrap())];
    let Some(fleet) = Fixture::start_with("3", &settings) else { return };
    fs::rename(&store, &unmounted).unwrap();
    fs::create_dir(&store).unwrap();
    let moved = fleet.up.run(&["lfs", "store", "fileservers", "--reason", "x", "--yes", "--wait"]);
    assert_eq!(moved.status.code(), Some(3), "{}", output_text(&moved));

    fs::rename(unmounted.join("lfs"), store.join("lfs")).unwrap();
    fleet.run("repo scrub site");
    fleet.wait_for_copies("site", &large());
    fleet.wait("no object is lost", || !fleet.states().contains("lost"));
    fleet.assert_clones("site");
}
