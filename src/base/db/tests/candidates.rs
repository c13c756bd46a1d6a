//! Tests of the candidate set and of the background scan that verifies it.

use std::time::Duration;

use trued_model::finding::Subject;
use trued_model::id::RepositoryId;

use super::{
    evaluate, execute, fileservers, on_each_engine, query_i64, repository, repository_rows,
};
use crate::engine::Pools;
use crate::engine::transaction::Tx;
use crate::reconcile::candidates::{RefreshSummary, background_scan, populations, refresh};
use crate::{Database, Engine};

/// Creates repositories whose replicas are all healthy.
async fn healthy_repositories(db: &Database, count: u32) -> Vec<i64> {
    let on = fileservers(db, 3).await;
    let mut ids = Vec::new();
    for number in 1..=count {
        ids.push(repository(db, &format!("r{number}"), 3, &on).await.id.0);
    }
    ids
}

async fn candidate_count(db: &Database) -> i64 {
    query_i64(db, "SELECT count(*) FROM candidates").await
}

async fn next_batch(db: &Database, size: i64) -> background_scan::ScanBatch {
    background_scan::advance(db, size, Duration::ZERO)
        .await
        .unwrap()
        .expect("the next batch is due")
}

async fn recount(db: &Database) -> i64 {
    populations::correct_all(db, &populations::find_mismatches(db).await.unwrap()).await.unwrap()
}

