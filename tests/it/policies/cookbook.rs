//! The cookbook's first steps, and six of its recipes, one at a time and all together.

use super::{PolicyFleet, arguments, blocks, preferred_database};
use crate::push_events::read_event;
use serde_json::Value;
use std::io::Write as _;
use std::net::TcpListener;
use std::path::Path;
use std::sync::{Arc, Mutex};
use trued_testkit::engine::TestDatabase;
use trued_testkit::git::{git, git_client_ok};
use trued_testkit::goals::{builtin, run_confirmed, write_file};
use trued_testkit::plans;
use trued_testkit::recipes::{Recipe, recipe};

const RESIDENCY: &str = "Keep repositories in the EU";
const TIERS: &str = "Move unused repositories";
const QUIET_HOURS: &str = "Repack only at night";
const OVERSIZED: &str = "Notify once";

const NIGHT: &str = "01:00-05:00";

/// The fileservers with neither a hard disk nor a place outside the EU.
const FAST_IN_EU: [usize; 4] = [1, 2, 4, 5];

fn oversized_recipe() -> Recipe {
    recipe("sizes-are-modest").replace("size = 5GiB", "size = 400KiB")
}

/// All agents report the load of the one machine, so only the traffic can tell them apart.
fn hot_recipe() -> Recipe {
    recipe("hot-replicas-move").replace("load = 32", "load = 0")
}

/// Returns times between two offsets from the current hour in UTC. Berlin is one or two hours
/// ahead.
fn hours_from_now(start: i64, end: i64) -> String {
    let hour = trued_runtime::clock::now().as_millis() / 3_600_000;
    format!("{:02}:00-{:02}:00", (hour + start) % 24, (hour + end) % 24)
}

fn closed_hours() -> String {
    hours_from_now(8, 12)
}

fn open_hours() -> String {
    hours_from_now(-3, 6)
}

/// A webhook that accepts every event.
struct Receiver {
    events: Arc<Mutex<Vec<Value>>>,
    /// The cookbook's configuration, pointed at this receiver.
    settings: String,
}

impl Receiver {
    fn start(directory: &Path) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let key = directory.join("key");
        std::fs::write(&key, "s3cret\n").unwrap();
        let settings = blocks(OVERSIZED, "toml")[0]
            .replace("https://chat.example", &format!("http://{}", listener.local_addr().unwrap()))
            .replace("/etc/trued/chat.key", key.to_str().unwrap());
        let events = Arc::new(Mutex::new(Vec::new()));
        let received = Arc::clone(&events);
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let Some(event) = read_event(&stream) else { continue };
                let head = "content-length: 0\r\nconnection: close";
                let _ = write!(stream, "HTTP/1.1 200 OK\r\n{head}\r\n\r\n");
                received.lock().unwrap().push(event);
            }
        });
        Self { events, settings }
    }

    /// Returns the repository of each request, sorted.
    fn notified(&self) -> Vec<String> {
        let name = |event: &Value| event["findings"][0]["repository"].as_str().unwrap().to_owned();
        let mut names: Vec<_> = self.events.lock().unwrap().iter().map(name).collect();
        names.sort();
        names
    }
}

impl PolicyFleet {
    fn put_two_zones_in_the_eu(&self) {
        let command = "trued fileserver label fs-1 fs-2 fs-4 fs-5 fs-7 fs-8 fs-10 region=eu";
        self.fleet.run_ok(&arguments(command));
    }

    /// Makes the repositories named `*/old` 91 days old and unused.
    fn age_old_repositories(&self) {
        self.query(
            r"UPDATE repositories
                 SET created_at = created_at - 7862400000, last_used_at = created_at - 7862400000,
                     last_pushed_at = NULL, last_read_at = NULL
               WHERE name LIKE '%/old'",
        );
    }

