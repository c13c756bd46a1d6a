//! Tests how circuit breakers, approvals and other conditions are reported, on both database
//! engines.

use super::ApiFixture;
use super::dry_runs::fixtures;
use axum::http::StatusCode;
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;
use trued_db::access::component_status::{heartbeats, key_updates};
use trued_db::access::components;
use trued_db::reconcile::circuit_breakers;
use trued_db::reconcile::findings::{FindingMerge, MergeParams};
use trued_db::topology::fileservers;
use trued_goals::Goal;
use trued_model::circuit_breaker::{BreakerObservation, PARTITIONED};
use trued_model::finding::{AssignmentHints, Subject, Violation};
use trued_model::fleet::Health;
use trued_model::grant::Role;
use trued_model::id::RepositoryId;
use trued_model::{Millis, Timestamp, cron};
use trued_testkit::mtls::component;

/// A goal with a repair and the default circuit breaker.
const MATCH_ALL_GOAL: &str = "\
-- summary: Somebody meant something else.
-- repair: re-replicate

SELECT id AS repository_id FROM repositories WHERE true
";

/// Merges one violation for each of the given number of repositories, as a controller does.
pub(super) async fn merge(fixture: &ApiFixture, goal: &Goal, count: i64) {
    merge_subjects(fixture, goal, (1..=count).map(|id| Subject::Repository(RepositoryId(id))))
        .await;
}

async fn merge_subjects(
    fixture: &ApiFixture,
    goal: &Goal,
    subjects: impl Iterator<Item = Subject>,
) {
    fixture.register(&goal.name, &goal.digest).await;
    let db = &fixture.api.admin.db;
    let into = MergeParams {
        goal: goal.name.clone(),
        digest: goal.digest.clone(),
        subject: goal.subject,
        repair: goal.repair.clone(),
        last_replicas: false,
        started_at: db.now().await.unwrap(),
        lag: std::time::Duration::ZERO,
        backoff: vec![std::time::Duration::ZERO],
        stuck_after: 3,
        max_findings: 1_000,
        breaker: goal.circuit_breaker.limit(),
        step: None,
    };
    let row = |subject| Violation {
        subject,
        priority: 100,
        reason: None,
        hints: AssignmentHints::default(),
        evidence: serde_json::Map::new(),
    };
    let mut merge = FindingMerge::new(db, into);
    merge.add(&subjects.map(row).collect::<Vec<_>>()).await.unwrap();
    merge.finish(Duration::from_millis(1)).await.unwrap();
}

async fn status(fixture: &ApiFixture) -> Value {
    let (code, status) = fixture.send("GET", "/api/v1/status", None).await;
    assert_eq!(code, StatusCode::OK, "{status}");
    status
}

fn raises(status: &Value, code: &str) -> bool {
    status["health"]["codes"].as_array().unwrap().contains(&json!(code))
}

