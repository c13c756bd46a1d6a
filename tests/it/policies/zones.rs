//! Zones and strict rules while fileservers fail, join and leave.

use super::{PolicyFleet, preferred_database};
use crate::router::http_get;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;
use trued_testkit::engine::TestDatabase;
use trued_testkit::git::{git, git_client_ok};
use trued_testkit::recipes::recipe;
use trued_testkit::source::heavy;

/// Searches directories for a sequence of bytes until it is stopped or finds them.
struct DiskWatch {
    is_stopped: Arc<AtomicBool>,
    thread: JoinHandle<Option<PathBuf>>,
}

impl DiskWatch {
    fn start(roots: Vec<PathBuf>, marker: Vec<u8>) -> Self {
        let is_stopped = Arc::new(AtomicBool::new(false));
        let stop = Arc::clone(&is_stopped);
        let thread = std::thread::spawn(move || {
            loop {
                let is_last = stop.load(Ordering::SeqCst);
                let found = roots.iter().find_map(|root| find_bytes(root, &marker));
                if found.is_some() || is_last {
                    return found;
                }
                std::thread::sleep(Duration::from_millis(200));
            }
        });
        Self { is_stopped, thread }
    }

    /// Returns the first file that contained the bytes.
    fn stop(self) -> Option<PathBuf> {
        self.is_stopped.store(true, Ordering::SeqCst);
        self.thread.join().unwrap()
    }
}

/// Returns a file at or below `path` that contains `marker`. Files may disappear meanwhile.
fn find_bytes(path: &Path, marker: &[u8]) -> Option<PathBuf> {
    let metadata = path.symlink_metadata().ok()?;
    if metadata.is_dir() {
        let mut entries = std::fs::read_dir(path).ok()?.flatten();
        return entries.find_map(|entry| find_bytes(&entry.path(), marker));
    }
    let content = metadata.is_file().then(|| std::fs::read(path).ok()).flatten()?;
    content.windows(marker.len()).any(|window| window == marker).then(|| path.to_owned())
}

impl PolicyFleet {
    /// Kills agents, and waits until their fileservers are offline.
    fn kill_fileservers(&mut self, numbers: [usize; 2]) {
        for n in numbers {
            self.fleet.agents[n - 1].kill();
        }
        self.wait_until("the fileservers are offline", || {
            self.query("SELECT name FROM fileservers WHERE health = 'offline'").len() == 2
        });
    }

    /// Returns the outcome, or else the state, of every attempt to create a replica.
    fn copies(&self) -> Vec<String> {
        self.query(
            r"SELECT state
                FROM attempts
               WHERE step IN ('replicate', 'move')
               UNION ALL
              SELECT outcome
                FROM attempt_history
               WHERE step IN ('replicate', 'move')",
        )
    }

    /// Evacuates a fileserver, which must take one copy for each of its replicas.
    fn assert_evacuation_copies_once(&self, number: usize, names: &[&str]) {
        let succeeded = || self.copies().iter().filter(|outcome| *outcome == "succeeded").count();
        let stored = || names.iter().filter(|name| self.holders(name).contains(&number)).count();
        let replicas = stored();
        assert!(replicas > 0, "fs-{number} is empty");
        let before = succeeded();
        let fileserver = format!("fs-{number}");
        self.fleet.run_ok(&["fileserver", "evacuate", &fileserver, "--reason", "a test"]);
        self.converge();
        assert_eq!(stored(), 0);
        assert_eq!(
            succeeded() - before,
            replicas,
            "{}",
            self.fleet.run_unchecked(&["backlog", "--attempts"])
        );
    }

    /// Returns the number of zones in which a repository has replicas.
    fn zone_count(&self, name: &str) -> usize {
        self.holders(name).iter().map(|n| n % 3).collect::<BTreeSet<_>>().len()
    }