    /// Records an hour of CPU time for one replica of `team/hot`, and ends its cooldown.
    fn heat_one_replica(&self) {
        self.query(
            r"UPDATE replicas
                 SET state_since = state_since - 2 * 86400000
               WHERE repository_id IN (SELECT id FROM repositories WHERE name = 'team/hot')",
        );
        self.query(
            r"INSERT INTO traffic (minute, fileserver_id, dimension, name, bucket,
                                   repository_id, requests, cpu_ms, bytes, wait_ms,
                                   cache_hits, queued, shed)
              SELECT p.created_at, min(r.fileserver_id), 'repository', CAST(p.id AS TEXT), 0,
                     p.id, 1, 3600000, 0, 0, 0, 0, 0
                FROM repositories p
                JOIN replicas r ON r.repository_id = p.id
               WHERE p.name = 'team/hot'
               GROUP BY p.id, p.created_at",
        );
    }

    /// Asserts that the hot replica moves to the other fast disk of its zone, and no other does.
    fn assert_hot_replica_moves(&self) {
        let mut expected = self.holders("team/hot");
        expected[0] = if expected[0] <= 3 { expected[0] + 3 } else { expected[0] - 3 };
        expected.sort_unstable();
        self.heat_one_replica();
        self.converge();
        assert_eq!(self.holders("team/hot"), expected);
    }

    /// Runs the cookbook's command with other hours.
    fn set_quiet_hours(&self, hours: &str) {
        let command = blocks(QUIET_HOURS, "sh")[0].trim().replace(NIGHT, hours);
        assert!(command.contains(hours), "{command}");
        self.fleet.run_ok(&arguments(&command));
    }

    /// Waits until a burst of pushes to `team/site` needs repacks, which the window holds back.
    fn assert_burst_waits_for_the_window(&self) {
        let directory = &self.fleet.directory;
        git_client_ok(directory, &["clone", "-q", &self.url("team/site"), "burst"]);
        let clone = directory.join("burst");
        // Agents merge small packs before the default limit is reached.
        self.fleet.policy().set_goal("replicas-packed", &["param.packs=2"]);
        for _ in 0..22 {
            git(&clone, &["commit", "-q", "--allow-empty", "-m", "more"]);
            git_client_ok(&clone, &["push", "-q", "origin", "main"]);
        }
        self.wait_until("the repacks wait for the window", || {
            self.evaluate(&["replicas-packed".to_owned()]);
            let states = "SELECT DISTINCT state FROM findings WHERE goal = 'replicas-packed'";
            self.query(states) == ["held"]
        });
        assert!(self.fleet.run_ok(&["why", "team/site"]).contains("waiting for the window"));
        assert!(!self.has_repacked());
    }

    fn has_repacked(&self) -> bool {
        self.attempts().iter().any(|repair| repair == "repack")
    }

    fn assert_only_on(&self, name: &str, allowed: &[usize]) {
        let holders = self.holders(name);
        assert_eq!(holders.len(), 3, "{name}: {holders:?}");
        assert!(holders.iter().all(|n| allowed.contains(n)), "{name}: {holders:?}");
    }
}

#[test]
#[ignore = "runs with --full"]
fn first_policy_works_as_the_guide_says() {
    let directory = tempfile::tempdir().unwrap();
    let database = TestDatabase::sqlite(directory.path());
    let test = PolicyFleet::start(directory.path(), &database.url, &[1, 2, 3, 4], "100GiB");
    test.run_commands("# Set a policy");
    write_file(directory.path(), "eu-stays-in-eu.sql", &recipe("eu-stays-in-eu").text);

    // Without a terminal, flags answer the question.
    let apply = format!("apply --yes {}/", directory.path().display());
    for line in blocks(RESIDENCY, "sh").concat().replace("apply ", &apply).lines() {
        run_confirmed(&arguments(line), |arguments| test.fleet.run(arguments));
    }
    assert_eq!(test.holders("eu/shop"), [1, 2, 3]);
}

