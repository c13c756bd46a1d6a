//! Breaks each promise on a real fleet, behind the model's back, to show that its check notices.

use super::clients::Client;
use super::components::{CONTROLLERS, ChaosFleet, FIRST_AGENT, Schedules, WORKERS};
use super::convergence::{RECOVERY_TIMEOUT, check_leftovers, check_recovery};
use super::health_audit::{Check, HealthAudit};
use super::lfs_copies::{self, LfsStore};
use super::operations::{creation, lfs, reads, writes};
use super::promises::Promise;
use super::storage_limit::{self, Growth, await_growth};
use super::{corruption, network, new_model, quiet_faults, residency, rounds};
use trued_testkit::{secs, wait_until};

const QUICK: Schedules = Schedules::Quick { cached_routes: false };

#[test]
#[ignore = "runs with --full"]
fn each_check_notices_its_broken_promise() {
    let _machine = super::MACHINE.lock();
    if network::rerun_in_namespace("sabotage::each_check_notices_its_broken_promise") {
        return;
    }
    let directory = tempfile::tempdir().expect("create directory");
    let Some(mut fleet) = ChaosFleet::start(directory.path(), None, QUICK, LfsStore::Fileservers)
    else {
        return trued_testkit::skip("PostgreSQL or Redis is not installed");
    };
    let model = new_model(&fleet, secs(1));
    let mut client = Client::new(&model, 0, directory.path(), 1);
    let mut reported = 0;
    let mut newly_broken = || {
        let violations = model.judge.violations().split_off(reported);
        reported += violations.len();
        let mut promises: Vec<Promise> = violations.iter().map(|(promise, _)| *promise).collect();
        promises.dedup();
        promises
    };

    creation::import(&mut client).expect("import");
    let repository = &model.repositories()[0];
    let id = repository.id.to_string();
    check_recovery(&mut fleet, &model, RECOVERY_TIMEOUT);
    let object = client.insist(|client| lfs::upload(client, repository)).expect("upload");
    client.insist(|client| writes::push(client, repository)).expect("push");
    rounds::audit(&model, std::slice::from_mut(&mut client));
    assert_eq!(newly_broken(), []);

    // The fleet forgets the LFS objects of a fork, in either kind of store.
    let external = directory.path().join("lfs/lfs/fleet/1");
    for forgotten in [external, lfs_copies::directory(&model.roots[0], 1)] {
        std::fs::create_dir_all(forgotten.join("object")).expect("created");
        check_leftovers(&fleet, &model, secs(0));
        assert_eq!(newly_broken(), [Promise::HealthIsTrue]);
    }

    // The fleet leaves a copy of an LFS object rotten. The second flip undoes the first.
    let holders = lfs_copies::of_live_replicas(&model, repository.id, &fleet.replicas(&id));
    for broken in [&[Promise::NothingLost][..], &[]] {
        corruption::flip_bit(&holders[0].join(&object.oid), 0).expect("flip a bit");
        lfs::audit_copies(&mut client, repository);
        assert_eq!(newly_broken(), broken);
    }

    // The fleet lets an owner grow that the model takes for limited.
    await_growth(&mut client, repository, Growth::Refused, secs(0));
    assert_eq!(newly_broken(), [Promise::StorageLimitsHold]);

    // The limit refuses another owner, and does not release it.
    let for_everybody = storage_limit::GOAL.replace(storage_limit::OWNER_PREFIX, "");
    fleet.policy().install(&[(storage_limit::PATH, &for_everybody)]);
    wait_until("the refusal is noticed", RECOVERY_TIMEOUT, || {
        lfs::upload(&mut client, repository).map_or(Ok(()), |_| Err("not refused".to_owned()))
    });
    assert_eq!(newly_broken(), [Promise::StorageLimitsHold]);
    await_growth(&mut client, repository, Growth::Accepted, secs(0));
    assert_eq!(newly_broken(), [Promise::StorageLimitsHold]);

    // The fleet forgets an acknowledged push.
    fleet.run_ok(&["repo", "undo", &id, "--yes"]);
    rounds::audit(&model, std::slice::from_mut(&mut client));
    assert_eq!(newly_broken(), [Promise::NothingLost]);

    // The fleet forbids the other fileserver of the rack instead, and moves a replica.
    fleet.policy().install(&[(residency::PATH, &residency::RULE.replace("fs-2", "fs-5"))]);
    residency::watch(&model, || {
        wait_until(
            "the forbidden copy is noticed",
            RECOVERY_TIMEOUT,
            || match newly_broken()[..] {
                [Promise::StrictRulesHold] => Ok(()),
                ref other => Err(format!("{other:?}; {:?}", fleet.replicas(&id))),
            },
        );
    });
    check_recovery(&mut fleet, &model, RECOVERY_TIMEOUT);

    // The documented access stops being enough, because the tokens do not cover this name.
    fleet.run_ok(&["repo", "rename", &id, "elsewhere"]);
    reads::clone(&mut client, repository);
    assert_eq!(newly_broken(), [Promise::RequestsWork]);

    // An active fault excuses those failures, but not that status is silent about them.
    model.calm.end();
    rounds::with_viewer(&model, || {
        wait_until("the failures contradict the status", RECOVERY_TIMEOUT, || {
            reads::clone(&mut client, repository);
            match newly_broken()[..] {
                [] => Err(format!("{:?}", model.counts())),
                [Promise::HealthIsTrue] => Ok(()),
                ref other => panic!("{other:?}"),
            }
        });
    });

    // Nothing repairs a lost replica.
    for worker in CONTROLLERS..CONTROLLERS + WORKERS {
        fleet.process(worker).signal("STOP");
    }
    std::fs::remove_dir_all(&fleet.replicas(&id)[0].path).expect("remove a replica");
    check_recovery(&mut fleet, &model, secs(1));
    assert_eq!(newly_broken(), [Promise::Converges]);
}

