//! Repositories that are pushed to while a worker looks at them.

use super::super::Settings;
use super::super::facts::Facts;
use super::super::testing::{fleet, quick, sum};
use crate::database::attempts;
use crate::database::scratch::Scratch;
use crate::model::attempt::Step;
use crate::model::fleet::ReplicaState;
use crate::model::id::RepositoryId;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

/// Pushes, one after the other.
const MANY: i64 = 120;

on_each_engine! {
async fn a_push_that_ends_amid_the_questions_is_no_lost_history(scratch) {
    let fleet = fleet(scratch, 3, 3).await;
    // What copies have committed: SQL hears of it afterwards, and the push is open until then.
    fleet.admit(Step::Verify, None, 1).await;
    let attempt = crate::database::attempts::live(fleet.db()).await.unwrap().remove(0);
    let committed = AtomicI64::new(1);
    let pushing = async {
        for version in 2..=MANY {
            fleet.number(
                "INSERT INTO pushes (repository_id, state, base_version, epoch, router, commands, voters, opened_at, \
                        lease_until) VALUES (1, 'open', 1, 1, 'r', '[]', '[]', 1, 1) RETURNING id",
            ).await;
            committed.store(version, Ordering::SeqCst);
            fleet.number("UPDATE repositories SET version = version + 1 RETURNING version").await;
            fleet.number("DELETE FROM pushes RETURNING id").await;
        }
    };
    let asking = async {
        while committed.load(Ordering::SeqCst) < MANY {
            let facts = Facts::read(fleet.db(), RepositoryId(1), &attempt).await.unwrap().unwrap();
            let version = facts.repository.version;
            if committed.load(Ordering::SeqCst) > version {
                assert!(facts.moved(fleet.db()).await.unwrap(), "version {version} is not the last one");
            }
        }
    };
    tokio::join!(pushing, asking);
}

async fn a_resync_does_not_return_a_corrupt_sibling_with_matching_refs_to_service(scratch) {
    let mut fleet = fleet(scratch, 3, 3).await;
    fleet.number(
        "UPDATE replicas SET in_sync = FALSE, checksum = NULL, checksum_key = NULL WHERE fileserver_id = 2 \
         RETURNING fileserver_id",
    ).await;
    fleet.admit(Step::Resync, Some(1), 3).await;
    let (outcome, message) = fleet.end().await;
    assert_eq!(outcome, "succeeded", "{message}");
    assert!(!fleet.replica(2).await.unwrap().in_sync);
}

async fn a_push_while_a_source_is_verified_is_not_that_sources_fault(scratch) {
    let mut fleet = fleet(scratch, 3, 3).await;
    fleet.number("UPDATE replicas SET damage = 'a pack is cut off' WHERE fileserver_id = 3 RETURNING fileserver_id").await;
    fleet.freeze("fs-1 verify", true);
    fleet.admit(Step::Resync, Some(1), 3).await;
    let stop = fleet.work(quick());
    fleet.until_open(1).await;
    for number in [1, 2] {
        fleet.put(number, Some(sum(2)));
    }
    fleet.number("UPDATE repositories SET version = 2, push_epoch = 1 RETURNING version").await;
    fleet.set_sums(2).await;
    fleet.thaw();
    fleet.until_none_lives().await;
    stop.cancel();
    let (outcome, message) = fleet.history().await;
    assert_eq!(outcome, "succeeded", "{message}");
    assert_eq!(fleet.on_disk(3), Some(Some(sum(2))));
    assert_eq!(fleet.number("SELECT count(*) FROM inventory").await, 0, "nobody is to be verified");
    assert_eq!(fleet.calls().iter().filter(|call| *call == "fs-1 verify").count(), 1, "once");
}

async fn a_repair_that_pushes_outrun_is_done_without_effect_and_counts_towards_the_write_lock(scratch) {
    // `committed`: the copies have what is pushed already, so that nobody can tell whether the source is as it ought to be.
    let steps = [(Step::Resync, 3), (Step::Replicate, 4)];
    for ((step, destination), committed) in steps.into_iter().flat_map(|one| [(one, false), (one, true)]) {
        let mut fleet = fleet(Scratch::like(&scratch).await.unwrap(), 4, 3).await;
        fleet.number(
            "INSERT INTO pushes (repository_id, state, base_version, epoch, router, commands, voters, opened_at, \
                    lease_until) VALUES (1, 'open', 1, 1, 'r', '[]', '[]', 1, 1) RETURNING id",
        ).await;
        if committed {
            fleet.put(1, Some(sum(2)));
            fleet.put(2, Some(sum(2)));
        }
        fleet.admit(step, Some(1), destination).await;
        let (outcome, message) = fleet.end().await;
        assert!(outcome == "succeeded" && message.contains("the next evaluation looks again"), "{message}");
        let judged = "SELECT count(*) FROM findings WHERE repaired_at IS NOT NULL AND tries = 0";
        assert_eq!(fleet.number(judged).await, 1, "{step:?}, {committed}: the next evaluation counts it");
        let left = fleet.replica(destination).await.unwrap().state;
        assert_eq!(left == ReplicaState::Creating, step == Step::Replicate, "it is gone on with: {left}");
    }
}

async fn a_source_that_missed_the_push_is_no_source_any_more_and_not_to_blame(scratch) {
    let mut fleet = fleet(scratch, 3, 3).await;
    fleet.number(
        "INSERT INTO pushes (repository_id, state, base_version, epoch, router, commands, voters, opened_at, \
                lease_until) VALUES (1, 'open', 1, 1, 'r', '[]', '[]', 1, 1) RETURNING id",
    ).await;
    fleet.put(1, Some(sum(3)));
    fleet.admit(Step::Resync, Some(1), 3).await;
    let stop = fleet.work(Settings { rounds: 10_000, ..quick() });
    let looked = async {
        while attempts::live(fleet.db()).await.unwrap().iter().all(|one| one.progress.is_none()) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(90), looked).await.expect("it looks again");
    fleet.number("UPDATE replicas SET in_sync = FALSE WHERE fileserver_id = 1 RETURNING fileserver_id").await;
    fleet.number("UPDATE repositories SET version = 2, push_epoch = 1 RETURNING version").await;
    fleet.number("DELETE FROM pushes RETURNING id").await;
    fleet.until_none_lives().await;
    stop.cancel();
    let (outcome, message) = fleet.history().await;
    assert_eq!(outcome, "stale", "{message}");
    assert_eq!(fleet.number("SELECT count(*) FROM inventory").await, 0, "nobody is to be verified");
}

async fn each_look_that_a_push_outran_is_told_as_progress(scratch) {
    let mut fleet = fleet(scratch, 3, 3).await;
    fleet.number(
        "INSERT INTO pushes (repository_id, state, base_version, epoch, router, commands, voters, opened_at, \
                lease_until) VALUES (1, 'open', 1, 1, 'r', '[]', '[]', 1, 1) RETURNING id",
    ).await;
    fleet.admit(Step::Resync, Some(1), 3).await;
    let stop = fleet.work(Settings { rounds: 10_000, ..quick() });
    let three_looks = async {
        let mut told = BTreeSet::new();
        while told.len() < 3 {
            let live = attempts::live(fleet.db()).await.unwrap();
            told.extend(live.into_iter().filter_map(|one| one.progress));
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        told
    };
    let told = tokio::time::timeout(Duration::from_secs(90), three_looks).await.expect("one after the other");
    assert!(told.iter().all(|words| words.contains("after a concurrent push")), "{told:?}");
    fleet.number("DELETE FROM pushes RETURNING id").await;
    fleet.until_none_lives().await;
    stop.cancel();
    let (outcome, message) = fleet.history().await;
    assert!(outcome == "succeeded" && !message.contains("looks again"), "{message}");
}
}
