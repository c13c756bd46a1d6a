//! Chaos test: users mix all their `operations` on a full fleet under a seeded schedule of
//! `faults`, while the test checks trued's `promises` against its own `model`.
//!
//! Two controllers, two workers, two routers, six agents in three racks, PostgreSQL and Redis run
//! as processes with separate networks, disks and clocks. Routers serve HTTP and SSH and use the
//! routing map. With `ENGINE=sqlite`, a shared file replaces PostgreSQL. LFS objects live on the
//! fileservers, or with `LFS=external` in a directory.
//!
//! Use `script/fleet SEED=… MINUTES=…` for longer runs; it and the full run draw a new seed.
//! This is a separate binary because it saturates two CPUs and would make other tests time out.

#![allow(clippy::expect_used, clippy::unwrap_used, reason = "tests")]

mod clients;
mod components;
mod convergence;
mod corruption;
mod database;
mod disks;
mod failover;
mod faults;
mod git_wrapper;
mod health_audit;
mod ledger;
mod leftovers;
mod lfs_copies;
mod model;
mod network;
mod operations;
mod outages;
mod promises;
mod quiet_faults;
mod residency;
mod resources;
mod rounds;
mod sabotage;
mod storage_limit;
mod transport;

use clients::Client;
use components::{AGENTS, ChaosFleet, Schedules};
use faults::{FaultInjector, FaultSchedule};
use health_audit::HealthAudit;
use lfs_copies::{Damage, LfsStore};
use model::Model;
use operations::{Agenda, creation, policy, writes};
use promises::{Judge, MAX_UNREPORTED, Promise};
use resources::ResourceMonitor;
use rounds::SILENT_FAULTS;
use std::sync::Mutex;
use std::time::Duration;
use storage_limit::Tenant;
use transport::Endpoints;
use trued_testkit::{history, is_full_run, secs};

/// CI always injects the same faults, so that a failure points at the change under test. This seed
/// starts with lost refs, kills of three kinds of process, a partition and database outages.
const CI_SEED: u64 = 39_680;
/// The length of CI's storm.
const SHORT_RUN: Duration = secs(30);
/// Most seconds of faults in one round.
const MAX_STORM_SECONDS: u64 = 120;
/// A run with all faults has a failover in its first round, and again after this many.
const FAILOVER_INTERVAL: u64 = 3;
/// A run at least this long must inject every selected fault kind.
const LONG_RUN: Duration = secs(20 * 60);
/// The intervals between evaluations.
const QUICK_SCHEDULE: Duration = secs(5);
const DEFAULT_SCHEDULE: Duration = secs(120);
/// Default number of clients; override with `TRUED_TEST_CLIENTS`.
const DEFAULT_CLIENTS: u64 = 6;

/// Keys of the policy, and values that shorten intervals to seconds.
type Tuning = &'static [(&'static str, &'static str)];
/// Finds the flipped bits that no client reads. Reverted after each recovery.
const QUICK_SCRUBS: Tuning = &[
    ("goals.replicas-scrubbed.param.age", "30s"),
    ("goals.lfs-objects-scrubbed.param.age", "30s"),
];
/// Makes repacks and excess replica removal frequent enough to overlap with faults.
/// Reverted afterwards so that the fleet can become idle.
const QUICK_MAINTENANCE: Tuning = &[
    ("goals.replicas-packed.param.interval", "90s"),
    ("goals.replicas-packed.param.packs", "2"),
    ("goals.replicas-not-excess.param.grace", "30s"),
];
/// Cleans up, within the run, partial replicas that became unnecessary when an older replica
/// returned.
const QUICK_CLEANUP: Tuning = &[("goals.changes-finish.param.after", "30s")];

/// Held by a test that runs a fleet, which has fixed ports. nextest runs these tests alone anyway.
static MACHINE: Mutex<()> = Mutex::new(());

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

fn has_all_faults() -> bool {
    std::env::var_os("TRUED_TEST_ALL_FAULTS").is_some()
}

#[test]
fn nothing_acknowledged_is_lost_whatever_fails() {
    let _machine = MACHINE.lock();
    if network::rerun_in_namespace("nothing_acknowledged_is_lost_whatever_fails") {
        return;
    }
    let duration = env_number("TRUED_TEST_FLEET").map_or(SHORT_RUN, secs);
    check_promises(LfsStore::selected(), duration);
}

