//! Cuts the power of a whole fleet in the middle of each kind of write.
//!
//! A workload starts its work while clients push, holds it at a failpoint, and cuts the power. The
//! disks are compared with the database before any process restarts, so no repair can hide a loss.

mod disks;
mod lfs;
mod pusher;

use crate::batches::{
    REPOSITORIES, ReplicaRow, count_on, hasten_repairs, import_tiny_repositories, kill_idle_worker,
    queue_evacuation, replica_rows, wait_until_queued,
};
use crate::forks::crashes::repeat_until_it_exists;
use crate::forks::interrupted::{assert_none_is_reported, wait_until_reported};
use crate::removal::evaluate_until_met;
use disks::Disks;
use pusher::Pusher;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Instant;
use trued_model::attempt::SMALL_REPOSITORY;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::git_succeeds;
use trued_testkit::process::{Process, trued};
use trued_testkit::source::{heavy, references, small, try_references};
use trued_testkit::{secs, wait_until, wait_until_with_diagnostics};

/// Goals are evaluated only on request and by their triggers. Leases expire soon after a cut.
const SETTINGS: &str = r#"
[goals]
schedule = "0 0 0 1 1 *"
[worker]
lease = "6s"
[push]
lease = "3s"
[router]
anonymous_reads = true
anonymous_writes = true
"#;

/// With a shared disk, one component's sync would also save the writes of the others.
const DISKS: &[&str] = &["database", "fs-1", "fs-2", "fs-3", "fs-4", "lfs"];

/// The goal that removes the replicas of an evacuation.
const REMOVAL_GOAL: &str = "fileservers-evacuate";

/// Starts some work, and calls [`Site::survive_power_cut`] while it is in progress.
type Workload = fn(&mut Site);

/// These run in order on one fleet. Each cut also tests what the previous workload has finished.
const WORKLOADS: [(&str, Workload); 7] = [
    ("small copies", small_copies),
    ("removals", removals),
    ("large copy", large_copy),
    ("pushes", pushes),
    ("creations", creations),
    ("forks", forks),
    ("pack merge", pack_merge),
];

#[test]
#[ignore = "runs with --full"]
fn power_cuts_lose_nothing_acknowledged() {
    let test = "power_loss::power_cuts_lose_nothing_acknowledged";
    let Some(directory) = disks::enter_namespaces(test) else { return };
    let mut site = Site::start(&directory);
    for (name, workload) in WORKLOADS {
        let started = Instant::now();
        println!("workload: {name}");
        workload(&mut site);
        println!("survived after {:.0?}", started.elapsed());
    }
    evaluate_until_met(&site.fleet);
    site.assert_nothing_is_lost();
    control_without_syncs(&mut site);
}

/// Evacuates `fs-1` to `fs-4`, but leaves the removals to the next workload.
fn small_copies(site: &mut Site) {
    site.fleet.run_ok(&["exception", "pause", REMOVAL_GOAL, "--for", "1h", "--reason", "a test"]);
    hold_small_copies(site, 1, 4);
    site.survive_power_cut();
    site.wait_for_replicas("fs-4 has every repository", |rows| {
        let copies = rows.iter().filter(|row| row.fileserver_is(4) && row.is_healthy());
        copies.count() == site.expected.len()
    });
}

/// Holds the worker when half of an evacuation's copies are recorded. They have started together,
/// so they share their syncs.
fn hold_small_copies(site: &mut Site, evacuated: usize, destination: usize) {
    let enough = count_on(&site.fleet, destination, "live") + REPOSITORIES / 2;
    site.start_pushes();
    queue_evacuation(&mut site.fleet, evacuated);
    site.arm("copy.recorded");
    site.fleet.start_worker();
    site.hold_at("copy.recorded", |fleet| count_on(fleet, destination, "live") >= enough);
}

fn removals(site: &mut Site) {
    site.start_pushes();
    kill_idle_worker(&mut site.fleet);
    site.fleet.run_ok(&["exception", "end", REMOVAL_GOAL]);
    wait_until_queued(&site.fleet, "remove");
    site.arm("quarantine.renamed");
    site.fleet.start_worker();
    site.hold_at("quarantine.renamed", |fleet| {
        let quarantined = count_files(&fleet.directory.join("fs-1/quarantine"), "git");
        quarantined >= REPOSITORIES / 4 && count_on(fleet, 1, "removing") > 0
    });
    site.survive_power_cut();
    site.wait_for_replicas("fs-1 is empty", |rows| !rows.iter().any(|row| row.fileserver_is(1)));
    site.fleet.run_ok(&["fileserver", "serve", "fs-1"]);
}

