//! Tests planning, replanning and abandoning imports, and finishing them after a drain.

use super::{ApiFixture, CLIENT_KEY, assert_same_plan, fixture};
use axum::http::StatusCode;
use serde_json::json;
use trued_api_types::ImportPlan;

fn names(plan: &ImportPlan) -> Vec<&str> {
    plan.replicas.iter().map(|replica| replica.to.name.as_str()).collect()
}

#[tokio::test]
async fn replaces_full_fileservers_and_keeps_new_plan() {
    let fixture = fixture().await;
    fixture.add_fileservers(5).await;
    let first = fixture.plan("a").await;
    let replan = async |full: &[&str]| {
        let payload = json!({
            "name": "a", "object_format": "sha1", "replication_factor": 3,
            "bytes": 10, "client_key": CLIENT_KEY, "full": full,
        });
        fixture.send("POST", "/api/v1/imports", Some(payload)).await
    };
    let (status, plan) = replan(&names(&first)[..1]).await;
    assert_eq!(status, StatusCode::OK, "{plan}");
    let second: ImportPlan = serde_json::from_value(plan).unwrap();
    assert_eq!(second.id, first.id);
    assert_eq!(names(&second).len(), 3);
    assert_eq!(names(&second)[..2], names(&first)[1..], "fileservers with free space are kept");
    assert!(!names(&second).contains(&names(&first)[0]));
    assert_same_plan(&fixture.plan("a").await, &second, "a later run");
    let (status, problem) = replan(&["fs-1", "fs-2", "fs-3", "fs-4"]).await;
    assert_eq!(status, StatusCode::CONFLICT, "{problem}");
    assert_same_plan(&fixture.plan("a").await, &second, "a rejected request");
    fixture.scratch.close().await;
}

#[tokio::test]
async fn audits_plan_and_abandon() {
    let fixture = fixture().await;
    fixture.add_fileservers(4).await;
    let plan = fixture.plan("a").await;
    fixture.plan("a").await;
    let full = names(&plan)[0];
    let payload = json!({
        "name": "a", "object_format": "sha1", "replication_factor": 3,
        "bytes": 10, "client_key": CLIENT_KEY, "full": [full],
    });
    fixture.send("POST", "/api/v1/imports", Some(payload)).await;
    let abandon = format!("/api/v1/imports/{}/abandon", plan.id);
    let (status, response) = fixture.send("POST", &abandon, Some(json!({}))).await;
    assert_eq!(status, StatusCode::OK, "{response}");
    let (_, audit) = fixture.send("GET", "/api/v1/audit?subject=a", None).await;
    let actions: Vec<_> =
        audit["changes"].as_array().unwrap().iter().map(|entry| entry["action"].clone()).collect();
    let planned = "repo.plan-import";
    let abandoned = "repo.abandon-import";
    assert_eq!(actions, [abandoned, planned, planned], "a no-op is not audited: {audit}");
    assert_eq!(audit["changes"][2]["detail"]["fileservers"].as_array().unwrap().len(), 3);
    fixture.scratch.close().await;
}

#[tokio::test]
async fn skips_fileserver_drained_after_planning() {
    let fixture = fixture().await;
    fixture.add_fileservers(5).await;
    let quiesce = async |name: &str| {
        let path = format!("/api/v1/fileservers/{name}/intent");
        let (status, response) =
            fixture.send("PUT", &path, Some(json!({ "intent": "quiesce" }))).await;
        assert_eq!(status, StatusCode::OK, "{response}");
    };
    let finish = async |plan: &ImportPlan| {
        let path = format!("/api/v1/imports/{}/finish", plan.id);
        fixture.send("POST", &path, Some(ApiFixture::receipts(plan, &[7, 7, 7]))).await
    };
    let first = fixture.plan("a").await;
    let other = fixture.plan("b").await;
    quiesce(names(&first)[0]).await;
    let (status, details) = finish(&first).await;
    assert_eq!(status, StatusCode::OK, "{details}");
    let replicas = details["replicas"].as_array().unwrap();
    let on: Vec<_> =
        replicas.iter().map(|replica| replica["fileserver"].as_str().unwrap()).collect();
    assert!(
        on.len() == 2 && !on.contains(&names(&first)[0]),
        "the missing replica becomes a finding: {details}"
    );
    for name in names(&other) {
        quiesce(name).await;
    }
    let (status, problem) = finish(&other).await;
    assert_eq!(status, StatusCode::CONFLICT, "{problem}");
    let message = problem["message"].as_str().unwrap();
    assert!(
        message.starts_with(
            "cannot finish the import: only 0 of 2 required replicas have the same checksum: "
        ) && message.contains(" is set to quiesce"),
        "{message}"
    );
    fixture.scratch.close().await;
}