#[test]
#[ignore = "runs with --full"]
fn promises_hold_with_an_external_lfs_store() {
    let _machine = MACHINE.lock();
    if network::rerun_in_namespace("promises_hold_with_an_external_lfs_store") {
        return;
    }
    check_promises(LfsStore::External, SHORT_RUN);
}

/// Starts a fleet, and injects faults for `duration`.
fn check_promises(lfs_store: LfsStore, duration: Duration) {
    let new_seed = trued_runtime::clock::now().as_millis().unsigned_abs() % 1_000_000;
    let default_seed = if is_full_run() { new_seed } else { CI_SEED };
    let seed = env_number("TRUED_TEST_SEED").unwrap_or(default_seed);
    let all = has_all_faults();
    println!("TRUED_TEST_SEED={seed}");
    let directory = tempfile::tempdir().expect("create directory");
    let faketime = trued_testkit::process::faketime();
    let mut schedule = FaultSchedule::generate(seed, all, |kind| {
        faults::is_supported(kind, network::in_namespace(), faketime.is_some())
    });
    let cached_routes = seed.is_multiple_of(2);
    if all && !cached_routes {
        schedule.kinds.push(faults::FaultKind::DatabaseClockStepped);
    }
    if all && lfs_store == LfsStore::Fileservers {
        schedule.kinds.push(faults::FaultKind::LfsCopyDamaged);
    }
    println!("selected faults: {:?}", schedule.kinds);
    for kind in &schedule.unavailable {
        trued_testkit::skip(&format!("the fault {kind:?} needs namespaces or libfaketime"));
    }
    let faketime = faketime.filter(|_| schedule.kinds.contains(&faults::FaultKind::ClockSkew));
    let schedules = Schedules::Quick { cached_routes };
    let Some(mut fleet) = ChaosFleet::start(directory.path(), faketime, schedules, lfs_store)
    else {
        return trued_testkit::skip("PostgreSQL or Redis is not installed");
    };
    let model = new_model(&fleet, MAX_UNREPORTED);
    let mut faults = FaultInjector::default();
    let result = keeping_logs(&mut fleet, |fleet| {
        residency::watch(&model, || run(fleet, &model, &mut faults, &mut schedule, seed, duration));
    });
    report_summary(&model, &faults, seed);
    result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    assert_eq!(fleet.leaked_secrets(), [""; 0], "their secret keys appear in a log");

    let never: Vec<_> =
        schedule.kinds.iter().filter(|kind| !faults.injected.contains_key(kind)).collect();
    assert!(duration < LONG_RUN || never.is_empty(), "these faults were never injected: {never:?}");
    assert!(faults.count() > 0, "no fault was injected");
    for event in Damage::ALL.map(Damage::event) {
        let has_happened = model.counts().contains_key(&event);
        assert!(has_happened || lfs_store == LfsStore::External, "no {event}");
    }
    assert!(
        duration < LONG_RUN || model.counts().contains_key(storage_limit::REFUSED_IN_STORM),
        "the storage limit refused nothing under faults"
    );
    assert!(
        model.counts().contains_key("pushes over SSH") || model.endpoints.ssh_commands.is_empty(),
        "no push over SSH was acknowledged"
    );
}

/// Storms need short schedules, which could hide a fault that only a schedule finds.
#[test]
#[ignore = "runs with --full"]
fn health_is_true_with_default_schedules() {
    let _machine = MACHINE.lock();
    if network::rerun_in_namespace("health_is_true_with_default_schedules") {
        return;
    }
    let directory = tempfile::tempdir().expect("create directory");
    let lfs_store = LfsStore::selected();
    let Some(fleet) = ChaosFleet::start(directory.path(), None, Schedules::Default, lfs_store)
    else {
        return trued_testkit::skip("PostgreSQL or Redis is not installed");
    };
    let model = new_model(&fleet, MAX_UNREPORTED);
    let mut audit = HealthAudit::start(&fleet, DEFAULT_SCHEDULE);
    quiet_faults::run(&fleet, &model, &mut audit, DEFAULT_SCHEDULE);
    report_summary(&model, &FaultInjector::default(), 0);
}

