//! Tests of goal pauses and overrides.

use std::time::Duration;

use trued_model::circuit_breaker::BreakerThreshold;
use trued_model::finding::Deferral;

use super::{evaluate, merge, merge_target, next_tick, on_each_engine, query_i64, repository_rows};
use crate::findings::{self, BreakerCheck, MergeParams};
use crate::{audit, circuit_breakers, goal_overrides, goals, pauses};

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
        let breaker = Some(BreakerCheck { bound, population: Some(20) });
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

    async fn expired_pause_is_ignored_and_override_is_replaced(db) {
        let now = db.now().await.unwrap();
        pauses::put(db, "goal:a", "anna", "night", Some(now - Duration::from_millis(1)))
            .await
            .unwrap();
        assert!(pauses::all(db).await.unwrap().is_empty());
        pauses::put(db, "goal:a", "anna", "night", Some(now + Duration::from_mins(10)))
            .await
            .unwrap();
        assert_eq!(pauses::all(db).await.unwrap()[0].goal(), Some("a"));
        goal_overrides::put(db, "a", "mode", "observe", "anna", "look first").await.unwrap();
        goal_overrides::put(db, "a", "mode", "repair", "berta", "seen").await.unwrap();
        let all = goal_overrides::all(db).await.unwrap();
        assert_eq!(all.len(), 1);
        assert_eq!(all[0].value.as_str(), "repair");
        assert_eq!(all[0].actor.as_str(), "berta");
        assert!(goal_overrides::remove(db, "a", "mode").await.unwrap());
        assert!(!goal_overrides::remove(db, "a", "mode").await.unwrap());
    }

    async fn removing_goal_clears_and_audits_overrides_pauses_and_mutes(db) {
        let declared = |name: &str| goals::GoalRegistration {
            goal: name.to_owned(),
            digest: "d".to_owned(),
            severity: None,
        };
        let until = Some(db.now().await.unwrap() + Duration::from_mins(10));
        for goal in ["a", "b"] {
            goal_overrides::put(db, goal, "param.size", "1B", "anna", "look").await.unwrap();
            for name in [pauses::goal_key(goal), format!("health:GOAL_UNMET:{goal}")] {
                pauses::put(db, &name, "anna", "known", until).await.unwrap();
            }
        }
        pauses::put(db, "health:REDIS_DOWN", "anna", "known", until).await.unwrap();
        let left = async || {
            let set = goal_overrides::all(db).await.unwrap().into_iter().map(|entry| entry.goal);
            let held = pauses::all(db).await.unwrap().into_iter().map(|entry| entry.name);
            set.chain(held).collect::<Vec<_>>().join(" ")
        };
        let all = left().await;
        goals::register(db, &[declared("a"), declared("b")]).await.unwrap();
        assert_eq!(left().await, all);
        for _ in 0..2 {
            goals::register(db, &[declared("b")]).await.unwrap();
            assert_eq!(left().await, "b goal:b health:GOAL_UNMET:b health:REDIS_DOWN");
        }
        let (stored, _) = audit::page(db, &audit::AuditFilter::default(), None, 9).await.unwrap();
        let stored: Vec<_> = stored
            .iter()
            .map(|entry| format!("{} {} {}", entry.actor, entry.action, entry.subject))
            .collect();
        assert_eq!(stored.len(), 3, "{stored:?}");
        for entry in ["goal.unset a", "goal.resume a", "health.unmute GOAL_UNMET:a"] {
            assert!(stored.contains(&format!("trued {entry}")), "{stored:?}");
        }
    }
}
