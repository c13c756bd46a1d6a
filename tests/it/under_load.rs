//! Repairs and maintenance complete while clients push and fetch continuously.

use crate::concurrent_pushes::StopOnDrop;
use crate::push::{clone_with_commit, wait_for_identical_refs};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git, git_client_ok, git_succeeds};
use trued_testkit::source::small;
use trued_testkit::{history, secs, wait_until};

/// With a yearly schedule, every evaluation in the test is an early one.
const SETTINGS: &str = "[goals]\nschedule = \"0 0 0 1 1 *\"\n[heartbeat]\ninterval = \"1s\"\n\
                        [router]\nanonymous_reads = true\nanonymous_writes = true\n";

#[derive(Default)]
struct Load {
    stop: AtomicBool,
    pushes: AtomicUsize,
}

impl Load {
    /// Pushes until stopped and returns the last acknowledged ref. Panics if a push fails.
    fn push(&self, clone: &Path, branch: &str) -> String {
        let mut tip = git(clone, &["rev-parse", "HEAD"]);
        while !self.stop.load(Ordering::Relaxed) {
            tip = git(clone, &["commit-tree", "HEAD^{tree}", "-p", &tip, "-m", branch]);
            git_client_ok(clone, &["push", "-q", "origin", &format!("{tip}:refs/heads/{branch}")]);
            self.pushes.fetch_add(1, Ordering::Relaxed);
        }
        format!("{tip} refs/heads/{branch}")
    }

    fn await_pushes(&self, count: usize) {
        let target = self.pushes.load(Ordering::Relaxed) + count;
        wait_until("more pushes are acknowledged", secs(120), || {
            let now = self.pushes.load(Ordering::Relaxed);
            if now >= target { Ok(()) } else { Err(format!("{now} of {target}")) }
        });
    }
}

fn successes(fleet: &TestFleet, repair: &str) -> usize {
    let attempts = history::attempts(&fleet.database_url);
    attempts
        .iter()
        .filter(|attempt| attempt.repair == repair && attempt.outcome == "succeeded")
        .count()
}

fn await_fleet(fleet: &TestFleet, what: &str, condition: impl Fn() -> bool) {
    wait_until(what, secs(120), || if condition() { Ok(()) } else { Err(fleet.logs()) });
}

fn in_sync(fleet: &TestFleet) -> usize {
    fleet.replicas("thing").iter().filter(|replica| replica.in_sync).count()
}

#[test]
#[ignore = "runs with --full"]
fn replicas_catch_up_and_maintenance_completes_without_a_failed_push() {
    let directory = tempfile::tempdir().unwrap();
    let engine = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 3, SETTINGS);
    fleet.start_worker();
    let source = small(&directory.path().join("sources"), "thing", 2);
    fleet.run_ok(&["repo", "import", source.to_str().unwrap()]);
    let url = format!("http://{}/thing.git", fleet.add_router("rt-1", &[]).git);
    let load = &Load::default();
    let tips = std::thread::scope(|scope| {
        let stop = StopOnDrop(&load.stop);
        let clients = ["one", "two"].map(|branch| {
            let clone = clone_with_commit(directory.path(), &url, branch);
            scope.spawn(move || load.push(&clone, branch))
        });
        let stays_in_sync = |fleet: &TestFleet, count| {
            await_fleet(fleet, "all replicas take part in pushes", || {
                in_sync(fleet) == count && {
                    load.await_pushes(4);
                    in_sync(fleet) == count
                }
            });
        };

        fleet.agents[2].kill();
        load.await_pushes(4);
        assert_eq!(in_sync(&fleet), 2);
        fleet.restart_exited();
        stays_in_sync(&fleet, 3);

        std::fs::rename(&fleet.replicas("thing")[0].path, directory.path().join("deleted"))
            .unwrap();
        load.await_pushes(4);
        stays_in_sync(&fleet, 3);

        // Replicas report their packs at every 20th version, and concurrent pushes may share one.
        fleet.policy().set_goal("replicas-packed", &["param.packs=1"]);
        let version = || fleet.json(&["repo", "show", "thing"])["version"].as_i64().unwrap();
        let target = version() + 22;
        await_fleet(&fleet, "enough packs are added", || version() >= target);
        fleet.run(&["goal", "evaluate", "replicas-packed"]);
        await_fleet(&fleet, "replicas are repacked", || {
            git_client_ok(
                &directory.path().join("one"),
                &["fetch", "-q", "--refmap=", "origin", "two"],
            );
            successes(&fleet, "repack") >= 2
        });
        assert!(!fleet.logs().contains("old packs stay"), "{}", fleet.logs());

        let verified = successes(&fleet, "verify");
        git(&fleet.replicas("thing")[1].path, &["config", "core.abbrev", "12"]);
        await_fleet(&fleet, "a modified replica is verified", || {
            successes(&fleet, "verify") > verified
        });

        fleet.add_agent_in(4, 4, "100GiB".to_owned());
        fleet.wait_until_countable();
        fleet.run_ok(&["repo", "set", "thing", "--replicas", "4"]);
        stays_in_sync(&fleet, 4);
        drop(stop);
        clients.map(|client| client.join().unwrap())
    });
    let refs = wait_for_identical_refs(|| fleet.replicas("thing"), 4);
    assert!(tips.iter().all(|tip| refs.contains(tip)), "{tips:?}: {refs}");
    assert!(
        fleet
            .replicas("thing")
            .iter()
            .all(|replica| git_succeeds(&replica.path, &["fsck", "--full"]))
    );
    let attempts = history::attempts(&engine.url);
    assert!(attempts.iter().all(|attempt| !attempt.write_lock), "{attempts:#?}");
}
