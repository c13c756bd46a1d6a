//! Tests of replica removal and purging: safety checks and recovery from a crash at any point.

use crate::testing::{RecordedOutcome, WorkerTestFleet, fast_settings, fleet, same_engine_as, sum};
use std::collections::BTreeSet;
use std::time::Duration;
use trued_db::reconcile::attempts;
use trued_db::scratch::ScratchDatabase;
use trued_db::storage::inventory;
use trued_db::storage::repositories::{self, forking};
use trued_db::testing::permit;
use trued_db::topology::fileservers;
use trued_model::ByteSize;
use trued_model::attempt::{Assignment, AttemptState};
use trued_model::finding::Subject;
use trued_model::fleet::{Health, ReplicaState};
use trued_model::labels::Labels;
use trued_model::placement::NewRepository;
use trued_model::rng::Rng;
use trued_model::step::Step;
use trued_model::write_gate::{Remove, Rename, Undelete};
use trued_object_store::lfs::LfsStore;
use trued_object_store::{Store, StoreUrl};
use trued_runtime::http::TrustedRoots;
use trued_testkit::agent::assessment;
use trued_testkit::on_each_engine;

const SCRUB_ALL: &str =
    "UPDATE replicas SET scrubbed_at = (SELECT now FROM clock) RETURNING repository_id";

/// Creates four healthy replicas with a replication factor of three. Tests remove the fourth.
async fn over_replicated(scratch: ScratchDatabase) -> WorkerTestFleet {
    fleet(scratch, 5, 4).await
}

async fn counts(fleet: &WorkerTestFleet) -> (i64, i64) {
    let replicas = fleet.query_i64("SELECT count(*) FROM replicas").await;
    (replicas, fleet.query_i64("SELECT count(*) FROM quarantine").await)
}

/// Asserts that the database and disks agree: the fourth replica is quarantined and three healthy
/// ones remain.
async fn assert_quarantined(fleet: &WorkerTestFleet, point: &str) {
    assert!(fleet.replica(4).await.is_none(), "{point}: the row should be deleted");
    assert_eq!(fleet.on_disk(4), None, "{point}: the replica should be gone from its path");
    assert_eq!(counts(fleet).await, (3, 1), "{point}: rows");
    assert_eq!(
        fleet.disks.lock().unwrap().quarantined.len(),
        1,
        "{point}: the replica should be in quarantine"
    );
    assert_eq!(fleet.count_on_disk(sum(1)), 3, "{point}");
    let counted = fleet.query_i64("SELECT replica_count * 10 + rack_count FROM repositories").await;
    assert_eq!(counted, 33, "{point}: replica and rack counts");
}

