//! Chaos test: runs a full fleet under a seeded fault schedule while clients record every
//! acknowledged update.
//!
//! Two controllers, two workers, two routers, six agents in three racks, PostgreSQL and Redis run
//! as processes with separate networks, disks and clocks. Routers serve HTTP and SSH and use the
//! routing map.
//!
//! An acknowledged update must never be lost, read stale or overwritten. Once faults stop, every
//! goal must be met within [`MAX_EVALUATIONS`], replicas must be identical and intact, and nothing
//! may be left over.
//!
//! Use `script/fleet SEED=… MINUTES=…` for longer runs; the test suite uses a new seed each time.
//! This is a separate binary because it saturates two CPUs and would make other tests time out.

#![allow(clippy::expect_used, clippy::unwrap_used, reason = "tests")]

mod clients;
mod components;
mod corruption;
mod disks;
mod faults;
mod forks;
mod ledger;
mod network;

use clients::{Client, SHARED_REF, SharedState, SshAccess};
use components::{AGENTS, COMPONENTS, ChaosFleet, ROUTERS};
use corruption::{CorruptionTracker, REPLICATION_FACTOR};
use faults::{FaultInjector, FaultSchedule};
use forks::{Forker, TEMPLATE};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use trued_testkit::ssh::{SshClient, require_openssh};
use trued_testkit::{secs, wait_until};

/// Number of five-second evaluations within which every goal must be met after faults stop.
const MAX_EVALUATIONS: u64 = 36;
/// A run at least this long must inject every selected fault kind.
const LONG_RUN: Duration = secs(20 * 60);
/// Default number of clients; override with `TRUED_TEST_CLIENTS`.
const DEFAULT_CLIENTS: u64 = 6;

/// Goal name, parameter name, default value and test value.
type ParamOverride = (&'static str, &'static str, &'static str, &'static str);
/// Makes scrubs, repacks and excess replica removal frequent enough to overlap with faults.
/// Reverted afterwards so that the fleet can become idle.
const MAINTENANCE_OVERRIDES: [ParamOverride; 4] = [
    ("replicas-scrubbed", "age", "30d", "30s"),
    ("replicas-packed", "interval", "10m", "90s"),
    ("replicas-packed", "packs", "50", "2"),
    ("replicas-not-excess", "grace", "1h", "30s"),
];
/// Cleans up, within the run, partial replicas that became unnecessary when an older replica
/// returned.
const UNFINISHED_OVERRIDE: ParamOverride = ("changes-finish", "after", "1h", "30s");

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

