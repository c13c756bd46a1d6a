//! Tests that the history of requests and fileservers adds up and expires.

use std::time::Duration;

use trued_model::request_counts::{RequestCounts, RequestKind};
use trued_model::{ByteSize, Millis, Timestamp};

use super::{fileservers, on_each_engine};
use crate::reconcile::history::{HistoryTable, expire};
use crate::serving::request_minutes;
use crate::topology::fileserver_minutes::{self, FileserverMinute};

const HOUR: Duration = Duration::from_hours(1);

on_each_engine! {
    async fn requests_of_all_routers_add_up_and_expire(db) {
        let counts = RequestCounts { requests: 3, failed: 1, latencies: [(Millis(5), 2)].into() };
        for age in [Duration::ZERO, Duration::ZERO, 3 * HOUR] {
            request_minutes::add(db, RequestKind::Push, &counts, age).await.unwrap();
        }
        let since = db.now().await.unwrap() - HOUR;

        let mut total = RequestCounts::default();
        for (at, kind, part) in request_minutes::by_step(db, since, HOUR).await.unwrap() {
            assert_eq!((at, kind), (at.floor(HOUR), RequestKind::Push));
            total.merge(&part);
        }
        let latencies = [(Millis(5), 4)].into();
        assert_eq!(total, RequestCounts { requests: 6, failed: 2, latencies });
        assert_eq!(expire(db, HistoryTable::RequestMinutes, since, 100).await.unwrap(), 2);
    }

    async fn fileserver_keeps_one_sample_a_minute_until_it_expires(db) {
        let ids = fileservers(db, 2).await;
        let sample = |seconds, load| FileserverMinute {
            minute: Timestamp::from_secs(seconds),
            disk_used: ByteSize::new(1),
            disk_free: ByteSize::new(2),
            load,
        };
        for report in [sample(60, 1), sample(120, 2), sample(120, 3)] {
            fileserver_minutes::record(db, ids[0], report).await.unwrap();
        }
        fileserver_minutes::record(db, ids[1], sample(120, 4)).await.unwrap();

        let before = Timestamp::from_secs(120);
        assert_eq!(expire(db, HistoryTable::FileserverMinutes, before, 100).await.unwrap(), 1);
        let kept = fileserver_minutes::list(db, ids[0], Timestamp::EPOCH).await.unwrap();
        assert_eq!(kept, [sample(120, 2)]);
    }
}