#[test]
#[ignore = "runs with --full"]
fn residency_tier_and_load_recipes_converge() {
    let directory = tempfile::tempdir().unwrap();
    let database = TestDatabase::sqlite(directory.path());
    let mut test = PolicyFleet::without_fileservers(directory.path(), &database.url, "");
    test.add_in_zones(1..=10, "100GiB");
    test.fleet.add_router("rt-1", &[]);
    test.import(100, &["eu/api", "team/old", "team/hot"]);
    test.age_old_repositories();

    test.put_two_zones_in_the_eu();
    let plan = test.enforce_with_deletions(&recipe("eu-stays-in-eu"));
    assert_eq!(plans::figure(&plan, "moved"), 1, "{plan:#}");
    assert_eq!(plans::subjects(&plan, "deleted"), 1, "{plan:#}");
    test.wait_until("the copy outside the EU is purged", || {
        test.query("SELECT path FROM quarantine").is_empty()
    });

    test.run_commands(TIERS);
    test.enforce(&recipe("unused-on-hdd"));
    test.assert_only_on("team/old", &[7, 8, 9, 10]);
    test.assert_only_on("eu/api", &FAST_IN_EU);

    test.plan(&hot_recipe());
    test.install(&hot_recipe());
    test.assert_hot_replica_moves();

    git_client_ok(directory.path(), &["ls-remote", &test.url("team/old")]);
    test.wait_until("the read is recorded", || {
        test.query("SELECT name FROM repositories WHERE last_read_at IS NOT NULL") == ["team/old"]
    });
    test.converge();
    test.assert_only_on("team/old", &[1, 2, 3, 4, 5, 6]);
}

#[test]
#[ignore = "runs with --full"]
fn expiry_notification_and_window_recipes_converge() {
    let directory = tempfile::tempdir().unwrap();
    let database = preferred_database(directory.path(), "housekeeping_policies");
    let receiver = Receiver::start(directory.path());
    let mut test =
        PolicyFleet::without_fileservers(directory.path(), &database.url, &receiver.settings);
    test.add_in_zones(1..=3, "100GiB");
    test.fleet.add_router("rt-1", &[]);
    test.import(100, &["tmp/old", "team/old", "team/site"]);
    test.import(512 << 10, &["large/a", "large/b"]);
    test.age_old_repositories();

    let plan = test.plan(&recipe("tmp-expires"));
    assert_eq!(plan["review"]["confirmation"], 1, "{plan:#}");
    assert_eq!(plans::subjects(&plan, "deleted"), 1, "{plan:#}");
    test.fleet.run_ok(&["repo", "create", "tmp/new"]);
    test.install(&recipe("tmp-expires"));
    test.converge();
    let removed = "SELECT removed_name FROM repositories WHERE removed_at IS NOT NULL";
    assert_eq!(test.query(removed), ["tmp/old"]);

    let plan = test.enforce(&oversized_recipe());
    assert_eq!(plans::figure(&plan, "notifications"), 2, "{plan:#}");
    test.wait_until("both notifications are delivered", || {
        receiver.notified().len() >= 2
            && test.query("SELECT webhook FROM webhook_events").is_empty()
    });
    // Neither an edit nor a restart may repeat them.
    test.install(&oversized_recipe().replace("400KiB", "300KiB"));
    test.fleet.controller.as_mut().unwrap().kill();
    test.fleet.start_controller();

    let window = format!("-- window: {} Europe/Berlin\n-- repair:", closed_hours());
    let draft = directory.path().join("replicas-packed.sql");
    let windowed = builtin("goals/replicas-packed.sql").replace("-- repair:", &window);
    std::fs::write(&draft, windowed).unwrap();
    let plan = test.fleet.json(&["plan", draft.to_str().unwrap()]);
    let windows = plan["simulation"]["windows"].to_string();
    assert!(windows.contains("waiting for the window"), "{plan:#}");
    test.set_quiet_hours(&closed_hours());
    test.assert_burst_waits_for_the_window();
    test.set_quiet_hours(&open_hours());
    test.converge();
    assert!(test.has_repacked());

    assert!(!test.evaluate(&["sizes-are-modest".to_owned()]));
    assert_eq!(receiver.notified(), ["large/a", "large/b"]);
    let listed = "SELECT repository FROM open_findings WHERE goal = 'sizes-are-modest' ORDER BY 1";
    assert_eq!(test.query(listed), ["large/a", "large/b"]);

    test.run_commands("Delete temporary repositories");
    assert_eq!(test.query(removed), Vec::<String>::new());
}