    /// Clones a repository and pushes a commit to it.
    fn read_and_write(&self, name: &str) {
        let clone = tempfile::tempdir_in(&self.fleet.directory).unwrap();
        git_client_ok(clone.path(), &["clone", "-q", &self.url(name), "."]);
        git(clone.path(), &["commit", "-q", "--allow-empty", "-m", "more"]);
        git_client_ok(clone.path(), &["push", "-q", "origin", "HEAD:refs/heads/main"]);
    }
}

#[test]
#[ignore = "runs with --full"]
fn losing_any_zone_keeps_repositories_available_and_copies_nothing() {
    const NAMES: [&str; 4] = ["a", "b", "c", "d"];
    let directory = tempfile::tempdir().unwrap();
    let database = preferred_database(directory.path(), "zone_outage");
    let mut test = PolicyFleet::without_fileservers(directory.path(), &database.url, "");
    test.add_in_zones(1..=6, "100GiB");
    let router = test.fleet.add_router("rt-1", &[]);
    test.import(100, &NAMES);
    let copying_goals = ["replicas-suffice", "last-replicas-safe", "zones-differ", "racks-differ"];

    for zone in 1..=3 {
        test.kill_fileservers([zone, zone + 3]);
        for name in NAMES {
            test.read_and_write(name);
        }
        assert!(test.evaluate(&copying_goals.map(str::to_owned)), "zone-{zone}");
        assert_eq!(test.copies(), [""; 0], "zone-{zone}");
        // Only in the last outage, because this repository is copied once the zone returns.
        if zone == 3 {
            test.fleet.run_ok(&["repo", "create", "meanwhile"]);
            test.read_and_write("meanwhile");
        }

        test.fleet.restart_agent(zone);
        test.fleet.restart_agent(zone + 3);
        test.fleet.wait_until_countable();
        test.wait_until("the zone has caught up, and the router uses it", || {
            // Only a request ends a fileserver's probation on the router.
            for name in NAMES {
                git_client_ok(directory.path(), &["ls-remote", &test.url(name)]);
            }
            test.evaluate(&["replicas-match".to_owned()])
                && test.query("SELECT state FROM replicas WHERE NOT in_sync").is_empty()
                && http_get(&router.metrics, "/metrics")
                    .contains("trued_router_fileservers_offline 0")
        });
    }
    test.converge();
    assert_eq!(test.zone_count("meanwhile"), 3);

    // The surplus replica would otherwise stay for an hour, and need no copy in an evacuation.
    test.fleet.run_ok(&["repo", "set", "meanwhile", "--replicas", "4"]);
    test.assert_evacuation_copies_once(
        test.holders("a")[0],
        &[&NAMES[..], &["meanwhile"]].concat(),
    );
    assert_eq!(NAMES.map(|name| test.zone_count(name)), [3; 4]);
}

