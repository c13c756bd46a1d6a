//! A fleet with one parent and its forks.

use super::sharing::Base;
use crate::batches::{ReplicaRow, hasten_repairs, replica_rows};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git, git_succeeds};
use trued_testkit::history::rows;
use trued_testkit::process::Process;
use trued_testkit::{secs, wait_until_with_diagnostics};

pub const PARENT: &str = "parent";
const BACKUPS: &str = "backups";

/// Goals are evaluated only on request and by their triggers.
const SETTINGS: &str = r#"
[goals]
schedule = "0 0 0 1 1 *"
[router]
anonymous_reads = true
anonymous_writes = true
"#;

/// The goals that waiting evaluates.
const GOALS: &[&str] = &[
    "fileservers-evacuate",
    "inventory-matches",
    "quarantine-purged",
    "removals-finish",
    "replicas-match",
    "replicas-scrubbed",
    "replicas-suffice",
];

pub struct Family {
    pub fleet: TestFleet,
    /// The router's Git address.
    pub router: String,
    /// The repository from which the parent was imported.
    pub source: PathBuf,
    pub parent_id: i64,
    /// The commit that `main` must have, by fork.
    pub tips: BTreeMap<String, String>,
    /// The numbers of the fileservers that must have a replica of every fork.
    pub holders: [usize; 3],
    directory: tempfile::TempDir,
}

impl Family {
    /// Starts three fileservers, and imports the repository that `create` writes as the parent.
    pub fn start(create: impl FnOnce(&Path)) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let backups = root.join(BACKUPS);
        std::fs::create_dir(&backups).unwrap();
        let settings = format!("{SETTINGS}[backup]\nurl = \"{}\"\n", backups.display());
        let mut fleet = TestFleet::start(root, &TestDatabase::sqlite(root).url, 3, &settings);
        let router = fleet.add_router("rt-1", &[]).git;
        fleet.run_ok(&[
            "exception",
            "pause",
            "backups-current",
            "--for",
            "1h",
            "--reason",
            "a test",
        ]);
        fleet.start_worker();
        let source = root.join(PARENT);
        create(&source);
        fleet.run_ok(&["repo", "import", source.to_str().unwrap()]);
        let parent_id = fleet.json(&["repo", "show", PARENT])["id"].as_i64().unwrap();
        let tips = BTreeMap::new();
        Self { fleet, router, source, parent_id, tips, holders: [1, 2, 3], directory }
    }

    /// Returns the backup store.
    pub fn backups(&self) -> PathBuf {
        self.directory.path().join(BACKUPS)
    }

    pub fn fork(&mut self, name: &str) {
        self.fleet.run_ok(&["repo", "fork", PARENT, name]);
        self.tips.insert(name.to_owned(), git(&self.source, &["rev-parse", "main"]));
    }

    /// Waits until the new fileserver counts, because an evacuation is refused without it.
    pub fn add_fileserver(&mut self, number: usize) {
        self.fleet.add_agent_in(number, number, "100GiB".to_owned());
        let name = format!("fs-{number}");
        self.wait_until("the new fileserver counts", || {
            let listed = self.fleet.json(&["fileserver", "list"]);
            let is_ready = listed["fileservers"].as_array().unwrap().iter().any(|fileserver| {
                fileserver["name"] == name
                    && fileserver["health"] == "online"
                    && fileserver["counts_for_replication"] == true
            });
            if is_ready { Ok(()) } else { Err(listed.to_string()) }
        });
    }

    /// Returns the forks' replicas on the [holders](Self::holders).
    pub fn replicas(&self) -> Vec<ReplicaRow> {
        let mut replicas = replica_rows(&self.fleet);
        replicas.retain(|replica| {
            self.tips.contains_key(&replica.name)
                && self.holders.iter().any(|number| replica.fileserver_is(*number))
        });
        replicas
    }

    /// Returns the base of each holder. Fails unless all forks there are healthy and link it.
    pub fn bases(&self) -> Result<Vec<Base>, String> {
        let replicas = self.replicas();
        let base_on = |number: usize| {
            let healthy: Vec<_> = replicas
                .iter()
                .filter(|replica| replica.fileserver_is(number) && replica.is_healthy())
                .collect();
            if healthy.len() != self.tips.len() {
                return Err(format!("fs-{number} has only {healthy:#?}"));
            }
            let first = Base::of(&healthy[0].path)?;
            for replica in &healthy[1..] {
                let base = Base::of(&replica.path)?;
                if base != first {
                    return Err(format!("{replica:?} links {base:#?} instead of {first:#?}"));
                }
            }
            Ok(first)
        };
        self.holders.into_iter().map(base_on).collect()
    }

    pub fn wait_until_shared(&self) {
        self.wait_until("the forks share one base per fileserver", || self.bases().map(drop));
    }

    /// Checks the tip of every replica, and runs `git fsck` on those of the first ten repositories.
    /// More would only read the same base again.
    pub fn assert_intact(&self) {
        let replicas = self.replicas();
        for (number, (name, tip)) in self.tips.iter().enumerate() {
            for replica in replicas.iter().filter(|replica| replica.name == *name) {
                self.wait_until("the replica has its last push", || {
                    let found = git(&replica.path, &["rev-parse", "main"]);
                    if found == *tip { Ok(()) } else { Err(format!("{replica:?} is at {found}")) }
                });
                if number < 10 {
                    assert!(git_succeeds(&replica.path, &["fsck", "--full"]), "{replica:?}");
                }
                assert!(!replica.path.join("objects/info/alternates").exists(), "{replica:?}");
            }
        }
    }

    /// Waits until a query counts nothing.
    pub fn wait_for_none(&self, what: &str, query: &'static str) {
        self.wait_until(what, || match rows::<(i64,)>(&self.fleet.database_url, query)[0].0 {
            0 => Ok(()),
            left => Err(format!("{left} are left")),
        });
    }

    /// Evaluates goals until the check succeeds. The timeout grows with the number of forks.
    pub fn wait_until(&self, what: &str, check: impl Fn() -> Result<(), String>) {
        let timeout = secs(180 + 15 * self.tips.len() as u64);
        let hastened = || check().inspect_err(|_| hasten_repairs(&self.fleet, GOALS));
        wait_until_with_diagnostics(what, timeout, hastened, || {
            let agents: Vec<_> = self.fleet.agents.iter().map(Process::logs).collect();
            let backlog = self.fleet.run_unchecked(&["backlog"]);
            format!("{backlog}\n{}\n{}", self.fleet.logs(), agents.join("\n---\n"))
        });
    }
}
