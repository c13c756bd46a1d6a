//! Faults that hit a fleet of idle repositories, where no client's request reveals them.

use super::components::{COMPONENTS, ChaosFleet, FIRST_AGENT, FIRST_ROUTER};
use super::corruption::{self, list_dir};
use super::health_audit::HealthAudit;
use super::model::Model;
use super::network::{Link, Network};
use super::promises::Promise;
use std::path::Path;
use std::time::{Duration, Instant};
use trued_testkit::engine::execute;
use trued_testkit::secs;
use trued_testkit::up::replica_path;

const IDLE_REPOSITORIES: usize = 300;
const IMPORTS: usize = 10;
/// The time within which rot in an idle replica is noticed.
const SCRUB_AGE: Duration = secs(30 * 24 * 3_600);
const THREE_HEARTBEATS: Duration = secs(6);

/// Audits the fleet before and after the faults. `schedule` is the interval between evaluations.
pub fn run(fleet: &ChaosFleet, model: &Model, audit: &mut HealthAudit, schedule: Duration) {
    // One command for all of them would reach its deadline on a busy machine.
    for _ in 0..IMPORTS {
        audit.add_idle(model, IDLE_REPOSITORIES / IMPORTS);
    }
    std::thread::sleep(schedule);
    audit.run(fleet, model);

    println!("quiet faults on {IDLE_REPOSITORIES} idle repositories");
    model.calm.end();
    delete_packs(&model.endpoints.backup_store);
    return_to_snapshot(fleet);
    rot_until_due(fleet, model);
    cut_off_router(fleet, model, audit);
    std::thread::sleep(schedule);
    audit.run(fleet, model);
}

/// Does what a lifecycle rule with a size filter does.
pub fn delete_packs(directory: &Path) {
    for path in list_dir(directory) {
        if path.extension() == Some("pack".as_ref()) {
            std::fs::remove_file(path).expect("delete a pack");
        } else {
            delete_packs(&path);
        }
    }
}

/// A running process cannot go back in time, so the database goes ahead of `fs-1` instead: it has
/// compared later changes, among them new replicas.
fn return_to_snapshot(fleet: &ChaosFleet) {
    // The comparison that follows a recent push would overwrite the forged generation, because
    // the controller starts it from the one that it remembers.
    let generation = "SELECT inventory_generation FROM fileservers WHERE name = 'fs-1'";
    trued_testkit::wait_until("comparisons of fs-1 have ended", secs(120), || {
        let before = fleet.database.query(generation);
        std::thread::sleep(THREE_HEARTBEATS);
        let after = fleet.database.query(generation);
        if before == after { Ok(()) } else { Err(after) }
    });

    let add_replicas = r"
        INSERT INTO replicas (repository_id, fileserver_id, state, version, checksum, checksum_key,
                              in_sync, bytes, verified_at, scrubbed_at, state_since)
        SELECT p.id, f.id, 'live', p.version, p.checksum, p.checksum_key, TRUE, p.bytes,
               c.now, c.now, c.now
          FROM repositories p, fileservers f, clock c
         WHERE f.name = 'fs-1' AND p.name LIKE 'audit/idle%7'
           AND p.id NOT IN (SELECT repository_id FROM replicas WHERE fileserver_id = f.id)";
    let advance = "UPDATE fileservers SET inventory_generation = 1000000000 WHERE name = 'fs-1'";
    for statement in [add_replicas, advance] {
        execute(&fleet.database_url(), statement.to_owned());
    }
}

/// Flips a bit in an idle replica, and lets the documented time pass for it.
fn rot_until_due(fleet: &ChaosFleet, model: &Model) {
    let id = fleet.database.query("SELECT id FROM repositories WHERE name = 'audit/idle0'");
    let path = replica_path(id.parse().expect("an ID"));
    let mut replicas = model.roots.iter().map(|root| root.join(&path));
    assert!(replicas.any(|replica| corruption::rot_any_file(&replica, 1_000)));
    let age = SCRUB_AGE.as_millis();
    let backdate = format!(
        "UPDATE replicas SET scrubbed_at = (SELECT now FROM clock) - {age} WHERE repository_id = {id}"
    );
    execute(&fleet.database_url(), backdate);
}

/// Five requests for five repositories fail on a router that is cut off.
fn cut_off_router(fleet: &ChaosFleet, model: &Model, audit: &mut HealthAudit) {
    if !fleet.network.is_isolated() {
        return;
    }
    let link = |agent| Link { from: Some(FIRST_ROUTER), to: fleet.network.address(agent) };
    let links: Vec<_> = (FIRST_AGENT..COMPONENTS).map(link).collect();
    let cut = |is_cut| {
        for link in &links {
            Network::cut(link, is_cut);
        }
        // The last fileserver is behind a proxy, and may have a replica of every new repository.
        Network::cut_port(FIRST_ROUTER, fleet.proxies[&(COMPONENTS - 1)].port, is_cut);
    };
    cut(true);
    let failures = (0..5).filter(|_| audit.clone_unseen(model, 0).is_err());
    assert_eq!(failures.count(), 5);
    let deadline = Instant::now() + secs(60);
    let router = format!("{}: ", fleet.name(FIRST_ROUTER));
    while !fleet.json(&["status"]).unwrap_or_default()["health"].to_string().contains(&router) {
        if Instant::now() > deadline {
            let message = "status does not name the router that fails".to_owned();
            model.judge.report(Promise::HealthIsTrue, message);
            break;
        }
        std::thread::sleep(secs(2));
    }
    cut(false);
    // A request that is served ends the warning sooner.
    trued_testkit::wait_until("the router serves again", secs(120), || {
        audit.clone_unseen(model, 0)
    });
}