#[test]
fn nothing_acknowledged_is_lost_whatever_fails() {
    if network::rerun_in_namespace("nothing_acknowledged_is_lost_whatever_fails") {
        return;
    }
    let seed = env_number("TRUED_TEST_SEED")
        .unwrap_or_else(|| trued_runtime::clock::now().as_millis().unsigned_abs() % 1_000_000);
    let duration = secs(env_number("TRUED_TEST_FLEET").unwrap_or(30));
    let all = std::env::var_os("TRUED_TEST_ALL_FAULTS").is_some();
    println!("TRUED_TEST_SEED={seed}");
    let directory = tempfile::tempdir().expect("create directory");
    let faketime = trued_testkit::process::faketime();
    let mut schedule = FaultSchedule::generate(seed, all, |kind| {
        faults::is_supported(kind, network::in_namespace(), faketime.is_some())
    });
    println!("selected faults: {:?}", schedule.kinds);
    for kind in &schedule.unavailable {
        trued_testkit::skip(&format!("the fault {kind:?} needs namespaces or libfaketime"));
    }
    let faketime = faketime.filter(|_| schedule.kinds.contains(&faults::FaultKind::ClockSkew));
    let cached_routes = seed.is_multiple_of(2);
    let Some(mut fleet) = ChaosFleet::start(directory.path(), faketime, cached_routes) else {
        return trued_testkit::skip("PostgreSQL or Redis is not installed");
    };
    create_repositories(&fleet, if duration >= LONG_RUN { 12 } else { 8 });
    let mut forker = Forker::new(duration);
    override_params(&fleet, &MAINTENANCE_OVERRIDES, true);
    override_params(&fleet, &[UNFINISHED_OVERRIDE], true);
    let routers = (0..ROUTERS).map(|router| fleet.clone_url(router, "{}")).collect();
    let roots = (1..=AGENTS).map(|n| fleet.disk(n).join("root")).collect();
    let ssh = require_openssh().then(|| register_ssh_key(&fleet));
    let ids = format!("SELECT id FROM repositories WHERE name <> '{TEMPLATE}' ORDER BY id");
    let ids = fleet.postgres.query("trued", &ids);
    let ids = ids.lines().map(|id| id.parse().expect("parse a repository ID")).collect();
    let state = SharedState::new(routers, ssh, roots, ids);
    // Until all replicas are healthy, not all of them vote on pushes.
    wait_until_healthy(&fleet, &state, secs(120));
    let client_count =
        usize::try_from(env_number("TRUED_TEST_CLIENTS").unwrap_or(DEFAULT_CLIENTS)).expect("few");
    let mut clients: Vec<Client> =
        (0..client_count).map(|n| Client::new(&state, n, directory.path(), seed)).collect();
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        let faults = std::thread::scope(|scope| {
            let pushing: Vec<_> =
                clients.iter_mut().map(|client| scope.spawn(|| client.run())).collect();
            let stop = StopClientsOnDrop(&state);
            let faults = run_faults(&mut fleet, &state, &mut schedule, &mut forker, duration);
            drop(stop);
            for handle in pushing {
                handle.join().expect("client thread panicked");
            }
            faults
        });
        // Catch the panic so that the summary is always printed.
        let healing = std::panic::AssertUnwindSafe(|| {
            assert_recovers(&mut fleet, &state, &clients, &mut forker, faults.count());
        });
        if std::panic::catch_unwind(healing).is_err() {
            state.report_violation(format!(
                "the fleet did not recover: see above; {}",
                describe_attempts(&fleet)
            ));
        }
        faults
    }));
    if let Some(log_dir) = std::env::var_os("TRUED_TEST_LOGS") {
        fleet.write_logs(std::path::Path::new(&log_dir));
    }
    let faults = result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    let never: Vec<_> =
        schedule.kinds.iter().filter(|kind| !faults.injected.contains_key(kind)).collect();
    if duration >= LONG_RUN && !never.is_empty() {
        state.report_violation(format!("these faults were never injected: {never:?}"));
    }
    report_summary(&state, &faults, seed);
}

/// Creates the repositories that clients push to. Every fourth is a fork.
fn create_repositories(fleet: &ChaosFleet, count: usize) {
    forks::import_template(fleet);
    let replicas = REPLICATION_FACTOR.to_string();
    for n in 0..count {
        let name = format!("r{n}");
        if n.is_multiple_of(4) {
            fleet.run_ok(&["repo", "fork", TEMPLATE, &name, "--replicas", &replicas]);
        } else {
            fleet.run_ok(&["repo", "create", &name, "--replicas", &replicas]);
        }
    }
}

/// Registers the key that all SSH clients use.
fn register_ssh_key(fleet: &ChaosFleet) -> SshAccess {
    let client = SshClient::generate(&fleet.directory, "clients");
    fleet.run_ok(&["ssh-key", "add", "clients", &client.public_key(), "--write", "**"]);
    let routers = (0..ROUTERS).map(|router| fleet.ssh_url(router, "{}")).collect();
    SshAccess { routers, command: client.command_line() }
}