#[test]
#[ignore = "runs with --full"]
fn six_recipes_converge_together_in_three_zones() {
    let directory = tempfile::tempdir().unwrap();
    let database = preferred_database(directory.path(), "combined_policies");
    let receiver = Receiver::start(directory.path());
    let mut test =
        PolicyFleet::without_fileservers(directory.path(), &database.url, &receiver.settings);
    test.add_in_zones(1..=6, "100GiB");
    // On the fast disks, this repository needs no move that would race with its removal.
    test.import(100, &["tmp/young"]);
    test.add_in_zones(7..=10, "100GiB");
    test.fleet.add_router("rt-1", &[]);
    test.import(100, &["eu/api", "eu/old", "team/old", "team/site", "team/hot"]);
    test.import(512 << 10, &["eu/large"]);
    test.age_old_repositories();
    test.query(
        r"UPDATE repositories
             SET created_at = created_at - 2 * 86400000, last_used_at = created_at - 2 * 86400000
           WHERE name = 'tmp/young'",
    );
    test.put_two_zones_in_the_eu();
    test.run_commands(TIERS);
    test.set_quiet_hours(&closed_hours());

    let goals = [
        recipe("eu-stays-in-eu"),
        recipe("unused-on-hdd"),
        recipe("tmp-expires"),
        oversized_recipe(),
        hot_recipe(),
    ];
    let paths = goals.each_ref().map(Recipe::path);
    let texts = goals.iter().map(|goal| goal.text.as_str());
    let files: Vec<_> = paths.iter().map(String::as_str).zip(texts).collect();
    let drafts = directory.path().join("drafts");
    for (path, text) in &files {
        write_file(&drafts, path, text);
    }
    let before = test.live_replicas().without_repository("tmp/young");
    let plan = test.fleet.json(&["plan", drafts.to_str().unwrap()]);
    test.fleet.policy().install(&files);
    test.evaluate(&goals.map(|goal| goal.name));
    test.converge();
    plans::assert_predicted(&plan, &before, &test.live_replicas());

    assert_eq!(test.holders("eu/old"), [7, 8, 10]);
    test.assert_only_on("team/old", &[7, 8, 9, 10]);
    test.assert_only_on("eu/api", &FAST_IN_EU);
    test.fleet.run_ok(&["repo", "create", "eu/new"]);
    test.assert_only_on("eu/new", &FAST_IN_EU);

    test.assert_burst_waits_for_the_window();
    test.set_quiet_hours(&open_hours());
    test.assert_hot_replica_moves();
    assert!(test.has_repacked());
    test.wait_until("the notification arrives", || !receiver.notified().is_empty());
    assert_eq!(receiver.notified(), ["eu/large"]);
}

// The traffic tables keep only each fileserver's 20 busiest repositories.
#[test]
#[ignore = "runs with --full"]
fn every_repository_that_is_read_has_a_time_of_use() {
    let directory = tempfile::tempdir().unwrap();
    let database = TestDatabase::sqlite(directory.path());
    let mut test = PolicyFleet::start(directory.path(), &database.url, &[1], "100GiB");
    test.fleet.add_router("rt-1", &[]);
    test.fleet.policy().set(&["replication.default=1", "replication.minimum=1"]);
    test.fleet.run_ok(&["repo", "create", "unread"]);
    for name in (0..60).map(|n| format!("read/{n}")) {
        test.fleet.run_ok(&["repo", "create", &name]);
        git_client_ok(directory.path(), &["ls-remote", &test.url(&name)]);
    }
    test.wait_until("every read is recorded", || {
        test.query("SELECT name FROM repositories WHERE last_read_at IS NULL") == ["unread"]
    });
}