on_each_engine! {
    async fn batches_cover_every_id_and_wrap_around(db) {
        let ids = healthy_repositories(db, 5).await;
        assert_eq!(
            refresh(db).await.unwrap(),
            RefreshSummary::default(),
            "no batch before the first rotation"
        );
        for (first, size) in [(0, 2), (2, 2), (4, 1), (0, 2)] {
            next_batch(db, 2).await;
            refresh(db).await.unwrap();
            assert_eq!(candidate_count(db).await, size);
            assert_eq!(
                query_i64(db, "SELECT min(repository_id) FROM candidates").await,
                ids[first]
            );
        }
        let unchanged = background_scan::advance(db, 2, Duration::from_hours(1)).await.unwrap();
        assert_eq!(unchanged, None, "a batch lasts for its period");
        execute(db, "UPDATE counters SET value = value + 7200000 WHERE name = 'scan_at'").await;
        let moved = background_scan::advance(db, 2, Duration::from_hours(1)).await.unwrap();
        assert!(moved.is_some(), "a clock rollback ends the period");
    }

    async fn change_of_zones_makes_the_next_batch_due(db) {
        healthy_repositories(db, 1).await;
        next_batch(db, 2).await;
        crate::topology::fileservers::set_zone(db, &["rack1".to_owned()], Some("a")).await.unwrap();
        let batch = background_scan::advance(db, 2, Duration::from_hours(1)).await.unwrap();
        assert!(batch.is_some());
    }

    async fn scan_applies_new_zones_without_drift(db) {
        healthy_repositories(db, 2).await;
        let uneven = "SELECT count(*) FROM repositories WHERE uneven_from = 3";
        execute(db, "UPDATE racks SET zone = 'east' WHERE name <> 'rack3'").await;
        assert_eq!(query_i64(db, uneven).await, 0);
        assert_eq!(next_batch(db, 100).await.corrected, 0);
        assert_eq!(query_i64(db, uneven).await, 2);

        execute(db, "UPDATE racks SET zone = NULL").await;
        next_batch(db, 100).await;
        assert_eq!(query_i64(db, uneven).await, 0);
        assert_eq!(background_scan::total_drift(db).await.unwrap(), 0);
    }

    async fn uneven_repository_is_a_candidate_only_if_it_can_use_another_zone(db) {
        let on = fileservers(db, 4).await;
        execute(db, "UPDATE racks SET zone = 'east' WHERE name IN ('rack1', 'rack2')").await;
        repository(db, "p", 3, &on[..3]).await;
        let candidates = "SELECT count(*) FROM live_candidates";
        assert_eq!(query_i64(db, candidates).await, 0, "two zones");

        execute(db, "UPDATE racks SET zone = 'west' WHERE name = 'rack4'").await;
        assert_eq!(query_i64(db, candidates).await, 1, "three zones");

        execute(db, "INSERT INTO restrictions (id, digest) VALUES (1, 'a')").await;
        execute(
            db,
            r"INSERT INTO restriction_verdicts
                     (restriction_id, goal, fileserver_id, allowed, strict)
              SELECT 1, 'rule', id, name <> 'fs4', FALSE
                FROM fileservers",
        )
        .await;
        execute(db, "UPDATE repositories SET restriction_id = 1").await;
        assert_eq!(query_i64(db, candidates).await, 0, "the rule forbids the third zone");
    }

    async fn fleet_smaller_than_batch_needs_no_rewrites(db) {
        healthy_repositories(db, 3).await;
        next_batch(db, 100).await;
        assert_eq!(refresh(db).await.unwrap(), RefreshSummary { added: 3, removed: 0 });
        next_batch(db, 100).await;
        assert_eq!(refresh(db).await.unwrap(), RefreshSummary::default());
    }

    async fn wrong_counters_are_corrected_and_reported(db) {
        let ids = healthy_repositories(db, 4).await;
        // Simulate a bulk load that bypassed the triggers.
        execute(
            db,
            r"UPDATE repositories
                 SET replica_count = 3,
                     rack_count = 1,
                     replication_factor = 2
               WHERE name = 'r2'",
        )
        .await;
        execute(db, "UPDATE repositories SET replica_count = 9 WHERE name = 'r3'").await;
        execute(
            db,
            r"UPDATE counters
                 SET value = value + 7
               WHERE name IN ('replicas', 'repositories', 'replicas@1')",
        )
        .await;
        let first = next_batch(db, 2).await;
        assert_eq!(first.after, 0);
        assert_eq!(first.until, ids[1]);
        assert_eq!(first.corrected, 1);
        assert_eq!(recount(db).await, 3);
        let held = crate::topology::fileservers::replica_counts(db).await.unwrap();
        assert_eq!(held.iter().map(|(_, replicas)| *replicas).collect::<Vec<_>>(), [4, 4, 4]);
        assert_eq!(query_i64(db, "SELECT value FROM counters WHERE name = 'replicas'").await, 12);
        assert_eq!(
            query_i64(db, "SELECT value FROM counters WHERE name = 'repositories'").await,
            4
        );
        assert_eq!(
            query_i64(db, "SELECT replica_count FROM repositories WHERE name = 'r3'").await,
            9,
            "later"
        );
        assert_eq!(next_batch(db, 2).await.corrected, 1);
        assert_eq!(
            query_i64(
                db,
                "SELECT count(*) FROM repositories WHERE replica_count = 3 AND rack_count = 3"
            )
            .await,
            4
        );
        assert_eq!(background_scan::total_drift(db).await.unwrap(), 5);
        next_batch(db, 2).await;
        assert_eq!(next_batch(db, 2).await.corrected, 0);
        assert_eq!(recount(db).await, 0);
        assert_eq!(
            background_scan::total_drift(db).await.unwrap(),
            5,
            "correct counters add no drift"
        );
    }

    async fn concurrent_recounts_correct_once(db) {
        healthy_repositories(db, 2).await;
        execute(
            db,
            "UPDATE counters SET value = value + 7 WHERE name IN ('replicas', 'repositories')",
        )
        .await;
        let late = populations::find_mismatches(db).await.unwrap();
        assert_eq!(recount(db).await, 2);
        assert_eq!(
            populations::correct_all(db, &late).await.unwrap(),
            0,
            "the correction must not be applied twice"
        );
        assert_eq!(query_i64(db, "SELECT value FROM counters WHERE name = 'replicas'").await, 6);
    }

    async fn scan_finds_lost_replica_hidden_by_wrong_counter(db) {
        let ids = healthy_repositories(db, 3).await;
        execute(
            db,
            r"DELETE FROM replicas
               WHERE fileserver_id = 1 AND repository_id = (SELECT max(id) FROM repositories)",
        )
        .await;
        execute(db, "UPDATE repositories SET replica_count = 3, rack_count = 3").await;
        refresh(db).await.unwrap();
        assert_eq!(candidate_count(db).await, 0, "the view misses the repository");
        while next_batch(db, 1).await.corrected == 0 {}
        next_batch(db, 1).await;
        refresh(db).await.unwrap();
        let from_view = "SELECT repository_id FROM live_candidates";
        assert_eq!(
            query_i64(db, from_view).await,
            ids[2],
            "the repository stays a candidate after the batch moves on"
        );
    }

    async fn finding_outside_view_is_drift_until_closed(db) {
        let ids = healthy_repositories(db, 4).await;
        next_batch(db, 2).await;
        refresh(db).await.unwrap();
        // This goal's violations are not candidates, so its scope is wrong.
        let merged = evaluate(db, "a", &repository_rows([ids[1]])).await;
        let batch = background_scan::current_batch(db).await.unwrap();
        let missed = background_scan::missed_subjects(db, "a", merged.evaluation, batch, false, 10)
            .await
            .unwrap();
        assert_eq!(missed, [Subject::Repository(RepositoryId(ids[1]))]);
        background_scan::record_drift(db, &[ids[1]]).await.unwrap();
        assert_eq!(background_scan::total_drift(db).await.unwrap(), 1);
        next_batch(db, 2).await;
        refresh(db).await.unwrap();
        assert_eq!(candidate_count(db).await, 3);
        assert_eq!(query_i64(db, "SELECT min(repository_id) FROM candidates").await, ids[1]);
        let merged = evaluate(db, "a", &repository_rows([ids[1]])).await;
        assert_eq!(
            (merged.opened, merged.closed),
            (0, 0),
            "the finding does not flap between batches"
        );
        evaluate(db, "a", &[]).await;
        refresh(db).await.unwrap();
        assert_eq!(candidate_count(db).await, 2);
    }

    async fn candidate_is_single_fault_only_outside_scan_batch(db) {
        let ids = healthy_repositories(db, 2).await;
        let single_faults = async || {
            refresh(db).await.unwrap();
            query_i64(db, "SELECT count(*) FROM candidates WHERE single_fault").await
        };
        execute(db, "UPDATE fileservers SET health = 'offline' WHERE id = 1").await;
        assert_eq!(single_faults().await, 2);
        execute(db, "UPDATE fileservers SET counts_for_replication = FALSE WHERE id = 2").await;
        assert_eq!(single_faults().await, 0, "two replicas are unhealthy");
        execute(db, "UPDATE fileservers SET counts_for_replication = TRUE WHERE id = 2").await;
        assert_eq!(single_faults().await, 2);
        assert_eq!(refresh(db).await.unwrap(), RefreshSummary::default());
        let batch = next_batch(db, 1).await;
        assert_eq!(single_faults().await, 1, "every goal evaluates the scan batch");
        let evaluation = evaluate(db, "a", &repository_rows([ids[0]])).await.evaluation;
        let missed = async |skips| {
            background_scan::missed_subjects(db, "a", evaluation, batch, skips, 10)
                .await
                .unwrap()
                .len()
        };
        assert_eq!(missed(false).await, 0, "drift only for a goal that skips single faults");
        assert_eq!(missed(true).await, 1, "drift only for a goal that skips single faults");
        background_scan::record_drift(db, &[ids[0]]).await.unwrap();
        execute(db, "UPDATE fileservers SET health = 'online'").await;
        next_batch(db, 1).await;
        assert_eq!(single_faults().await, 0, "healthy again, and in the batch");
        assert_eq!(candidate_count(db).await, 2, "healthy again, and in the batch");
        execute(db, "UPDATE fileservers SET health = 'offline' WHERE id = 1").await;
        assert_eq!(single_faults().await, 0, "a drifted candidate is never single-fault");
    }

    async fn runaway_statement_times_out_and_default_is_restored(db) {
        let endless =
            "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n";
        let mut tx = Tx::begin_with_timeout(db, Duration::from_millis(100)).await.unwrap();
        let error = crate::error::format_chain(&tx.query(endless).execute().await.unwrap_err());
        assert!(error.contains("statement timeout") || error.contains("interrupted"), "{error}");
        drop(tx);
        execute(
            db,
            r"WITH RECURSIVE n (i) AS (
                SELECT 1
                 UNION ALL
                SELECT i + 1
                  FROM n
                 WHERE i < 50000
              )
              SELECT count(*)
                FROM n",
        )
        .await;
        if db.engine() == Engine::Postgres {
            let setting =
                "SELECT CAST(setting AS BIGINT) FROM pg_settings WHERE name = 'statement_timeout'";
            assert_eq!(query_i64(db, setting).await, 120_000);
        }
    }

    // A quadratic plan exceeds the statement timeout at this size.
    async fn drift_check_completes_with_stale_statistics(db) {
        let evaluation = evaluate(db, "a", &[]).await.evaluation;
        execute(db, "ANALYZE").await;
        execute(
            db,
            r"WITH RECURSIVE n (i) AS (
                SELECT 1
                 UNION ALL
                SELECT i + 1
                  FROM n
                 WHERE i < 50000
              )
              INSERT INTO repositories
                     (id, name, object_format, replication_factor, voter_count, version,
                      created_at)
              SELECT i, 'r' || i, 'sha1', 3, 3, 1, 1
                FROM n",
        )
        .await;
        execute(
            db,
            r"INSERT INTO findings
                     (goal, subject, repository_id, priority_class, priority, hints, evidence,
                      opened_at, opened_evaluation, state, next_at)
              SELECT 'a',
                     'repository:' || id,
                     id, 0, 1, '{}', '{}', 1,
                     (SELECT max(id) FROM evaluations),
                     'waiting', 1
                FROM repositories",
        )
        .await;
        execute(db, "UPDATE repositories SET replica_count = 3, rack_count = 3 WHERE id = 7").await;
        let batch = background_scan::ScanBatch { after: 0, until: i64::MAX, corrected: 0 };
        let missed =
            background_scan::missed_subjects(db, "a", evaluation, batch, false, 100).await.unwrap();
        assert_eq!(missed, [Subject::Repository(RepositoryId(7))]);
    }

    async fn finding_in_view_is_not_drift(db) {
        let ids = healthy_repositories(db, 2).await;
        execute(db, "UPDATE repositories SET replication_factor = 4 WHERE name = 'r1'").await;
        next_batch(db, 5).await;
        refresh(db).await.unwrap();
        let merged = evaluate(db, "a", &repository_rows([ids[0]])).await;
        let batch = background_scan::current_batch(db).await.unwrap();
        assert!(
            background_scan::missed_subjects(db, "a", merged.evaluation, batch, false, 10)
                .await
                .unwrap()
                .is_empty()
        );
    }
}