/// Prints statistics and fails the test if any violation was recorded.
fn report_summary(state: &SharedState, faults: &FaultInjector, seed: u64) {
    let violations = state.violations.lock().expect("mutex poisoned");
    let count = |number: &std::sync::atomic::AtomicU64| number.load(Ordering::Relaxed);
    let reads = count(&state.reads);
    let failed = count(&state.failed_reads);
    println!("faults by kind: {:?}", faults.injected);
    println!(
        "rejected: {}, unknown: {}, reads: {reads}, failed reads: {failed}",
        count(&state.rejected),
        count(&state.unknown)
    );
    let acknowledged = count(&state.acknowledged);
    let over_ssh = count(&state.acknowledged_over_ssh);
    println!("pushes over SSH: {over_ssh}");
    println!(
        "acknowledged: {acknowledged}, faults: {}, lost: {}, seed: {seed}",
        faults.count(),
        violations.len()
    );
    assert!(violations.is_empty(), "{violations:#?}");
    assert!(
        acknowledged > 0 && faults.count() > 0,
        "no push was acknowledged or no fault was injected"
    );
    assert!(over_ssh > 0 || state.ssh.is_none(), "no push over SSH was acknowledged");
}

/// Stops the clients on drop, including during a panic.
struct StopClientsOnDrop<'a>(&'a SharedState);

impl Drop for StopClientsOnDrop<'_> {
    fn drop(&mut self) {
        self.0.stopped.store(true, Ordering::SeqCst);
    }
}

/// Shortens the goals' intervals to seconds, or restores the defaults.
fn override_params(fleet: &ChaosFleet, goals: &[ParamOverride], is_on: bool) {
    for (goal, parameter, default, shortened) in goals {
        let param = format!("{parameter}={}", if is_on { shortened } else { default });
        trued_testkit::goals::set_goal(goal, &["--param", &param], |arguments| {
            fleet.run(arguments)
        });
    }
}

/// Injects faults for the given duration, then reverts them all.
fn run_faults(
    fleet: &mut ChaosFleet,
    state: &SharedState,
    schedule: &mut FaultSchedule,
    forker: &mut Forker,
    duration: Duration,
) -> FaultInjector {
    let mut faults = FaultInjector::default();
    let mut corruption = CorruptionTracker::new(state);
    let started = Instant::now();
    while started.elapsed() < duration {
        let step = schedule.next();
        let next = Instant::now() + step.delay;
        corruption.check(fleet);
        while Instant::now() < next {
            std::thread::sleep(Duration::from_millis(100));
            faults.revert(fleet, false);
        }
        for crash in fleet.crashed() {
            state.report_violation(crash);
        }
        forker.fork_if_due(fleet);
        faults.inject(fleet, &mut corruption, step);
    }
    wait_until("all faults are reverted", secs(120), || {
        faults.revert(fleet, true);
        if faults.is_empty() { Ok(()) } else { Err("a fault is still active".to_owned()) }
    });
    faults
}

fn wait_until_healthy(fleet: &ChaosFleet, state: &SharedState, timeout: Duration) {
    wait_until("every replica is healthy", timeout, || {
        (0..state.repositories)
            .try_for_each(|repository| corruption::healthy_replicas(fleet, repository).map(drop))
    });
}

