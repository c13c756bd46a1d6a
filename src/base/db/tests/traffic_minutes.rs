//! Tests that traffic reports are stored once and expire by age.

use trued_model::id::RepositoryId;
use trued_model::traffic::{Account, Operation, TrafficMinute, TrafficTotals};
use trued_model::{ByteSize, Millis, Timestamp};

use super::{fileservers, on_each_engine, query_i64};
use crate::reconcile::history::{HistoryTable, expire};
use crate::serving::traffic_minutes::record;

fn report(minute: i64, bucket: i64, requests: i64) -> [TrafficMinute; 1] {
    let totals = TrafficTotals {
        requests,
        cpu_ms: Millis(2),
        bytes: ByteSize::new(3),
        wait_ms: Millis(4),
        cache_hits: 5,
        queued: 6,
        shed: 7,
        failed: 8,
        duration_ms: Millis(9),
    };
    let accounts = [Account::Repository(RepositoryId(12)), Account::User("12".to_owned())];
    let accounts = accounts.map(|account| (account, totals)).to_vec();
    let minute = Timestamp::from_millis(minute);
    [TrafficMinute { minute, bucket, accounts, operations: vec![(Operation::Clone, totals)] }]
}

on_each_engine! {
    async fn requests_count_once_across_controllers_and_restarts(db) {
        const TOTAL: &str = r"
            SELECT CAST(sum(requests) AS BIGINT)
              FROM traffic
             WHERE dimension = 'operation'
               AND name = 'clone'
               AND repository_id IS NULL";
        let id = fileservers(db, 1).await[0];
        assert_eq!(record(db, id, &report(60_000, i64::MAX, 1)).await.unwrap(), 3);
        assert_eq!(record(db, id, &report(60_000, i64::MAX, 9)).await.unwrap(), 3);
        assert_eq!(record(db, id, &report(60_000, i64::MAX, 9)).await.unwrap(), 0, "repeated");
        assert_eq!(record(db, id, &report(60_000, i64::MAX, 5)).await.unwrap(), 0, "outdated");
        assert_eq!(query_i64(db, TOTAL).await, 9);
        record(db, id, &report(60_000, 2, 1)).await.unwrap();
        assert_eq!(query_i64(db, TOTAL).await, 10, "a restarted agent adds to the minute");
        let exact = r"
            SELECT count(*)
              FROM traffic
             WHERE repository_id = 12
               AND name = '12'
               AND dimension = 'repository'
               AND minute = 60000
               AND cpu_ms = 2
               AND bytes = 3
               AND wait_ms = 4
               AND cache_hits = 5
               AND queued = 6
               AND shed = 7
               AND failed = 8
               AND duration_ms = 9";
        assert_eq!(query_i64(db, exact).await, 2);
    }

    async fn traffic_expires_in_batches(db) {
        let id = fileservers(db, 1).await[0];
        for minute in [60_000, 120_000] {
            record(db, id, &report(minute, 1, 1)).await.unwrap();
        }
        assert_eq!(
            expire(db, HistoryTable::Traffic, Timestamp::from_millis(120_000), 2).await.unwrap(),
            2
        );
        assert_eq!(
            expire(db, HistoryTable::Traffic, Timestamp::from_millis(120_000), 2).await.unwrap(),
            1
        );
        assert_eq!(query_i64(db, "SELECT min(minute) FROM traffic").await, 120_000);
    }
}
