//! Tests muting health codes and unmet goals, on both database engines.

use super::dry_runs::{RUNNING_GOAL, fixtures};
use super::reporting::merge;
use axum::http::StatusCode;
use serde_json::json;
use std::path::Path;
use std::time::Duration;
use trued_db::{goals, pauses};
use trued_goals::Goal;
use trued_goals::overrides::GoalOverride;
use trued_model::revision::RevisionFiles;
use trued_revisions::{ActiveDefinitions, Definitions};

#[tokio::test]
async fn muted_code_is_listed_and_expires() {
    for mut fixture in fixtures().await {
        let stray = GoalOverride {
            goal: "copies-are-many".into(),
            name: "param.gone".into(),
            value: "1".into(),
            origin: "set by ann".into(),
        };
        let operator = [("goals/copies-are-many.sql".to_owned(), RUNNING_GOAL.to_owned())].into();
        let files = RevisionFiles { builtin: trued_revisions::builtin_files(), operator };
        let admin = &mut fixture.api.admin;
        let definitions = Definitions::parse(1, files, vec![stray], admin.source.engine());
        admin.definitions = ActiveDefinitions::fixed(definitions);
        let health = async || fixture.send("GET", "/api/v1/status", None).await.1["health"].clone();
        assert_eq!(health().await["codes"], json!(["OVERRIDE_INVALID"]));
        let path = "/api/v1/health/override_invalid/mute";
        let valid = json!({ "for_ms": 3_600_000, "reason": "it comes back tomorrow" });
        for (path, payload, expected) in [
            ("/api/v1/health/OVERRIDE_INVALIDD/mute", valid.clone(), StatusCode::NOT_FOUND),
            ("/api/v1/health/LAST_REPLICA/mute", valid.clone(), StatusCode::CONFLICT),
            (path, json!({ "reason": "no end" }), StatusCode::BAD_REQUEST),
            (path, json!({ "for_ms": 9_000, "reason": " " }), StatusCode::BAD_REQUEST),
            (path, json!({ "until": 5, "reason": "in the past" }), StatusCode::BAD_REQUEST),
        ] {
            let (status, response) = fixture.send("POST", path, Some(payload)).await;
            assert_eq!(status, expected, "{response}");
        }
        let mut dry = valid.clone();
        dry["dry_run"] = json!(true);
        assert_eq!(fixture.send("POST", path, Some(dry)).await.1["changed"], false);
        assert_eq!(health().await["codes"], json!(["OVERRIDE_INVALID"]), "nothing was muted yet");

        assert_eq!(fixture.send("POST", path, Some(valid)).await.1["changed"], true);
        let muted = health().await;
        assert_eq!(muted["codes"], json!([]), "{muted}");
        assert_eq!(muted["details"], json!([]), "{muted}");
        let mute = &muted["muted"][0];
        assert_eq!(mute["code"], json!("OVERRIDE_INVALID"));
        assert_eq!(mute["by"], json!("local"));
        assert_eq!(mute["reason"], "it comes back tomorrow");
        let message = mute["message"].as_str().unwrap();
        assert!(message.contains("goal copies-are-many has no key \"param.gone\""), "{mute}");
        let (_, text) = fixture.send("GET", "/metrics", None).await;
        assert!(
            text.as_str().unwrap().contains("trued_health_code{code=\"OVERRIDE_INVALID\"} 0"),
            "{text}"
        );
        let (_, audit) = fixture.send("GET", "/api/v1/audit", None).await;
        let entry = &audit["changes"][0];
        assert_eq!(entry["action"], json!("health.mute"));
        assert_eq!(entry["subject"], json!("OVERRIDE_INVALID"));

        let unmute = "/api/v1/health/OVERRIDE_INVALID/unmute";
        for changed in [true, false] {
            assert_eq!(fixture.send("POST", unmute, Some(json!({}))).await.1["changed"], changed);
            assert_eq!(health().await["codes"], json!(["OVERRIDE_INVALID"]));
        }
        let db = &fixture.api.admin.db;
        let expired = db.now().await.unwrap() - Duration::from_millis(1);
        pauses::put(
            db,
            &pauses::health_code_key("OVERRIDE_INVALID"),
            "ann",
            "known",
            Some(expired),
        )
        .await
        .unwrap();
        assert_eq!(
            health().await["codes"],
            json!(["OVERRIDE_INVALID"]),
            "the mute expires automatically"
        );
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn mutes_unmet_goal_by_name() {
    for fixture in fixtures().await {
        let path = Path::new("goals/copies-are-many.sql");
        merge(
            &fixture,
            &Goal::parse(path, RUNNING_GOAL, fixture.api.admin.source.engine()).unwrap(),
            1,
        )
        .await;
        let health = async || fixture.send("GET", "/api/v1/status", None).await.1["health"].clone();
        assert_eq!(health().await["level"], "HEALTH_WARN");
        let valid = json!({ "for_ms": 3_600_000, "reason": "they are being copied" });
        for (name, hint) in [
            (
                "copies-are-many",
                "`trued health mute GOAL_UNMET:copies-are-many --for 2h --reason TEXT`",
            ),
            ("GOAL_UNMET", "GOAL_UNMET:NAME"),
            (
                "GOAL_UNMET=copies-are-many",
                "`trued health mute GOAL_UNMET:copies-are-many --for 2h",
            ),
            ("copies-are-mny", "`trued health mute GOAL_UNMET:copies-are-many --for 2h"),
            ("zorkmid", "for an unmet goal: GOAL_UNMET:NAME"),
            ("GOAL_UNMET:copies-are-mny", "did you mean copies-are-many?"),
        ] {
            let path = format!("/api/v1/health/{name}/mute");
            let (status, body) = fixture.send("POST", &path, Some(valid.clone())).await;
            assert_eq!(status, StatusCode::NOT_FOUND, "{body}");
            assert!(body["hint"].as_str().unwrap().contains(hint), "{body}");
        }
        let (_, body) =
            fixture.send("POST", "/api/v1/health/copies-are-many/unmute", Some(json!({}))).await;
        assert!(
            body["hint"].as_str().unwrap().contains("`trued health unmute GOAL_UNMET:c"),
            "{body}"
        );
        let path = "/api/v1/health/goal_unmet:copies-are-many/mute";
        assert_eq!(fixture.send("POST", path, Some(valid.clone())).await.1["changed"], true);
        let quiet = health().await;
        assert_eq!(quiet["level"], "HEALTH_OK", "{quiet}");
        let mute = &quiet["muted"][0];
        assert_eq!(mute["code"], json!("GOAL_UNMET:copies-are-many"));
        assert_eq!(mute["by"], json!("local"));
        assert_eq!(mute["reason"], "they are being copied");
        let (_, text) = fixture.send("GET", "/metrics", None).await;
        assert!(
            text.as_str().unwrap().contains("trued_goal_muted{goal=\"copies-are-many\"} 1"),
            "{text}"
        );
        let (_, audit) = fixture.send("GET", "/api/v1/audit", None).await;
        let entry = &audit["changes"][0];
        assert_eq!(entry["action"], json!("health.mute"));
        assert_eq!(entry["subject"], mute["code"]);
        let (_, page) = fixture.send("GET", "/", None).await;
        assert!(
            !page.as_str().unwrap().contains("runbook/GOAL_UNMET"),
            "the page links to a runbook that does not exist: {page}"
        );
        let unmute = "/api/v1/health/GOAL_UNMET:copies-are-many/unmute";
        assert_eq!(fixture.send("POST", unmute, Some(json!({}))).await.1["changed"], true);
        assert!(health().await["muted"].is_null());
        assert_eq!(fixture.send("POST", path, Some(valid)).await.1["changed"], true);
        goals::register(&fixture.api.admin.db, &[]).await.unwrap();
        assert!(health().await["muted"].is_null(), "the mute is deleted with the goal");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn warning_of_goal_with_unmutable_code_cannot_be_muted() {
    for mut fixture in fixtures().await {
        let text = "-- goal: kept\n-- summary: K.\n-- subject: repository\n-- health: NO_REPLICA\n\
                    SELECT id AS repository_id FROM repositories WHERE replica_count = 0;\n";
        fixture.declare(text).await;
        let payload = json!({ "for_ms": 3_600_000, "reason": "known" });
        let (_, body) =
            fixture.send("POST", "/api/v1/health/GOAL_UNMET:kept/mute", Some(payload)).await;
        assert_eq!(body["hint"], "see docs/runbook/NO_REPLICA.md", "{body}");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn goal_name_takes_precedence_over_similar_code() {
    for fixture in fixtures().await {
        fixture.register("headroom-remains", "d").await;
        let payload = json!({ "for_ms": 3_600_000, "reason": "disks are ordered" });
        let (_, body) =
            fixture.send("POST", "/api/v1/health/headroom-remains/mute", Some(payload)).await;
        assert!(body["hint"].as_str().unwrap().contains("GOAL_UNMET:headroom-remains"), "{body}");
        fixture.scratch.close().await;
    }
}