on_each_engine! {
    async fn redundant_replica_is_quarantined_after_checking_others(scratch) {
        let mut fleet = over_replicated(scratch).await;
        fleet.enqueue(Step::Remove, None, 4).await;
        let RecordedOutcome { outcome, message } = fleet.run_until_idle().await;
        assert_eq!(outcome, "succeeded");
        assert_eq!(message, "quarantined in quarantine/1-0.git (100 B)");
        assert_quarantined(&fleet, "no fault").await;
        let mut calls = fleet.calls();
        assert_eq!(calls.pop().unwrap(), "fs-4 quarantine");
        calls.sort();
        assert_eq!(calls, ["fs-1 checksum", "fs-2 checksum", "fs-3 checksum", "fs-4 checksum"]);
    }

    // Runs in CI.
    async fn replica_is_kept_if_another_is_corrupt(scratch) {
        for corrupt in [None, Some(sum(9))] {
            let mut fleet = over_replicated(same_engine_as(&scratch).await).await;
            fleet.set_checksum(2, corrupt);
            fleet.enqueue(Step::Remove, None, 4).await;
            let RecordedOutcome { outcome, message } = fleet.run_until_idle().await;
            assert!(
                outcome == "stale"
                    && message.contains("2 others are confirmed healthy, 3 are required"),
                "{message}"
            );
            assert_eq!(fleet.replica(4).await.unwrap().state, ReplicaState::Live);
            assert_eq!(fleet.on_disk(4), Some(Some(sum(1))));
            let flagged = fleet
                .query_i64("SELECT fileserver_id FROM inventory_drift WHERE found = 'changed'")
                .await;
            assert_eq!(flagged, fleet.ids[1].0, "the mismatching replica should be flagged");
        }
    }

    async fn replica_is_kept_if_others_do_not_count(scratch) {
        let mut fleet = over_replicated(scratch).await;
        let not_counting = fileservers::HealthAssessment {
            counts: false,
            ..assessment(fleet.ids[0], Health::Online)
        };
        fileservers::record_assessments(fleet.db(), &[not_counting]).await.unwrap();
        fleet.enqueue(Step::Remove, None, 4).await;
        assert_eq!(fleet.run_until_idle().await.outcome, "stale");
        assert_eq!(fleet.on_disk(4), Some(Some(sum(1))));
        assert!(!fleet.calls().iter().any(|call| call.contains("quarantine")));
    }

    async fn distrusted_replica_does_not_justify_removal(scratch) {
        let mut fleet = over_replicated(scratch).await;
        inventory::mark_unverified(fleet.db(), fleet.repository.id, fleet.ids[1]).await.unwrap();
        fleet.enqueue(Step::Remove, None, 4).await;
        let RecordedOutcome { outcome, message } = fleet.run_until_idle().await;
        assert!(
            outcome == "stale"
                && message.contains("2 others are confirmed healthy, 3 are required"),
            "{message}"
        );
    }

    // Runs in CI.
    async fn open_push_blocks_removal(scratch) {
        let mut fleet = over_replicated(scratch).await;
        fleet.open_expired_push().await;
        fleet.enqueue(Step::Remove, None, 4).await;
        let RecordedOutcome { outcome, message } = fleet.run_until_idle().await;
        assert_eq!(outcome, "cancelled", "{message}");
        assert_eq!(message, "an in-doubt push must be recovered first");
        assert_eq!(fleet.replica(4).await.unwrap().state, ReplicaState::Live);
    }

    // Runs in CI.
    async fn push_before_intent_repeats_checks(scratch) {
        let mut fleet = over_replicated(scratch).await;
        fleet.freeze("fs-4 checksum", false);
        fleet.enqueue(Step::Remove, None, 4).await;
        let stop = fleet.spawn_worker(fast_settings());
        fleet.wait_for_open_calls(1).await;
        fleet
            .query_i64("UPDATE repositories SET version = 2, push_epoch = 1 RETURNING version")
            .await;
        fleet.thaw();
        fleet.wait_until_idle().await;
        stop.cancel();
        assert_quarantined(&fleet, "after a push").await;
        assert_eq!(
            fleet.calls().iter().filter(|call| *call == "fs-1 checksum").count(),
            2,
            "checked at both versions"
        );
    }

    async fn removal_recovers_from_worker_crash(scratch) {
        let points = [
            ("before intent", "fs-4 checksum", false),
            ("after intent", "fs-4 quarantine", false),
            ("after rename", "fs-4 quarantine", true),
        ];
        for (point, call, acted) in points {
            let mut fleet = over_replicated(same_engine_as(&scratch).await).await;
            fleet.freeze(call, acted);
            fleet.enqueue(Step::Remove, None, 4).await;
            fleet.spawn_killable_worker();
            fleet.wait_for_open_calls(1).await;
            fleet.kill_worker().await;
            fleet.thaw();
            assert!(fleet.count_on_disk(sum(1)) >= 3, "{point}");
            let state = fleet.replica(4).await.unwrap().state;
            assert_eq!(
                state == ReplicaState::Removing,
                point != "before intent",
                "{point}: {state}"
            );
            // The next evaluation reports the replica again, and its attempt finishes the removal.
            fleet.enqueue(Step::Remove, None, 4).await;
            assert_eq!(fleet.run_until_idle().await.outcome, "succeeded", "{point}");
            assert_quarantined(&fleet, point).await;
        }
    }

    // Runs in CI.
    async fn removal_recovers_from_agent_crash(scratch) {
        for (point, acted) in [("before the rename", false), ("after the rename", true)] {
            let mut fleet = over_replicated(same_engine_as(&scratch).await).await;
            fleet.freeze("fs-4 quarantine", acted);
            fleet.enqueue(Step::Remove, None, 4).await;
            let stop = fleet.spawn_worker(fast_settings());
            fleet.wait_for_open_calls(1).await;
            // With the agent unreachable, the attempt is cancelled and uses no retry.
            let offline = assessment(fleet.ids[3], Health::Offline);
            fileservers::record_assessments(fleet.db(), &[offline]).await.unwrap();
            fleet.cancel().await;
            fleet.wait_for_open_calls(0).await;
            stop.cancel();
            assert_eq!(
                fleet.replica(4).await.unwrap().state,
                ReplicaState::Removing,
                "{point}: the replica may already be quarantined"
            );
            fleet.thaw();
            let online = assessment(fleet.ids[3], Health::Online);
            fileservers::record_assessments(fleet.db(), &[online]).await.unwrap();
            fleet.enqueue(Step::Remove, None, 4).await;
            assert_eq!(fleet.run_until_idle().await.outcome, "succeeded", "{point}");
            assert_quarantined(&fleet, point).await;
        }
    }

    async fn interrupted_removal_is_rolled_back_if_replica_is_needed(scratch) {
        let mut fleet = over_replicated(scratch).await;
        fleet.freeze("fs-4 quarantine", false);
        fleet.enqueue(Step::Remove, None, 4).await;
        fleet.spawn_killable_worker();
        fleet.wait_for_open_calls(1).await;
        fleet.kill_worker().await;
        fleet.thaw();
        fleet.set_checksum(2, None);
        fleet.enqueue(Step::Remove, None, 4).await;
        let RecordedOutcome { outcome, message } = fleet.run_until_idle().await;
        assert_eq!(outcome, "succeeded");
        assert_eq!(message, "kept: only 2 other replicas are healthy, 3 are required");
        let replica = fleet.replica(4).await.unwrap();
        assert_eq!(
            replica.state,
            ReplicaState::Leaving,
            "the replica should stay readable until it is redundant"
        );
        assert!(replica.in_sync, "the replica should stay readable until it is redundant");
        assert!(
            fleet.quarantine_with_epoch(4, 1).await.is_err(),
            "the previous worker should be fenced"
        );
        assert_eq!(fleet.on_disk(4), Some(Some(sum(1))));
    }

    async fn worker_with_stale_epoch_writes_nothing(scratch) {
        let mut fleet = over_replicated(scratch).await;
        fleet.freeze("fs-4 quarantine", false);
        fleet.enqueue(Step::Remove, None, 4).await;
        let stop = fleet.spawn_worker(fast_settings());
        fleet.wait_for_open_calls(1).await;
        fleet
            .query_i64(
                "UPDATE repositories SET repair_epoch = repair_epoch + 1 RETURNING repair_epoch",
            )
            .await;
        fleet.disks.lock().unwrap().epochs.insert(fleet.repository.id, 2);
        fleet.thaw();
        fleet.wait_until_idle().await;
        stop.cancel();
        assert_eq!(fleet.replica(4).await.unwrap().state, ReplicaState::Removing);
        assert_eq!(fleet.on_disk(4), Some(Some(sum(1))), "the agent should reject the old epoch");
    }

    // Runs in CI.
    async fn removals_of_one_repository_are_serialized(scratch) {
        let mut fleet = fleet(scratch, 5, 5).await;
        fleet.enqueue(Step::Remove, None, 4).await;
        // A finding of another goal for another replica is blocked only by the first attempt.
        let other = fleet.open_finding("another-goal", fleet.replica_subject(5), "remove").await;
        let other = [(other, fleet.assignment(Step::Remove, None, 5))];
        assert_eq!(attempts::enqueue(fleet.db(), &other).await.unwrap().len(), 0);
        assert_eq!(attempts::live(fleet.db()).await.unwrap().len(), 1);
        assert_eq!(fleet.run_until_idle().await.outcome, "succeeded");
        assert_eq!(
            attempts::enqueue(fleet.db(), &other).await.unwrap().len(),
            1,
            "the second removal should now be queued"
        );
        assert_eq!(fleet.run_until_idle().await.outcome, "succeeded");
        fleet.enqueue(Step::Remove, None, 3).await;
        assert_eq!(
            fleet.run_until_idle().await.outcome,
            "stale",
            "a third removal would violate the replication factor"
        );
        assert_eq!(fleet.count_on_disk(sum(1)), 3);
    }

    // Runs in CI.
    #[ignore = "slow"]
    async fn random_removals_preserve_replication_factor(scratch) {
        let seeds = if scratch.url().starts_with("sqlite:") { 8 } else { 3 };
        for seed in 1..=seeds {
            let mut fleet = fleet(same_engine_as(&scratch).await, 6, 6).await;
            let rng = Rng::new(seed);
            let mut pushes = 1_u8;
            let mut corruptions = 0;
            for round in 0..8 {
                random_removal(
                    &mut fleet,
                    &rng,
                    &mut pushes,
                    &mut corruptions,
                    &format!("seed {seed}, round {round}"),
                )
                .await;
            }
        }
    }

    async fn purging_removed_repository_leaves_tombstone(scratch) {
        let mut fleet = fleet(scratch, 3, 3).await;
        repositories::remove(fleet.db(), permit(Remove, fleet.repository.id)).await.unwrap();
        for number in 1..=3 {
            fleet.enqueue(Step::Purge, None, number).await;
            let RecordedOutcome { outcome, message } = fleet.run_until_idle().await;
            assert_eq!(outcome, "succeeded");
            assert_eq!(message, "deleted, 100 B freed");
            assert_eq!(fleet.on_disk(number), None);
        }
        assert_eq!(fleet.query_i64("SELECT count(*) FROM repositories").await, 0);
        let tombstones = fleet
            .query_i64("SELECT count(*) FROM tombstones WHERE name = 'a/b' AND repair_epoch = 3")
            .await;
        assert_eq!(tombstones, 1, "the tombstone should keep the ID, name and epochs");
    }

    async fn lfs_objects_are_deleted_with_the_last_replica_even_after_a_failure(scratch) {
        let mut fleet = fleet(scratch, 2, 2).await;
        let id = fleet.repository.id;
        let directory = tempfile::tempdir().unwrap();
        let url = StoreUrl::Directory(directory.path().to_owned());
        let store = Store::open(&url, &TrustedRoots::default()).unwrap();
        let keys = [id.0, id.0 + 1].map(|id| format!("lfs/fleet/{id}/object"));
        for key in &keys {
            store.put(key, "x".into()).await.unwrap();
        }
        repositories::remove(fleet.db(), permit(Remove, id)).await.unwrap();
        let mut worker = fleet.worker(fast_settings());
        worker.stores.lfs = Some(LfsStore::new(store.clone(), "fleet"));
        trued_db::storage::lfs::choice::choose_external(fleet.db(), &url.to_string()).await.unwrap();
        fleet.start(worker);
        // Separate goals avoid the backoff after a failure.
        let purge = async |goal: &str, number: usize| {
            let assignment = fleet.assignment(Step::Purge, None, number);
            fleet.enqueue_assignment(goal, fleet.replica_subject(number), assignment).await;
            fleet.wait_until_idle().await;
            fleet.replica(number).await.is_none()
        };
        assert!(purge("first", 1).await);
        let stored = Some(ByteSize::new(1));
        assert_eq!(store.size(&keys[0]).await.unwrap(), stored, "an undelete is still possible");

        // A file in place of a directory makes the store fail.
        let [objects, moved] = ["lfs", "moved"].map(|name| directory.path().join(name));
        std::fs::rename(&objects, &moved).unwrap();
        std::fs::write(&objects, "").unwrap();
        assert!(!purge("failing", 2).await, "the purge must remain to be repeated");
        std::fs::remove_file(&objects).unwrap();
        std::fs::rename(&moved, &objects).unwrap();
        assert!(purge("repeated", 2).await);
        assert_eq!(store.size(&keys[0]).await.unwrap(), None);
        assert_eq!(store.size(&keys[1]).await.unwrap(), stored, "another repository's object");
    }

    async fn abandoning_a_fork_deletes_its_lfs_objects_even_without_a_replica(scratch) {
        let mut fleet = fleet(scratch, 2, 2).await;
        let source = fleet.repository.id;
        let fork = NewRepository {
            name: "fork".to_owned(),
            object_format: fleet.repository.object_format,
            replication_factor: 1,
            bytes: ByteSize::new(100),
            labels: Labels::default(),
            parent_id: None,
            preferred: BTreeSet::new(),
            shared_bytes: ByteSize::ZERO,
        };
        let id = forking::begin(fleet.db(), source, 1, &fork, &fleet.ids[..1]).await;
        let id = id.unwrap().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let url = StoreUrl::Directory(directory.path().to_owned());
        let store = Store::open(&url, &TrustedRoots::default()).unwrap();
        let keys = [id.0, source.0].map(|id| format!("lfs/fleet/{id}/object"));
        for key in &keys {
            store.put(key, "x".into()).await.unwrap();
        }
        let mut worker = fleet.worker(fast_settings());
        worker.stores.lfs = Some(LfsStore::new(store.clone(), "fleet"));
        trued_db::storage::lfs::choice::choose_external(fleet.db(), &url.to_string()).await.unwrap();
        fleet.start(worker);

        repositories::abandon_import(fleet.db(), id).await.unwrap();
        let assignment =
            Assignment { repository_id: Some(id), ..fleet.assignment(Step::Purge, None, 1) };
        fleet.enqueue_assignment("orphans", Subject::Replica(id, fleet.ids[0]), assignment).await;
        fleet.wait_until_idle().await;
        assert_eq!(store.size(&keys[0]).await.unwrap(), None);
        assert_eq!(store.size(&keys[1]).await.unwrap(), Some(ByteSize::new(1)), "the source's");
    }

    // Another system produced a wave of errors for repositories deleted while a node was down.
    // Runs in CI.
    async fn attempt_on_removed_repository_is_stale_without_calls(scratch) {
        let mut fleet = fleet(scratch, 4, 3).await;
        fleet.set_checksum(3, Some(sum(9)));
        fleet.enqueue(Step::Resync, Some(1), 3).await;
        repositories::remove(fleet.db(), permit(Remove, fleet.repository.id)).await.unwrap();
        let RecordedOutcome { outcome, message } = fleet.run_until_idle().await;
        assert_eq!(outcome, "stale");
        assert_eq!(message, "the repository no longer exists");
        assert_eq!(fleet.calls(), Vec::<String>::new());
        let finding =
            trued_db::testing::findings_of(fleet.db(), fleet.repository.id).await.unwrap().remove(0);
        assert_eq!(finding.tries, 0, "no retry should be used");
    }

    async fn interrupted_purge_is_repeated(scratch) {
        for acted in [false, true] {
            let mut fleet = fleet(same_engine_as(&scratch).await, 3, 3).await;
            repositories::remove(fleet.db(), permit(Remove, fleet.repository.id)).await.unwrap();
            fleet.freeze("fs-1 purge", acted);
            fleet.enqueue(Step::Purge, None, 1).await;
            fleet.spawn_killable_worker();
            fleet.wait_for_open_calls(1).await;
            let error =
                repositories::undelete(fleet.db(), fleet.repository.id, &permit(Undelete::OwnName, "a/b")).await.unwrap_err();
            assert!(error.to_string().contains("being purged"), "{error}");
            fleet.kill_worker().await;
            fleet.thaw();
            assert!(
                !fleet.replica(1).await.unwrap().in_sync,
                "a partly purged replica must not be restored"
            );
            fleet.enqueue(Step::Purge, None, 1).await;
            assert_eq!(fleet.run_until_idle().await.outcome, "succeeded");
            assert!(fleet.replica(1).await.is_none() && fleet.on_disk(1).is_none());
        }
    }

    async fn replica_of_live_repository_is_not_purged(scratch) {
        let mut fleet = fleet(scratch, 4, 4).await;
        fleet.enqueue(Step::Purge, None, 4).await;
        assert_eq!(fleet.run_until_idle().await.outcome, "stale");
        assert_eq!(fleet.on_disk(4), Some(Some(sum(1))));
        assert!(!fleet.calls().iter().any(|call| call.contains("purge")));
    }

    async fn orphan_is_purged_only_with_enough_healthy_replicas(scratch) {
        let mut fleet = fleet(scratch, 4, 3).await;
        fleet.set_checksum(4, Some(sum(7)));
        fleet.flag(4, "untracked", 1).await;
        fleet.set_checksum(2, None);
        fleet.enqueue(Step::Purge, None, 4).await;
        let RecordedOutcome { outcome, message } = fleet.run_until_idle().await;
        assert!(outcome == "stale" && message.contains("it may still be needed"), "{message}");
        assert_eq!(fleet.on_disk(4), Some(Some(sum(7))));
        fleet.set_checksum(2, Some(sum(1)));
        let subject = Subject::Replica(fleet.repository.id, fleet.ids[3]);
        let assignment = fleet.assignment(Step::Purge, None, 4);
        fleet.enqueue_assignment("unchecked", subject.clone(), assignment.clone()).await;
        assert!(fleet.run_until_idle().await.message.contains("passes the scrub"));
        fleet.query_i64(SCRUB_ALL).await;
        fleet.enqueue_assignment("another-goal", subject, assignment).await;
        assert_eq!(fleet.run_until_idle().await.outcome, "succeeded");
        assert_eq!(fleet.on_disk(4), None);
        assert_eq!(
            fleet.query_i64("SELECT count(*) FROM inventory_drift WHERE found = 'untracked'").await,
            0
        );
    }

    async fn orphan_of_another_repository_is_left_to_operator(scratch) {
        let mut fleet = fleet(scratch, 4, 3).await;
        fleet.set_checksum(4, Some(sum(7)));
        fleet.flag(4, "untracked", 1).await;
        fleet.name(4, "made/since");
        fleet.enqueue(Step::Purge, None, 4).await;
        let RecordedOutcome { outcome, message } = fleet.run_until_idle().await;
        assert_eq!(outcome, "failed", "a failure makes attempts back off");
        assert_eq!(
            message,
            "its metadata names made/since, but its ID belongs to a/b; an operator must decide"
        );
        fleet.clear_findings().await;
        fleet.enqueue(Step::Replicate, Some(1), 4).await;
        let RecordedOutcome { outcome, message } = fleet.run_until_idle().await;
        assert!(
            outcome == "failed"
                && message.contains("belongs to made/since: nothing was overwritten"),
            "{message}"
        );
        assert_eq!(fleet.on_disk(4), Some(Some(sum(7))));
        fleet.name(4, "a/b");
        fleet.query_i64(SCRUB_ALL).await;
        fleet.clear_findings().await;
        fleet.enqueue(Step::Purge, None, 4).await;
        assert_eq!(
            fleet.run_until_idle().await.outcome,
            "succeeded",
            "a replica with the right name is redundant"
        );
        // This replica still stores the repository's former name.
        fleet.set_checksum(4, Some(sum(7)));
        repositories::rename(fleet.db(), fleet.repository.id, &permit(Rename::AnyOwner, "c/d")).await.unwrap();
        fleet.clear_findings().await;
        fleet.enqueue(Step::Replicate, Some(1), 4).await;
        let outcome = fleet.run_until_idle().await.outcome;
        assert_eq!(outcome, "succeeded", "a former name should be accepted");
    }

    // Runs in CI.
    async fn replica_of_unknown_repository_is_not_purged(scratch) {
        let mut fleet = fleet(scratch, 3, 3).await;
        fleet.query_i64("DELETE FROM replicas RETURNING repository_id").await;
        fleet.query_i64("DELETE FROM repositories RETURNING id").await;
        fleet.enqueue(Step::Purge, None, 1).await;
        assert_eq!(fleet.run_until_idle().await.outcome, "stale");
        assert_eq!(fleet.on_disk(1), Some(Some(sum(1))));
    }

    // Runs in CI.
    async fn quarantined_replica_is_purged_only_if_healthy_one_remains(scratch) {
        let mut fleet = over_replicated(scratch).await;
        fleet.enqueue(Step::Remove, None, 4).await;
        assert_eq!(fleet.run_until_idle().await.outcome, "succeeded");
        let mut assignment = fleet.assignment(Step::Purge, None, 4);
        assignment.path = Some("quarantine/1-0.git".into());
        let subject = Subject::Replica(fleet.repository.id, fleet.ids[3]);
        // The database records three healthy replicas, but all are corrupt. The quarantined replica
        // is the last one.
        (1..=3).for_each(|number| fleet.set_checksum(number, None));
        fleet.enqueue_assignment("purged-0", subject.clone(), assignment.clone()).await;
        let RecordedOutcome { outcome, message } = fleet.run_until_idle().await;
        assert!(outcome == "stale" && message.contains("no healthy replica"), "{message}");
        assert_eq!(fleet.disks.lock().unwrap().quarantined.len(), 1);
        (1..=3).for_each(|number| fleet.set_checksum(number, Some(sum(1))));
        fleet.query_i64("UPDATE replicas SET in_sync = FALSE RETURNING repository_id").await;
        fleet.enqueue_assignment("purged-1", subject.clone(), assignment.clone()).await;
        let RecordedOutcome { outcome, message } = fleet.run_until_idle().await;
        assert!(outcome == "stale" && message.contains("no healthy replica"), "{message}");
        fleet.query_i64("UPDATE replicas SET in_sync = TRUE RETURNING repository_id").await;
        fleet.query_i64(SCRUB_ALL).await;
        fleet.enqueue_assignment("purged-2", subject, assignment).await;
        assert_eq!(fleet.run_until_idle().await.outcome, "succeeded");
        assert_eq!(counts(&fleet).await, (3, 0));
        assert!(fleet.disks.lock().unwrap().quarantined.is_empty());
    }

    // Runs in CI.
    async fn good_copy_is_purged_only_after_a_recent_full_check_of_another(scratch) {
        let mut fleet = over_replicated(scratch).await;
        let stale = r"
            UPDATE replicas
               SET scrubbed_at = (SELECT now FROM clock) - 90000000
            RETURNING repository_id";
        fleet.query_i64(stale).await;
        fleet.enqueue(Step::Remove, None, 4).await;
        assert_eq!(fleet.run_until_idle().await.outcome, "succeeded");
        let assignment = Assignment {
            path: Some("quarantine/1-0.git".into()),
            ..fleet.assignment(Step::Purge, None, 4)
        };
        for goal in ["first", "again"] {
            fleet.enqueue_assignment(goal, fleet.replica_subject(4), assignment.clone()).await;
            let RecordedOutcome { message, .. } = fleet.run_until_idle().await;
            assert!(message.contains("passes the scrub"), "{message}");
            assert_eq!(counts(&fleet).await, (3, 1));
            assert_eq!(fleet.query_i64("SELECT count(*) FROM replicas WHERE scrubbed_at = 0").await, 1);
        }

        // A new copy's own check counts.
        fleet.enqueue(Step::Replicate, Some(1), 5).await;
        assert_eq!(fleet.run_until_idle().await.outcome, "succeeded");
        fleet.enqueue_assignment("checked", fleet.replica_subject(4), assignment).await;
        assert_eq!(fleet.run_until_idle().await.outcome, "succeeded");
        assert_eq!(counts(&fleet).await, (4, 0));
    }

    async fn verified_rebuild_allows_purging_quarantined_predecessor(scratch) {
        let mut fleet = fleet(scratch, 2, 2).await;
        fleet.set_checksum(2, None);
        fleet
            .query_i64(
                r"INSERT INTO quarantine
                         (repository_id, fileserver_id, path, since, reason, bytes)
                  VALUES (1, 1, 'quarantine/1-0.git', 1, 'a pack is cut off', 100)
                  RETURNING repository_id",
            )
            .await;
        let assignment = Assignment {
            path: Some("quarantine/1-0.git".into()),
            ..fleet.assignment(Step::Purge, None, 1)
        };
        inventory::mark_unverified(fleet.db(), fleet.repository.id, fleet.ids[0]).await.unwrap();
        fleet.enqueue_assignment("too early", fleet.replica_subject(1), assignment.clone()).await;
        assert_eq!(
            fleet.run_until_idle().await.outcome,
            "stale",
            "the rebuilt replica must be verified first"
        );
        fleet.query_i64("UPDATE replicas SET verified_at = 1 RETURNING repository_id").await;
        fleet.query_i64(SCRUB_ALL).await;
        fleet.enqueue_assignment("purged", fleet.replica_subject(1), assignment).await;
        assert_eq!(fleet.run_until_idle().await.outcome, "succeeded");
        assert_eq!(counts(&fleet).await, (2, 0));
    }
}

