//! A replica that is corrupted again after every repair.

use crate::busy::shorten_resync_retries;
use crate::concurrent_pushes::StopOnDrop;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use trued_testkit::corruption::add_stray_ref;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fault_proxy::ProxyMode;
use trued_testkit::fleet::TestFleet;
use trued_testkit::source::small;
use trued_testkit::up::check_healthy;
use trued_testkit::{history, secs, wait_until};

const SETTINGS: &str = "[goals]\nschedule = \"*/2 * * * * *\"\n[heartbeat]\ninterval = \"2s\"\n";

#[test]
#[ignore = "runs with --full"]
fn recurring_corruption_escalates_to_write_lock_then_stuck() {
    let directory = tempfile::tempdir().expect("create directory");
    let engine = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 2, SETTINGS);
    let proxy = fleet.add_agent_behind_proxy(3);
    fleet.wait_until_countable();
    shorten_resync_retries(&fleet);
    fleet.start_worker();
    let sources = directory.path().join("sources");
    let [relapsing, other] = ["relapsing", "other"].map(|name| {
        fleet.run_ok(&["repo", "import", small(&sources, name, 2).to_str().expect("text")]);
        fleet
            .replicas(name)
            .into_iter()
            .find(|replica| replica.fileserver == "fs-3")
            .expect("no replica on fs-3")
            .path
    });
    // Delay checksum requests in the proxy until the replica has been corrupted again.
    proxy.set(ProxyMode::DelayChecksums);
    let stopped = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _ended = StopOnDrop(&stopped);
        scope.spawn(|| {
            while !stopped.load(Ordering::Relaxed) {
                add_stray_ref(&relapsing);
                proxy.push_ended();
                std::thread::sleep(Duration::from_millis(100));
            }
        });
        assert!(add_stray_ref(&other));
        wait_until("the finding is stuck", secs(300), || {
            let is_stuck = fleet.json(&["status"])["backlog"]["stuck"] == 1;
            if is_stuck { Ok(()) } else { Err(fleet.run_unchecked(&["why", "relapsing"])) }
        });
    });
    assert_eq!(check_healthy(&fleet.replicas("other"), &sources.join("other")), Ok(()));
    let shown = fleet.json(&["repo", "show", "relapsing"]);
    let why = fleet.run_unchecked(&["why", "relapsing"]);
    let mut finished = history::attempts(&engine.url);
    finished.retain(|item| {
        shown["id"] == item.repository && item.repair == "resync" && item.outcome == "succeeded"
    });
    let locked: Vec<bool> = finished.iter().map(|item| item.write_lock).collect();
    println!("{why}");
    assert_eq!(locked.iter().position(|item| *item), Some(5), "{locked:?}");
    assert_eq!(locked.len(), 12, "{locked:?}");
    assert!(shown["push_wait_reason"].is_null(), "the write lock should be released: {shown:#}");
    assert!(why.contains("stuck") && why.contains("does not have the authoritative checksum"));
}
