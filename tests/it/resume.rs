//! Interrupted transfers resume from the data already received, and an unresponsive destination is
//! replaced.

use std::path::Path;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::source::heavy;
use trued_testkit::up::assert_healthy;
use trued_testkit::{scaled_timeout, secs, wait_until};

const SIZE: u64 = 60 << 20;
const SETTINGS: &str = r#"
[goals]
schedule = "*/30 * * * * *"
[worker]
lease = "9s"
"#;

/// Starts a fleet with the given re-replication rate limit.
fn fleet(directory: &Path, agents: usize, rate: &str) -> (TestDatabase, TestFleet) {
    let engine = TestDatabase::sqlite(directory);
    let mut fleet = TestFleet::start(directory, &engine.url, agents, SETTINGS);
    fleet.set_limit("re-replicate.bytes_per_second", rate);
    fleet.start_worker();
    (engine, fleet)
}

/// Returns the pack bytes staged on a fileserver.
fn staged_bytes(fleet: &TestFleet, n: usize) -> u64 {
    let staging = fleet.directory.join(format!("fs-{n}/staging"));
    let entries = std::fs::read_dir(staging).into_iter().flatten().flatten();
    entries.map(|item| bytes(&item.path().join("objects/pack"))).sum()
}

fn bytes(directory: &Path) -> u64 {
    let files = std::fs::read_dir(directory).into_iter().flatten().flatten();
    files.filter_map(|file| Some(file.metadata().ok()?.len())).sum()
}

/// Returns the bytes that a process has read from files. Socket reads use `recv` and are not
/// counted.
fn bytes_read(pid: i32) -> u64 {
    let text =
        std::fs::read_to_string(format!("/proc/{pid}/io")).expect("read process I/O counters");
    let line = text.lines().find_map(|line| line.strip_prefix("rchar: ")).expect("missing rchar");
    line.parse().expect("parse rchar")
}

#[test]
#[ignore = "runs with --full"]
fn transfer_resumes_after_worker_and_agent_crashes() {
    let directory = tempfile::tempdir().expect("create directory");
    let (_engine, mut fleet) = fleet(directory.path(), 4, "5MiB");
    let source = heavy(directory.path(), "heavy", usize::try_from(SIZE).expect("small"));
    fleet.run_ok(&["repo", "import", source.to_str().expect("text")]);
    fleet.wait_until_goals_met(secs(60));
    let holders: Vec<String> =
        fleet.replicas("heavy").iter().map(|item| item.fileserver.clone()).collect();
    let free = (1..=4)
        .find(|n| !holders.contains(&format!("fs-{n}")))
        .expect("every fileserver has a replica");
    let sources: Vec<i32> =
        (1..=4).filter(|n| *n != free).map(|n| fleet.agents[n - 1].pid()).collect();
    let before: u64 = sources.iter().map(|pid| bytes_read(*pid)).sum();

    fleet.run_ok(&["repo", "set", "heavy", "--replicas", "4"]);
    let wait_for_bytes = |fleet: &TestFleet, minimum: u64| {
        wait_until("part of the replica has arrived", secs(90), || {
            match staged_bytes(fleet, free) {
                received if received >= minimum => Ok(()),
                received => Err(format!("{received} bytes; {}", fleet.logs())),
            }
        });
    };
    wait_for_bytes(&fleet, SIZE / 4);
    fleet.workers[0].kill();
    fleet.start_worker();
    wait_for_bytes(&fleet, SIZE / 2);
    fleet.restart_agent(free);
    fleet.wait_until_goals_met(secs(150));
    assert_healthy(&fleet.replicas("heavy"), &source, 4);
    let moved = sources.iter().map(|pid| bytes_read(*pid)).sum::<u64>() - before;
    assert!(moved >= SIZE, "too little was read from the sources: {moved}");
    assert!(moved < SIZE * 13 / 10, "{moved} bytes were read for a replica of {SIZE}");
    assert_eq!(staged_bytes(&fleet, free), 0, "staging should be empty");
}

#[test]
#[ignore = "runs with --full"]
fn unresponsive_destination_is_replaced() {
    let directory = tempfile::tempdir().expect("create directory");
    let (_engine, fleet) = fleet(directory.path(), 3, "2MiB");
    // The transfer takes twelve seconds, which leaves time to stop its destination.
    let source = heavy(directory.path(), "heavy", 24 << 20);
    fleet.policy().set(&["replication.minimum=1"]);
    fleet.run_ok(&["repo", "import", "--replicas", "1", source.to_str().expect("text")]);
    fleet.wait_until_goals_met(secs(60));
    fleet.run_ok(&["repo", "set", "heavy", "--replicas", "2"]);
    let mut stalled = 0;
    wait_until("a transfer is running", secs(60), || {
        stalled =
            (1..=3).find(|n| staged_bytes(&fleet, *n) > 1 << 20).ok_or_else(|| fleet.logs())?;
        Ok(())
    });
    fleet.agents[stalled - 1].signal("STOP");
    wait_until("the attempt is cancelled", scaled_timeout(secs(15)), || {
        let history = fleet.run_ok(&["why", "heavy"]);
        if history.contains("cancelled") { Ok(()) } else { Err(history) }
    });
    let history = fleet.run_ok(&["why", "heavy"]);
    assert!(
        !history.contains("failed"),
        "the cancellation must not count as a failure:\n{history}"
    );
    wait_until("the transfer starts on another fileserver", secs(120), || {
        let started_elsewhere = (1..=3).any(|n| n != stalled && staged_bytes(&fleet, n) > 0);
        let complete =
            fleet.replicas("heavy").iter().filter(|item| item.state == "live").count() == 2;
        if started_elsewhere || complete { Ok(()) } else { Err(fleet.run_ok(&["why", "heavy"])) }
    });
    fleet.agents[stalled - 1].signal("CONT");
    fleet.wait_until_goals_met(secs(120));
    assert_healthy(&fleet.replicas("heavy"), &source, 2);
}