#[test]
#[ignore = "runs with --full"]
fn each_check_of_the_health_audit_notices_its_fault() {
    let _machine = super::MACHINE.lock();
    if network::rerun_in_namespace("sabotage::each_check_of_the_health_audit_notices_its_fault") {
        return;
    }
    let directory = tempfile::tempdir().expect("create directory");
    let Some(mut fleet) = ChaosFleet::start(directory.path(), None, QUICK, LfsStore::Fileservers)
    else {
        return trued_testkit::skip("PostgreSQL or Redis is not installed");
    };
    let model = new_model(&fleet, secs(1));
    let mut audit = HealthAudit::start(&fleet, super::QUICK_SCHEDULE);
    audit.add_idle(&model, 30);
    audit.max_lag = secs(0);
    audit.run(&fleet, &model);
    assert_eq!(model.judge.violations(), []);
    for worker in CONTROLLERS..CONTROLLERS + WORKERS {
        fleet.kill(worker);
    }
    let failed = |audit: &mut HealthAudit, fleet: &ChaosFleet| {
        let failures = audit.failed_checks(fleet, &model);
        failures.into_iter().map(|(check, _)| check).collect::<Vec<_>>()
    };

    // The audit has ended with a commit, which nothing backs up or pulls now.
    assert_eq!(failed(&mut audit, &fleet), [Check::BackupsRestore, Check::MirrorsAreCurrent]);
    audit.max_lag = secs(3_600);
    assert_eq!(failed(&mut audit, &fleet), []);

    quiet_faults::delete_packs(&model.endpoints.backup_store);
    assert_eq!(failed(&mut audit, &fleet), [Check::BackupsRestore]);

    assert!(corruption::rot_any_file(&fleet.replicas("audit/idle0")[0].path, 1_000));
    assert_eq!(failed(&mut audit, &fleet), [Check::DisksMatch, Check::BackupsRestore]);

    fleet.kill(FIRST_AGENT - 1);
    assert_eq!(failed(&mut audit, &fleet)[0], Check::RoutersServe);
}
