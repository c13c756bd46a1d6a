//! What people are told of brakes that hold repairs, and what is kept of those who release them, on both engines.

use super::Fixture;
use super::trials::{entry, fixtures};
use crate::database::brakes;
use crate::database::findings::{BrakeAt, Merge, MergeInto};
use crate::goal::Goal;
use crate::http::sampler::Sampler;
use crate::model::brake::{BLIND, Look};
use crate::model::cron;
use crate::model::finding::{Exception, Hints, Subject};
use crate::model::id::RepositoryId;
use crate::repair::Repairs;
use crate::telemetry::metrics::Metrics;
use axum::http::StatusCode;
use serde_json::{Value, json};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// It has a repair, and no line about a brake.
const ALL: &str = "\
-- goal: everything-is-wrong
-- summary: Somebody meant something else.
-- subject: repository
-- repair: re-replicate

SELECT id AS repository_id FROM repositories WHERE true
";

/// Merges a row about each of so many repositories, as a controller does.
pub(super) async fn merge(fixture: &Fixture, goal: &Goal, many: i64) {
    merge_about(fixture, goal, (1..=many).map(|id| Subject::Repository(RepositoryId(id)))).await;
}

async fn merge_about(fixture: &Fixture, goal: &Goal, subjects: impl Iterator<Item = Subject>) {
    let db = &fixture.api.db;
    let into = MergeInto {
        goal: goal.name.clone(),
        digest: goal.digest.clone(),
        subject: goal.subject,
        repair: goal.repair.clone(),
        last_copies: false,
        began_at: db.now().await.unwrap(),
        lag_ms: 0,
        backoff_ms: vec![0],
        stuck_after: 3,
        most: 1_000,
        in_a_row: 1,
        brake: goal.brake.bound().map(|bound| BrakeAt { bound, population: None }),
        removes: false,
    };
    let row = |subject| Exception {
        subject,
        priority: 100,
        reason: None,
        hints: Hints::default(),
        evidence: serde_json::Map::new(),
    };
    let mut merge = Merge::begin(db, into).await.unwrap();
    merge.add(&subjects.map(row).collect::<Vec<_>>()).await.unwrap();
    merge.finish(1).await.unwrap();
}

async fn status(fixture: &Fixture) -> Value {
    let (code, status) = fixture.ask("GET", "/api/v1/status", None).await;
    assert_eq!(code, StatusCode::OK, "{status}");
    status
}

fn raises(status: &Value, code: &str) -> bool {
    status["health"]["codes"].as_array().unwrap().contains(&json!(code))
}

