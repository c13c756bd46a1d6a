//! Tests that history expires by age and that nothing else is deleted.

use trued_model::audit::AuditAction;
use trued_model::step::Step;
use trued_model::{ByteSize, Timestamp};

use super::{evaluate, execute, fileservers, on_each_engine, query_i64, repository_rows};
use crate::access::audit::{self, AuditEvent};
use crate::reconcile::goals;
use crate::reconcile::history::{HistoryTable, RoutineHistory, expire, expire_routine};
use crate::serving::routing::{FileserverObservation, record_observations};
use crate::testing::query;
use crate::topology::flows;

on_each_engine! {
    async fn closed_findings_expire_in_batches(db) {
        evaluate(db, "a", &repository_rows(1..=10)).await;
        evaluate(db, "a", &repository_rows(10..=10)).await;
        execute(db, "UPDATE finding_history SET closed_at = repository_id * 100").await;
        assert_eq!(
            expire(db, HistoryTable::Findings, Timestamp::from_millis(501), 3).await.unwrap(),
            3
        );
        assert_eq!(
            query_i64(db, "SELECT min(closed_at) FROM finding_history").await,
            400,
            "the oldest rows expire first"
        );
        assert_eq!(
            expire(db, HistoryTable::Findings, Timestamp::from_millis(501), 3).await.unwrap(),
            2
        );
        assert_eq!(
            expire(db, HistoryTable::Findings, Timestamp::from_millis(501), 3).await.unwrap(),
            0
        );
        assert_eq!(query_i64(db, "SELECT count(*) FROM finding_history").await, 4);
        assert_eq!(
            query_i64(db, "SELECT count(*) FROM findings").await,
            1,
            "open findings do not expire"
        );
    }

    async fn expiring_evaluations_keeps_goal_state(db) {
        evaluate(db, "a", &repository_rows(1..=2)).await;
        evaluate(db, "a", &repository_rows(1..=2)).await;
        execute(
            db,
            "UPDATE evaluations SET started_at = 5 WHERE id = (SELECT min(id) FROM evaluations)",
        )
        .await;
        assert_eq!(
            expire(db, HistoryTable::Evaluations, Timestamp::from_millis(6), 100).await.unwrap(),
            1
        );
        assert_eq!(query_i64(db, "SELECT count(*) FROM evaluations").await, 1);
        assert_eq!(expire(db, HistoryTable::Evaluations, Timestamp::MAX, 100).await.unwrap(), 1);
        assert_eq!(goals::states(db).await.unwrap()[0].findings, 2);
    }

    async fn audit_log_and_observations_expire(db) {
        for n in 1..=5 {
            let change = AuditEvent {
                actor: "alice",
                action: AuditAction::FileserverQuiesce,
                subject: "fs-1",
                reason: None,
                detail: n.into(),
            };
            audit::append(db, &change).await.unwrap();
        }
        execute(db, "UPDATE audit_log SET at = id").await;
        assert_eq!(expire(db, HistoryTable::Audit, Timestamp::from_millis(4), 2).await.unwrap(), 2);
        assert_eq!(expire(db, HistoryTable::Audit, Timestamp::from_millis(4), 2).await.unwrap(), 1);
        assert_eq!(query_i64(db, "SELECT min(at) FROM audit_log").await, 4);
        let ids = fileservers(db, 2).await;
        let all = [0, 1].map(|n| FileserverObservation { fileserver: ids[n], online: true });
        for observer in ["rt-1", "rt-2"] {
            record_observations(db, observer, "rack2", &all).await.unwrap();
        }
        execute(db, "UPDATE observations SET at = 7 WHERE observer = 'rt-1'").await;
        assert_eq!(
            expire(db, HistoryTable::Observations, Timestamp::from_millis(8), 1).await.unwrap(),
            1
        );
        assert_eq!(
            expire(db, HistoryTable::Observations, Timestamp::from_millis(8), 100).await.unwrap(),
            1
        );
        assert_eq!(
            query_i64(db, "SELECT count(*) FROM observations WHERE observer = 'rt-2'").await,
            2
        );
    }

    async fn attempts_expire_by_finish_time(db) {
        execute(
            db,
            r"INSERT INTO attempt_history
                     (id, finding_id, goal, subject, repair, step, number, outcome, plan, bytes,
                      epoch, queued_at, finished_at, message)
              SELECT id, id, 'a', 'repository:1', 'resync', 'resync', 1, 'succeeded', '{}', 0,
                     0, 1,
                     id * 10,
                     'm'
                FROM (SELECT 1 AS id
                       UNION ALL
                      SELECT 2
                       UNION ALL
                      SELECT 3) AS n",
        )
        .await;
        assert_eq!(
            expire(db, HistoryTable::Attempts, Timestamp::from_millis(30), 100).await.unwrap(),
            2
        );
        assert_eq!(query_i64(db, "SELECT id FROM attempt_history").await, 3);
    }

    async fn only_routine_successes_expire_early(db) {
        evaluate(db, "a", &repository_rows(1..=1)).await;
        execute(
            db,
            r"INSERT INTO attempt_history
                     (id, finding_id, goal, subject, repair, step, number, outcome, plan, bytes,
                      epoch, queued_at, finished_at, message)
              SELECT n.id,
                     CASE n.id WHEN 4 THEN (SELECT min(f.id) FROM findings f) ELSE -n.id END,
                     'a', 'repository:1', n.step, n.step, 1, n.outcome, '{}', 0, 0, 1,
                     n.id * 10,
                     'm'
                FROM (SELECT 1 AS id, 'verify' AS step, 'succeeded' AS outcome
                       UNION ALL
                      SELECT 2, 'resync', 'succeeded'
                       UNION ALL
                      SELECT 3, 'scrub', 'failed'
                       UNION ALL
                      SELECT 4, 'verify', 'succeeded'
                       UNION ALL
                      SELECT 5, 'repack', 'succeeded'
                       UNION ALL
                      SELECT 6, 'scrub', 'succeeded') AS n",
        )
        .await;
        for (from, deleted, next) in [(0, 1, 21), (21, 0, 41), (41, 1, 60), (60, 0, 60)] {
            let [from, before, next] = [from, 60, next].map(Timestamp::from_millis);
            let expired =
                expire_routine(db, RoutineHistory::Attempts, from, before, 2).await.unwrap();
            assert_eq!(expired, (deleted, next), "from {from:?}");
        }
        let left = "SELECT CAST(sum(id) AS BIGINT) FROM attempt_history";
        assert_eq!(
            query_i64(db, left).await,
            2 + 3 + 4 + 6,
            "non-routine, failed, still open and recent attempts remain"
        );
    }

    async fn routine_findings_with_equal_timestamps_expire_in_batches(db) {
        execute(
            db,
            r"INSERT INTO finding_history
                     (id, goal, subject, repair, priority, evidence, opened_at, closed_at,
                      tries, ineffective)
              SELECT n.id, 'a', 'repository:1', n.repair, 1, '{}', 1, n.closed, n.tries,
                     n.ineffective
                FROM (SELECT 1 AS id,
                             'verify' AS repair,
                             10 AS closed,
                             0 AS tries,
                             0 AS ineffective
                       UNION ALL
                      SELECT 2, 'resync', 10, 0, 0
                       UNION ALL
                      SELECT 3, 'scrub', 10, 0, 0
                       UNION ALL
                      SELECT 4, 'repack', 10, 0, 0
                       UNION ALL
                      SELECT 5, 'verify', 10, 1, 0
                       UNION ALL
                      SELECT 6, 'scrub', 20, 0, 1
                       UNION ALL
                      SELECT 7, 'verify', 30, 0, 0
                       UNION ALL
                      SELECT 8, NULL, 30, 0, 0
                       UNION ALL
                      SELECT 9, 'verify', 60, 0, 0) AS n",
        )
        .await;
        for (from, deleted, next) in [(0, 2, 10), (10, 1, 11), (11, 1, 31), (31, 0, 60)] {
            let [from, before, next] = [from, 60, next].map(Timestamp::from_millis);
            let expired =
                expire_routine(db, RoutineHistory::Findings, from, before, 2).await.unwrap();
            assert_eq!(expired, (deleted, next), "from {from:?}");
        }
        let left = "SELECT CAST(sum(id) AS BIGINT) FROM finding_history";
        let stay = 2 + 5 + 6 + 8 + 9;
        assert_eq!(
            query_i64(db, left).await,
            stay,
            "non-routine, failed, ineffective, observe-only and recent findings remain"
        );
    }

    async fn landed_bytes_match_flows_view(db) {
        let on = fileservers(db, 2).await;
        execute(db, "UPDATE fileservers SET seen_at = (SELECT now FROM clock) - 1000").await;
        execute(
            db,
            r"INSERT INTO attempt_history
                     (id, finding_id, goal, subject, repair, step, number, outcome, plan,
                      destination_id, bytes, epoch, queued_at, finished_at, message)
              SELECT n.id, n.id, 'a', 'repository:1', n.step, n.step, 1, 'succeeded', '{}', 1,
                     n.id * 10,
                     0, 1,
                     c.now - n.ago,
                     'm'
                FROM (SELECT 1 AS id, 'replicate' AS step, 0 AS ago
                       UNION ALL
                      SELECT 2, 'verify', 0
                       UNION ALL
                      SELECT 3, 'replicate', 60000) AS n,
                     clock c",
        )
        .await;
        let landed = flows::unreported_bytes(db).await.unwrap();
        assert_eq!(landed, [(on[0], ByteSize::new(10)), (on[1], ByteSize::ZERO)]);
        let all = flows::all(db).await.unwrap();
        assert_eq!(
            landed,
            all.iter().map(|flow| (flow.fileserver_id, flow.landed)).collect::<Vec<_>>()
        );
    }

    async fn flows_follow_the_properties_of_each_step(db) {
        let on = fileservers(db, 1).await;
        execute(db, "UPDATE fileservers SET capacity = 100, disk_used = 0").await;
        for step in Step::ALL {
            execute(db, "DELETE FROM attempts").await;
            // The columns that 0.1 writes, too.
            let insert = r"
                INSERT INTO attempts (finding_id, goal, subject, repair, step, number, state,
                                      priority_class, priority, plan, destination_id, bytes,
                                      queued_at)
                VALUES (1, 'g', 'key:k', 'r', $1, 1, 'queued', 0, 1, '{}', $2, 7, 1)";
            query(db, insert).bind(step.as_str()).bind(on[0]).execute().await.unwrap();
            let flow = flows::all(db).await.unwrap()[0];
            assert_eq!(flow.arriving == ByteSize::new(7), step.transfers_data(), "{step}");
            assert_eq!(flow.inodes_in > 0, step.places_copy(), "{step}");
            let used = "SELECT count(*) FROM fileserver_flows WHERE byte_utilization > 0";
            assert_eq!(query_i64(db, used).await > 0, step.places_copy(), "{step}");
        }
    }

    async fn attempts_of_stuck_finding_are_kept(db) {
        evaluate(db, "a", &repository_rows(1..=2)).await;
        execute(
            db,
            r"INSERT INTO attempt_history
                     (id, finding_id, goal, subject, repair, step, number, outcome, plan, bytes,
                      epoch, queued_at, finished_at, message)
              SELECT id, id, goal, subject, 'resync', 'resync', 1, 'failed', '{}', 0, 0, 1, 10,
                     'm'
                FROM findings",
        )
        .await;
        execute(
            db,
            "UPDATE findings SET state = 'stuck' WHERE id = (SELECT min(id) FROM findings)",
        )
        .await;
        assert_eq!(
            expire(db, HistoryTable::Attempts, Timestamp::from_millis(30), 100).await.unwrap(),
            1
        );
        execute(db, "UPDATE findings SET state = 'waiting'").await;
        assert_eq!(
            expire(db, HistoryTable::Attempts, Timestamp::from_millis(30), 100).await.unwrap(),
            1
        );
    }
}
