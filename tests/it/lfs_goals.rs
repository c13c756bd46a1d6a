//! The goals repair the LFS store from backups, report what they cannot repair and complete purges.

use crate::backup_goals::files;
use crate::lfs::{assert_content, commit, git, init, require_git_lfs, try_git};
use crate::router::clone_url;
use serde_json::Value;
use std::fs;
use std::path::PathBuf;
use trued_testkit::git::output_text;
use trued_testkit::up::LocalFleet;
use trued_testkit::{secs, wait_until_with_diagnostics};

/// A fleet with backups, and a clone with two LFS files.
struct Fixture {
    up: LocalFleet,
    live: PathBuf,
    backups: PathBuf,
    source: PathBuf,
}

impl Fixture {
    fn start() -> Self {
        let mut up = LocalFleet::idle(&["--fileservers", "1", "--schedule", "0 0 0 1 1 *"]);
        let [live, backups] = ["live", "backups"].map(|name| up.directory.path().join(name));
        for (key, directory) in [("TRUED_LFS__URL", &live), ("TRUED_BACKUP__URL", &backups)] {
            fs::create_dir(directory).unwrap();
            up.environment.push((key, directory.display().to_string()));
        }
        up.launch();
        up.policy().set(&["replication.minimum=1"]);
        let source = init(&up.sources());
        commit(&source, "a.bin", b"first");
        commit(&source, "b.bin", b"second");
        Self { up, live, backups, source }
    }

    fn run(&self, command: &str) -> String {
        self.up.run_ok(&command.split(' ').collect::<Vec<_>>())
    }

    fn push(&self, name: &str) {
        self.run(&format!("repo create {name} --replicas 1"));
        git(&self.source, &["push", &clone_url(&self.up, name), "main"]);
    }

    fn wait(&self, what: &str, condition: impl Fn() -> bool) {
        let check =
            || if condition() { Ok(()) } else { Err(self.up.json(&["backlog"]).to_string()) };
        wait_until_with_diagnostics(what, secs(120), check, || self.up.logs());
    }

    fn backup(&self, name: &str) -> Value {
        self.up.json(&["repo", "show", name])["backup"].take()
    }

    /// Requests a backup and waits until it covers the current version. An earlier backup does not
    /// count, because it may have listed the LFS objects before the last push.
    fn back_up(&self, name: &str, flags: &str) {
        let before = self.up.json(&["repo", "show", name]);
        let requested_at = trued_runtime::clock::now().as_millis();
        self.run(&format!("backup now {name}{flags}"));
        self.wait("the backup covers the current version", || {
            let backup = self.backup(name);
            let has_new_chain = backup["chains"].as_u64() > before["backup"]["chains"].as_u64();
            backup["version"] == before["version"]
                && backup["backed_up_at"].as_i64().is_some_and(|at| at >= requested_at)
                && (has_new_chain || !flags.contains("--full"))
        });
    }

    fn oid(&self, file: &str) -> String {
        git(&self.source, &["lfs", "ls-files", "--long", "--include", file])[..64].to_owned()
    }

    fn assert_clones(&self, name: &str, into: &str) {
        let root = self.up.sources();
        git(&root, &["clone", "-b", "main", &clone_url(&self.up, name), into]);
        assert_content(&root.join(into).join("a.bin"), b"first");
        assert_content(&root.join(into).join("b.bin"), b"second");
    }

    fn health(&self) -> String {
        self.up.json(&["status"])["health"].to_string()
    }
}

#[test]
fn a_destroyed_lfs_store_is_restored_although_the_old_chain_expires() {
    if !require_git_lfs() {
        return;
    }
    let fleet = Fixture::start();
    for name in ["site", "idle"] {
        fleet.push(name);
        fleet.back_up(name, "");
    }
    let old_chain = files(&fleet.backups, ".manifest").remove(0);
    fs::remove_dir_all(&fleet.live).unwrap();
    fs::create_dir(&fleet.live).unwrap();

    fleet.back_up("site", " --full");
    fleet.up.policy().set_goal("backups-expire", &["param.retention=1ms"]);
    fleet.wait("the old chain expires", || {
        fleet.up.run(&["goal", "evaluate", "backups-verified", "backups-expire"]);
        // A trial restore that another repair preempted would otherwise wait for a minute.
        fleet.up.run(&["backlog", "retry", "--goal", "backups-verified", "--reason", "x", "--yes"]);
        !old_chain.exists()
    });
    // Nothing has touched `idle`, but the loss in `site` makes the whole store suspect.
    fleet.wait("all objects are restored", || {
        [fleet.oid("a.bin"), fleet.oid("b.bin")]
            .iter()
            .all(|oid| files(&fleet.live, oid).len() == 2)
    });
    fleet.assert_clones("site", "site-clone");
    fleet.assert_clones("idle", "idle-clone");
    fleet.run("backup restore site --name copy");
    fleet.assert_clones("copy", "copy-clone");
}