#[tokio::test]
async fn no_end_is_foretold_of_a_goal_that_waits_for_approval() {
    for fixture in fixtures().await {
        let (path, engine) = (Path::new("goals/everything-is-wrong.sql"), fixture.api.source.engine());
        let goal = Goal::parse(path, ALL, engine).unwrap();
        for left in [300, 250, 200] {
            merge(&fixture, &goal, left).await;
        }
        let foretold = async || {
            let rows = crate::http::forecasts::rows(&fixture.api, fixture.api.db.now().await.unwrap()).await;
            rows.unwrap()[0].seconds
        };
        assert_eq!(foretold().await, None);
        brakes::approve(&fixture.api.db, &[format!("goal:{}", goal.name)], "local", "it is so")
            .await
            .unwrap();
        assert!(foretold().await.is_some());
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn status_and_why_say_what_a_brake_holds_until_a_person_approves_and_the_audit_who_and_why() {
    for fixture in fixtures().await {
        fixture.fleet(3).await;
        let plan = fixture.plan("a").await;
        let finish = format!("/api/v1/imports/{}/finish", plan.id);
        fixture.ask("POST", &finish, Some(Fixture::receipts(&plan, &[7, 7, 7]))).await;
        let (path, engine) = (Path::new("goals/everything-is-wrong.sql"), fixture.api.source.engine());
        let goal = Goal::parse(path, ALL, engine).unwrap();
        merge(&fixture, &goal, 100).await;
        let calm = status(&fixture).await;
        assert!(calm["brakes"] == json!([]) && !raises(&calm, "GOAL_BRAKED"), "{calm}");
        merge(&fixture, &goal, 101).await;
        let braked = status(&fixture).await;
        let brake = &braked["brakes"][0];
        assert_eq!(
            (&brake["name"], &brake["holds"], &brake["held"]),
            (&json!("goal:everything-is-wrong"), &json!(true), &json!(101)),
            "{braked}"
        );
        assert!(raises(&braked, "GOAL_BRAKED") && braked["backlog"]["held"] == 101, "{braked}");
        let (_, why) = fixture.ask("GET", "/api/v1/why?subject=a", None).await;
        assert!(why.to_string().contains("held by the brake goal:everything-is-wrong"), "{why}");
        let ask = json!({ "goal": goal.name, "reason": "it is so", "dry_run": false });
        let (code, changed) = fixture.ask("POST", "/api/v1/brakes/approve", Some(ask)).await;
        assert_eq!((code, &changed["changed"]), (StatusCode::OK, &json!(true)), "{changed}");
        assert_eq!(brakes::release(&fixture.api.db, 1_000).await.unwrap(), 101);
        let released = status(&fixture).await;
        assert!(!raises(&released, "GOAL_BRAKED") && released["backlog"]["held"] == 0, "{released}");
        assert_eq!(released["brakes"][0]["holds"], false, "{released}");
        let (_, audit) = fixture.ask("GET", "/api/v1/audit?what=brake.approve", None).await;
        assert_eq!(audit["changes"].as_array().unwrap().len(), 1, "{audit}");
        let kept = &audit["changes"][0];
        assert_eq!(
            (&kept["who"], &kept["what"], &kept["subject"], &kept["reason"]),
            (&json!("local"), &json!("brake.approve"), &brake["name"], &json!("it is so")),
            "{audit}"
        );
        assert!(kept["detail"].to_string().contains("101 unexplained findings"), "what it saw: {audit}");
        fixture.scratch.close().await;
    }
}

// Case 24: what the controller remembers of its blindness is what people are told.
#[tokio::test]
async fn a_controller_that_is_cut_off_is_told_by_its_code() {
    for fixture in fixtures().await {
        assert!(!raises(&status(&fixture).await, "CONTROLLER_BLIND"));
        let look = Look { cause: Some("4 of 4 fell silent".into()), at: 1, looks: 3, patience: 0 };
        brakes::look(&fixture.api.db, &[(BLIND.to_owned(), look)]).await.unwrap();
        let blind = status(&fixture).await;
        assert!(raises(&blind, "CONTROLLER_BLIND") && blind["health"]["level"] == "HEALTH_ERR", "{blind}");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn a_wrong_repair_file_is_told_until_it_is_mended() {
    for fixture in fixtures().await {
        let repairs = &fixture.api.limited.repairs;
        repairs.tell(Some("repairs/trim.toml:7: no".into()));
        let wrong = status(&fixture).await;
        assert!(raises(&wrong, "REPAIR_INVALID"), "{wrong}");
        repairs.tell(None);
        assert!(!raises(&status(&fixture).await, "REPAIR_INVALID"));
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn a_goal_whose_repair_has_no_file_any_more_is_told_before_a_restart_stops_it() {
    for mut fixture in fixtures().await {
        let (path, engine) = (Path::new("goals/everything-is-wrong.sql"), fixture.api.source.engine());
        let goal = Arc::new(Goal::parse(path, ALL, engine).unwrap());
        fixture.api.hooks.goals = Arc::new(move || vec![entry(&goal)]);
        let repairs = fixture.api.limited.repairs.clone();
        let all = repairs.now();
        let but = |name: &str| {
            let mut left = Repairs::clone(&all);
            left.by_name.remove(name);
            left
        };
        repairs.take(&but("trim"));
        assert!(!raises(&status(&fixture).await, "REPAIR_INVALID"), "no goal names it");
        repairs.take(&but("re-replicate"));
        let gone = status(&fixture).await;
        assert!(raises(&gone, "REPAIR_INVALID"), "{gone}");
        assert!(gone["health"].to_string().contains("everything-is-wrong"), "{gone}");
        repairs.take(&all);
        assert!(!raises(&status(&fixture).await, "REPAIR_INVALID"), "it is back");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn a_goal_is_not_said_to_hold_for_a_repository_that_came_after_its_evaluation() {
    for mut fixture in fixtures().await {
        fixture.fleet(3).await;
        let (path, engine) = (Path::new("goals/everything-is-wrong.sql"), fixture.api.source.engine());
        let goal = Arc::new(Goal::parse(path, ALL, engine).unwrap());
        let running = Arc::clone(&goal);
        fixture.api.hooks.goals = Arc::new(move || vec![entry(&running)]);
        let usual = cron::read("0 */2 * * * *").unwrap();
        fixture.api.sampler = Arc::new(Sampler::of(Metrics::default(), usual));
        merge(&fixture, &goal, 0).await;
        // The clock counts milliseconds.
        tokio::time::sleep(Duration::from_millis(5)).await;
        let plan = fixture.plan("a").await;
        let finish = format!("/api/v1/imports/{}/finish", plan.id);
        fixture.ask("POST", &finish, Some(Fixture::receipts(&plan, &[7, 7, 7]))).await;
        let (_, why) = fixture.ask("GET", "/api/v1/why?subject=a", None).await;
        let says = &why["goals"][0];
        assert_eq!((&says["state"], &says["unasked"]), (&json!("met"), &json!(true)), "{why}");
        let wait = says["due_at"].as_i64().unwrap() - why["now"].as_i64().unwrap();
        assert!((1..=120_000).contains(&wait), "{why}");
        merge(&fixture, &goal, 0).await;
        let (_, why) = fixture.ask("GET", "/api/v1/why?subject=a", None).await;
        assert!(why["goals"][0].get("unasked").is_none(), "{why}");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn why_tells_the_story_of_a_key_as_findings_write_it() {
    let text = "-- goal: backups-work\n-- summary: They do.\n-- subject: key\n\nSELECT 'db 1' AS key;";
    for fixture in fixtures().await {
        let (path, engine) = (Path::new("goals/backups-work.sql"), fixture.api.source.engine());
        let goal = Goal::parse(path, text, engine).unwrap();
        let ask = async |key: &str| fixture.ask("GET", &format!("/api/v1/why?subject=key:{key}"), None).await;
        merge_about(&fixture, &goal, std::iter::once(Subject::Key("db 1".into()))).await;
        let (code, why) = ask("db%201").await;
        assert_eq!((code, &why["subject"]), (StatusCode::OK, &json!("key db 1")), "{why}");
        let says = &why["goals"][0];
        assert_eq!(says["goal"], "backups-work", "{why}");
        assert_eq!(says["findings"][0]["subject"], "key:db 1", "{why}");
        merge_about(&fixture, &goal, std::iter::empty()).await;
        let (_, why) = ask("db%201").await;
        assert_eq!(why["closed"][0]["goal"], "backups-work", "{why}");
        assert_eq!(ask("db%202").await.0, StatusCode::NOT_FOUND);
        fixture.scratch.close().await;
    }
}
