//! Tests debug rules through the API, on both database engines.

use super::dry_runs::{fixtures, seed_fleet};
use axum::http::StatusCode;
use serde_json::{Value, json};
use trued_db::debug_rules;
use trued_model::Timestamp;

const ADD: &str = "/api/v1/debug-rules/add";

fn request() -> Value {
    let definition = json!({ "action": "fail", "percent": 5, "repository": "a", "user": "ci",
        "fileserver": null, "delay_ms": null });
    json!({ "definition": definition, "for_ms": 600_000, "reason": "x", "dry_run": false })
}

#[tokio::test]
async fn rules_are_validated_bounded_shown_and_removed() {
    for mut fixture in fixtures().await {
        seed_fleet(&mut fixture).await;
        for (field, value, expected) in [
            ("/for_ms", json!(0), StatusCode::BAD_REQUEST),
            ("/for_ms", json!(3_600_001), StatusCode::BAD_REQUEST),
            ("/reason", json!(" "), StatusCode::BAD_REQUEST),
            ("/definition/percent", json!(0), StatusCode::BAD_REQUEST),
            ("/definition/percent", json!(101), StatusCode::BAD_REQUEST),
            ("/definition/action", json!("delay"), StatusCode::BAD_REQUEST),
            ("/definition/delay_ms", json!(5), StatusCode::BAD_REQUEST),
            ("/definition/user", json!(""), StatusCode::BAD_REQUEST),
            ("/definition/repository", json!("missing"), StatusCode::NOT_FOUND),
            ("/definition/fileserver", json!("missing"), StatusCode::NOT_FOUND),
            ("/dry_run", json!(true), StatusCode::OK),
        ] {
            let mut payload = request();
            *payload.pointer_mut(field).unwrap() = value;
            let (status, response) = fixture.send("POST", ADD, Some(payload)).await;
            assert_eq!(status, expected, "{field}: {response}");
        }
        let rules =
            async || fixture.send("GET", "/api/v1/debug-rules", None).await.1["rules"].take();
        assert_eq!(rules().await, json!([]));

        assert_eq!(fixture.send("POST", ADD, Some(request())).await.1["changed"], true);
        let notes = fixture.send("GET", "/api/v1/status", None).await.1["notes"].to_string();
        assert!(notes.contains("debug rule 1: fail 5% of reads of a by user ci until"), "{notes}");

        let db = &fixture.api.admin.db;
        let definition = debug_rules::current(db).await.unwrap().remove(0).definition;
        debug_rules::add(db, &definition, Timestamp::from_millis(1), "ann", "expired")
            .await
            .unwrap();
        assert_eq!(rules().await.as_array().unwrap().len(), 1);
        for _ in 1..16 {
            debug_rules::add(db, &definition, Timestamp::MAX, "ann", "x").await.unwrap();
        }
        let (_, response) = fixture.send("POST", ADD, Some(request())).await;
        assert!(response.to_string().contains("limit of 16 debug rules"), "{response}");

        for (dry_run, changed) in [(true, false), (false, true), (false, false)] {
            let remove = json!({ "id": 1, "dry_run": dry_run });
            let response = fixture.send("POST", "/api/v1/debug-rules/remove", Some(remove)).await;
            assert_eq!(response.1["changed"], changed);
        }
        assert_eq!(rules().await.as_array().unwrap().len(), 15);
        fixture.scratch.close().await;
    }
}