/// Runs one removal on a random fileserver, with random corruption before and during it and
/// sometimes a crash. A removal must not reduce the healthy replicas below the replication factor.
/// Injected corruption is discounted.
async fn random_removal(
    fleet: &mut WorkerTestFleet,
    rng: &Rng,
    pushes: &mut u8,
    corruptions: &mut usize,
    context: &str,
) {
    let pick = |below: u64| usize::try_from(rng.next() % below).unwrap();
    let number = 1 + pick(6);
    if pick(3) == 0 {
        corrupt_replica(fleet, 1 + pick(6), corruptions);
    }
    if fleet.replica(number).await.is_none() {
        return;
    }
    let calls = ["checksum", "quarantine"];
    let frozen = pick(2) == 0;
    if frozen {
        fleet.freeze(&format!("fs-{number} {}", calls[pick(2)]), pick(2) == 0);
    }
    let before = fleet.count_on_disk(sum(*pushes));
    let mut min_healthy = before.min(3);
    let subject = Subject::Replica(fleet.repository.id, fleet.ids[number - 1]);
    let goal = format!("goal {context}");
    fleet
        .enqueue_assignment(&goal, subject.clone(), fleet.assignment(Step::Remove, None, number))
        .await;
    if frozen && pick(2) == 0 {
        fleet.spawn_killable_worker();
        // The removal may never reach the frozen call, so wait only briefly.
        let _ =
            tokio::time::timeout(Duration::from_millis(300), fleet.wait_for_open_calls(1)).await;
        fleet.kill_worker().await;
        fleet.thaw();
        finish_live_attempts(fleet).await;
    } else {
        let stop = fleet.spawn_worker(fast_settings());
        let open = tokio::time::timeout(Duration::from_millis(300), fleet.wait_for_open_calls(1));
        if frozen && open.await.is_ok() && pick(2) == 0 {
            let healthy = fleet.count_on_disk(sum(*pushes));
            corrupt_replica(fleet, 1 + pick(6), corruptions);
            min_healthy -= healthy - fleet.count_on_disk(sum(*pushes));
        }
        fleet.thaw();
        fleet.wait_until_idle().await;
        stop.cancel();
    }
    let after = fleet.count_on_disk(sum(*pushes));
    assert!(after >= min_healthy, "{context}: healthy replicas dropped from {before} to {after}");
    if fleet.replica(number).await.is_some_and(|replica| replica.state == ReplicaState::Removing) {
        fleet
            .enqueue_assignment(
                &format!("{goal} again"),
                subject,
                fleet.assignment(Step::Remove, None, number),
            )
            .await;
        assert_eq!(fleet.run_until_idle().await.outcome, "succeeded", "{context}");
        assert!(fleet.count_on_disk(sum(*pushes)) >= min_healthy, "{context}");
        let gone = fleet.replica(number).await.is_none();
        assert_eq!(
            gone,
            fleet.on_disk(number).is_none(),
            "{context}: the database and disks should agree"
        );
    }
    if pick(4) == 0 {
        push(fleet, pushes).await;
    }
}

