//! Tests the operations whose role depends on what the request would change.

use super::*;
use crate::tests::dry_runs::seed_fleet;

async fn status_as(fixture: &ApiFixture, token: &str, route: &str, body: &Value) -> StatusCode {
    let (method, path) = route.split_once(' ').unwrap();
    let bearer = format!("Bearer {token}");
    let headers = [("content-type", "application/json"), ("authorization", bearer.as_str())];
    let path = format!("/api/v1{path}");
    fixture.send_remote(method, &path, &headers, &body.to_string()).await.status()
}

#[tokio::test]
async fn only_an_admin_bypasses_or_lifts_a_branch_rule() {
    let mut fixture = fixture().await;
    seed_fleet(&mut fixture).await;
    let operator = fixture.token("olga", "operator").await;
    let admin = fixture.token("ann", "admin").await;
    let definition = json!({ "labels": { "tier": "1" }, "refs": ["refs/heads/main"] });
    let rule = json!({ "name": "main", "definition": definition });
    assert_eq!(status_as(&fixture, &admin, "POST /branch-rules/set", &rule).await, 200);

    let id = "1".repeat(40);
    let create = |name: &str| json!({ "changes": [{ "name": name, "new": id }] });
    let delete = |name: &str| json!({ "changes": [{ "name": name, "old": id }] });
    let label = |tier| json!({ "names": ["a"], "set": { "tier": tier }, "dry_run": tier != "1" });
    let (_, shown) = fixture.send("GET", "/api/v1/repositories/a", None).await;
    let adopt = json!({ "from": shown["replicas"][0]["fileserver"], "reason": "x" });
    audited::record_push(&fixture, serde_json::from_value(shown["id"].clone()).unwrap()).await;
    let head = json!({ "branch": "topic" });
    let remove = json!({ "reason": "x" });
    for (route, body, needs_admin) in [
        ("POST /labels/repositories", label("1"), false),
        ("POST /labels/repositories", label("2"), true),
        ("POST /repositories/a/refs", delete("refs/heads/topic"), false),
        ("POST /repositories/a/refs", delete("refs/heads/main"), true),
        ("POST /repositories/b/refs", delete("refs/heads/main"), false),
        ("POST /repositories/a/refs", create("refs/heads/main"), true),
        ("POST /repositories/a/refs", create("refs/tags/main"), true),
        ("POST /repositories/a/refs", create(&format!("refs/replace/{id}")), true),
        ("POST /repositories/a/refs", delete("HEAD"), true),
        ("POST /repositories/a/undo", json!({}), true),
        ("PUT /repositories/a/head", head.clone(), true),
        ("PUT /repositories/b/head", head, false),
        ("POST /repositories/a/adopt", adopt, true),
        ("POST /repositories/a/remove", remove.clone(), true),
        ("POST /repositories/b/remove", remove, false),
    ] {
        let mut status = status_as(&fixture, &operator, route, &body).await;
        if needs_admin {
            assert_eq!(status, StatusCode::FORBIDDEN, "{route} {body}");
            status = status_as(&fixture, &admin, route, &body).await;
        }
        assert_eq!(status, StatusCode::OK, "{route} {body}");
    }
    fixture.scratch.close().await;
}

#[tokio::test]
async fn only_an_admin_postpones_repairs_beyond_a_day() {
    let fixture = fixture().await;
    let operator = fixture.token("olga", "operator").await;
    for (wait, expected) in [(86_400_000, StatusCode::OK), (86_400_001, StatusCode::FORBIDDEN)] {
        let body = json!({ "ids": [1], "wait_ms": wait, "reason": "x" });
        assert_eq!(status_as(&fixture, &operator, "POST /backlog/cancel", &body).await, expected);
    }
    fixture.scratch.close().await;
}
