//! Tests that each change of findings, breakers and evacuations has one event.

use std::time::Duration;

use serde_json::Value;
use trued_model::circuit_breaker::{BreakerObservation, START};
use trued_model::event::{EventQueue, FleetEventKind, GoalFilter};
use trued_model::fleet::Intent;
use trued_model::goal::Severity;
use trued_model::id::RepositoryId;

use super::{drain, subscribe};
use crate::Database;
use crate::engine::transaction::Tx;
use crate::events::Condition;
use crate::reconcile::history::{self, HistoryTable};
use crate::reconcile::{circuit_breakers, findings, goals};
use crate::tests::{
    evaluate, execute, fileservers, next_tick, on_each_engine, query_i64, repository,
    repository_rows,
};
use crate::topology::drains;
use crate::topology::fileservers::set_intent;
use crate::webhook_events::{deliveries, health, subscriptions};

/// Acknowledges the due events of the webhook `chat`, and returns their payloads.
async fn receive(db: &Database) -> Vec<Value> {
    let mut payloads = Vec::new();
    while let Some(event) = deliveries::due(db, "chat", EventQueue::Fleet, 9).await.unwrap().pop() {
        deliveries::acknowledge(db, &event).await.unwrap();
        payloads.push(serde_json::from_str(&event.payload.unwrap()).unwrap());
    }
    payloads
}

async fn receive_field(db: &Database, field: &str) -> Vec<Value> {
    receive(db).await.iter().map(|event| event[field].clone()).collect()
}

async fn observe(db: &Database, name: &str, cause: Option<&str>) {
    let observation = BreakerObservation {
        cause: cause.map(str::to_owned),
        at: next_tick(db).await,
        reset_count: 1,
        reset_delay: Duration::ZERO,
    };
    circuit_breakers::observe(db, &[(name.to_owned(), observation)]).await.unwrap();
}

