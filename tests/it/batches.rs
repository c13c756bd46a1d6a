//! Kills each process that takes part in a batch of small copies, with the default limits.

use std::path::{Path, PathBuf};
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::git_succeeds;
use trued_testkit::process::Process;
use trued_testkit::source::{references, tiny, try_references};
use trued_testkit::up::replica_path;
use trued_testkit::{history, secs, wait_until, wait_until_with_diagnostics};

pub const REPOSITORIES: usize = 24;

/// Goals are evaluated only on request and by their triggers.
const SETTINGS: &str = r#"
[goals]
schedule = "0 0 0 1 1 *"
[worker]
lease = "6s"
"#;

const EVACUATION_GOALS: &[&str] = &["replicas-suffice", "fileservers-evacuate"];
/// The goals that repair what an interrupted copy leaves behind.
const RECOVERY_GOALS: &[&str] = &["inventory-matches", "replicas-match"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victim {
    Worker,
    Source,
    Destination,
}

/// Each crash interrupts its own evacuation, so that it meets a whole batch.
const CRASHES: [(&str, Victim); 3] = [
    ("copy.recorded", Victim::Worker),
    ("copy.source-read", Victim::Source),
    ("staging.publishing", Victim::Destination),
];

#[test]
#[ignore = "runs with --full"]
fn evacuation_survives_a_kill_of_each_process_in_a_batch() {
    let directory = tempfile::tempdir().expect("create directory");
    let database = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &database.url, 3, SETTINGS);
    let sources = directory.path().join("sources");
    import_tiny_repositories(&fleet, &sources);
    fleet.add_agent_in(4, 4, "100GiB".to_owned());

    // Only one fileserver is empty at a time, so it receives every copy.
    let mut destination = 4;
    for (evacuated, (point, victim)) in (1..).zip(CRASHES) {
        queue_evacuation(&mut fleet, evacuated);
        kill_in_batch(&mut fleet, point, victim, destination);
        fleet.restart_exited();
        wait_until_evacuated(&fleet, evacuated);
        assert_eq!(count_on(&fleet, destination, "live"), REPOSITORIES, "{victim:?}");
        assert_intact(&fleet, &sources, |replica| replica.fileserver_is(destination));
        fleet.run_ok(&["fileserver", "serve", &format!("fs-{evacuated}")]);
        destination = evacuated;
    }
    assert_intact(&fleet, &sources, |_| true);
    history::assert_no_overlapping_attempts(&history::attempts(&database.url));
}

fn kill_in_batch(fleet: &mut TestFleet, point: &str, victim: Victim, destination: usize) {
    std::fs::write(fleet.failpoints_file(), format!("{point} stop")).expect("written");
    fleet.start_worker();
    wait_until(&format!("a process stops at {point}"), secs(90), || {
        fleet.stopped_process().map(drop).ok_or_else(|| fleet.logs())
    });
    wait_until(&format!("many copies have begun at {point}"), secs(30), || {
        let queued = count_queued(fleet, "replicate");
        if queued <= REPOSITORIES / 2 { Ok(()) } else { Err(format!("{queued} are queued")) }
    });
    let (stopped, process) = match fleet.agents.iter().position(Process::is_stopped) {
        Some(index) if index + 1 == destination => (Victim::Destination, &mut fleet.agents[index]),
        Some(index) => (Victim::Source, &mut fleet.agents[index]),
        None => (Victim::Worker, &mut fleet.workers[0]),
    };
    assert_eq!(stopped, victim, "the wrong process stopped at {point}");
    process.kill();
}

/// Asserts that every repository has three healthy replicas, and inspects the selected ones.
fn assert_intact(fleet: &TestFleet, sources: &Path, select: impl Fn(&ReplicaRow) -> bool) {
    let replicas = replica_rows(fleet);
    assert_eq!(replicas.len(), 3 * REPOSITORIES, "{replicas:#?}");
    for replica in &replicas {
        assert!(replica.state == "live" && replica.in_sync, "{replica:?}");
        if select(replica) {
            let expected = references(&sources.join(&replica.name));
            assert_eq!(try_references(&replica.path), Some(expected), "{replica:?}");
            assert!(git_succeeds(&replica.path, &["fsck", "--full"]), "{replica:?}");
        }
    }
}

/// Creates [`REPOSITORIES`] repositories in `sources`, imports them and returns their names.
pub fn import_tiny_repositories(fleet: &TestFleet, sources: &Path) -> Vec<String> {
    let names: Vec<_> = (0..REPOSITORIES).map(|n| format!("tiny-{n}")).collect();
    for name in &names {
        tiny(sources, name);
    }
    fleet.run_ok(&["repo", "import", sources.to_str().expect("text")]);
    names
}

