//! Tests quota overrides through the API, on both database engines.

use super::dry_runs::{fixtures, seed_fleet};
use axum::http::StatusCode;
use serde_json::{Value, json};
use trued_api_types::QuotaList;

const SET: &str = "/api/v1/quotas/set";
const UNSET: &str = "/api/v1/quotas/unset";

fn request(dimension: &str, name: &str) -> Value {
    json!({ "dimension": dimension, "name": name, "percent": 5, "for_ms": 600_000, "reason": "x" })
}

#[tokio::test]
#[ignore = "slow"]
async fn overrides_are_validated_normalized_and_unset() {
    for mut fixture in fixtures().await {
        seed_fleet(&mut fixture).await;
        let names = async || {
            let (_, list) = fixture.send("GET", "/api/v1/quotas", None).await;
            let list: QuotaList = serde_json::from_value(list).unwrap();
            list.overrides.into_iter().map(|entry| entry.name).collect::<Vec<_>>()
        };
        for (field, value, expected) in [
            ("percent", json!(101), StatusCode::BAD_REQUEST),
            ("for_ms", json!(0), StatusCode::BAD_REQUEST),
            ("for_ms", json!(2_592_000_001_i64), StatusCode::BAD_REQUEST),
            ("reason", json!(" "), StatusCode::BAD_REQUEST),
            ("name", json!(""), StatusCode::BAD_REQUEST),
            ("dimension", json!("address"), StatusCode::BAD_REQUEST),
            ("dimension", json!("repository"), StatusCode::NOT_FOUND),
            ("dry_run", json!(true), StatusCode::OK),
        ] {
            let mut payload = request("user", "ci");
            payload[field] = value;
            let (status, response) = fixture.send("POST", SET, Some(payload)).await;
            assert_eq!(status, expected, "{field}: {response}");
        }
        assert_eq!(names().await, [""; 0]);

        for (dimension, name) in [
            ("address", "::ffff:192.0.2.1"),
            ("address", "2001:db8::1"),
            ("address", "2001:db8::2"),
            ("repository", "a"),
            ("user", "ci"),
        ] {
            let (_, response) = fixture.send("POST", SET, Some(request(dimension, name))).await;
            assert_eq!(response["changed"], true, "{response}");
        }
        assert_eq!(names().await, ["192.0.2.1", "2001:db8::", "a", "ci"]);

        for (dry_run, changed) in [(true, false), (false, true), (false, false)] {
            let unset =
                json!({ "dimension": "address", "name": "2001:db8::3", "dry_run": dry_run });
            assert_eq!(fixture.send("POST", UNSET, Some(unset)).await.1["changed"], changed);
        }
        assert_eq!(names().await, ["192.0.2.1", "a", "ci"]);
        fixture.scratch.close().await;
    }
}