on_each_engine! {
    async fn findings_that_change_together_share_an_event(db) {
        let rows = repository_rows(1..=30);
        evaluate(db, "earlier", &rows).await;
        subscribe(db, "chat", FleetEventKind::ALL).await;
        evaluate(db, "a", &rows).await;
        evaluate(db, "a", &rows).await;
        findings::hold_oscillating(db, &[1, 2].map(RepositoryId), "a", "b").await.unwrap();
        let repair = r"
            UPDATE findings
               SET state = 'waiting', repaired_at = 1, ineffective = repository_id
             WHERE repository_id > 2";
        execute(db, repair).await;
        evaluate(db, "a", &rows).await;
        evaluate(db, "a", &[]).await;

        let events = receive(db).await;
        let summary = |event: &Value| {
            let listed = event["findings"].as_array().unwrap().len();
            format!("{} {listed}/{}", event["event"].as_str().unwrap(), event["count"])
        };
        let expected = ["finding-opened 20/30", "stuck 2/2", "stuck 20/28", "finding-closed 20/30"];
        assert_eq!(events.iter().map(summary).collect::<Vec<_>>(), expected);
    }

    async fn latest_kinds_and_filter_select_the_events(db) {
        let on = fileservers(db, 3).await;
        let rows = repository_rows([repository(db, "r", 3, &on).await.id.0]);
        subscribe(db, "chat", FleetEventKind::ALL).await;
        let goals = vec!["team-*".parse().unwrap()];
        let filter = GoalFilter { goals, min_severity: Severity::High };
        let kinds = [FleetEventKind::FindingOpened, FleetEventKind::CircuitBreaker];
        subscriptions::subscribe(db, "chat", &kinds, &filter).await.unwrap();
        let register = r"
            INSERT INTO goal_states (goal, state, severity)
            VALUES ('other', 'met', 'high'), ('team-a', 'met', 'low'), ('team-b', 'met', 'high')";
        execute(db, register).await;
        for goal in ["other", "team-a", "team-b"] {
            evaluate(db, goal, &rows).await;
            evaluate(db, goal, &[]).await;
        }
        observe(db, "offline", Some("outage")).await;

        let [opened, breaker] = <[Value; 2]>::try_from(receive(db).await).unwrap();
        assert_eq!(opened["text"], "goal team-b: 1 finding opened, including r");
        assert_eq!(opened["severity"], "high");
        assert_eq!(breaker["text"], "circuit breaker offline tripped: outage");
        let pushes = subscriptions::status(db, "chat", EventQueue::Repository).await.unwrap();
        assert!(pushes.subscribed, "only an operator ends a queue");
    }

    async fn every_way_to_reset_a_breaker_has_an_event(db) {
        subscribe(db, "chat", FleetEventKind::ALL).await;
        evaluate(db, "a", &[]).await;
        for name in [START, "offline", "offline", "rack:a", "goal:a"] {
            observe(db, name, Some("outage")).await;
        }
        assert_eq!(receive_field(db, "name").await, ["offline", "rack:a", "goal:a"]);
        observe(db, "offline", None).await;
        circuit_breakers::approve(db, &["rack:a".to_owned()], "ann", "known").await.unwrap();
        let mut tx = Tx::begin(db).await.unwrap();
        goals::replace_all(&mut tx, &[]).await.unwrap();
        tx.commit().await.unwrap();
        assert_eq!(receive_field(db, "tripped").await, [false; 3]);
        let ended = "SELECT count(*) FROM events WHERE kind = 'breaker' AND ended_at >= at";
        assert_eq!(query_i64(db, ended).await, 3);
    }

    async fn each_change_of_health_has_one_event(db) {
        let filter = GoalFilter { goals: Vec::new(), min_severity: Severity::High };
        subscriptions::subscribe(db, "chat", &[FleetEventKind::Health], &filter).await.unwrap();
        let down = &["REDIS_DOWN".to_owned()][..];
        let warning = ("HEALTH_WARN", down);
        let healthy = ("HEALTH_OK", &down[..0]);
        for (level, codes) in [healthy, warning, warning, healthy] {
            let raised: Vec<_> = codes.iter().map(|code| Condition::new(code, "raised", "")).collect();
            health::record(db, &raised, level, codes, "text").await.unwrap();
        }
        let stored = "SELECT count(*) FROM webhook_events WHERE event = 'health'";
        assert_eq!(query_i64(db, stored).await, 2);
        let ended = "SELECT count(*) FROM events WHERE kind = 'health' AND ended_at >= at";
        assert_eq!(query_i64(db, ended).await, 1);
        assert_eq!(receive_field(db, "level").await, ["HEALTH_WARN", "HEALTH_OK"]);
    }

    async fn evacuation_is_reported_once_even_if_retirement_comes_first(db) {
        subscribe(db, "chat", FleetEventKind::ALL).await;
        let on = fileservers(db, 2).await;
        for (id, lost) in [(on[0], true), (on[1], false)] {
            let evacuation = drains::Evacuation { fileservers: &[id], lost, dry_run: false };
            drains::evacuate(db, evacuation, |_, _| Ok::<_, ()>(())).await.unwrap().unwrap();
            drains::record_progress(db).await.unwrap();
            drains::record_progress(db).await.unwrap();
            assert_eq!(query_i64(db, "SELECT count(*) FROM webhook_events").await, i64::from(lost));
            set_intent(db, id, Intent::Retire).await.unwrap();
            assert_eq!(receive_field(db, "event").await, ["drain-done"]);
        }
    }

    async fn rejected_event_blocks_later_ones_for_a_while_and_expires(db) {
        subscribe(db, "chat", FleetEventKind::ALL).await;
        repository(db, "r", 3, &fileservers(db, 3).await).await;
        observe(db, "rack:a", Some("outage")).await;
        observe(db, "rack:b", Some("outage")).await;
        let first = deliveries::due(db, "chat", EventQueue::Fleet, 9).await.unwrap().remove(0);
        for _ in 0..60 {
            assert_eq!(query_i64(db, "SELECT count(*) FROM webhook_events").await, 3);
            deliveries::defer(db, &first, "rejected", Duration::from_hours(1)).await.unwrap();
            receive(db).await;
        }
        let now = next_tick(db).await;
        assert_eq!(history::expire(db, HistoryTable::FleetEvents, now, 9).await.unwrap(), 1);
        assert_eq!(drain(db, "chat").await.len(), 1, "the creation does not expire");
    }
}