#[test]
#[ignore = "runs with --full"]
fn health_and_history_miss_no_outage() {
    let _machine = MACHINE.lock();
    if network::rerun_in_namespace("health_and_history_miss_no_outage") {
        return;
    }
    let directory = tempfile::tempdir().expect("create directory");
    let lfs_store = LfsStore::selected();
    let Some(mut fleet) = ChaosFleet::start(directory.path(), None, Schedules::Default, lfs_store)
    else {
        return trued_testkit::skip("PostgreSQL or Redis is not installed");
    };
    let model = new_model(&fleet, MAX_UNREPORTED);
    keeping_logs(&mut fleet, |fleet| outages::run(fleet, &model))
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    report_summary(&model, &FaultInjector::default(), 0);
}

#[test]
#[ignore = "runs with --full"]
fn lagging_standby_heals_itself() {
    let _machine = MACHINE.lock();
    if network::rerun_in_namespace("lagging_standby_heals_itself") {
        return;
    }
    let directory = tempfile::tempdir().expect("create directory");
    let schedules = Schedules::Quick { cached_routes: true };
    let lfs_store = LfsStore::selected();
    let Some(mut fleet) = ChaosFleet::start(directory.path(), None, schedules, lfs_store) else {
        return trued_testkit::skip("PostgreSQL or Redis is not installed");
    };
    let model = new_model(&fleet, MAX_UNREPORTED);
    let mut clients = start_clients(&mut fleet, &model, CI_SEED);
    keeping_logs(&mut fleet, |fleet| {
        failover::run(fleet, &model, &mut clients);
        rounds::audit(&model, &mut clients);
    })
    .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    report_summary(&model, &FaultInjector::default(), CI_SEED);
}

/// Writes the logs to `TRUED_TEST_LOGS`, however `phases` ends.
fn keeping_logs(
    fleet: &mut ChaosFleet,
    phases: impl FnOnce(&mut ChaosFleet),
) -> std::thread::Result<()> {
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| phases(fleet)));
    if let Some(log_dir) = std::env::var_os("TRUED_TEST_LOGS") {
        fleet.write_logs(std::path::Path::new(&log_dir));
    }
    result
}

fn new_model(fleet: &ChaosFleet, max_unreported: Duration) -> Model {
    let roots = (1..=AGENTS).map(|n| fleet.disk(n).join("root")).collect();
    Model::new(Endpoints::register(fleet), Judge::new(max_unreported), roots, fleet.lfs_store)
}

