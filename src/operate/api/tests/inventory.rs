//! Tests the comparison of the disks against fake agents.

use super::fixture;
use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use serde_json::json;
use tokio::task::JoinSet;
use trued_model::wire::RpcErrorCode;
use trued_testkit::agent::{reject, start_fileserver};

#[tokio::test]
async fn failure_of_an_agent_is_no_internal_error() {
    let fixture = fixture().await;
    let mut running = JoinSet::new();
    let agents = [
        get(async || reject(RpcErrorCode::Forbidden)),
        get(async || reject(RpcErrorCode::DiskFailing)),
        get(async || "no JSON"),
    ];
    for (contents, number) in agents.into_iter().zip(1..) {
        let routes = Router::new().route("/v1/contents", contents);
        start_fileserver(&fixture.api.admin.db, &mut running, number, routes).await;
        let name = format!("fs-{number}");
        let request = Some(json!({ "fileservers": [name] }));
        let (status, error) = fixture.send("POST", "/api/v1/inventory/verify", request).await;
        assert_eq!(status, StatusCode::CONFLICT, "{error}");
        assert!(error["message"].as_str().unwrap().contains(&format!("{name} at https://")));
        assert!(error["hint"].is_string(), "{error}");
    }
    fixture.scratch.close().await;
}