#[test]
#[ignore = "runs with --full"]
fn a_lost_lfs_object_is_reported_until_it_is_pushed_again_and_a_purge_is_final() {
    if !require_git_lfs() {
        return;
    }
    let fleet = Fixture::start();
    fleet.run("exception pause backups-current --for 1h --reason test");
    fleet.push("site");
    let url = clone_url(&fleet.up, "site");
    let oid = fleet.oid("a.bin");
    fs::write(&files(&fleet.live, &oid)[0], "First").unwrap();
    fleet.run("repo scrub site");
    fleet.wait("the loss is reported", || fleet.health().contains("can restore: site"));
    git(&fleet.source, &["lfs", "push", "--all", &url]);
    fleet.assert_clones("site", "repaired");
    fleet.run("goal evaluate lfs-objects-exist");
    assert!(!fleet.health().contains("LFS_LOST"));

    fleet.run("exception end backups-current");
    fleet.back_up("site", "");
    let unconfirmed = fleet.up.run(&["repo", "purge-lfs", "site", &oid, "--reason", "leak"]);
    assert!(output_text(&unconfirmed).contains("--yes"), "{unconfirmed:?}");
    fleet.run(&format!("repo purge-lfs site {oid} --reason leak --dry-run"));
    assert_eq!(files(&fleet.live, &oid).len(), 1);
    assert_eq!(files(&fleet.backups, &oid).len(), 1);
    fleet.run(&format!("repo purge-lfs site {oid} --reason leak --yes"));
    let copies = || files(&fleet.live, &oid).len() + files(&fleet.backups, &oid).len();
    assert_eq!(copies(), 0);

    let pushed = try_git(&fleet.source, &["lfs", "push", "--all", &url]);
    assert!(output_text(&pushed).contains("permanently deleted"), "{pushed:?}");
    fleet.run("backup restore site --name copy");
    assert_eq!(copies(), 0);
    assert_eq!(files(&fleet.live, &fleet.oid("b.bin")).len(), 2);
}

#[test]
#[ignore = "runs with --full"]
fn purge_covers_a_removed_repository_and_a_restore_before_the_repair() {
    if !require_git_lfs() {
        return;
    }
    let fleet = Fixture::start();
    fleet.push("site");
    fleet.back_up("site", "");
    let oid = fleet.oid("a.bin");
    fleet.wait("the object is backed up", || files(&fleet.backups, &oid).len() == 1);
    let id = fleet.up.json(&["repo", "show", "site"])["id"].as_i64().unwrap();
    for goal in ["lfs-objects-intact", "lfs-objects-verified", "backups-current"] {
        fleet.run(&format!("exception pause {goal} --for 1h --reason test"));
    }
    fleet.run("repo remove site --reason leak --yes");
    let purge = format!("repo purge-lfs {id} {oid} --reason leak --yes --timeout 1ms");
    let unfinished = fleet.up.run(&purge.split(' ').collect::<Vec<_>>());
    assert_eq!(unfinished.status.code(), Some(6), "{unfinished:?}");
    fleet.wait("the live copy is deleted", || files(&fleet.live, &oid).is_empty());

    fleet.run("backup restore site --name copy");
    assert_eq!(files(&fleet.live, &fleet.oid("b.bin")).len(), 2);
    assert!(files(&fleet.live, &oid).is_empty());

    fleet.run("exception end lfs-objects-intact");
    fleet.wait("the backup's copy is deleted", || files(&fleet.backups, &oid).is_empty());
}

#[test]
#[ignore = "runs with --full"]
fn git_data_is_backed_up_while_the_lfs_store_is_unreachable() {
    if !require_git_lfs() {
        return;
    }
    let fleet = Fixture::start();
    fleet.run("exception pause backups-current --for 1h --reason test");
    fleet.push("site");
    let away = fleet.live.with_file_name("away");
    fs::rename(&fleet.live, &away).unwrap();
    fleet.run("exception end backups-current");
    fleet.back_up("site", "");
    assert_eq!(fleet.backup("site")["due"], true);
    fleet.run("goal evaluate lfs-objects-intact");

    fs::rename(&away, &fleet.live).unwrap();
    fleet.wait("the objects are backed up", || {
        fleet.up.run(&["backlog", "retry", "--goal", "backups-current", "--reason", "x", "--yes"]);
        fleet.backup("site")["due"] == false
    });
    assert_eq!(files(&fleet.backups, &fleet.oid("a.bin")).len(), 1);
}