/// The next attempt finds files in staging that the cut may have damaged.
fn large_copy(site: &mut Site) {
    let bytes = usize::try_from(8 * SMALL_REPOSITORY.as_u64()).expect("size");
    let source = heavy(&site.fleet.directory.join("sources"), "large", bytes);
    site.fleet.wait_until_countable();
    site.fleet.policy().set(&["replication.minimum=2"]);
    site.fleet.run_ok(&["repo", "import", "--replicas", "2", source.to_str().expect("text")]);
    site.expected.insert("large".to_owned(), Expected::Refs(references(&source)));
    site.start_pushes();
    site.arm("staging.publishing");
    site.fleet.run_ok(&["repo", "set", "large", "--replicas", "3"]);
    site.hold_at("staging.publishing", |fleet| {
        replica_rows(fleet).iter().any(|row| {
            let staged = format!("{}/staging/{}-copy.git", row.fileserver, row.repository);
            row.name == "large"
                && row.state == "creating"
                && count_files(&fleet.directory.join(staged).join("objects/pack"), "pack") > 0
        })
    });
    site.survive_power_cut();
}

/// Only a push that is updating its refs reaches this failpoint.
fn pushes(site: &mut Site) {
    site.start_pushes();
    site.arm("push.committed");
    site.hold_at("push.committed", |_| true);
    site.survive_power_cut();
}

fn creations(site: &mut Site) {
    site.fleet.wait_until_countable();
    site.start_pushes();
    for name in (0..4).map(|n| format!("empty-{n}")) {
        site.fleet.run_ok(&["repo", "create", &name]);
        site.expect_current_refs(&name);
    }
    site.arm("staging.publishing");
    let create = ["repo", "create", "interrupted"];
    let client = Process::start(trued().args(["--url", &site.fleet.url]).args(create));
    // No other replica is missing, so nothing else is published.
    site.hold_at("staging.publishing", |_| true);
    drop(client);
    site.survive_power_cut();

    repeat_until_it_exists(&site.fleet, "interrupted", &create);
    site.expect_current_refs("interrupted");
}

/// The acknowledged forks built and linked a base just before the cut. The repeated fork links
/// whatever is left of the cache.
fn forks(site: &mut Site) {
    let refs = references(&site.fleet.directory.join("sources/large"));
    site.fleet.wait_until_countable();
    site.start_pushes();
    for name in ["fork-cold", "fork-warm"] {
        site.fleet.run_ok(&["repo", "fork", "large", name]);
        site.expected.insert(name.to_owned(), Expected::Refs(refs.clone()));
    }
    let fork = |name| ["repo", "fork", "large", name];
    for (name, point) in [("fork-staged", "staging.publishing"), ("fork-written", "fork.written")] {
        site.fleet.wait_until_countable();
        site.arm(point);
        let client = Process::start(trued().args(["--url", &site.fleet.url]).args(fork(name)));
        site.hold_at(point, |_| true);
        drop(client);
        site.survive_power_cut();
    }

    for (name, decision) in [("fork-staged", "abandon"), ("fork-written", "adopt")] {
        let id = wait_until_reported(&site.fleet, name);
        site.fleet.run_ok(&["repo", decision, &id, "--yes", "--reason", "a power cut"]);
        site.expected.insert(name.to_owned(), Expected::Refs(refs.clone()));
    }
    assert_none_is_reported(&site.fleet);
    repeat_until_it_exists(&site.fleet, "fork-staged", &fork("fork-staged"));
    site.assert_nothing_is_lost();
}

/// Every push adds a pack, so the agents merge them from time to time.
fn pack_merge(site: &mut Site) {
    site.start_pushes();
    site.arm("packs.deleting");
    // Each pack that is being deleted has a marker. A push marks only the one that it installs.
    site.hold_at("packs.deleting", |fleet| {
        let rows = replica_rows(fleet);
        rows.iter().any(|row| count_files(&row.path.join("objects/pack"), "moving") > 2)
    });
    site.survive_power_cut();
}

