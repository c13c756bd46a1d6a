//! Tests setting and unsetting the values of goals through the API, on both database engines.

use super::ApiFixture;
use super::dry_runs::{RUNNING_GOAL, fixtures, seed_fleet};
use super::reporting::merge;
use crate::tests::doubles::fixed_goals;
use axum::http::StatusCode;
use serde_json::json;
use trued_model::cron;

/// A goal with a parameter. Returns repositories whose replication factor is below it.
const PARAMETERIZED_GOAL: &str = "\
-- summary: Every repository asks for enough copies.
-- param:   least = 3
--
SELECT id AS repository_id FROM repositories WHERE replication_factor < :least
";

#[tokio::test]
async fn value_of_an_own_goal_is_set_in_its_file_and_applies_immediately() {
    for mut fixture in fixtures().await {
        seed_fleet(&mut fixture).await;
        let goal = PARAMETERIZED_GOAL.replace("enough copies", ":least copies");
        fixture.install(&[("copies-are-many", &goal)]).await;
        let key = "goals.copies-are-many.param.least";
        for (least, total) in [("9", 4), ("3", 1)] {
            let edit = json!({ "edit": { "goals/copies-are-many.sql": goal.replace('3', least) } });
            let (status, response) = fixture.change_policy(edit, None).await;
            assert_eq!(status, StatusCode::OK, "{response}");
            assert_eq!(get(&fixture, "goals/copies-are-many/run").await["total"], total);
            let summary = format!("Every repository asks for {least} copies.");
            assert_eq!(get(&fixture, "goals/copies-are-many").await["summary"], summary);
            let shown =
                json!({ "value": least, "source": "goals/copies-are-many.sql", "default": null });
            assert_eq!(get(&fixture, "policy").await["values"][key], shown);
        }
        fixture.scratch.close().await;
    }
}

async fn get(fixture: &ApiFixture, path: &str) -> serde_json::Value {
    fixture.send("GET", &format!("/api/v1/{path}"), None).await.1
}

#[tokio::test]
async fn value_that_was_set_never_beats_an_applied_file() {
    for mut fixture in fixtures().await {
        fixture.install(&[]).await;
        let key = "goals.removals-finish.param.retention";
        fixture.change_policy(json!({ "set": { key: "2s" } }), Some(0)).await;
        let shown = get(&fixture, "goals/removals-finish").await;
        assert_eq!(shown["settings"], json!({ "param.retention": "2s" }));

        let path = "goals/removals-finish.sql";
        let builtin = &trued_revisions::builtin_files()[path];
        let own = trued_revisions::testing::with_header(builtin, "param.retention", Some("90d"));
        for text in [builtin, &own] {
            let edit = json!({ "edit": { path: text } });
            let (status, response) = fixture.change_policy(edit, Some(0)).await;
            assert_eq!(status, StatusCode::BAD_REQUEST, "{response}");
            assert!(response.to_string().contains("one home"), "{response}");
        }
        let (_, response) = fixture.change_policy(json!({ "files": { path: own } }), Some(0)).await;
        assert!(response["message"].as_str().unwrap().contains("from 2s to 90d"), "{response}");
        assert_eq!(get(&fixture, "policy").await["values"][key]["value"], "90d");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn entry_that_this_version_cannot_read_is_reported_until_it_is_unset() {
    for mut fixture in fixtures().await {
        fixture.install(&[]).await;
        let key = "goals.replicas-match.param.old";
        let files = [("policy.toml".to_owned(), format!("{key} = 1"))];
        trued_revisions::testing::install(&fixture.api.admin.db, files.into()).await;
        let is_reported = async || {
            get(&fixture, "status").await["health"]["codes"].to_string().contains("GOAL_BROKEN")
        };
        assert!(is_reported().await);
        assert_eq!(fixture.set_values(json!({ key: null })).await.0, StatusCode::OK);
        assert!(!is_reported().await);
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn own_goal_changes_only_with_its_file_and_can_be_removed() {
    for mut fixture in fixtures().await {
        fixture.install(&[("copies-are-many", RUNNING_GOAL)]).await;
        let key = "goals.copies-are-many.mode";
        let (status, refusal) = fixture.set_values(json!({ key: "observe" })).await;
        assert_eq!(status, StatusCode::BAD_REQUEST);
        assert!(refusal.to_string().contains("goals/copies-are-many.sql"), "{refusal}");

        let remove =
            async |goal: &str| fixture.change_policy(json!({ "remove": goal }), None).await;
        let (_, removed) = remove("copies-are-many").await;
        assert!(removed["message"].as_str().unwrap().contains("removes copies-are-many"));
        assert_eq!(remove("copies-are-many").await.0, StatusCode::NOT_FOUND);
        assert!(remove("racks-differ").await.1.to_string().contains("mode=observe"));

        let before = removed["revision"].as_i64().unwrap() - 1;
        fixture.change_policy(json!({ "revision": before }), None).await;
        assert_eq!(get(&fixture, "policy").await["values"][key]["value"], "repair");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn shows_default_schedule() {
    for mut fixture in fixtures().await {
        fixture.declare("copies-are-many", PARAMETERIZED_GOAL).await;
        let default_schedule = cron::parse("0 */2 * * * *").unwrap();
        fixture.api_mut().admin.default_schedule = Some(default_schedule);
        let (_, details) = fixture.send("GET", "/api/v1/goals/copies-are-many", None).await;
        assert_eq!(details["default_schedule"], "0 */2 * * * *", "{details}");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn empty_backlog_explains_report_only_goal() {
    for mut fixture in fixtures().await {
        let observes = RUNNING_GOAL.replace("-- breaker: 1", "-- mode: observe");
        for (text, why) in
            [(PARAMETERIZED_GOAL, "has no repair"), (observes.as_str(), "is in observe mode")]
        {
            fixture.declare("copies-are-many", text).await;
            let (_, list) = fixture.send("GET", "/api/v1/backlog?goal=copies-are-many", None).await;
            let note = format!(
                "goal copies-are-many {why}: `trued goal evaluate --dry-run copies-are-many` \
                 lists its violations"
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
        let goal = |name: &str| fixture.parse(name, PARAMETERIZED_GOAL);
        let first = goal("copies-are-many");
        let other = goal("copies-are-few");
        merge(&fixture, &first, 1).await;
        fixture.api_mut().admin.definitions = fixed_goals(&[&first, &other]);
        let note = async || fixture.send("GET", "/api/v1/backlog", None).await.1["note"].clone();
        let expected = "no repairs pending; 1 finding is report-only: \
                        `trued goal evaluate --dry-run copies-are-many`";
        assert_eq!(note().await, expected);
        merge(&fixture, &other, 2).await;
        let expected = "no repairs pending; 3 findings are report-only: \
                        `trued goal evaluate --dry-run NAME` for \
             copies-are-few, copies-are-many";
        assert_eq!(note().await, expected);
        let (_, stuck) = fixture.send("GET", "/api/v1/backlog?state=stuck", None).await;
        assert!(stuck["note"].is_null(), "{stuck}");
        fixture.scratch.close().await;
    }
}
