//! The phases of a round: one silent fault, a storm of faults, the recovery, a calm, the loss of
//! every replica of one repository, and an audit.

use super::clients::Client;
use super::components::{CONTROLLERS, ChaosFleet};
use super::convergence::{self, RECOVERY_TIMEOUT};
use super::corruption;
use super::faults::{FaultInjector, FaultKind, FaultSchedule};
use super::lfs_copies::{self, LfsStore};
use super::model::Model;
use super::operations::{AUDITS, Agenda, Audit, creation, lifecycle, reads, writes};
use super::promises::{MAX_UNREPORTED, Promise};
use super::transport::Role;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use trued_testkit::git::SERVED_BY_GIT;
use trued_testkit::up::replica_path;
use trued_testkit::{secs, wait_until};

/// Faults that no heartbeat shows.
pub const SILENT_FAULTS: [FaultKind; 2] = [FaultKind::BitFlipped, FaultKind::GitHangs];
/// After this many clones in a row, the fleet has worked around a silent fault.
const CLONES_IN_A_ROW: usize = 3;
/// Three failures make a router avoid a fileserver. The rest allows for an overloaded machine.
const MAX_HARMED_CLONES: usize = 8;
/// Time for every operation to complete once.
const CALM_TIMEOUT: Duration = secs(240);
/// Most repositories at the start of a round.
const MAX_REPOSITORIES: usize = 10;

/// Stops the clients on drop, including during a panic.
struct StopOnDrop<'a>(&'a Model);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.stopped.store(true, Ordering::SeqCst);
    }
}

/// Runs `phases` while a viewer watches the fleet's health.
pub fn with_viewer(model: &Model, phases: impl FnOnce()) {
    with_users(model, &mut [], &Agenda::new(Duration::ZERO), phases);
}

/// Like [`with_viewer`], while these clients work.
pub fn with_users(model: &Model, clients: &mut [Client], agenda: &Agenda, phases: impl FnOnce()) {
    model.stopped.store(false, Ordering::SeqCst);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(model);
        scope.spawn(|| watch_health(model));
        for client in clients {
            scope.spawn(|| client.run(agenda));
        }
        phases();
    });
}

fn watch_health(model: &Model) {
    for controller in (0..CONTROLLERS).cycle().take_while(|_| !model.is_stopped()) {
        let asked_at = Instant::now();
        let status = model.endpoints.trued(controller, Role::Viewer, &["status"]).body;
        let status: serde_json::Value = serde_json::from_str(&status).unwrap_or_default();
        let level = status["health"]["level"].as_str().unwrap_or("unavailable");
        model.count(&format!("status {level}"));
        for code in status["health"]["codes"].as_array().into_iter().flatten() {
            model.count(&format!("status {}", code.as_str().unwrap_or_default()));
        }
        model.judge.record_health(level == "HEALTH_OK", asked_at);
        std::thread::sleep(secs(2));
    }
    model.judge.record_health(false, Instant::now());
}

/// Harms only the replica that serves a repository, and keeps cloning. In a storm, the warnings
/// about other faults would hide that this one goes unreported, and frequent scrubs would find it.
pub fn silent_fault(fleet: &ChaosFleet, client: &mut Client, kind: FaultKind) {
    let model = client.model;
    let repository = &model.repositories()[0];
    // Each router learns by itself which fileserver to avoid.
    client.only_router = Some(0);
    // The push keeps the clone from being served from a cache.
    let push_and_clone = |client: &mut Client, needs_git: bool| {
        writes::push_shared(client, repository);
        let earlier = fleet.git.servers_of(repository.id).len();
        reads::clone_with(client, repository, needs_git.then_some(SERVED_BY_GIT).as_slice())?;
        Some(fleet.git.servers_of(repository.id).split_off(earlier))
    };
    let n = client.insist(|client| push_and_clone(client, true)?.pop()).expect("clone with git");
    eprintln!("silent fault: {kind:?} on fs-{n}, which serves {repository}");
    model.calm.end();
    if kind == FaultKind::GitHangs {
        fleet.git.hang(n, "upload-pack");
    } else {
        corruption::rot_largest_file(&model.roots[n - 1], repository);
    }
    let is_unharmed = |servers: Vec<usize>| kind != FaultKind::GitHangs || !servers.contains(&n);
    let mut harmed = 0;
    with_viewer(model, || {
        let deadline = Instant::now() + MAX_UNREPORTED * 2;
        while (harmed <= MAX_HARMED_CLONES || Instant::now() < deadline)
            && !(0..CLONES_IN_A_ROW).all(|_| {
                push_and_clone(client, kind == FaultKind::GitHangs).is_some_and(is_unharmed)
            })
        {
            harmed += 1;
        }
    });
    let summary = format!("{kind:?} on fs-{n} failed or held up {harmed} clones of {repository}");
    println!("{summary}");
    if harmed > MAX_HARMED_CLONES {
        model.judge.report(Promise::GoodReplicaServes, summary);
    }
    fleet.git.release(n);
    client.only_router = None;
}

