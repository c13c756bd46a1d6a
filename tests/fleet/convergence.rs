//! Checks that the fleet converges unaided once the faults have stopped.

use super::components::{COMPONENTS, ChaosFleet};
use super::model::Model;
use super::promises::Promise;
use super::{corruption, disks, leftovers, lfs_copies, network};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};
use trued_testkit::{secs, wait_until};

/// The time of 36 evaluations of the goals.
pub const RECOVERY_TIMEOUT: Duration = secs(36 * 5);

/// Reports a wait that times out as a violation, so that the summary is still printed.
fn judge_waits(fleet: &mut ChaosFleet, model: &Model, waits: impl FnOnce(&mut ChaosFleet)) {
    if catch_unwind(AssertUnwindSafe(|| waits(fleet))).is_err() {
        let message =
            format!("the fleet did not converge: see above; {}", describe_attempts(fleet));
        model.judge.report(Promise::Converges, message);
    }
}

/// Waits until every component works and every repository has been healthy, which begins a calm.
pub fn check_recovery(fleet: &mut ChaosFleet, model: &Model, timeout: Duration) {
    let started = Instant::now();
    judge_waits(fleet, model, |fleet| {
        for crash in fleet.wait_until_started() {
            model.judge.report(Promise::Converges, crash);
        }
        fleet.wait_until_countable();
        if !model.connected.holds() {
            fleet.wait_until_heard_from();
            model.connected.begin();
        }
        wait_until_healthy(fleet, model, timeout);
        model.calm.begin();
        println!("healthy after {:?}", started.elapsed());
    });
}

fn wait_until_healthy(fleet: &ChaosFleet, model: &Model, timeout: Duration) {
    // Replicas differ during a push, so all repositories rarely pass at the same time.
    let mut passed = 0;
    wait_until("every replica is healthy", timeout, || {
        while let Some(repository) = model.repositories().get(passed) {
            let replicas = corruption::healthy_replicas(fleet, repository)?;
            lfs_copies::check(model, repository, &replicas)?;
            passed += 1;
        }
        // A fork that is not listed yet may have linked a rotten copy before its repair.
        let is_complete =
            model.creations.try_write().is_ok() && model.repositories().len() == passed;
        if is_complete { Ok(()) } else { Err("a fork or restore has not finished".to_owned()) }
    });
}

/// Waits until a fleet without clients has met every goal and has nothing left to do.
pub fn check_idle(fleet: &mut ChaosFleet, model: &Model) {
    judge_waits(fleet, model, |fleet| {
        let started = Instant::now();
        let now = trued_runtime::clock::now();
        wait_until("every goal is met", RECOVERY_TIMEOUT, || fleet.met_since(now));
        println!("every goal is met after {:?}", started.elapsed());
        // Check that later repairs broke nothing.
        wait_until_healthy(fleet, model, secs(30));
        wait_until_nothing_is_open(fleet);
    });
}

/// Waits for the repacks that are due. Only its open finding repeats an interrupted one, and so
/// deletes the packs that it had replaced.
pub fn finish_repacks(fleet: &mut ChaosFleet, model: &Model) {
    let open = "SELECT id FROM findings WHERE goal = 'replicas-packed'";
    let due = fleet.database.query(open);
    judge_waits(fleet, model, |fleet| {
        wait_until("the repacks have finished", RECOVERY_TIMEOUT, || {
            let left = fleet.database.query(open);
            let is_done = !left.lines().any(|id| due.lines().any(|earlier| earlier == id));
            if is_done { Ok(()) } else { Err(left) }
        });
    });
}

fn wait_until_nothing_is_open(fleet: &ChaosFleet) {
    let open = r"
        SELECT (SELECT count(*) FROM pushes WHERE state = 'open')
                 + (SELECT count(*) FROM attempts)
                 + (SELECT count(*)
                      FROM repositories
                     WHERE write_lock_until > (SELECT now FROM clock))";
    wait_until("no push, attempt or write lock remains", secs(30), || {
        match fleet.database.query(open).as_str() {
            "0" => Ok(()),
            other => Err(other.to_owned()),
        }
    });
}

/// Waits until an idle fleet has deleted or reported everything that it does not need.
pub fn check_leftovers(fleet: &ChaosFleet, model: &Model, timeout: Duration) {
    let deadline = Instant::now() + timeout;
    let mut unreported = leftovers::find_unreported(fleet, &model.roots);
    while !unreported.is_empty() && Instant::now() < deadline {
        std::thread::sleep(secs(2));
        unreported = leftovers::find_unreported(fleet, &model.roots);
    }
    for path in unreported {
        let message = format!("status does not report the leftover {}", path.display());
        model.judge.report(Promise::HealthIsTrue, message);
    }
}

/// Stops the fleet, and checks that nothing is left over. `faults` is the number that was injected.
pub fn check_shutdown(fleet: &mut ChaosFleet, model: &Model, faults: usize) {
    let report = |message: String| model.judge.report(Promise::Converges, message);
    for node in (0..COMPONENTS).rev() {
        fleet.process(node).signal("TERM");
        // An agent waits up to 30 seconds for its requests before it stops.
        let code = fleet.process(node).wait_for_exit(secs(60));
        if code != Some(0) {
            report(format!("{} exited with {code:?}", fleet.name(node)));
        }
    }
    // No lease may last over a minute, regardless of its holder's clock.
    let leases = "SELECT count(*) FROM leases WHERE until > (SELECT now FROM clock) + 60000";
    let leases = fleet.database.query(leases);
    if leases != "0" {
        report(format!("{leases} leases expire too late"));
    }
    for leftover in disks::find_leftovers(&model.roots, faults) {
        report(leftover);
    }
    let leftover =
        std::process::Command::new("pgrep").args(["-x", "git"]).output().expect("run pgrep");
    if network::in_namespace() && !leftover.stdout.is_empty() {
        report(format!("leftover git processes: {}", String::from_utf8_lossy(&leftover.stdout)));
    }
}

/// Summarises current and past attempts for open findings. Some CI logs keep only the last lines of
/// a run.
fn describe_attempts(fleet: &ChaosFleet) -> String {
    let attempts = r"
        SELECT concat_ws('|', goal, subject, state, progress)
          FROM (SELECT goal, subject, state, progress
                  FROM attempts
                 LIMIT 10) AS unfinished
         UNION ALL
        SELECT concat_ws('|', goal, subject, outcome, substr(message, 1, 200))
          FROM (SELECT goal, subject, outcome, message
                  FROM attempt_history
                 WHERE finding_id IN (SELECT id FROM findings)
                 ORDER BY id DESC
                 LIMIT 10) AS finished";
    format!("attempts: {}", fleet.database.query(attempts))
}
