//! Follows the guides to backups, recovery and the recovery key on one fleet. Before each section,
//! the fleet suffers the loss that the section repairs.

use super::{RECOVERY, assert_succeeds, commands, shell};
use std::fs;
use std::path::{Path, PathBuf};
use trued_db::testing::postgres_server;
use trued_testkit::engine::{TestDatabase, psql};
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git, git_client_ok, output_text};
use trued_testkit::markdown;
use trued_testkit::process::Process;
use trued_testkit::source::small;
use trued_testkit::up::check_healthy;
use trued_testkit::{secs, wait_until};

const BACKUP: &str = include_str!("../../../docs/how-to/back-up-and-restore.md");
const KEY: &str = include_str!("../../../docs/how-to/manage-the-recovery-key.md");

const SITE: &str = "team/site";
/// Is created after the dump, so only a rebuild brings it back.
const COPY: &str = "team/site-march";

/// A fleet, and what outlives it.
struct Drill {
    fleet: TestFleet,
    store: PathBuf,
    source: PathBuf,
}

fn start_fleet(directory: &Path, database: &TestDatabase, store: &Path) -> TestFleet {
    fs::create_dir(directory).unwrap();
    let settings =
        format!("[router]\nanonymous_writes = true\n[backup]\nurl = \"{}\"\n", store.display());
    let mut fleet = TestFleet::start(directory, &database.url, 3, &settings);
    fleet.start_worker();
    fleet
}

impl Drill {
    /// Runs the commands of `text` with local paths and addresses.
    fn follow(&self, text: &str) {
        let Self { fleet, store, .. } = self;
        let mut text = text
            .replace("2026-03-01", "2126-03-01")
            .replace("s3://backups/trued", store.to_str().unwrap())
            .replace("/var/lib/trued/controller", ".")
            .replace("credentials.json", "ctl-1.json");
        for number in 1..=3 {
            text = text.replace(&format!("fs-{number}:7090"), fleet.address(number));
        }
        for line in commands(&text) {
            let mut command = shell(&fleet.directory, &line);
            command
                .env("URL", &fleet.database_url)
                .env("TRUED_URL", &fleet.url)
                .env("TRUED_BACKUP__URL", store)
                .env("TRUED_RECOVERY__KEY_FILE", fleet.directory.join("recovery.key"));
            // These run on a controller's host, whose configuration names the database.
            if line.contains("trued init ") || line.contains("trued config ") {
                command.env("TRUED_DATABASE__URL", &fleet.database_url);
            }
            assert_succeeds(&mut command, || fleet.logs());
            if let Some(name) = line.strip_prefix("trued backup now ") {
                self.wait_for_backup(name);
            }
        }
    }

    fn wait_for_backup(&self, name: &str) {
        wait_until("the backup is current", secs(120), || {
            let shown = self.fleet.json(&["repo", "show", name]);
            if shown["backup"]["due"] == false { Ok(()) } else { Err(shown.to_string()) }
        });
    }

    fn wait_until_healthy(&self, name: &str) {
        wait_until("three replicas have the source's refs", secs(180), || {
            let replicas = self.fleet.replicas(name);
            check_healthy(&replicas, &self.source)?;
            if replicas.len() == 3 { Ok(()) } else { Err(format!("{replicas:?}")) }
        });
    }

    /// Loses a push too, because the fleet would otherwise restore the backup by itself.
    fn lose_replicas(&mut self) {
        self.fleet.policy().set_goal("backups-current", &["param.delay=1h"]);
        let url = format!("http://{}/{SITE}.git", self.fleet.add_router("rt-1", &[]).git);
        git(&self.source, &["commit", "-q", "--allow-empty", "-m", "not backed up"]);
        git_client_ok(&self.source, &["push", &url, "main"]);
        self.wait_until_healthy(SITE);
        git(&self.source, &["reset", "-q", "--hard", "HEAD~"]);
        for replica in self.fleet.replicas(SITE) {
            fs::remove_dir_all(replica.path).unwrap();
        }
        wait_until("trued asks for a restore", secs(120), || {
            let why = self.fleet.run_ok(&["why", SITE]);
            if why.contains("--in-place") { Ok(()) } else { Err(why) }
        });
    }