/// Runs rounds whose storms add up to `duration`. Stops after a round that broke a promise.
fn run(
    fleet: &mut ChaosFleet,
    model: &Model,
    faults: &mut FaultInjector,
    schedule: &mut FaultSchedule,
    seed: u64,
    duration: Duration,
) {
    let mut clients = start_clients(fleet, model, seed);

    // Each audit waits for a minute, which CI cannot afford.
    let mut health_audit = has_all_faults().then(|| HealthAudit::start(fleet, QUICK_SCHEDULE));
    let mut resources = ResourceMonitor::default();
    let round_count = duration.as_secs().div_ceil(MAX_STORM_SECONDS);
    for round in 0..round_count {
        println!("round {} of {round_count}", round + 1);
        let storm = secs(duration.as_secs() / round_count);
        rounds::remove_surplus(&mut clients[0]);
        // Successive tenants alternate between HTTP and SSH.
        let number = clients.len() + faults::index(seed / 4 + round, 2);
        let mut limited_user = Client::new(model, number, &fleet.directory, seed + round);
        let tenant = Tenant::create(&mut limited_user).expect("create a tenant");
        // The seed's lowest bit selects the route cache.
        let silent = SILENT_FAULTS[faults::index(seed / 2 + round, SILENT_FAULTS.len())];
        rounds::silent_fault(fleet, &mut clients[0], silent);
        tune(fleet, model, QUICK_MAINTENANCE, true);
        tune(fleet, model, QUICK_SCRUBS, true);
        lfs_copies::damage_before_storm(fleet, model, seed + round);
        let agenda = Agenda::new(storm);
        std::thread::scope(|scope| {
            rounds::with_users(model, &mut clients, &agenda, || {
                scope.spawn(move || tenant.run(&mut limited_user));
                rounds::storm(fleet, model, faults, schedule, storm);
                // Tuning waits for the users' queued plans, which take minutes under full load.
                if model.revisions.try_lock().is_err() {
                    agenda.wind_down();
                }
                tune(fleet, model, QUICK_SCRUBS, false);
                if model.calm.holds() {
                    rounds::calm(model, &agenda, storm / 4);
                }
            });
        });
        convergence::finish_repacks(fleet, model);
        tune(fleet, model, QUICK_MAINTENANCE, false);
        if model.calm.holds() {
            convergence::check_idle(fleet, model);
            if has_all_faults() && round % FAILOVER_INTERVAL == 0 {
                failover::run(fleet, model, &mut clients);
            }
            rounds::lose_every_replica(fleet, &mut clients[0]);
            resources.record_round(fleet);
        }
        rounds::audit(model, &mut clients);
        if let Some(audit) = health_audit.as_mut().filter(|_| model.calm.holds()) {
            audit.run(fleet, model);
        }
        if !model.judge.violations().is_empty() {
            return;
        }
    }
    convergence::check_leftovers(fleet, model, convergence::RECOVERY_TIMEOUT);
    resources.check_growth(fleet, &model.judge);
    if let Some(audit) = &mut health_audit {
        outages::run(fleet, model);
        quiet_faults::run(fleet, model, audit, QUICK_SCHEDULE);
    }
    // The history has the times of the database's clock.
    if !faults.injected.contains_key(&faults::FaultKind::DatabaseClockStepped) {
        history::assert_no_overlapping_attempts(&history::attempts(&fleet.database_url()));
    }
    convergence::check_shutdown(fleet, model, faults.count());
}

/// Returns the users, once their first repositories are healthy.
fn start_clients<'a>(fleet: &mut ChaosFleet, model: &'a Model, seed: u64) -> Vec<Client<'a>> {
    // It takes two clients to use both HTTP and SSH.
    let client_count = env_number("TRUED_TEST_CLIENTS").unwrap_or(DEFAULT_CLIENTS).max(2);
    let mut clients: Vec<Client> = (0..usize::try_from(client_count).expect("few"))
        .map(|n| Client::new(model, n, &fleet.directory, seed))
        .collect();
    create_repositories(&mut clients[0]).expect("create repositories");
    tune(fleet, model, QUICK_CLEANUP, true);
    // Until all replicas are healthy, not all of them vote on pushes.
    convergence::check_recovery(fleet, model, convergence::RECOVERY_TIMEOUT);
    clients
}

/// Creates an imported repository, a fork that shares its Git and LFS objects, and two empty
/// repositories.
fn create_repositories(client: &mut Client) -> Option<()> {
    policy::pause_strict_rule(client)?;
    creation::import(client)?;
    let imported = &client.model.repositories()[0];
    client.insist(|client| writes::push_with_lfs(client, imported))?;
    creation::fork_as_admin(client, imported)?;
    (0..2).try_for_each(|_| creation::create(client))
}

/// Prints statistics and fails the test if any violation was recorded.
fn report_summary(model: &Model, faults: &FaultInjector, seed: u64) {
    let violations = model.judge.violations();
    let counts = model.counts();
    println!("faults by kind: {:?}", faults.injected);
    println!("completed operations and other events: {counts:?}");
    println!(
        "acknowledged: {}, faults: {}, lost: {}, violations: {}, seed: {seed}",
        counts.get("updates acknowledged").unwrap_or(&0),
        faults.count(),
        violations.iter().filter(|(promise, _)| *promise == Promise::NothingLost).count(),
        violations.len()
    );
    assert!(violations.is_empty(), "{violations:#?}");
}

/// Sets the values, or restores the defaults.
fn tune(fleet: &ChaosFleet, model: &Model, tuning: Tuning, is_on: bool) {
    // A user's rollback would undo the change.
    let _revisions = model.revisions.lock();
    let values =
        tuning.iter().map(|&(key, value)| (key.to_owned(), is_on.then(|| value.to_owned())));
    let values = values.collect();
    fleet.policy().store(|current| trued_revisions::testing::with_values(current, &values));
}
