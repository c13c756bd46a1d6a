//! Tests of rows beyond a goal's limit, counts that are lower bounds, and interrupted evaluations.

use std::time::Duration;

use trued_model::finding::Violation;
use trued_model::goal::GoalStatus;

use super::{
    evaluate, execute, merge_target, next_tick, on_each_engine, query_i64, repository_rows,
};
use crate::Database;
use crate::engine::transaction::Tx;
use crate::reconcile::findings::{FindingMerge, MergeParams, MergeSummary};
use crate::reconcile::goals;

/// Merges an evaluation of a goal that stores at most three findings.
async fn merge_limited(db: &Database, rows: &[Violation], more: bool) -> MergeSummary {
    let now = db.now().await.unwrap();
    let into = MergeParams { max_findings: 3, ..merge_target("a", now) };
    let mut merge = FindingMerge::new(db, into);
    for chunk in rows.chunks(2) {
        merge.add(chunk).await.unwrap();
    }
    if more {
        merge.mark_truncated();
    }
    merge.finish(Duration::from_millis(1)).await.unwrap()
}

async fn status(db: &Database) -> GoalStatus {
    goals::states(db).await.unwrap().remove(0)
}

async fn stored(db: &Database) -> (i64, i64) {
    let sum = "SELECT CAST(COALESCE(sum(repository_id), 0) AS BIGINT) FROM findings";
    (query_i64(db, "SELECT count(*) FROM findings").await, query_i64(db, sum).await)
}

on_each_engine! {
    async fn rows_beyond_limit_are_counted_but_not_stored(db) {
        let merged = merge_limited(db, &repository_rows(1..=9), false).await;
        assert_eq!((merged.returned, merged.truncated, merged.opened), (9, false, 3));
        assert_eq!(stored(db).await, (3, 6));
        let status = status(db).await;
        assert_eq!(status.findings, 9);
        assert!(!status.is_lower_bound);
        assert_eq!(query_i64(db, "SELECT findings FROM evaluations").await, 9);
    }

    async fn row_order_does_not_change_stored_findings(db) {
        merge_limited(db, &repository_rows(1..=9), false).await;
        let merged = merge_limited(db, &repository_rows((1..=9).rev()), false).await;
        assert_eq!((merged.returned, merged.opened, merged.closed, merged.changed), (9, 0, 0, 0));
        assert_eq!(stored(db).await, (3, 6));
        // One finding is fixed. Another replaces it and the other two remain.
        let merged = merge_limited(db, &repository_rows((2..=9).rev()), false).await;
        assert_eq!((merged.returned, merged.opened, merged.closed), (8, 1, 1));
        assert_eq!(stored(db).await, (3, 2 + 3 + 9));
    }

    async fn truncated_result_closes_nothing_and_is_lower_bound(db) {
        merge_limited(db, &repository_rows(1..=2), false).await;
        let merged = merge_limited(db, &repository_rows(5..=8), true).await;
        assert_eq!(
            (merged.returned, merged.truncated, merged.opened, merged.closed),
            (4, true, 1, 0)
        );
        assert_eq!(stored(db).await, (3, 1 + 2 + 5));
        let state = status(db).await;
        assert_eq!(state.findings, 4);
        assert!(state.is_lower_bound);
        let merged = merge_limited(db, &repository_rows(5..=5), false).await;
        assert_eq!(
            (merged.closed, merged.truncated),
            (2, false),
            "a complete result closes findings"
        );
        assert!(!status(db).await.is_lower_bound);
    }

    async fn unread_rows_are_not_marked_ineffective(db) {
        merge_limited(db, &repository_rows(1..=2), false).await;
        execute(db, "UPDATE findings SET state = 'waiting', repaired_at = (SELECT now FROM clock)")
            .await;
        next_tick(db).await;
        merge_limited(db, &repository_rows(2..=2), true).await;
        let ineffective = "SELECT repository_id FROM findings WHERE ineffective = 1";
        assert_eq!(query_i64(db, ineffective).await, 2);
        assert_eq!(query_i64(db, "SELECT count(*) FROM findings WHERE ineffective = 0").await, 1);
    }

    async fn repaired_findings_are_replaced_in_truncated_results(db) {
        merge_limited(db, &repository_rows(1..=9), true).await;
        execute(
            db,
            r"UPDATE findings
                 SET state = 'waiting', repaired_at = (SELECT now FROM clock)
               WHERE repository_id < 3",
        )
        .await;
        next_tick(db).await;
        let merged = merge_limited(db, &repository_rows(4..=9), true).await;
        assert_eq!((merged.opened, merged.closed), (2, 2));
        assert_eq!(stored(db).await.0, 3, "the limit is not exceeded");
        let merged = merge_limited(db, &repository_rows(6..=9), true).await;
        assert_eq!((merged.opened, merged.closed), (0, 0), "unrepaired findings stay open");
    }

    async fn lost_connection_mid_merge_changes_nothing(db) {
        evaluate(db, "a", &repository_rows(400..=600)).await;
        let before = (stored(db).await, status(db).await);
        let rows = repository_rows(1..=1_000);
        let now = next_tick(db).await;
        let mut merge = FindingMerge::new(db, merge_target("a", now));
        merge.add(&rows[..500]).await.unwrap();
        terminate_merge_session(db).await;
        if db.engine() == crate::Engine::Postgres {
            assert!(merge.add(&rows[500..]).await.is_err(), "the connection was terminated");
        }
        drop(merge);
        assert_eq!((stored(db).await, status(db).await), before);
        assert_eq!(query_i64(db, "SELECT count(*) FROM evaluations").await, 1);
        assert_eq!(query_i64(db, "SELECT count(*) FROM finding_history").await, 0);
        // The next evaluation is not blocked.
        evaluate(db, "a", &rows).await;
        assert_eq!(stored(db).await.0, 1_000);
    }
}

/// Reads the idle-in-transaction timeout.
async fn idle_timeout(tx: &mut Tx) -> String {
    let text = "SELECT current_setting('idle_in_transaction_session_timeout')";
    tx.query(text).scalar().await.unwrap()
}

// This limits how long a controller that dies during a merge can block dispatch and workers.
#[tokio::test]
async fn writing_merge_has_short_idle_timeout() {
    let Some(scratch) = crate::testing::postgres().await else { return };
    let mut tx = Tx::begin_staging(scratch.database()).await.unwrap();
    assert_eq!(idle_timeout(&mut tx).await, "15min");
    tx.start_writing().await.unwrap();
    assert_eq!(idle_timeout(&mut tx).await, "15s");
    drop(tx);
    scratch.close().await;
}

/// Terminates the session that collects rows. SQLite has no sessions, so dropping the merge
/// simulates a crash.
async fn terminate_merge_session(db: &Database) {
    let crate::engine::Pools::Postgres(server) = db.pools() else { return };
    let text = r"
        SELECT count(pg_terminate_backend(pid, 5000))
          FROM pg_stat_activity
         WHERE datname = current_database()
           AND state = 'idle in transaction'
           AND query LIKE '/* findings::add%'";
    let terminated: i64 = sqlx::query_scalar(text).fetch_one(&server.pool()).await.unwrap();
    assert_eq!(terminated, 1);
}
