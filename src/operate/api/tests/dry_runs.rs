//! Tests goal dry runs and approving an empty population through the API, on both database engines.

use super::{ApiFixture, fixture_on};
use crate::tests::doubles::fixed_goals;
use axum::http::StatusCode;
use serde_json::{Value, json};
use std::time::Duration;
use trued_db::reconcile::goals;
use trued_db::storage::repositories;
use trued_db::testing::permit;
use trued_model::Timestamp;
use trued_model::write_gate::Configure;

pub(super) const RUNNING_GOAL: &str = "\
-- summary: Every repository asks for enough copies.
-- repair:  re-replicate
-- breaker: 1
--
-- An example, which no index helps.
SELECT id AS repository_id, 'few' AS reason FROM repositories WHERE 0 + replication_factor < 3
";

pub(super) async fn fixtures() -> Vec<ApiFixture> {
    let databases = trued_db::testing::scratch_databases().await;
    futures::future::join_all(databases.into_iter().map(fixture_on)).await
}

/// Creates four ten-byte repositories with replication factors 2, 3, 3 and 4, and the running goal.
pub(super) async fn seed_fleet(fixture: &mut ApiFixture) {
    fixture.add_fileservers(4).await;
    for (name, replication_factor) in [("a", 2), ("b", 3), ("c", 3), ("d", 4)] {
        let plan = fixture.add_repository(name, 3).await;
        repositories::set_replication_factor(
            &fixture.api.admin.db,
            permit(Configure, plan.id),
            replication_factor,
        )
        .await
        .unwrap();
    }
    fixture.api_mut().admin.definitions =
        fixed_goals(&[&fixture.parse("copies-are-many", RUNNING_GOAL)]);
}

fn edited(text: &str) -> Value {
    json!({ "path": "edit/copies-are-many.sql", "text": text })
}

#[tokio::test]
async fn run_returns_lint_warnings() {
    for mut fixture in fixtures().await {
        let text = RUNNING_GOAL.replace("0 + replication_factor < 3", "object_format = 'md5'");
        fixture.declare("copies-are-many", &text).await;
        let (_, run) = fixture.send("GET", "/api/v1/goals/copies-are-many/run", None).await;
        assert_eq!(run["total"], json!(0), "{run}");
        assert_eq!(run["warnings"][0]["id"], json!("enum-value"), "{run}");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn run_resolves_repository_names() {
    for mut fixture in fixtures().await {
        seed_fleet(&mut fixture).await;
        let (_, run) = fixture.send("GET", "/api/v1/goals/copies-are-many/run", None).await;
        assert_eq!(run["names"]["repository:1"], json!("a"), "{run}");
        assert_eq!(run["total"], json!(1), "{run}");
        let (_, why) = fixture.send("GET", "/api/v1/why?subject=copies-are-many", None).await;
        assert!(
            why.to_string()
                .contains("`trued goal evaluate --dry-run copies-are-many` lists its violations"),
            "{why}"
        );
        let (_, plan) = fixture.send("GET", "/api/v1/goals/copies-are-many/explain", None).await;
        assert!(!plan["lines"].as_array().unwrap().is_empty(), "{plan}");
        assert_eq!(plan["scans"][0]["table"], "repositories", "{plan}");
        assert_eq!(plan["warnings"], json!([]), "a scan needs no tuning");
        let payload = edited(RUNNING_GOAL);
        let (_, checked) = fixture.send("POST", "/api/v1/goals/check", Some(payload)).await;
        assert_eq!(checked["warnings"], plan["warnings"], "explain and check agree");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn approving_empty_population_triggers_evaluation() {
    for fixture in fixtures().await {
        let db = &fixture.api.admin.db;
        fixture.register("all-well", "d").await;
        goals::record_population(db, "all-well", Some(5)).await.unwrap();
        let approve =
            |dry_run| json!({ "goal": "all-well", "reason": "moved away", "dry_run": dry_run });
        let path = "/api/v1/breakers/approve";
        let (status, _) = fixture.send("POST", path, Some(approve(false))).await;
        assert_eq!(
            status,
            StatusCode::NOT_FOUND,
            "no breaker is tripped and the population is not empty"
        );
        for payload in ["backlog?goal=all-wel", "backlog/ids?goal=all-wel"] {
            let (status, typo) = fixture.send("GET", &format!("/api/v1/{payload}"), None).await;
            assert_eq!(status, StatusCode::NOT_FOUND);
            assert_eq!(typo["hint"], json!("did you mean all-well?"));
        }
        let typo = json!({ "goal": "all-wel", "reason": "moved away" });
        let (status, typo) = fixture.send("POST", path, Some(typo)).await;
        assert_eq!(status, StatusCode::NOT_FOUND);
        assert_eq!(typo["hint"], json!("did you mean all-well?"));
        let (status, typo) = fixture.send("GET", "/api/v1/backlog?fileserver=nowhere", None).await;
        assert_eq!(status, StatusCode::NOT_FOUND);
        assert_eq!(typo["message"], json!("fileserver \"nowhere\" not found"));
        goals::record_failure(
            db,
            "all-well",
            "d",
            Timestamp::from_millis(1),
            Duration::from_millis(1),
            "GOAL_NO_DATA: the population dropped from 1 to zero",
        )
        .await
        .unwrap();
        let (_, reported) = fixture.send("GET", "/api/v1/status", None).await;
        assert!(
            reported["health"]["codes"].as_array().unwrap().contains(&json!("GOAL_BROKEN")),
            "{reported}"
        );
        let (_, dry) = fixture.send("POST", path, Some(approve(true))).await;
        assert_eq!(dry["changed"], false);
        assert_eq!(goals::population(db, "all-well").await.unwrap(), Some(5));
        let (status, changed) = fixture.send("POST", path, Some(approve(false))).await;
        assert_eq!(status, StatusCode::OK, "{changed}");
        assert_eq!(changed["changed"], json!(true), "{changed}");
        assert_eq!(goals::population(db, "all-well").await.unwrap(), None);
        fixture.assert_evaluation_requested(&["all-well"]);
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn severity_appears_in_api_and_metrics() {
    for mut fixture in fixtures().await {
        let text = format!("-- severity: high\n{RUNNING_GOAL}");
        fixture.declare("copies-are-many", &text).await;
        let (_, details) = fixture.send("GET", "/api/v1/goals/copies-are-many", None).await;
        assert_eq!(details["severity"], "high", "{details}");
        let (_, metrics) = fixture.send("GET", "/metrics", None).await;
        let metrics = metrics.as_str().unwrap();
        for value in ["severity=\"high\"} 1", "severity=\"normal\"} 0"] {
            let line = format!("trued_goal_severity{{goal=\"copies-are-many\",{value}");
            assert!(metrics.contains(&line), "{line} is not in\n{metrics}");
        }
        fixture.scratch.close().await;
    }
}