/// Kills the worker and starts an evacuation. The next worker finds all of its copies queued.
pub fn queue_evacuation(fleet: &mut TestFleet, number: usize) {
    fleet.wait_until_countable();
    kill_idle_worker(fleet);
    fleet.run_ok(&["fileserver", "evacuate", &format!("fs-{number}")]);
    wait_until_queued(fleet, "replicate");
}

/// Lets a worker finish all attempts, which occupy their repositories, and kills it.
pub fn kill_idle_worker(fleet: &mut TestFleet) {
    wait_until("no attempt is left", secs(120), || {
        let steps: Vec<(String,)> = history::rows(&fleet.database_url, "SELECT step FROM attempts");
        if steps.is_empty() {
            return Ok(());
        }
        fleet.restart_exited();
        Err(format!("{steps:?}"))
    });
    fleet.workers.clear();
}

/// Waits until nearly every tiny repository has a queued attempt with this step. A repository has
/// one attempt at a time, so routine work may hold back a few.
pub fn wait_until_queued(fleet: &TestFleet, step: &str) {
    wait_until(&format!("a batch of `{step}` attempts is queued"), secs(90), || {
        if count_queued(fleet, step) >= REPOSITORIES * 3 / 4 {
            return Ok(());
        }
        hasten_repairs(fleet, EVACUATION_GOALS);
        Err(format!("{:?}\n{}", history::queued(&fleet.database_url), fleet.logs()))
    });
}

fn count_queued(fleet: &TestFleet, step: &str) -> usize {
    let query = "SELECT step FROM attempts WHERE state = 'queued'";
    let steps: Vec<(String,)> = history::rows(&fleet.database_url, query);
    steps.iter().filter(|(found,)| found == step).count()
}

fn wait_until_evacuated(fleet: &TestFleet, number: usize) {
    let is_evacuated = || {
        let mut left = replica_rows(fleet);
        left.retain(|replica| replica.fileserver_is(number) || !replica.is_healthy());
        if left.is_empty() {
            return Ok(());
        }
        hasten_repairs(fleet, &[EVACUATION_GOALS, RECOVERY_GOALS].concat());
        Err(format!("{left:#?}"))
    };
    let diagnostics = || format!("{}\n{}", fleet.run_unchecked(&["backlog"]), fleet.logs());
    let what = format!("fs-{number} is evacuated");
    wait_until_with_diagnostics(&what, secs(180), is_evacuated, diagnostics);
}

/// Evaluates the goals, and ends the backoff of findings whose attempts a crash has failed.
pub fn hasten_repairs(fleet: &TestFleet, goals: &[&str]) {
    fleet.run(&[&["goal", "evaluate"], goals].concat());
    let query = "SELECT DISTINCT goal FROM findings";
    for (goal,) in history::rows::<(String,)>(&fleet.database_url, query) {
        fleet.run(&["backlog", "retry", "--goal", &goal, "--reason", "a test", "--yes"]);
    }
}

/// A replica as the database records it.
#[derive(Debug)]
pub struct ReplicaRow {
    pub repository: i64,
    pub name: String,
    pub fileserver: String,
    pub state: String,
    pub in_sync: bool,
    pub path: PathBuf,
}

impl ReplicaRow {
    pub fn fileserver_is(&self, number: usize) -> bool {
        self.fileserver == format!("fs-{number}")
    }

    /// Whether the database claims that the replica is complete and current.
    pub fn is_healthy(&self) -> bool {
        self.in_sync && matches!(self.state.as_str(), "live" | "leaving")
    }
}

/// Reads all replicas directly from the database, so no process needs to run.
pub fn replica_rows(fleet: &TestFleet) -> Vec<ReplicaRow> {
    let query = r"
        SELECT p.id, p.name, f.name, r.state, r.in_sync
          FROM replicas r
          JOIN repositories p ON p.id = r.repository_id
          JOIN fileservers f ON f.id = r.fileserver_id";
    let rows: Vec<(i64, String, String, String, bool)> = history::rows(&fleet.database_url, query);
    rows.into_iter()
        .map(|(repository, name, fileserver, state, in_sync)| {
            let path = fleet.directory.join(&fileserver).join(replica_path(repository));
            ReplicaRow { repository, name, fileserver, state, in_sync, path }
        })
        .collect()
}

/// Counts a fileserver's replicas in one state.
pub fn count_on(fleet: &TestFleet, number: usize, state: &str) -> usize {
    let rows = replica_rows(fleet);
    rows.iter().filter(|replica| replica.fileserver_is(number) && replica.state == state).count()
}
