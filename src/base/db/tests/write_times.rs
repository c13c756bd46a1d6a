//! Tests of what backpressure measures.

use std::time::Duration;

use futures::FutureExt as _;

use super::{execute, on_each_engine};
use crate::engine::Pools;
use crate::engine::pool_monitor::probe_commit;
use crate::engine::transaction::Tx;
use crate::engine::write_times::WriteTimes;
use crate::reconcile::leases;
use crate::testing::postgres;

const MINUTE: Duration = Duration::from_mins(1);

on_each_engine! {
    async fn only_durable_writes_are_timed(db) {
        db.write_times.take_median();
        for _ in 0..3 {
            db.now().await.unwrap();
            execute(db, "DELETE FROM leases").await;
            Tx::begin_non_durable(db).await.unwrap().commit().await.unwrap();
        }
        assert_eq!(db.write_times.take_median(), None);
        for name in ["a", "b"] {
            leases::acquire(db, name, "holder", MINUTE).await.unwrap();
        }
        Tx::begin(db).await.unwrap().commit().await.unwrap();
        assert!(db.write_times.take_median().is_some());
    }
}

#[test]
fn one_slow_statement_does_not_count() {
    let times = WriteTimes::default();
    times.record(MINUTE);
    assert_eq!(times.take_median(), None);
    for elapsed in [Duration::ZERO, MINUTE, Duration::ZERO] {
        times.record(elapsed);
    }
    assert_eq!(times.take_median(), Some(Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn commit_that_hangs_counts_before_it_returns() {
    let times = WriteTimes::default();
    let mut probe = Box::pin(times.time_probe(std::future::pending::<()>()));
    assert!((&mut probe).now_or_never().is_none());
    tokio::time::advance(MINUTE).await;
    assert_eq!(times.probe_time(), MINUTE);
}

#[tokio::test]
async fn writers_leave_connections_for_reads() {
    let Some(scratch) = postgres().await else { return };
    let db = scratch.database();
    let Pools::Postgres(server) = db.pools() else { panic!("expected PostgreSQL") };
    let mut writers = Vec::new();
    while server.write_handle().admit().now_or_never().is_some() {
        writers.push(Tx::begin(db).await.unwrap());
    }
    db.now().await.unwrap();
    drop(writers);
    probe_commit(db).await.unwrap();
    scratch.close().await;
}
