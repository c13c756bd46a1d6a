//! A repository without a valid replica is restored from its backup: automatically if that loses
//! nothing, and otherwise by an admin's command.

use crate::backup_goals::files;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;
use tempfile::TempDir;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git, git_client, git_succeeds, output_text, retry_transient};
use trued_testkit::source::{references, small, try_references};
use trued_testkit::{secs, wait_until};

/// Three fileservers with the backed-up repository `site`.
struct Site {
    fleet: TestFleet,
    source: PathBuf,
    store: PathBuf,
    _directory: TempDir,
}

impl Site {
    fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let store = path.join("store");
        fs::create_dir(&store).unwrap();
        let settings =
            format!("[router]\nanonymous_writes = true\n[backup]\nurl = \"{}\"\n", store.display());
        let mut fleet = TestFleet::start(path, &TestDatabase::sqlite(path).url, 3, &settings);
        fleet.start_worker();
        fleet.add_router("rtr-1", &[]);
        let source = small(path, "site", 3);
        fleet.run_ok(&["repo", "import", source.to_str().unwrap()]);
        let site = Self { fleet, source, store, _directory: directory };
        site.back_up("site");
        site
    }

    fn back_up(&self, name: &str) {
        self.fleet.run_ok(&["backup", "now", name]);
        wait_until("the backup is current", secs(90), || {
            let backup = &self.fleet.json(&["repo", "show", name])["backup"];
            if backup["due"] == false { Ok(()) } else { Err(self.fleet.run_ok(&["why", name])) }
        });
    }

    /// Force-pushes a new commit, and returns its ID.
    fn push(&self, message: &str) -> String {
        git(&self.source, &["commit", "-q", "--allow-empty", "-m", message]);
        let url = format!("http://{}/site.git", self.fleet.router_address(1));
        let pushed = retry_transient(|| git_client(&self.source, &["push", &url, "+main"]));
        assert!(pushed.status.success(), "{}", output_text(&pushed));
        self.wait_until_healthy();
        git(&self.source, &["rev-parse", "HEAD"])
    }

    fn forget_last_commit(&self) {
        git(&self.source, &["reset", "-q", "--hard", "HEAD~"]);
    }

    fn paths(&self, name: &str) -> Vec<PathBuf> {
        self.fleet.replicas(name).into_iter().map(|replica| replica.path).collect()
    }

    /// Deletes the replicas on `fs-1` to `fs-COUNT`.
    fn destroy(&self, name: &str, count: usize) {
        let replicas = self.fleet.replicas(name);
        for replica in replicas.iter().filter(|replica| replica.fileserver_number() <= count) {
            fs::remove_dir_all(&replica.path).unwrap();
        }
    }

    fn restore(&self, flags: &[&str]) -> Output {
        let from = self.store.to_str().unwrap();
        let command = ["backup", "restore", "site", "--from", from, "--reason", "test"];
        self.fleet.run(&[&command, flags].concat())
    }

    fn restore_ok(&self, flags: &[&str]) -> String {
        let output = self.restore(flags);
        assert!(output.status.success(), "{}", output_text(&output));
        output_text(&output)
    }

    fn wait_for_why(&self, text: &str) {
        wait_until(text, secs(120), || {
            let why = self.fleet.run_ok(&["why", "site"]);
            if why.contains(text) { Ok(()) } else { Err(why) }
        });
    }

    fn wait_until_healthy(&self) {
        self.wait_for_refs("site", &references(&self.source));
    }

    fn wait_for_refs(&self, name: &str, refs: &str) {
        wait_until("three intact replicas have the refs", secs(180), || {
            let replicas = self.fleet.replicas(name);
            let is_healthy = replicas.len() == 3
                && replicas.iter().all(|replica| {
                    replica.in_sync
                        && try_references(&replica.path).as_deref() == Some(refs)
                        && git_succeeds(&replica.path, &["fsck", "--full"])
                });
            if is_healthy { Ok(()) } else { Err(self.fleet.run_ok(&["why", name])) }
        });
    }

    fn declare_lost(&self, fileserver: &str) {
        wait_until("the fileserver is declared lost", secs(60), || {
            let output = self.fleet.run(&["fileserver", "lost", fileserver, "--yes", "--reason=x"]);
            if output.status.success() { Ok(()) } else { Err(output_text(&output)) }
        });
    }
}

fn quarantined(replica: &Path) -> usize {
    files(&replica.ancestors().nth(4).unwrap().join("quarantine"), "HEAD").len()
}