/// In a healthy fleet the view is cheap, regardless of the number of replicas.
#[tokio::test]
async fn view_uses_fileserver_index_on_sqlite() {
    let scratch = crate::scratch::ScratchDatabase::sqlite().await.unwrap();
    let Pools::Sqlite(pools) = scratch.database().pools() else { panic!("expected SQLite") };
    let plan: Vec<(i64, i64, i64, String)> =
        sqlx::query_as("EXPLAIN QUERY PLAN SELECT repository_id FROM live_candidates")
            .fetch_all(&pools.read)
            .await
            .unwrap();
    let steps: Vec<_> = plan
        .iter()
        .map(|row| &row.3)
        .filter(|step| step.contains("replicas_by_fileserver"))
        .collect();
    assert!(steps.len() == 1 && steps[0].starts_with("SEARCH"), "{plan:#?}");
    scratch.close().await;
}

// SQLite has one write lock for the whole database.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recount_does_not_wait_for_placement_changes() {
    let Some(scratch) = crate::testing::postgres().await else { return };
    let db = scratch.database();
    healthy_repositories(db, 2).await;
    let mut placing = Tx::begin(db).await.unwrap();
    placing
        .query(
            r"
              UPDATE counters
                 SET value = value + 1
               WHERE name IN ('fileservers', 'replicas', 'repositories')",
        )
        .execute()
        .await
        .expect("uncommitted counter update");
    assert_eq!(recount(db).await, 0);
    placing.commit().await.unwrap();
    assert_eq!(recount(db).await, 3, "the committed counters are wrong");
}