/// Injects faults for the given duration, then reverts them all and waits for the recovery.
pub fn storm(
    fleet: &mut ChaosFleet,
    model: &Model,
    faults: &mut FaultInjector,
    schedule: &mut FaultSchedule,
    duration: Duration,
) {
    model.calm.end();
    model.connected.end();
    let started = Instant::now();
    for turn in (0..).take_while(|_| started.elapsed() < duration) {
        let step = schedule.next();
        let next = Instant::now() + step.delay;
        corruption::check_replicas(fleet, model, turn);
        while Instant::now() < next {
            std::thread::sleep(Duration::from_millis(100));
            faults.revert(fleet, false);
        }
        for crash in fleet.crashed() {
            model.judge.report(Promise::Converges, crash);
        }
        faults.inject(fleet, model, step);
    }
    wait_until("all faults are reverted", secs(120), || {
        faults.revert(fleet, true);
        if faults.is_empty() { Ok(()) } else { Err("a fault is still active".to_owned()) }
    });
    convergence::check_recovery(fleet, model, RECOVERY_TIMEOUT);
}

/// Lets the users work without faults for the given duration, and until they have completed every
/// operation.
pub fn calm(model: &Model, agenda: &Agenda, duration: Duration) {
    let started = Instant::now();
    let earlier_violations = model.judge.violations().len();
    agenda.require_all();
    std::thread::sleep(duration);
    agenda.wind_down();
    while !agenda.incomplete().is_empty() && model.judge.violations().len() == earlier_violations {
        if started.elapsed() > CALM_TIMEOUT {
            let message = format!("these operations never completed: {:?}", agenda.incomplete());
            model.judge.report(Promise::RequestsWork, message);
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    println!("calm for {:?}", started.elapsed());
}

/// Backs up a random repository of an idle fleet, deletes all its replicas with their LFS objects,
/// and waits until it has healed under the same ID. The audit then shows that it has lost nothing.
pub fn lose_every_replica(fleet: &mut ChaosFleet, client: &mut Client) -> Option<()> {
    let model = client.model;
    let repositories = model.repositories();
    let repository = &repositories[client.rng.index(repositories.len())];
    let (name, _guard) = lifecycle::hold_name(client, repository)?;
    creation::back_up(client, repository, &name)?;
    if model.lfs_store == LfsStore::Fileservers {
        lfs_copies::wait_until_backed_up(fleet, model, repository.id);
    }

    println!("deleting every replica of {repository}");
    model.calm.end();
    repository.intact.end();
    let replicas = model.roots.iter().map(|root| root.join(replica_path(repository.id)));
    let objects = model.roots.iter().map(|root| lfs_copies::directory(root, repository.id));
    for directory in replicas.chain(objects).filter(|directory| directory.exists()) {
        std::fs::remove_dir_all(directory).expect("remove a replica");
    }
    convergence::check_recovery(fleet, model, RECOVERY_TIMEOUT);
    if model.calm.holds() {
        model.count("healed from a backup");
        convergence::check_idle(fleet, model);
    }
    Some(())
}

/// Reads back everything that was acknowledged. In a calm, a failed read is a violation too.
pub fn audit(model: &Model, clients: &mut [Client]) {
    for audit in AUDITS {
        let (check, auditors) = match audit {
            Audit::Private(check) => (check, &mut *clients),
            Audit::Shared(check) => (check, &mut clients[..1]),
            Audit::Fleet(check) => {
                check(&mut clients[0]);
                continue;
            }
        };
        for client in auditors {
            for repository in model.repositories() {
                check(client, &repository);
            }
        }
    }
}

/// Removes random repositories for good, parents of forks among them. Silent faults need the first.
pub fn remove_surplus(client: &mut Client) {
    let mut repositories = client.model.repositories.lock().unwrap();
    while repositories.len() > MAX_REPOSITORIES {
        let index = 1 + client.rng.index(repositories.len() - 1);
        lifecycle::remove(client, &repositories.remove(index).id.to_string());
    }
}