#[tokio::test]
async fn no_forecast_while_awaiting_approval() {
    for fixture in fixtures().await {
        let path = Path::new("goals/everything-is-wrong.sql");
        let engine = fixture.api.admin.source.engine();
        let goal = Goal::parse(path, MATCH_ALL_GOAL, engine).unwrap();
        for left in [300, 250, 200] {
            merge(&fixture, &goal, left).await;
        }
        let forecast_seconds = async || status(&fixture).await["forecasts"][0]["seconds"].as_i64();
        assert_eq!(forecast_seconds().await, None);
        circuit_breakers::approve(
            &fixture.api.admin.db,
            &[format!("goal:{}", goal.name)],
            "local",
            "it is so",
        )
        .await
        .unwrap();
        assert!(forecast_seconds().await.is_some());
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn forecast_respects_the_start_limit() {
    let mut fixture = super::fixture().await;
    let goal = fixture.declare("everything-is-wrong", MATCH_ALL_GOAL).await;
    let db = &fixture.api.admin.db;
    trued_db::testing::exceptions::limit(db, "re-replicate.starts_per_minute", 3).await;
    for left in [33, 30, 27] {
        // Evaluations need distinct timestamps to have a rate.
        tokio::time::sleep(Duration::from_millis(2)).await;
        merge(&fixture, &goal, left).await;
    }
    let forecast = &status(&fixture).await["forecasts"][0];
    assert!(forecast["seconds"].as_i64().unwrap() >= 9 * 60, "{forecast}");
    fixture.scratch.close().await;
}

#[tokio::test]
async fn status_and_metrics_agree_about_an_outage() {
    for fixture in fixtures().await {
        let db = &fixture.api.admin.db;
        fixture.add_fileservers(3).await;
        fixture.add_repository("app", 2).await;
        let degraded = status(&fixture).await;
        assert_eq!(degraded["repositories"]["degraded"]["examples"], json!(["app"]), "{degraded}");
        let holder = "fs-1";
        let all = fileservers::all(db).await.unwrap();
        let offline = fileservers::HealthAssessment {
            id: all.iter().find(|server| server.name == *holder).unwrap().id,
            health: Health::Offline,
            health_since: Timestamp::from_millis(1),
            offline_ms: Millis::ZERO,
            counts: true,
            empty_since: None,
        };
        fileservers::record_assessments(db, &[offline]).await.unwrap();
        components::add(db, &component("rt-1", Role::Router, 9)).await.unwrap();
        key_updates::record(db, "fs-3", Some("disk full")).await.unwrap();
        let health = status(&fixture).await["health"].clone();
        let codes = [
            "ROUTERS_DOWN",
            "REPOSITORY_READ_ONLY",
            "LAST_REPLICA",
            "FILESERVER_DOWN",
            "KEYS_OUTDATED",
        ];
        assert_eq!(health["level"], json!("HEALTH_ERR"));
        assert_eq!(health["codes"], json!(codes));
        assert_eq!(health["details"][1]["impact"], "pushes fail for app");
        let waiting = format!("re-replication waits for {holder} until fleet.grace ends in ~0s");
        assert_eq!(health["details"][3]["action"], waiting);
        let (_, shown) = fixture.send("GET", "/api/v1/repositories/app", None).await;
        assert_eq!(shown["availability"], "read-only");
        let (_, metrics) = fixture.send("GET", "/metrics", None).await;
        for line in [
            "trued_repositories{availability=\"read-only\"} 1",
            "trued_components{role=\"router\",state=\"down\"} 1",
            "trued_health_code{code=\"ROUTERS_DOWN\"} 1",
        ] {
            assert!(metrics.as_str().unwrap().contains(line), "{line}: {metrics}");
        }
        heartbeats::record(db, "rt-1", heartbeats::Heartbeat::First, None).await.unwrap();
        key_updates::record(db, "fs-3", None).await.unwrap();
        assert_eq!(status(&fixture).await["health"]["codes"], json!(codes[1..4]));
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn offline_fileserver_is_planned_maintenance_until_its_lease_ends() {
    for fixture in fixtures().await {
        let db = &fixture.api.admin.db;
        fixture.add_fileservers(3).await;
        fixture.add_repository("app", 3).await;
        let all = fileservers::all(db).await.unwrap();
        let offline = |index: usize| fileservers::HealthAssessment {
            id: all[index].id,
            health: Health::Offline,
            health_since: Timestamp::from_millis(1),
            offline_ms: Millis::ZERO,
            counts: true,
            empty_since: None,
        };
        let names = json!([all[0].name]);
        let lease = json!({ "fileservers": names, "lease_ms": 3_600_000, "reason": "kernel" });
        let (_, granted) = fixture.send("POST", "/api/v1/maintenance-leases", Some(lease)).await;
        assert_eq!(granted["ok"], true, "{granted}");

        fileservers::record_assessments(db, &[offline(0)]).await.unwrap();
        let planned = status(&fixture).await;
        assert_eq!(planned["health"]["codes"], json!([]), "{planned}");
        assert_eq!(planned["fileservers"][0]["maintenance"]["reason"], "kernel");
        assert_eq!(planned["roles"][3]["maintenance"], names);
        assert_eq!(planned["roles"][3]["down"], json!([]));
        let (_, metrics) = fixture.send("GET", "/metrics", None).await;
        let line = format!("trued_fileserver_maintenance{{fileserver=\"{}\"}} 1", all[0].name);
        assert!(metrics.as_str().unwrap().contains(&line), "{metrics}");

        fileservers::record_assessments(db, &[offline(1)]).await.unwrap();
        let health = status(&fixture).await["health"].clone();
        assert_eq!(
            health["codes"],
            json!(["REPOSITORY_READ_ONLY", "LAST_REPLICA", "FILESERVER_DOWN"])
        );
        assert_eq!(health["details"][2]["message"], format!("no response from {}", all[1].name));

        let release = json!({ "fileservers": names });
        fixture.send("POST", "/api/v1/maintenance-leases/release", Some(release)).await;
        let ended = status(&fixture).await;
        let message = ended["health"]["details"][2]["message"].as_str().unwrap();
        assert!(message.contains(&all[0].name), "{ended}");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn tripped_breaker_is_reported_and_approval_is_audited() {
    for fixture in fixtures().await {
        fixture.add_fileservers(3).await;
        fixture.add_repository("a", 3).await;
        let path = Path::new("goals/everything-is-wrong.sql");
        let engine = fixture.api.admin.source.engine();
        let goal = Goal::parse(path, MATCH_ALL_GOAL, engine).unwrap();
        merge(&fixture, &goal, 100).await;
        let before = status(&fixture).await;
        assert!(before["breakers"] == json!([]) && !raises(&before, "BREAKER_OPEN"), "{before}");
        merge(&fixture, &goal, 101).await;
        let tripped = status(&fixture).await;
        let breaker = &tripped["breakers"][0];
        assert_eq!(breaker["name"], json!("goal:everything-is-wrong"), "{tripped}");
        assert_eq!(breaker["tripped"], json!(true), "{tripped}");
        assert_eq!(breaker["held"], json!(101), "{tripped}");
        assert!(raises(&tripped, "BREAKER_OPEN") && tripped["backlog"]["held"] == 101, "{tripped}");
        let (_, why) = fixture.send("GET", "/api/v1/why?subject=a", None).await;
        assert!(
            why.to_string().contains("blocked by circuit breaker goal:everything-is-wrong"),
            "{why}"
        );
        let request = json!({ "goal": goal.name, "reason": "it is so", "dry_run": false });
        let (code, changed) = fixture.send("POST", "/api/v1/breakers/approve", Some(request)).await;
        assert_eq!(code, StatusCode::OK, "{changed}");
        assert_eq!(changed["changed"], json!(true), "{changed}");
        assert_eq!(circuit_breakers::release(&fixture.api.admin.db, 1_000).await.unwrap(), 101);
        let released = status(&fixture).await;
        assert!(
            !raises(&released, "BREAKER_OPEN") && released["backlog"]["held"] == 0,
            "{released}"
        );
        assert_eq!(released["breakers"][0]["tripped"], false, "{released}");
        let (_, audit) = fixture.send("GET", "/api/v1/audit?action=breaker.approve", None).await;
        assert_eq!(audit["changes"].as_array().unwrap().len(), 1, "{audit}");
        let entry = &audit["changes"][0];
        assert_eq!(entry["actor"], json!("local"), "{audit}");
        assert_eq!(entry["action"], json!("breaker.approve"), "{audit}");
        assert_eq!(entry["subject"], breaker["name"], "{audit}");
        assert_eq!(entry["reason"], json!("it is so"), "{audit}");
        assert!(
            entry["detail"].to_string().contains("101 unexplained findings"),
            "the audit entry records the cause: {audit}"
        );
        fixture.scratch.close().await;
    }
}

// The controller's stored partition state is reported to operators.
#[tokio::test]
async fn partitioned_controller_raises_health_code() {
    for fixture in fixtures().await {
        assert!(!raises(&status(&fixture).await, "CONTROLLER_PARTITIONED"));
        let observation = BreakerObservation {
            cause: Some("4 of 4 fell silent".into()),
            at: Timestamp::from_millis(1),
            reset_count: 3,
            reset_delay: Duration::ZERO,
        };
        circuit_breakers::observe(&fixture.api.admin.db, &[(PARTITIONED.to_owned(), observation)])
            .await
            .unwrap();
        let partitioned = status(&fixture).await;
        assert!(
            raises(&partitioned, "CONTROLLER_PARTITIONED")
                && partitioned["health"]["level"] == "HEALTH_ERR",
            "{partitioned}"
        );
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn goal_is_unevaluated_for_newer_repository() {
    for mut fixture in fixtures().await {
        fixture.add_fileservers(3).await;
        let goal = fixture.declare("everything-is-wrong", MATCH_ALL_GOAL).await;
        let default_schedule = cron::parse("0 */2 * * * *").unwrap();
        fixture.api_mut().admin.default_schedule = Some(default_schedule);
        merge(&fixture, &goal, 0).await;
        // The clock has millisecond resolution.
        tokio::time::sleep(Duration::from_millis(5)).await;
        fixture.add_repository("a", 3).await;
        let (_, why) = fixture.send("GET", "/api/v1/why?subject=a", None).await;
        let result = &why["goals"][0];
        assert_eq!(result["state"], json!("met"), "{why}");
        assert_eq!(result["not_evaluated"], json!(true), "{why}");
        let wait = result["due_at"].as_i64().unwrap() - why["now"].as_i64().unwrap();
        assert!((1..=120_000).contains(&wait), "{why}");
        merge(&fixture, &goal, 0).await;
        let (_, why) = fixture.send("GET", "/api/v1/why?subject=a", None).await;
        assert!(why["goals"][0].get("not_evaluated").is_none(), "{why}");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn why_reports_key_subjects() {
    let text = "-- summary: They do.\n\nSELECT 'db 1' AS key;";
    for fixture in fixtures().await {
        let path = Path::new("goals/backups-work.sql");
        let engine = fixture.api.admin.source.engine();
        let goal = Goal::parse(path, text, engine).unwrap();
        let request = async |key: &str| {
            fixture.send("GET", &format!("/api/v1/why?subject=key:{key}"), None).await
        };
        merge_subjects(&fixture, &goal, std::iter::once(Subject::Key("db 1".into()))).await;
        let (code, why) = request("db%201").await;
        assert_eq!(code, StatusCode::OK, "{why}");
        assert_eq!(why["subject"], json!("key db 1"), "{why}");
        let result = &why["goals"][0];
        assert_eq!(result["goal"], "backups-work", "{why}");
        assert_eq!(result["findings"][0]["subject"], "key:db 1", "{why}");
        merge_subjects(&fixture, &goal, std::iter::empty()).await;
        let (_, why) = request("db%201").await;
        assert_eq!(why["closed"][0]["goal"], "backups-work", "{why}");
        assert_eq!(request("db%202").await.0, StatusCode::NOT_FOUND);
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn met_goal_with_empty_population_is_labelled_and_healthy() {
    for mut fixture in fixtures().await {
        fixture.install(&[]).await;
        let admin = &fixture.api.admin;
        let name = "replicas-suffice";
        let definitions = admin.definitions.current();
        merge(&fixture, &definitions.goals[name], 0).await;
        let codes = status(&fixture).await["health"]["codes"].clone();
        for (population, expected) in [(0, json!(true)), (1, Value::Null)] {
            trued_db::reconcile::goals::record_population(&admin.db, name, Some(population))
                .await
                .unwrap();
            let (_, list) = fixture.send("GET", "/api/v1/goals", None).await;
            let mut goals = list["goals"].as_array().unwrap().iter();
            let row = goals.find(|row| row["name"] == name).unwrap();
            assert_eq!(row["state"], "met", "{row}");
            assert_eq!(row["no_subjects"], expected, "{row}");
            assert_eq!(status(&fixture).await["health"]["codes"], codes);
        }
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn degraded_repository_warns_although_every_goal_is_met() {
    for mut fixture in fixtures().await {
        let goal = fixture.declare("everything-is-wrong", MATCH_ALL_GOAL).await;
        merge(&fixture, &goal, 0).await;
        fixture.add_fileservers(3).await;
        assert_eq!(status(&fixture).await["health"]["level"], "HEALTH_OK");
        fixture.add_repository("app", 2).await;
        let health = &status(&fixture).await["health"];
        assert_eq!(health["level"], "HEALTH_WARN");
        assert_eq!(health["details"][0]["action"], "no repair is queued");
        let (_, metrics) = fixture.send("GET", "/metrics", None).await;
        assert!(metrics.as_str().unwrap().contains("{code=\"REPOSITORY_DEGRADED\"} 1"));
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn changed_goal_is_unknown_until_it_is_evaluated() {
    for mut fixture in fixtures().await {
        fixture.install(&[("everything-is-wrong", MATCH_ALL_GOAL)]).await;
        let admin = &fixture.api.admin;
        let state = async |name: &str| {
            let (_, shown) = fixture.send("GET", &format!("/api/v1/goals/{name}"), None).await;
            shown["state"].clone()
        };
        // The first value is stored in the goal's text, and the second in `policy.toml`.
        for (name, key, value) in
            [("everything-is-wrong", "mode", "observe"), ("agents-current", "param.git", "v2.40")]
        {
            merge(&fixture, &admin.definitions.current().goals[name], 0).await;
            assert_eq!(state(name).await, "met");
            let key = format!("goals.{name}.{key}");
            trued_revisions::testing::set(&admin.db, &[(&key, value)]).await;
            assert_eq!(state(name).await, "unknown", "{name}");
            merge(&fixture, &admin.definitions.current().goals[name], 0).await;
            assert_eq!(state(name).await, "met", "{name}");
        }
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn builtin_goals_of_unconfigured_features_are_off() {
    for mut fixture in fixtures().await {
        fixture.install(&[]).await;
        let admin = &fixture.api.admin;
        let turn_off_lfs = "UPDATE fleet_settings SET lfs_store = NULL";
        trued_db::testing::query(&admin.db, turn_off_lfs).execute().await.unwrap();
        let features = ["backups-", "lfs-", "events-", "mirrors-", "zones-"];
        for (name, goal) in &admin.definitions.current().goals {
            let (sender, _receiver) = tokio::sync::mpsc::channel(1);
            let is_off = admin.source.evaluate(goal, sender).await.unwrap().is_off;
            assert_eq!(is_off, features.iter().any(|prefix| name.starts_with(prefix)), "{name}");
        }
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn expensive_goal_runs_less_often_and_is_stale_only_after_its_rest() {
    for mut fixture in fixtures().await {
        let text = "-- schedule: 0 */2 * * * *\nSELECT 'a' AS key;\n";
        fixture.install(&[("scan", text)]).await;
        for (minutes_ago, is_stale) in [(49_i64, false), (90, true)] {
            let evaluated = r"
                UPDATE goal_states
                   SET state = 'met',
                       evaluated_at = (SELECT now FROM clock) - $1,
                       duration_ms = 300000
                 WHERE goal = 'scan'";
            let query = trued_db::testing::query(&fixture.api.admin.db, evaluated);
            query.bind(minutes_ago * 60_000).execute().await.unwrap();
            let status = status(&fixture).await;
            let codes = status["health"]["codes"].as_array().unwrap();
            assert_eq!(codes.contains(&json!("GOAL_BROKEN")), is_stale, "{codes:?}");
            let mut goals = status["goals"].as_array().unwrap().iter();
            assert_eq!(
                goals.find(|goal| goal["name"] == "scan").unwrap()["slowed_to_ms"],
                3_000_000
            );
        }
        let (_, shown) = fixture.send("GET", "/api/v1/goals/scan", None).await;
        assert_eq!(shown["slowed_to_ms"], 3_000_000, "{shown}");
        fixture.scratch.close().await;
    }
}
