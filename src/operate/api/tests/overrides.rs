//! Tests setting, validating and unsetting goal overrides through the API, on both database
//! engines.

use super::ApiFixture;
use super::dry_runs::{RUNNING_GOAL, fixtures, seed_fleet};
use super::reporting::merge;
use crate::tests::doubles::fixed_goals;
use axum::http::StatusCode;
use serde_json::json;
use trued_db::goal_overrides;
use trued_model::cron;

/// A goal with a parameter. Returns repositories whose replication factor is below it.
const PARAMETERIZED_GOAL: &str = "\
-- goal:    copies-are-many
-- summary: Every repository asks for enough copies.
-- subject: repository
-- param:   least = 3
--
SELECT id AS repository_id FROM repositories WHERE replication_factor < :least
";

#[tokio::test]
async fn set_and_unset_apply_immediately() {
    for mut fixture in fixtures().await {
        seed_fleet(&mut fixture).await;
        fixture.install(&[PARAMETERIZED_GOAL]).await;
        let path = "/api/v1/goals/copies-are-many/settings";
        let run = "/api/v1/goals/copies-are-many/run";
        let total =
            async |fixture: &ApiFixture| fixture.send("GET", run, None).await.1["total"].clone();
        assert_eq!(total(&fixture).await, json!(1));
        let limit = json!({ "value": "1", "reason": "look" });
        let (_, response) =
            fixture.send("PUT", "/api/v1/limits/copies-are-many", Some(limit)).await;
        assert!(
            response["hint"].as_str().unwrap().contains("`trued goal set copies-are-many"),
            "{response}"
        );
        let set = json!({ "set": [["param.least", "9"]], "reason": "look" });
        let (_, response) = fixture.send("PUT", path, Some(set)).await;
        let expected_set =
            "goal copies-are-many has param.least = 9 until it is unset; re-evaluating now";
        assert!(response["message"].as_str().unwrap().starts_with(expected_set), "{response}");
        fixture.assert_evaluation_requested(&["copies-are-many"]);
        assert_eq!(total(&fixture).await, json!(4));
        let applied = fixture.send("GET", run, None).await.1["settings"][0].clone();
        assert_eq!(applied["name"], json!("param.least"), "{applied}");
        assert_eq!(applied["value"], json!("9"), "{applied}");
        let unset = json!({ "unset": ["param.least"], "reason": "seen" });
        let (_, response) = fixture.send("PUT", path, Some(unset)).await;
        let expected_unset = "goal copies-are-many has param.least = 3 again, from its file; ";
        assert!(response["message"].as_str().unwrap().starts_with(expected_unset), "{response}");
        assert_eq!(total(&fixture).await, json!(1));
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn summary_uses_overridden_parameter() {
    for mut fixture in fixtures().await {
        fixture.install(&[&PARAMETERIZED_GOAL.replace("enough copies", ":least copies")]).await;
        let goal = "/api/v1/goals/copies-are-many";
        let summary =
            async |fixture: &ApiFixture| fixture.send("GET", goal, None).await.1["summary"].clone();
        assert_eq!(summary(&fixture).await, "Every repository asks for 3 copies.");
        let set = json!({ "set": [["param.least", "2"]], "reason": "look" });
        let (status, response) = fixture.send("PUT", &format!("{goal}/settings"), Some(set)).await;
        assert_eq!(status, StatusCode::OK, "{response}");
        assert_eq!(summary(&fixture).await, "Every repository asks for 2 copies.");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn pausing_goal_without_repair_reports_no_effect() {
    for mut fixture in fixtures().await {
        fixture.declare(PARAMETERIZED_GOAL).await;
        let path = "/api/v1/goals/copies-are-many/pause";
        let response = async |fixture: &ApiFixture, dry_run: bool| {
            let payload =
                json!({ "for_ms": 3_600_000, "reason": "it is known", "dry_run": dry_run });
            fixture.send("POST", path, Some(payload)).await.1["message"].to_string()
        };
        for dry_run in [true, false] {
            let response = response(&fixture, dry_run).await;
            assert!(
                response.contains("no repair, so the pause has no effect")
                    && response.contains("a warning"),
                "{response}"
            );
            assert!(
                response.contains("`trued health mute GOAL_UNMET:copies-are-many --for 2h"),
                "{response}"
            );
        }
        let holds_nothing = async |fixture: &ApiFixture| {
            let (_, status) = fixture.send("GET", "/api/v1/status", None).await;
            status["goals"][0]["paused"]["no_effect"].clone()
        };
        assert_eq!(holds_nothing(&fixture).await, json!(true));
        fixture.declare(RUNNING_GOAL).await;
        let response = response(&fixture, false).await;
        assert!(
            response.contains("is paused until") && !response.contains("has no effect"),
            "{response}"
        );
        assert_eq!(holds_nothing(&fixture).await, json!(null));
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn invalid_overrides_raise_health_code() {
    for mut fixture in fixtures().await {
        seed_fleet(&mut fixture).await;
        fixture.install(&[PARAMETERIZED_GOAL]).await;
        let path = "/api/v1/goals/copies-are-many/settings";
        let set = json!({ "set": [["param.least", "2"]], "reason": "look" });
        assert_eq!(fixture.send("PUT", path, Some(set)).await.0, StatusCode::OK);
        // This version has no such parameter.
        fixture.install(&[RUNNING_GOAL]).await;
        let (_, status) = fixture.send("GET", "/api/v1/status", None).await;
        assert_eq!(status["health"]["codes"], json!(["OVERRIDE_INVALID"]), "{status}");
        let message = status["health"]["details"][0]["message"].as_str().unwrap();
        assert!(message.contains("goal copies-are-many has no"), "{message}");
        let (_, text) = fixture.send("GET", "/metrics", None).await;
        assert!(
            text.as_str().unwrap().contains("trued_health_code{code=\"OVERRIDE_INVALID\"} 1"),
            "{text}"
        );
        let unset = json!({ "unset": ["param.least"], "reason": "gone" });
        assert_eq!(fixture.send("PUT", path, Some(unset)).await.0, StatusCode::OK);
        let (_, status) = fixture.send("GET", "/api/v1/status", None).await;
        assert_eq!(status["health"]["codes"], json!([]), "{status}");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn override_is_validated_and_shows_origin() {
    for mut fixture in fixtures().await {
        seed_fleet(&mut fixture).await;
        fixture.install(&[RUNNING_GOAL]).await;
        let path = "/api/v1/goals/copies-are-many/settings";
        let invalid = json!({ "set": [["param.age", "3d"]], "reason": "look first" });
        assert_eq!(fixture.send("PUT", path, Some(invalid)).await.0, StatusCode::BAD_REQUEST);
        let set = json!({ "set": [["mode", "observe"]], "reason": "look first" });
        let (status, changed) = fixture.send("PUT", path, Some(set)).await;
        assert_eq!(status, StatusCode::OK, "{changed}");
        assert_eq!(changed["changed"], json!(true), "{changed}");
        let (_, details) = fixture.send("GET", "/api/v1/goals/copies-are-many", None).await;
        let first = &details["settings"][0];
        assert_eq!(first["name"], json!("mode"));
        assert_eq!(first["value"], json!("observe"));
        assert!(first["origin"].as_str().unwrap().ends_with(": look first"), "{details}");
        // Overrides also apply to a plan.
        let text = RUNNING_GOAL.replace("replication_factor < 3", "replication_factor = 3");
        let payload = json!({ "source": { "edit": { "goals/copies-are-many.sql": text } } });
        let (_, plan) = fixture.send("POST", "/api/v1/plan", Some(payload)).await;
        assert_eq!(plan["review"]["goals"][0]["rows"], json!(2), "{plan}");
        assert_eq!(plan["review"]["goals"][0]["repair"], json!(null), "{plan}");
        let invalid = json!({ "unset": ["mod"], "reason": "seen" });
        let (status, response) = fixture.send("PUT", path, Some(invalid)).await;
        let unknown = "goal copies-are-many has no key \"mod\"; did you mean \"mode\"? (keys: \
             mode, schedule, window, breaker)";
        assert_eq!(status, StatusCode::BAD_REQUEST, "{response}");
        assert_eq!(response["message"], json!(unknown), "{response}");
        let unset = json!({ "unset": ["mode"], "reason": "seen" });
        assert_eq!(fixture.send("PUT", path, Some(unset.clone())).await.0, StatusCode::OK);
        let (status, response) = fixture.send("PUT", path, Some(unset)).await;
        assert_eq!(status, StatusCode::BAD_REQUEST);
        assert_eq!(response["message"], "mode of goal copies-are-many was not set at run time");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn removed_goal_loses_its_overrides_and_accepts_none() {
    for mut fixture in fixtures().await {
        fixture.install(&[RUNNING_GOAL]).await;
        let path = "/api/v1/goals/copies-are-many/settings";
        let set = json!({ "set": [["mode", "observe"]], "reason": "look first" });
        let (status, response) = fixture.send("PUT", path, Some(set.clone())).await;
        assert_eq!(status, StatusCode::OK, "{response}");
        fixture.install(&[]).await;
        assert_eq!(fixture.send("PUT", path, Some(set)).await.0, StatusCode::NOT_FOUND);
        assert!(
            goal_overrides::all(&fixture.api.admin.db).await.unwrap().is_empty(),
            "a future goal of this name inherits no overrides"
        );
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn shows_default_schedule() {
    for mut fixture in fixtures().await {
        fixture.declare(PARAMETERIZED_GOAL).await;
        let default_schedule = cron::parse("0 */2 * * * *").unwrap();
        fixture.api.admin.default_schedule = Some(default_schedule);
        let (_, details) = fixture.send("GET", "/api/v1/goals/copies-are-many", None).await;
        assert_eq!(details["default_schedule"], "0 */2 * * * *", "{details}");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn empty_backlog_explains_report_only_goal() {
    for mut fixture in fixtures().await {
        let observes = RUNNING_GOAL.replace("-- breaker:    1", "-- mode:       observe");
        for (text, why) in
            [(PARAMETERIZED_GOAL, "has no repair"), (observes.as_str(), "is in observe mode")]
        {
            fixture.declare(text).await;
            let (_, list) = fixture.send("GET", "/api/v1/backlog?goal=copies-are-many", None).await;
            let note = format!(
                "goal copies-are-many {why}: `trued goal run copies-are-many` lists its violations"
            );
            assert_eq!(list["note"], note, "{list}");
            let (_, page) = fixture.send("GET", "/backlog?goal=copies-are-many", None).await;
            assert!(page.as_str().unwrap().contains(why), "{page}");
        }
        let (_, all) = fixture.send("GET", "/api/v1/backlog", None).await;
        assert!(all["note"].is_null(), "{all}");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn empty_backlog_counts_report_only_findings() {
    for mut fixture in fixtures().await {
        seed_fleet(&mut fixture).await;
        let goal = |name: &str| fixture.parse(&PARAMETERIZED_GOAL.replace("copies-are-many", name));
        let first = goal("copies-are-many");
        let other = goal("copies-are-few");
        merge(&fixture, &first, 1).await;
        fixture.api.admin.definitions = fixed_goals(&[&first, &other]);
        let note = async || fixture.send("GET", "/api/v1/backlog", None).await.1["note"].clone();
        let expected =
            "no repairs pending; 1 finding is report-only: `trued goal run copies-are-many`";
        assert_eq!(note().await, expected);
        merge(&fixture, &other, 2).await;
        let expected = "no repairs pending; 3 findings are report-only: `trued goal run NAME` for \
             copies-are-few, copies-are-many";
        assert_eq!(note().await, expected);
        let (_, stuck) = fixture.send("GET", "/api/v1/backlog?state=stuck", None).await;
        assert!(stuck["note"].is_null(), "{stuck}");
        fixture.scratch.close().await;
    }
}