/// Checks the final state: healthy replicas, all goals met, refs consistent with the ledger and no
/// leftovers.
fn assert_recovers(
    fleet: &mut ChaosFleet,
    state: &SharedState,
    clients: &[Client],
    forker: &mut Forker,
    faults: usize,
) {
    let started = Instant::now();
    let timeout = secs(5 * MAX_EVALUATIONS);
    for crash in fleet.wait_until_started() {
        state.report_violation(crash);
    }
    fleet.wait_until_countable();
    wait_until_healthy(fleet, state, timeout);
    forker.assert_complete(fleet, timeout);
    println!("healthy after {:?}", started.elapsed());
    override_params(fleet, &MAINTENANCE_OVERRIDES, false);
    let restored_at = trued_runtime::clock::now();
    wait_until("every goal is met", timeout, || fleet.met_since(restored_at));
    println!("every goal is met after {:?}", started.elapsed());
    // Check that later repairs broke nothing.
    wait_until_healthy(fleet, state, secs(30));
    for repository in 0..state.repositories {
        check_final_refs(fleet, state, clients, repository);
    }
    let open = r"
        SELECT (SELECT count(*) FROM pushes WHERE state = 'open')
                 + (SELECT count(*) FROM attempts)
                 + (SELECT count(*)
                      FROM repositories
                     WHERE write_lock_until > (SELECT now FROM clock))";
    wait_until("no push, attempt or write lock remains", secs(30), || {
        match fleet.postgres.query("trued", open).as_str() {
            "0" => Ok(()),
            other => Err(other.to_owned()),
        }
    });
    for node in (0..COMPONENTS).rev() {
        fleet.process(node).signal("TERM");
        // An agent waits up to 30 seconds for its requests before it stops.
        let code = fleet.process(node).wait_for_exit(secs(60));
        if code != Some(0) {
            state.report_violation(format!("{} exited with {code:?}", fleet.name(node)));
        }
    }
    // No lease may last over a minute, regardless of its holder's clock.
    let leases = "SELECT count(*) FROM leases WHERE until > (SELECT now FROM clock) + 60000";
    let leases = fleet.postgres.query("trued", leases);
    if leases != "0" {
        state.report_violation(format!("{leases} leases expire too late"));
    }
    for leftover in disks::find_leftovers(&state.roots, faults) {
        state.report_violation(leftover);
    }
    for component in fleet.leaked_secrets() {
        state.report_violation(format!("the secret key of {component} appears in a log"));
    }
    let leftover =
        std::process::Command::new("pgrep").args(["-x", "git"]).output().expect("run pgrep");
    if network::in_namespace() && !leftover.stdout.is_empty() {
        state.report_violation(format!(
            "leftover git processes: {}",
            String::from_utf8_lossy(&leftover.stdout)
        ));
    }
}

/// Summarises current and past attempts for open findings. Some CI logs keep only the last lines of
/// a run.
fn describe_attempts(fleet: &ChaosFleet) -> String {
    let attempts = r"
        (SELECT goal, subject, state, progress
           FROM attempts
          LIMIT 10)
        UNION ALL
        (SELECT goal, subject, outcome, left(message, 200)
           FROM attempt_history
          WHERE finding_id IN (SELECT id FROM findings)
          ORDER BY id DESC
          LIMIT 10)";
    format!("attempts: {}", fleet.postgres.query("trued", attempts))
}

/// Checks a repository's final refs against the clients' ledgers.
fn check_final_refs(
    fleet: &ChaosFleet,
    state: &SharedState,
    clients: &[Client],
    repository: usize,
) {
    let replica = fleet.replicas(&format!("r{repository}")).remove(0);
    let text = trued_testkit::source::references(&replica.path);
    let final_value = |reference: &str| {
        // The first line is HEAD, which points to the first branch pushed.
        let line = text.lines().skip(1).find(|line| line.split(' ').nth(1) == Some(reference));
        line.and_then(|line| line.split(' ').next()).map(ToOwned::to_owned)
    };
    for client in clients {
        for ((_, reference), register) in
            client.registers.iter().filter(|((of, _), _)| *of == repository)
        {
            let value = final_value(reference);
            if !register.allowed_values().contains(&value) {
                state.report_violation(format!(
                    "r{repository} {reference} has final value {value:?}: {register:?}"
                ));
            }
        }
    }
    let chain = state.chains[repository].lock().expect("mutex poisoned");
    let observed = state.observed[repository].lock().expect("mutex poisoned");
    let last = final_value(SHARED_REF);
    let mut violations = ledger::check_chain(&chain, &last);
    violations.extend(ledger::find_stale_reads(&chain, &last, &observed));
    for violation in violations {
        state.report_violation(format!("r{repository} {SHARED_REF}: {violation}"));
    }
}