/// Shows that the cuts discard unsynced writes, and that the checks notice. Ruins the fleet.
fn control_without_syncs(site: &mut Site) {
    site.disable_syncs_of_agents();
    hold_small_copies(site, 2, 1);
    site.cut_power();
    let losses = site.losses();
    for prefix in ["pushed-", "tiny-"] {
        let is_detected = losses.iter().any(|loss| loss.starts_with(prefix));
        assert!(is_detected, "no {prefix}* repository was damaged without syncs: {losses:#?}");
    }
}

fn count_files(directory: &Path, extension: &str) -> usize {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter(|entry| entry.path().extension().is_some_and(|found| found == extension)).count()
}

/// What a repository's replicas must contain.
enum Expected {
    /// Exactly these [`references`].
    Refs(String),
    /// Every acknowledged push of this client, and perhaps a later one.
    Pushes(Pusher),
}

impl Expected {
    fn is_in(&self, replica: &Path) -> bool {
        let has_refs = match self {
            Self::Refs(refs) => try_references(replica).as_ref() == Some(refs),
            Self::Pushes(pusher) => {
                let commit = pusher.acknowledged();
                git_succeeds(replica, &["merge-base", "--is-ancestor", &commit, "refs/heads/main"])
            }
        };
        has_refs && git_succeeds(replica, &["fsck", "--full"])
    }
}

/// A fleet and its database, on disks with one power supply.
struct Site {
    fleet: TestFleet,
    disks: Disks,
    /// The repositories whose creation was acknowledged, by name.
    expected: BTreeMap<String, Expected>,
    lfs: lfs::Ledger,
}

impl Site {
    /// Starts a fleet with three fileservers and a router, but no worker.
    fn empty(directory: &Path, store: lfs::Store) -> Self {
        let disks = Disks::create(directory, DISKS);
        let database = TestDatabase::sqlite(&directory.join("database"));
        let settings = format!("{SETTINGS}{}", store.settings(directory));
        let mut fleet = TestFleet::start(directory, &database.url, 3, &settings);
        fleet.add_router("rt-1", &[]);
        Self { fleet, disks, expected: BTreeMap::new(), lfs: lfs::Ledger::new(store) }
    }

    /// Starts a fleet whose repositories are on the first three of four fileservers.
    fn start(directory: &Path) -> Self {
        let mut site = Self::empty(directory, lfs::Store::Fileservers);
        let Self { fleet, expected, .. } = &mut site;
        let router = fleet.router_address(1);
        let sources = directory.join("sources");
        for name in import_tiny_repositories(fleet, &sources) {
            let refs = references(&sources.join(&name));
            expected.insert(name, Expected::Refs(refs));
        }
        for name in ["pushed-0", "pushed-1"] {
            let source = small(&sources, name, 1);
            fleet.run_ok(&["repo", "import", source.to_str().expect("text")]);
            let pusher = Pusher::new(&source, format!("http://{router}/{name}.git"));
            expected.insert(name.to_owned(), Expected::Pushes(pusher));
        }
        fleet.add_agent_in(4, 4, "100GiB".to_owned());
        site
    }

    /// Expects a new repository to keep the refs that it has now.
    fn expect_current_refs(&mut self, name: &str) {
        let rows = replica_rows(&self.fleet);
        let replica = rows.iter().find(|row| row.name == name && row.is_healthy());
        let refs = references(&replica.expect("no healthy replica").path);
        self.expected.insert(name.to_owned(), Expected::Refs(refs));
    }

    fn pushers(&mut self) -> impl Iterator<Item = &mut Pusher> {
        self.expected.values_mut().filter_map(|expected| match expected {
            Expected::Pushes(pusher) => Some(pusher),
            Expected::Refs(_) => None,
        })
    }

    /// Starts the clients, which push until the next cut.
    fn start_pushes(&mut self) {
        self.pushers().for_each(Pusher::start);
    }

    /// Suspends the next process that reaches the failpoint.
    fn arm(&self, point: &str) {
        std::fs::write(self.fleet.failpoints_file(), format!("{point} stop")).expect("written");
    }