    fn lose_disks(&mut self) {
        self.back_up(SITE);
        self.fleet.agents.iter_mut().for_each(Process::kill);
        for number in 1..=3 {
            let root = self.fleet.directory.join(format!("fs-{number}"));
            fs::rename(&root, root.with_extension("lost")).unwrap();
            self.fleet.restart_agent(number);
            let accept = ["fileserver", "accept-empty", &format!("fs-{number}"), "--dry-run"];
            wait_until("the empty disk is noticed", secs(60), || {
                let output = self.fleet.run(&accept);
                if output.status.success() { Ok(()) } else { Err(output_text(&output)) }
            });
        }
    }

    fn back_up(&self, name: &str) {
        self.fleet.run_ok(&["backup", "now", name]);
        self.wait_for_backup(name);
    }

    /// Stops all but the agents, follows `section` on an empty database, and starts them again.
    fn replace_database(&mut self, empty: &TestDatabase, section: &str) {
        wait_until("the replicas have their records", secs(120), || {
            let due = psql(&self.fleet.database_url, "SELECT count(*) FROM due_records");
            if due.trim() == "0" { Ok(()) } else { Err(due) }
        });
        self.fleet.routers.clear();
        self.fleet.workers.clear();
        self.fleet.controller = None;
        self.fleet.database_url.clone_from(&empty.url);
        self.follow(section);
        self.fleet.start_controller();
        self.fleet.start_worker();
        self.fleet.wait_until_countable();
        self.wait_until_healthy(COPY);
    }
}

#[test]
#[ignore = "runs with --full"]
fn guides_back_up_a_fleet_and_recover_it_from_each_loss() {
    let Some(server) = postgres_server() else { return };
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let [first, restored, rebuilt, last] =
        [1, 2, 3, 4].map(|n| TestDatabase::postgres(&server, &format!("recovery_guide_{n}")));
    let store = root.join("store");
    fs::create_dir(&store).unwrap();
    let fleet = start_fleet(&root.join("old"), &first, &store);
    let source = small(root, "site", 2);
    fleet.run_ok(&["repo", "import", source.to_str().unwrap(), "--name", SITE]);
    let mut drill = Drill { fleet, store, source };
    drill.follow(BACKUP);

    for section in RECOVERY.split("\n## ") {
        match section.lines().next().unwrap() {
            "Restore a repository in place" => {
                drill.lose_replicas();
                drill.follow(section);
            }
            "Recover from the loss of every disk" => {
                drill.lose_disks();
                for name in ["fs-1", "fs-2", "fs-3"] {
                    drill.follow(&section.replace("fs-1", name));
                }
                drill.wait_until_healthy(SITE);
                drill.follow(markdown::section(BACKUP, "Back up the database\n"));
            }
            "Restore the database" => drill.replace_database(&restored, section),
            "Rebuild the database without a backup" => drill.replace_database(&rebuilt, section),
            "Restore a fleet" => {
                drill.back_up(SITE);
                drill.back_up(COPY);
                drill.fleet = start_fleet(&root.join("new"), &last, &drill.store);
                drill.follow(section);
                drill.wait_until_healthy(COPY);
            }
            _ => drill.follow(section),
        }
        drill.wait_until_healthy(SITE);
    }

    let key = root.join("new/recovery.key");
    let size = fs::copy(&key, root.join("new/copy.key")).unwrap();
    // The other blocks need Kubernetes.
    for block in markdown::code(KEY, "sh").iter().filter(|block| !block.contains("kubectl")) {
        drill.follow(&format!("```sh\n{block}```"));
    }
    assert!(key.metadata().unwrap().len() > size, "the key was not rotated");
}
