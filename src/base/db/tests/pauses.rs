//! Tests of goal pauses.

use trued_model::circuit_breaker::BreakerThreshold;
use trued_model::finding::Deferral;

use super::{evaluate, merge, merge_target, next_tick, on_each_engine, query_i64, repository_rows};
use crate::reconcile::circuit_breakers;
use crate::reconcile::findings::{self, MergeParams};

const HELD: &str = "SELECT count(*) FROM findings WHERE state = 'held'";
const READY: &str = "SELECT count(*) FROM findings WHERE state = 'ready'";

fn paused(by: &str) -> Deferral {
    Deferral::Paused { by: by.to_owned(), until: None, reason: "a rack moves".to_owned() }
}

on_each_engine! {
    async fn pause_holds_in_batches_and_releases_only_its_findings(db) {
        evaluate(db, "a", &repository_rows(1..=5)).await;
        evaluate(db, "b", &repository_rows(1..=2)).await;
        assert_eq!(findings::hold_goal(db, "a", &paused("anna"), 3).await.unwrap(), 3);
        assert_eq!(findings::hold_goal(db, "a", &paused("anna"), 3).await.unwrap(), 2);
        assert_eq!(
            findings::hold_goal(db, "a", &paused("anna"), 3).await.unwrap(),
            0,
            "nothing is written twice"
        );
        assert_eq!(
            findings::hold_goal(db, "a", &paused("berta"), 9).await.unwrap(),
            5,
            "a different pause updates the reason"
        );
        assert_eq!(query_i64(db, HELD).await, 5);
        assert_eq!(query_i64(db, READY).await, 2);
        assert_eq!(
            query_i64(db, "SELECT count(*) FROM findings WHERE held_by IS NOT NULL").await,
            0
        );
        assert_eq!(findings::release_except(db, &["a".to_owned()], 9).await.unwrap(), 0);
        assert_eq!(findings::release_except(db, &[], 9).await.unwrap(), 5);
        assert_eq!(query_i64(db, READY).await, 7);
    }

    async fn time_outside_a_window_does_not_count_as_ready(db) {
        evaluate(db, "a", &repository_rows(1..=2)).await;
        let closed = Deferral::OutsideWindow {
            window: "01:00-05:00 UTC".to_owned(),
            opens_at: trued_model::Timestamp::EPOCH,
        };
        assert_eq!(findings::hold_goal(db, "a", &closed, 9).await.unwrap(), 2);
        crate::testing::query(db, "UPDATE findings SET next_at = 1").execute().await.unwrap();
        let opened = db.now().await.unwrap();
        assert_eq!(findings::release_except(db, &[], 9).await.unwrap(), 2);
        assert!(query_i64(db, "SELECT min(next_at) FROM findings").await >= opened.as_millis());
    }

    async fn pauses_and_breakers_release_independently(db) {
        let bound = BreakerThreshold { count: Some(10), share: None };
        let breaker = Some(bound);
        merge(
            db,
            MergeParams { breaker, ..merge_target("a", next_tick(db).await) },
            &repository_rows(1..=11),
        )
        .await;
        evaluate(db, "b", &repository_rows(1..=3)).await;
        assert_eq!(findings::hold_goal(db, "b", &paused("anna"), 99).await.unwrap(), 3);
        assert_eq!(
            findings::hold_goal(db, "a", &paused("anna"), 99).await.unwrap(),
            0,
            "the circuit breaker already holds them"
        );
        assert_eq!(findings::release_except(db, &["b".to_owned()], 99).await.unwrap(), 0);
        circuit_breakers::approve(db, &["goal:a".to_owned()], "local", "right").await.unwrap();
        assert_eq!(circuit_breakers::release(db, 99).await.unwrap(), 11);
        assert_eq!(query_i64(db, HELD).await, 3, "the pause still applies");
        assert_eq!(findings::release_except(db, &[], 99).await.unwrap(), 3);
    }
}
