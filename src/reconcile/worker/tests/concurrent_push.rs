//! Tests of steps that run while the repository receives pushes.

use crate::WorkerSettings;
use crate::snapshot::RepositorySnapshot;
use crate::testing::{RecordedOutcome, fast_settings, fleet, same_engine_as, sum};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use trued_db::reconcile::attempts;
use trued_model::fleet::ReplicaState;
use trued_model::id::RepositoryId;
use trued_model::step::Step;
use trued_testkit::on_each_engine;

/// Final version of a run of consecutive pushes.
const LAST_VERSION: i64 = 120;

on_each_engine! {
    async fn push_closing_between_queries_is_detected(scratch) {
        let fleet = fleet(scratch, 3, 3).await;
        // `committed` is the replicas' version. The database records it later, and the push stays
        // open until then.
        fleet.enqueue(Step::Verify, None, 1).await;
        let attempt = trued_db::reconcile::attempts::live(fleet.db()).await.unwrap().remove(0);
        let committed = AtomicI64::new(1);
        let pushing = async {
            for version in 2..=LAST_VERSION {
                fleet.open_expired_push().await;
                committed.store(version, Ordering::SeqCst);
                fleet
                    .query_i64("UPDATE repositories SET version = version + 1 RETURNING version")
                    .await;
                fleet.query_i64("DELETE FROM pushes RETURNING id").await;
            }
        };
        let checking = async {
            while committed.load(Ordering::SeqCst) < LAST_VERSION {
                let snapshot = RepositorySnapshot::load(fleet.db(), RepositoryId(1), &attempt)
                    .await
                    .unwrap()
                    .unwrap();
                let version = snapshot.repository.version;
                if committed.load(Ordering::SeqCst) > version {
                    assert!(
                        snapshot.is_outdated(fleet.db()).await.unwrap(),
                        "version {version} should be detected as outdated"
                    );
                }
            }
        };
        tokio::join!(pushing, checking);
    }

    // Runs in CI.
    async fn in_doubt_push_makes_steps_wait_without_failing(scratch) {
        let steps = [
            (Step::Verify, None, 1),
            (Step::Scrub, None, 1),
            (Step::Resync, Some(1), 3),
            (Step::Replicate, Some(1), 4),
            (Step::Move, Some(1), 4),
            (Step::Remove, None, 1),
        ];
        for (step, source, destination) in steps {
            let mut fleet = fleet(same_engine_as(&scratch).await, 4, 3).await;
            fleet.open_expired_push().await;
            fleet.enqueue_for(fleet.replica_subject(3), step, source, destination).await;
            let RecordedOutcome { outcome, message } = fleet.run_until_idle().await;
            assert_eq!(outcome, "cancelled", "{step}: {message}");
            assert_eq!(message, "an in-doubt push must be recovered first", "{step}");
            let counted = r"
                SELECT count(*)
                  FROM findings
                 WHERE tries > 0 OR repaired_at IS NOT NULL";
            assert_eq!(fleet.query_i64(counted).await, 0, "{step}");
        }
    }

    async fn resync_keeps_corrupt_sibling_out_of_sync(scratch) {
        let mut fleet = fleet(scratch, 3, 3).await;
        fleet
            .query_i64(
                r"UPDATE replicas
                     SET in_sync = FALSE,
                         checksum = NULL,
                         checksum_key = NULL
                   WHERE fileserver_id = 2
                  RETURNING fileserver_id",
            )
            .await;
        fleet.enqueue(Step::Resync, Some(1), 3).await;
        let RecordedOutcome { outcome, message } = fleet.run_until_idle().await;
        assert_eq!(outcome, "succeeded", "{message}");
        assert!(!fleet.replica(2).await.unwrap().in_sync);
    }

    async fn push_during_source_verification_does_not_blame_source(scratch) {
        let mut fleet = fleet(scratch, 3, 3).await;
        fleet
            .query_i64(
                r"UPDATE replicas
                     SET corruption = 'a pack is cut off'
                   WHERE fileserver_id = 3
                  RETURNING fileserver_id",
            )
            .await;
        fleet.freeze("fs-1 verify", true);
        fleet.enqueue(Step::Resync, Some(1), 3).await;
        let stop = fleet.spawn_worker(fast_settings());
        fleet.wait_for_open_calls(1).await;
        for number in [1, 2] {
            fleet.set_checksum(number, Some(sum(2)));
        }
        fleet
            .query_i64("UPDATE repositories SET version = 2, push_epoch = 1 RETURNING version")
            .await;
        fleet.set_recorded_checksums(2).await;
        fleet.thaw();
        fleet.wait_until_idle().await;
        stop.cancel();
        let RecordedOutcome { outcome, message } = fleet.last_result().await;
        assert_eq!(outcome, "succeeded", "{message}");
        assert_eq!(fleet.on_disk(3), Some(Some(sum(2))));
        assert_eq!(
            fleet.query_i64("SELECT count(*) FROM inventory_drift").await,
            0,
            "no replica should be flagged"
        );
        assert_eq!(fleet.calls().iter().filter(|call| *call == "fs-1 verify").count(), 1, "once");
    }

    async fn repair_outrun_by_pushes_counts_as_ineffective(scratch) {
        // With `committed`, the replicas already have the push, so the source check is
        // inconclusive.
        let steps = [(Step::Resync, 3), (Step::Replicate, 4)];
        for ((step, destination), committed) in
            steps.into_iter().flat_map(|entry| [(entry, false), (entry, true)])
        {
            let mut fleet = fleet(same_engine_as(&scratch).await, 4, 3).await;
            fleet.disks.lock().unwrap().pushes_to = Some(fleet.db().clone());
            if committed {
                fleet.set_checksum(1, Some(sum(2)));
                fleet.set_checksum(2, Some(sum(2)));
            }
            fleet.enqueue(step, Some(1), destination).await;
            let RecordedOutcome { outcome, message } = fleet.run_until_idle().await;
            assert!(
                outcome == "succeeded" && message.contains("the next evaluation will recheck"),
                "{message}"
            );
            let counted_sql =
                "SELECT count(*) FROM findings WHERE repaired_at IS NOT NULL AND tries = 0";
            assert_eq!(
                fleet.query_i64(counted_sql).await,
                1,
                "{step:?}, {committed}: the attempt should count as ineffective"
            );
            let state = fleet.replica(destination).await.unwrap().state;
            assert_eq!(
                state == ReplicaState::Creating,
                step == Step::Replicate,
                "only a new replica should stay in state creating: {state}"
            );
        }
    }

    async fn source_that_missed_push_is_not_blamed(scratch) {
        let mut fleet = fleet(scratch, 3, 3).await;
        fleet.disks.lock().unwrap().pushes_to = Some(fleet.db().clone());
        fleet.set_checksum(1, Some(sum(3)));
        fleet.enqueue(Step::Resync, Some(1), 3).await;
        let stop = fleet.spawn_worker(WorkerSettings { max_rounds: u32::MAX, ..fast_settings() });
        let retried = async {
            while attempts::live(fleet.db())
                .await
                .unwrap()
                .iter()
                .all(|entry| entry.progress.is_none())
            {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(90), retried)
            .await
            .expect("the step should retry");
        fleet.query_i64(r"
            UPDATE replicas
               SET in_sync = FALSE
             WHERE fileserver_id = 1
            RETURNING fileserver_id").await;
        fleet.wait_until_idle().await;
        stop.cancel();
        let RecordedOutcome { outcome, message } = fleet.last_result().await;
        assert_eq!(outcome, "stale", "{message}");
        assert_eq!(
            fleet.query_i64("SELECT count(*) FROM inventory_drift").await,
            0,
            "no replica should be flagged"
        );
    }

    async fn retries_after_push_report_progress(scratch) {
        let mut fleet = fleet(scratch, 3, 3).await;
        fleet.disks.lock().unwrap().pushes_to = Some(fleet.db().clone());
        fleet.enqueue(Step::Resync, Some(1), 3).await;
        let stop = fleet.spawn_worker(WorkerSettings { max_rounds: u32::MAX, ..fast_settings() });
        let three_retries = async {
            let mut updates = BTreeSet::new();
            while updates.len() < 3 {
                let live = attempts::live(fleet.db()).await.unwrap();
                updates.extend(live.into_iter().filter_map(|entry| entry.progress));
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            updates
        };
        let updates = tokio::time::timeout(Duration::from_secs(90), three_retries)
            .await
            .expect("each retry should report progress");
        assert!(
            updates.iter().all(|update| update.contains("after a concurrent push")),
            "{updates:?}"
        );
        fleet.disks.lock().unwrap().pushes_to = None;
        fleet.wait_until_idle().await;
        stop.cancel();
        let RecordedOutcome { outcome, message } = fleet.last_result().await;
        assert!(outcome == "succeeded" && !message.contains("will recheck"), "{message}");
    }
}