#[test]
#[ignore = "runs with --full"]
fn destroyed_repository_and_fork_heal_from_current_backups_without_unreachable_objects() {
    let site = Site::start();
    let secret = site.push("secret");
    site.back_up("site");
    site.forget_last_commit();
    site.push("clean");
    site.fleet.run_ok(&["repo", "fork", "site", "fork"]);
    let paths = site.paths("site");
    let fork_refs = references(&site.paths("fork")[0]);
    for name in ["fork", "site"] {
        site.back_up(name);
        site.destroy(name, 3);
    }

    site.wait_until_healthy();
    site.wait_for_refs("fork", &fork_refs);
    assert_eq!(site.paths("site"), paths, "the ID must stay");
    assert!(paths.iter().all(|path| !git_succeeds(path, &["cat-file", "-e", &secret])));
    site.push("afterwards");
}

#[test]
#[ignore = "runs with --full"]
fn object_that_every_replica_has_lost_comes_from_an_older_backup() {
    let site = Site::start();
    let paths = site.paths("site");
    let imported: Vec<_> = paths.iter().flat_map(|path| files(path, ".pack")).collect();
    site.push("not backed up");
    for pack in imported {
        crate::corruption::edit(&pack, |bytes| bytes[20] ^= 1);
    }
    site.fleet.run_ok(&["repo", "scrub", "site"]);

    site.wait_for_why("used backup point");
    site.wait_until_healthy();
    assert!(paths.iter().all(|path| quarantined(path) > 0));
}

#[test]
#[ignore = "runs with --full"]
fn stale_backup_needs_an_admin_and_a_returning_replica_cannot_undo_the_restore() {
    let mut site = Site::start();
    let lost = site.push("not backed up");
    site.fleet.agents[2].kill();
    site.destroy("site", 2);
    site.declare_lost("fs-3");
    site.wait_for_why("trued backup restore site --in-place");
    let plain = site.restore(&[]);
    assert!(!plain.status.success() && output_text(&plain).contains("--in-place"), "{plain:?}");
    assert!(site.restore_ok(&["--in-place", "--dry-run"]).contains(&lost));
    assert_eq!(site.fleet.json(&["repo", "show", "site"])["availability"], "unavailable");

    assert!(site.restore_ok(&["--in-place"]).contains(&lost));
    assert!(site.restore_ok(&["--in-place"]).contains("already serves"));
    assert!(site.fleet.run_ok(&["audit"]).contains("repo.restore-in-place"));
    site.fleet.restart_agent(3);
    site.fleet.wait_until_online();
    site.fleet.run_ok(&["fileserver", "serve", "fs-3"]);
    site.forget_last_commit();
    site.wait_until_healthy();
    site.push("afterwards");
    assert!(!site.restore(&["--in-place"]).status.success(), "a rerun must not discard pushes");
    assert!(!site.restore(&["--in-place", "--dry-run"]).status.success());
}

#[test]
#[ignore = "runs with --full"]
fn offline_fileservers_are_replaced_from_the_backup_only_once_all_are_declared_lost() {
    let mut site = Site::start();
    for number in 1..=3 {
        site.fleet.agents[number - 1].kill();
    }
    for number in 4..=6 {
        site.fleet.add_configured_agent(number);
    }
    site.declare_lost("fs-1");
    site.declare_lost("fs-2");
    site.fleet.run_ok(&["goal", "evaluate", "--dry-run", "replicas-exist"]);
    assert_eq!(site.fleet.replicas("site").len(), 3);

    site.declare_lost("fs-3");
    site.wait_for_why("used backup point");
    site.wait_until_healthy();
    site.push("afterwards");
}

#[test]
#[ignore = "runs with --full"]
fn rewind_refuses_damaged_and_purged_points_and_survives_crashes() {
    let mut site = Site::start();
    site.push("unwanted");
    let flags = ["--in-place", "--at", "2100-01-01T00:00:00Z"];
    wait_until("the chain is verified, so that damage starts no other", secs(120), || {
        let backup = &site.fleet.json(&["repo", "show", "site"])["backup"];
        if backup["verified_at"].is_i64() { Ok(()) } else { Err(backup.to_string()) }
    });
    let pack = files(&site.store, ".pack").remove(0);
    crate::corruption::edit(&pack, |bytes| bytes[20] ^= 1);
    let refused = output_text(&site.restore(&flags));
    assert!(refused.contains("nothing was changed"), "{refused}");
    site.wait_until_healthy();
    crate::corruption::edit(&pack, |bytes| bytes[20] ^= 1);

    for point in ["restore.rewound", "restore.installed"] {
        fs::write(site.fleet.failpoints_file(), format!("{point} panic")).unwrap();
        assert!(output_text(&site.restore(&flags)).contains(point));
    }
    site.restore_ok(&["--in-place"]);
    site.forget_last_commit();
    site.wait_until_healthy();
    assert!(site.paths("site").iter().any(|path| quarantined(path) > 0));

    site.push("removes a secret");
    site.fleet.workers[0].kill();
    site.fleet.run_ok(&["repo", "purge-unreachable", "site", "--yes", "--reason", "test"]);
    assert!(output_text(&site.restore(&flags)).contains("purged since"));
}
