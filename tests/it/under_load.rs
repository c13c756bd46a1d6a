//! Repairs and maintenance complete while clients push and fetch continuously.

use crate::push::{equal, work};
use crate::router::done;
use crate::seats::Over;
use crate::support::engine::Engine;
use crate::support::fleet::Fleet;
use crate::support::source::{git, git_passes, small};
use crate::support::{history, secs, until};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// With a yearly schedule, every evaluation in the test is an early one.
const SETTINGS: &str = "[goals]\nschedule = \"0 0 0 1 1 *\"\n[observe]\nperiod = \"1s\"\n\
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
            done(clone, &["push", "-q", "origin", &format!("{tip}:refs/heads/{branch}")]);
            self.pushes.fetch_add(1, Ordering::Relaxed);
        }
        format!("{tip} refs/heads/{branch}")
    }

    fn await_pushes(&self, count: usize) {
        let target = self.pushes.load(Ordering::Relaxed) + count;
        until("more pushes are acknowledged", secs(120), || {
            let now = self.pushes.load(Ordering::Relaxed);
            if now >= target { Ok(()) } else { Err(format!("{now} of {target}")) }
        });
    }
}

fn successes(fleet: &Fleet, repair: &str) -> usize {
    let attempts = history::attempts(&fleet.database_url);
    attempts.iter().filter(|one| one.repair == repair && one.outcome == "succeeded").count()
}

fn await_fleet(fleet: &Fleet, what: &str, condition: impl Fn() -> bool) {
    until(what, secs(120), || if condition() { Ok(()) } else { Err(fleet.said()) });
}

fn in_sync(fleet: &Fleet) -> usize {
    fleet.copies("thing").iter().filter(|replica| replica.in_sync).count()
}

#[test]
fn replicas_catch_up_and_maintenance_completes_without_a_failed_push() {
    let directory = tempfile::tempdir().unwrap();
    let engine = Engine::sqlite(directory.path());
    let mut fleet = Fleet::start(directory.path(), &engine.url, 3, SETTINGS);
    fleet.start_worker();
    let source = small(&directory.path().join("sources"), "thing", 2);
    fleet.done(&["repo", "import", source.to_str().unwrap()]);
    let url = format!("http://{}/thing.git", fleet.add_router("rt-1", &[]).0);
    let load = &Load::default();
    let tips = std::thread::scope(|scope| {
        let stop = Over(&load.stop);
        let clients = ["one", "two"].map(|branch| {
            let clone = work(directory.path(), &url, branch);
            scope.spawn(move || load.push(&clone, branch))
        });
        let stays_in_sync = |fleet: &Fleet, count| {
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
        fleet.revive();
        stays_in_sync(&fleet, 3);

        std::fs::rename(&fleet.copies("thing")[0].path, directory.path().join("deleted")).unwrap();
        load.await_pushes(4);
        stays_in_sync(&fleet, 3);

        load.await_pushes(22);
        fleet.run(&["goal", "evaluate", "replicas-packed"]);
        await_fleet(&fleet, "replicas are repacked", || {
            done(&directory.path().join("one"), &["fetch", "-q", "--refmap=", "origin", "two"]);
            successes(&fleet, "repack") >= 2
        });
        assert!(!fleet.said().contains("old packs stay"), "{}", fleet.said());

        let verified = successes(&fleet, "verify");
        git(&fleet.copies("thing")[1].path, &["config", "core.abbrev", "12"]);
        await_fleet(&fleet, "a modified replica is verified", || successes(&fleet, "verify") > verified);

        fleet.add_agent_in(4, 4, "100GiB".to_owned());
        fleet.all_online();
        fleet.done(&["repo", "set-replicas", "thing", "4"]);
        fleet.run(&["goal", "evaluate", "replicas-suffice"]);
        stays_in_sync(&fleet, 4);
        drop(stop);
        clients.map(|client| client.join().unwrap())
    });
    let refs = equal(|| fleet.copies("thing"), 4);
    assert!(tips.iter().all(|tip| refs.contains(tip)), "{tips:?}: {refs}");
    assert!(fleet.copies("thing").iter().all(|replica| git_passes(&replica.path, &["fsck", "--full"])));
    let attempts = history::attempts(&engine.url);
    assert!(attempts.iter().all(|one| !one.write_lock), "{attempts:#?}");
}