    /// Lets processes pass an [armed](Self::arm) failpoint until the work is far enough, and leaves
    /// the last one suspended there.
    fn hold_at(&self, point: &str, is_far_enough: impl Fn(&TestFleet) -> bool) {
        let is_held = || {
            let process = self.fleet.stopped_process().ok_or("no process has stopped")?;
            if is_far_enough(&self.fleet) {
                return Ok(());
            }
            self.arm(point);
            process.signal("CONT");
            Err("the work is not far enough".to_owned())
        };
        let what = format!("the work is held at {point}");
        wait_until_with_diagnostics(&what, secs(180), is_held, || self.diagnostics());
    }

    /// Cuts the power and restores it, but starts no process.
    fn cut_power(&mut self) {
        self.disks.cut_power();
        let TestFleet { controller, workers, agents, routers, .. } = &mut self.fleet;
        for process in routers.iter_mut().chain(workers).chain(controller).chain(agents) {
            process.kill();
        }
        self.pushers().for_each(Pusher::stop);
        self.disks.restore_power();
    }

    /// Cuts the power, checks the disks, restarts the fleet and waits until it has healed.
    fn survive_power_cut(&mut self) {
        self.cut_power();
        self.assert_nothing_is_lost();
        self.fleet.start_controller();
        self.fleet.restart_exited();
        self.fleet.restart_router(1);
        self.wait_for_agents();
        self.heal();
    }

    /// Returns the environment variable that disables a process's syncs.
    fn no_sync_variable(&self) -> (String, String) {
        let library = disks::build_no_sync_library(&self.fleet.directory);
        ("LD_PRELOAD".to_owned(), library.display().to_string())
    }

    fn disable_syncs_of_agents(&mut self) {
        let variable = self.no_sync_variable();
        self.fleet.agent_environment.push(variable);
        for number in 1..=self.fleet.agents.len() {
            self.fleet.restart_agent(number);
        }
        self.wait_for_agents();
        self.heal();
    }

    fn wait_for_agents(&self) {
        for number in 1..=self.fleet.agents.len() {
            wait_until("the agent responds", secs(60), || self.fleet.check_agent(number));
        }
    }

    /// Waits until every repository has three live replicas, and all but leaving ones are healthy.
    fn heal(&self) {
        self.wait_for_replicas("the fleet has healed", |rows| {
            let is_replicated = |name: &String| {
                rows.iter().filter(|row| row.name == *name && row.state == "live").count() >= 3
            };
            rows.iter().all(|row| row.is_healthy() || row.state == "leaving")
                && self.expected.keys().all(is_replicated)
        });
    }

    fn wait_for_replicas(&self, what: &str, condition: impl Fn(&[ReplicaRow]) -> bool) {
        let check = || {
            let rows = replica_rows(&self.fleet);
            if condition(&rows) {
                return Ok(());
            }
            hasten_repairs(&self.fleet, &[]);
            Err(format!("{rows:?}"))
        };
        wait_until_with_diagnostics(what, secs(180), check, || self.diagnostics());
    }

    fn assert_nothing_is_lost(&self) {
        let losses = self.losses();
        assert!(losses.is_empty(), "{losses:#?}\n{}", self.fleet.logs());
    }

    /// Compares the disks with the database and with what clients were told. Each description
    /// starts with the repository's name.
    fn losses(&self) -> Vec<String> {
        let rows = replica_rows(&self.fleet);
        let mut losses = self.lfs.losses(&self.fleet, &rows);
        for (name, expected) in &self.expected {
            let mut intact = 0;
            for row in rows.iter().filter(|row| row.name == *name) {
                if expected.is_in(&row.path) {
                    intact += 1;
                } else if row.is_healthy() {
                    losses.push(format!("{name} is damaged or behind, but recorded as {row:?}"));
                }
            }
            if intact < 2 {
                losses.push(format!("{name} has {intact} intact replicas, which is no quorum"));
            }
        }
        losses
    }

    fn diagnostics(&self) -> String {
        let agents: Vec<_> = self.fleet.agents.iter().map(Process::logs).collect();
        let backlog = self.fleet.run_unchecked(&["backlog"]);
        format!("{backlog}\n{}\n{}", self.fleet.logs(), agents.join("\n---\n"))
    }
}