#[test]
#[ignore = "runs with --full"]
fn strictly_placed_objects_never_reach_a_forbidden_disk() {
    const NAMES: [&str; 5] = ["eu/a", "eu/b", "eu/c", "eu/d", "eu/pushed"];
    let directory = tempfile::tempdir().unwrap();
    let root = |n: usize| directory.path().join(format!("fs-{n}"));
    let database = TestDatabase::sqlite(directory.path());
    let mut test = PolicyFleet::without_fileservers(directory.path(), &database.url, "");
    test.add_in_zones(1..=4, "16MiB");
    test.fleet.add_router("rt-1", &[]);
    test.fleet.run_ok(&["fileserver", "label", "fs-1", "fs-2", "fs-4", "region=eu"]);
    test.install(&recipe("eu-stays-in-eu"));

    // Git stores incompressible bytes as they are, in packs and in loose objects.
    let source = heavy(directory.path(), "secret", 1 << 20);
    let marker = std::fs::read(source.join("noise")).unwrap()[100..132].to_vec();
    let watch = DiskWatch::start(vec![root(3), root(6)], marker.clone());
    for name in &NAMES[..4] {
        test.fleet.run_ok(&["repo", "import", source.to_str().unwrap(), "--name", name]);
    }
    test.fleet.run_ok(&["repo", "create", "eu/pushed"]);
    git_client_ok(&source, &["push", "-q", &test.url("eu/pushed"), "main"]);
    assert!(find_bytes(&root(1), &marker).is_some(), "the search misses a replica");

    // The forbidden disks are the emptiest, so rebalancing would prefer them.
    test.add_in_zones(5..=6, "16MiB");
    test.fleet.run_ok(&["fileserver", "label", "fs-5", "region=eu"]);
    test.wait_until("a replica is rebalanced within the EU", || {
        test.evaluate(&["disks-balance".to_owned()]);
        test.rebalanced_into("rack-5")
    });
    test.converge();

    test.fleet.policy().set_goal("disks-balance", &["mode=observe"]);
    test.assert_evacuation_copies_once(4, &NAMES);
    assert_eq!(NAMES.map(|name| test.holders(name)), [[1, 2, 5]; 5]);

    // Only forbidden fileservers are eligible for a second replica.
    test.kill_fileservers([2, 5]);
    test.wait_until("the last replicas wait for the rule", || {
        test.evaluate(&["last-replicas-safe".to_owned()]);
        let health = test.fleet.json(&["status"])["health"].clone();
        test.fleet.run_ok(&["why", "eu/a"]).contains("excluded by goal eu-stays-in-eu")
            && health["level"] == "HEALTH_ERR"
            && health.to_string().contains("allows no further copy (eu-stays-in-eu)")
    });
    test.fleet.run_ok(&["fileserver", "serve", "fs-4"]);
    test.wait_until("the last replicas are copied within the EU", || {
        test.evaluate(&["last-replicas-safe".to_owned()])
    });

    assert_eq!(watch.stop(), None);
    // The watch could miss a short-lived file, but not the attempt that wrote it.
    let forbidden_attempts = test.query(
        r"SELECT h.goal
            FROM attempt_history h
            JOIN fileservers f ON f.id = h.destination_id
           WHERE f.name IN ('fs-3', 'fs-6')",
    );
    assert_eq!(forbidden_attempts, [""; 0]);
}

const CONFINED: &str = "\
-- summary: Repositories with the prefix or label eu avoid fs-3.
-- kind: strict-placement
--
SELECT p.repository_id, p.fileserver_id
  FROM placements p
  LEFT JOIN repository_labels l ON l.repository_id = p.repository_id AND l.key = 'region'
 WHERE p.fileserver = 'fs-3' AND (l.value = 'eu' OR p.owner = 'eu');
";

#[test]
#[ignore = "runs with --full"]
fn initial_labels_obey_a_strict_rule_and_later_changes_announce_a_move() {
    let directory = tempfile::tempdir().unwrap();
    let database = TestDatabase::sqlite(directory.path());
    let test = PolicyFleet::start(directory.path(), &database.url, &[1, 2, 3], "100GiB");
    test.fleet.policy().install(&[("goals/confined.sql", CONFINED)]);
    test.evaluate(&["confined".to_owned()]);
    let source = heavy(directory.path(), "source", 100);
    let source = source.to_str().unwrap();
    test.fleet.run_ok(&["repo", "create", "created", "--label", "region=eu"]);
    test.fleet.run_ok(&["repo", "import", source, "--name", "imported", "--label", "region=eu"]);
    assert_eq!(["created", "imported"].map(|name| test.holders(name)), [[1, 2]; 2]);
    assert_eq!(test.query("SELECT value FROM repository_labels"), ["eu"; 2]);

    test.import(100, &["one", "two"]);
    for (arguments, moves) in [
        (["repo", "label", "one", "region=us"], false),
        (["repo", "label", "one", "region=eu"], true),
        (["repo", "rename", "two", "us/two"], false),
        (["repo", "rename", "us/two", "eu/two"], true),
    ] {
        let output = test.fleet.run_ok(&arguments);
        // The rule allows two fileservers, and these repositories have three replicas.
        let notice = "the strict rule confined will allow too few fileservers to move";
        assert_eq!(output.contains(notice), moves, "{output}");
    }
}
