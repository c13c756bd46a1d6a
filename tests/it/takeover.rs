//! Worker takeover, with components as separate processes.
//! `TRUED_TEST_MEBIBYTES` sets the size of the interrupted transfer (default 12).

use std::path::Path;
use std::time::Duration;
use trued_db::testing::postgres_server;
use trued_model::grant::Endpoint;
use trued_model::id::RepositoryId;
use trued_model::wire::{QuarantineRequest, calls, scope};
use trued_rpc::AgentClient;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::mtls::read_credentials;
use trued_testkit::source::heavy;
use trued_testkit::up::{ReplicaInfo, assert_healthy};
use trued_testkit::{history, is_full_run, scaled_timeout, secs, wait_until};

/// Uses short leases so that they expire during the test.
const SETTINGS: &str = r#"
[goals]
schedule = "*/30 * * * * *"
[worker]
lease = "9s"
"#;
const LEASE: Duration = secs(9);

/// Time allowed for all goals to be met. A large replica is also repacked, and on a busy machine
/// repacking pauses for a minute after each second.
pub const CONVERGENCE_TIMEOUT: Duration = secs(420);

/// Returns PostgreSQL, and SQLite in a full run or if PostgreSQL is not available.
fn engines(directory: &Path, name: &str) -> Vec<TestDatabase> {
    let postgres = postgres_server().map(|server| TestDatabase::postgres(&server, name));
    let sqlite = (is_full_run() || postgres.is_none()).then(|| TestDatabase::sqlite(directory));
    sqlite.into_iter().chain(postgres).collect()
}

#[test]
#[ignore = "runs with --full"]
fn killed_workers_transfer_is_taken_over() {
    let directory = tempfile::tempdir().expect("create directory");
    for (n, engine) in engines(directory.path(), "takeover").iter().enumerate() {
        let dir = directory.path().join(n.to_string());
        std::fs::create_dir(&dir).expect("create directory");
        let mut fleet = TestFleet::start(&dir, &engine.url, 4, SETTINGS);
        fleet.start_worker();
        let source = heavy(&dir, "heavy", mebibytes() << 20);
        throttle_transfers(&fleet);
        fleet.run_ok(&["repo", "import", source.to_str().expect("text")]);
        fleet.wait_until_goals_met(CONVERGENCE_TIMEOUT);
        fleet.run_ok(&["repo", "set", "heavy", "--replicas", "4"]);
        wait_until("a transfer is running", secs(60), || {
            partial_replica(&fleet).map_or(Err("none".into()), |_| Ok(()))
        });
        assert_eq!(live(&fleet), 3, "a partial replica must not be live");
        fleet.workers[0].kill();
        let killed = trued_runtime::clock::now();
        fleet.start_worker();
        fleet.wait_until_goals_met(CONVERGENCE_TIMEOUT);
        let finished = history::attempts(&engine.url);
        let lost = finished
            .iter()
            .find(|attempt| attempt.outcome == "lost" && attempt.finished_at >= killed);
        let takeover = lost.map(|attempt| attempt.finished_at.since(killed));
        let limit = LEASE + scaled_timeout(secs(5));
        assert!(
            takeover.is_some_and(|takeover| takeover <= limit),
            "taken over after {takeover:?}: {finished:#?}"
        );
        assert_healthy(&fleet.replicas("heavy"), &source, 4);
        // The worker makes the replica live before it records the attempt's outcome.
        wait_until("both attempts are recorded", secs(30), || {
            let why = fleet.run_ok(&["why", "heavy"]);
            if why.contains("lost") && why.contains("succeeded") { Ok(()) } else { Err(why) }
        });
    }
}

#[test]
#[ignore = "runs with --full"]
fn worker_resuming_after_lease_expiry_is_fenced() {
    let directory = tempfile::tempdir().expect("create directory");
    for (n, engine) in engines(directory.path(), "wakes").iter().enumerate() {
        let dir = directory.path().join(n.to_string());
        std::fs::create_dir(&dir).expect("create directory");
        let mut fleet = TestFleet::start(&dir, &engine.url, 4, SETTINGS);
        fleet.start_worker();
        let source = heavy(&dir, "heavy", mebibytes() << 20);
        throttle_transfers(&fleet);
        fleet.run_ok(&["repo", "import", source.to_str().expect("text")]);
        fleet.wait_until_goals_met(CONVERGENCE_TIMEOUT);
        fleet.run_ok(&["repo", "set", "heavy", "--replicas", "4"]);
        wait_until("a transfer is running", secs(60), || {
            partial_replica(&fleet).map_or(Err("none".into()), |_| Ok(()))
        });
        fleet.workers[0].signal("STOP");
        let partial = fleet
            .replicas("heavy")
            .into_iter()
            .find(|replica| replica.state == "creating")
            .expect("no partial replica");
        fleet.start_worker();
        fleet.wait_until_goals_met(CONVERGENCE_TIMEOUT);
        fleet.workers[0].signal("CONT");
        fleet.workers[0].wait_for_output("attempt no longer owned", secs(30));
        assert_old_epoch_rejected(&fleet, &partial.fileserver);
        fleet.wait_until_goals_met(CONVERGENCE_TIMEOUT);
        assert_healthy(&fleet.replicas("heavy"), &source, 4);
    }
}

/// Sends a destructive request with the lost attempt's epoch and asserts that the agent rejects it.
/// A resumed worker disconnects before sending one itself.
fn assert_old_epoch_rejected(fleet: &TestFleet, fileserver: &str) {
    let finished = history::attempts(&fleet.database_url);
    let lost = finished.iter().find(|attempt| attempt.outcome == "lost").expect("no lost attempt");
    let credentials = read_credentials(&fleet.directory, "wrk-1");
    let keys = read_credentials(&fleet.directory, fileserver).component.keys();
    let url = fleet.json(&["fileserver", "show", fileserver])["url"]
        .as_str()
        .expect("missing url")
        .to_owned();
    let to = Endpoint { name: fileserver.to_owned(), url, keys };
    let response = tokio::runtime::Runtime::new().expect("build runtime").block_on(async {
        let agents = AgentClient::new(&credentials).expect("build agent client");
        let request = QuarantineRequest { reason: "too late".to_owned(), version: None };
        let scope = scope::Epoch { repository: RepositoryId(lost.repository), epoch: lost.epoch };
        agents.call(calls::Quarantine, &to, scope, &request).await
    });
    assert!(format!("{response:?}").contains("StaleEpoch"), "{response:?}");
}

fn mebibytes() -> usize {
    std::env::var("TRUED_TEST_MEBIBYTES").ok().and_then(|text| text.parse().ok()).unwrap_or(12)
}

/// Limits re-replication so that a transfer takes twelve seconds.
fn throttle_transfers(fleet: &TestFleet) {
    fleet.set_limit("re-replicate.bytes_per_second", &format!("{}MiB", mebibytes() / 12));
}

fn live(fleet: &TestFleet) -> usize {
    fleet.replicas("heavy").iter().filter(|replica| replica.state == "live").count()
}

fn partial_replica(fleet: &TestFleet) -> Option<ReplicaInfo> {
    let replica =
        fleet.replicas("heavy").into_iter().find(|replica| replica.state == "creating")?;
    assert!(!replica.path.exists(), "a partial replica must not be visible to readers");
    let staging = fleet.directory.join(&replica.fileserver).join("staging");
    let has_bytes = std::fs::read_dir(staging).is_ok_and(|entries| entries.count() > 0);
    has_bytes.then_some(replica)
}
