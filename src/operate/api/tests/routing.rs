//! Tests routing rules and overrides through the API, on both database engines.

use super::dry_runs::{fixtures, seed_fleet};
use axum::http::StatusCode;
use serde_json::json;
use trued_api_types::{RouteExplanation, RouteOverrideResponse};
use trued_db::access::secrets::{self, Secret};
use trued_model::Timestamp;
use trued_model::route_override::RouteOverride;

#[tokio::test]
async fn invalid_rules_are_refused_and_valid_ones_are_explained_and_overridden() {
    for mut fixture in fixtures().await {
        seed_fleet(&mut fixture).await;
        fixture.install(&[]).await;
        let explain = async || {
            let path = "/api/v1/routing/explain?repository=b&user=ci";
            let (_, body) = fixture.send("GET", path, None).await;
            serde_json::from_value::<RouteExplanation>(body).unwrap()
        };
        let set = async |rules: &str| {
            fixture.change_policy(json!({ "set": { "routing.rules": rules } }), Some(0)).await
        };
        let replicas = explain().await.replicas;
        let pinned = "/read user=ci => /label/canary | /fail";
        let (_, response) = set(pinned).await;
        assert!(response.to_string().contains("no fileserver matches /label/canary"), "{response}");
        let label = json!({ "names": [replicas[1]], "set": { "canary": "" } });
        fixture.send("POST", "/api/v1/labels/fileservers", Some(label)).await;
        assert_eq!(set("/read => /canary").await.0, StatusCode::BAD_REQUEST);
        assert_eq!(set(pinned).await.1["changed"], false);
        let (_, policy) = fixture.send("GET", "/api/v1/policy", None).await;
        assert_eq!(policy["values"]["routing.rules"]["value"], pinned);
        assert_eq!(explain().await.order, [[replicas[1].as_str()]]);

        let issue = async |fileserver: &str, for_ms: i64| {
            let payload = json!({
                "repository": "b", "fileserver": fileserver, "for_ms": for_ms, "reason": "x"
            });
            fixture.send("POST", "/api/v1/routing/overrides", Some(payload)).await
        };
        let db = &fixture.api.admin.db;
        let fleet = trued_db::topology::fileservers::all(db).await.unwrap();
        let other = fleet.iter().find(|one| !replicas.contains(&one.name)).unwrap();
        assert_eq!(issue(&other.name, 1_000).await.0, StatusCode::CONFLICT);
        assert_eq!(issue(&replicas[0], 86_400_001).await.0, StatusCode::BAD_REQUEST);
        let issued: RouteOverrideResponse =
            serde_json::from_value(issue(&replicas[0], 1_000).await.1).unwrap();
        let key = secrets::find(db, Secret::RouteOverride).await.unwrap().unwrap();
        let id = trued_db::serving::routing::by_name(db, "b", "b").await.unwrap().unwrap().id;
        let verified =
            RouteOverride::verify(&issued.token.unwrap(), &key, id, Timestamp::EPOCH).unwrap();
        assert_eq!(verified.fileserver, replicas[0]);
        assert_eq!(verified.expires_at, issued.expires_at);
        fixture.scratch.close().await;
    }
}