/// Finishes any attempt left by a worker that died just before or after its claim.
async fn finish_live_attempts(fleet: &mut WorkerTestFleet) {
    while let Some(attempt) = attempts::live(fleet.db()).await.unwrap().pop() {
        match attempt.state {
            AttemptState::Queued => drop(fleet.run_until_idle().await),
            _ => fleet.kill_worker().await,
        }
    }
}

fn corrupt_replica(fleet: &WorkerTestFleet, number: usize, corruptions: &mut usize) {
    if fleet.on_disk(number).is_some() {
        fleet.set_checksum(
            number,
            if corruptions.is_multiple_of(2) { None } else { Some(sum(200)) },
        );
        *corruptions += 1;
    }
}

/// Simulates a committed push that reached every healthy replica.
async fn push(fleet: &WorkerTestFleet, pushes: &mut u8) {
    *pushes += 1;
    for replica in fleet.disks.lock().unwrap().replicas.values_mut() {
        if *replica == Some(sum(*pushes - 1)) {
            *replica = Some(sum(*pushes));
        }
    }
    let sql = r"
        UPDATE repositories
           SET version = version + 1, push_epoch = push_epoch + 1
        RETURNING version";
    fleet.query_i64(sql).await;
    fleet.set_recorded_checksums(*pushes).await;
}
