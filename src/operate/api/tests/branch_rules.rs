//! Tests branch rules through the API, on both database engines.

use super::dry_runs::{fixtures, seed_fleet};
use axum::http::StatusCode;
use serde_json::{Value, json};
use trued_api_types::BranchRuleList;

const SET: &str = "/api/v1/branch-rules/set";
const REMOVE: &str = "/api/v1/branch-rules/remove";

fn request(name: &str, repository: &str) -> Value {
    let definition = json!({ "repositories": [repository], "refs": ["refs/heads/main"] });
    json!({ "name": name, "definition": definition })
}

#[tokio::test]
async fn rules_are_validated_listed_by_repository_and_removed() {
    for mut fixture in fixtures().await {
        seed_fleet(&mut fixture).await;
        let names = async |query: &str| {
            let (_, list) =
                fixture.send("GET", &format!("/api/v1/branch-rules{query}"), None).await;
            let list: BranchRuleList = serde_json::from_value(list).unwrap();
            list.rules.into_iter().map(|rule| rule.name).collect::<Vec<_>>()
        };
        for (field, value, expected) in [
            ("name", json!("a b"), StatusCode::BAD_REQUEST),
            ("definition", json!({ "refs": [] }), StatusCode::BAD_REQUEST),
            ("definition", json!({ "refs": ["main"] }), StatusCode::BAD_REQUEST),
            ("dry_run", json!(true), StatusCode::OK),
        ] {
            let mut payload = request("main", "a");
            payload[field] = value;
            let (status, response) = fixture.send("POST", SET, Some(payload)).await;
            assert_eq!(status, expected, "{field}: {response}");
        }
        assert_eq!(names("").await, [""; 0]);

        for (name, repository, changed) in [("y", "a", true), ("y", "a", false), ("x", "z", true)] {
            let (_, response) = fixture.send("POST", SET, Some(request(name, repository))).await;
            assert_eq!(response["changed"], changed, "{response}");
        }
        assert_eq!(names("").await, ["x", "y"]);
        assert_eq!(names("?repository=a").await, ["y"]);

        for (dry_run, changed) in [(true, false), (false, true), (false, false)] {
            let remove = json!({ "name": "x", "dry_run": dry_run });
            assert_eq!(fixture.send("POST", REMOVE, Some(remove)).await.1["changed"], changed);
        }
        assert_eq!(names("").await, ["y"]);
        fixture.scratch.close().await;
    }
}
