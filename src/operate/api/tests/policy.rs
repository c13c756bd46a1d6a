//! Tests labels, fileserver weights and the default replication factor.

use super::{ApiFixture, fixture};
use axum::http::StatusCode;
use serde_json::{Value, json};

async fn get(fixture: &ApiFixture, path: &str) -> Value {
    fixture.send("GET", path, None).await.1
}

#[tokio::test]
async fn labels_apply_to_all_fileservers_or_none() {
    let fixture = fixture().await;
    fixture.add_fileservers(3).await;
    let label =
        async |payload| fixture.send("POST", "/api/v1/labels/fileservers", Some(payload)).await;
    let names = json!(["fs-1", "2", "fs-2"]);
    let set = json!({ "disk": "hdd" });
    for (payload, expected) in [
        (json!({ "names": ["fs-1", "fs-9"], "set": set }), StatusCode::NOT_FOUND),
        (json!({ "names": [], "set": set }), StatusCode::BAD_REQUEST),
        (json!({ "names": vec!["fs-1"; 1_001], "set": set }), StatusCode::BAD_REQUEST),
        (json!({ "names": names }), StatusCode::BAD_REQUEST),
        (json!({ "names": names, "set": { "a b": "" } }), StatusCode::BAD_REQUEST),
        (json!({ "names": names, "set": set, "remove": ["disk"] }), StatusCode::BAD_REQUEST),
        (json!({ "names": names, "set": set, "dry_run": true }), StatusCode::OK),
    ] {
        let (status, response) = label(payload).await;
        assert!(status == expected && response["changed"] != true, "{status} {response}");
    }
    assert_eq!(get(&fixture, "/api/v1/fileservers/fs-1").await["labels"], json!({}));
    let payload = json!({ "names": names, "set": set });
    let message = "fs-1 now has labels disk=hdd; the change applies to 1 other";
    assert_eq!(label(payload.clone()).await.1, json!({ "changed": true, "message": message }));
    assert_eq!(label(payload).await.1["changed"], false);
    let list = get(&fixture, "/api/v1/fileservers").await;
    let labels = [0, 1, 2].map(|index| &list["fileservers"][index]["labels"]);
    assert_eq!(labels, [&set, &set, &json!({})]);
    let audit = get(&fixture, "/api/v1/audit?subject=fs-2").await;
    assert_eq!(audit["changes"][0]["detail"], json!({ "was": {}, "is": set }));
    for page in ["/fileservers", "/fileservers/fs-2"] {
        assert!(get(&fixture, page).await.to_string().contains("disk=hdd"), "{page}");
    }
    fixture.scratch.close().await;
}

#[tokio::test]
async fn repository_labels_are_shown_and_fixed_after_removal() {
    let fixture = fixture().await;
    fixture.add_fileservers(3).await;
    let plan = fixture.add_repository("a", 3).await;
    let payload = json!({ "names": [plan.id.to_string()], "set": { "tier": "prod" } });
    let label =
        async || fixture.send("POST", "/api/v1/labels/repositories", Some(payload.clone())).await.0;
    assert_eq!(label().await, StatusCode::OK);
    assert_eq!(get(&fixture, "/api/v1/repositories/a").await["labels"], payload["set"]);
    assert!(get(&fixture, "/repositories/a").await.to_string().contains("tier=prod"));
    fixture.send("POST", "/api/v1/repositories/a/remove", Some(json!({ "reason": "x" }))).await;
    assert_eq!(label().await, StatusCode::CONFLICT);
    fixture.scratch.close().await;
}

#[tokio::test]
async fn weight_zero_excludes_a_fileserver_from_imports() {
    let fixture = fixture().await;
    fixture.add_fileservers(3).await;
    let set =
        async |payload| fixture.send("PUT", "/api/v1/fileservers/fs-1/weight", Some(payload)).await;
    assert_eq!(set(json!({ "weight": 1_001 })).await.0, StatusCode::BAD_REQUEST);
    for (dry_run, changed) in [(true, false), (false, true), (false, false)] {
        assert_eq!(set(json!({ "weight": 0, "dry_run": dry_run })).await.1["changed"], changed);
    }
    assert_eq!(get(&fixture, "/api/v1/fileservers/fs-1").await["weight"], 0);
    let plan = fixture.preview_import("a").await;
    assert!(plan.planned.iter().all(|target| target.fileserver != "fs-1"), "{plan:?}");
    fixture.scratch.close().await;
}

#[tokio::test]
async fn default_replication_factor_applies_to_new_imports() {
    let mut fixture = fixture().await;
    fixture.install(&[]).await;
    fixture.add_fileservers(4).await;
    let set = async |factor| fixture.set_values(json!({ "replication.default": factor })).await;
    let planned = async |name: &str| {
        fixture.import(name, "dry_run=true", "").await.1["replication_factor"].clone()
    };
    assert_eq!(set("0").await.0, StatusCode::BAD_REQUEST);
    assert_eq!(planned("new").await, 3);
    let response = set("4").await.1;
    assert!(
        response["changed"] == true && response["plan"]["review"]["warnings"] == json!([]),
        "{response}"
    );
    assert_eq!(set("4").await.1["changed"], false);
    let values = &get(&fixture, "/api/v1/policy").await["values"];
    assert_eq!(
        values["replication.default"],
        json!({ "value": "4", "source": "policy.toml", "default": "3" })
    );
    assert_eq!(
        values["replication.minimum"],
        json!({ "value": "2", "source": "built-in", "default": "2" })
    );
    assert_eq!(planned("new").await, 4);
    assert_eq!(fixture.preview_import("explicit").await.replication_factor, 3);
    for (factor, warning) in [("7", "will be under-replicated"), ("8", "will fail")] {
        let response = set(factor).await.1;
        assert!(response.to_string().contains(warning), "{response}");
    }
    fixture.scratch.close().await;
}

#[tokio::test]
async fn factor_below_the_minimum_is_refused() {
    let mut fixture = fixture().await;
    fixture.install(&[]).await;
    fixture.add_fileservers(3).await;
    fixture.add_repository("a", 3).await;
    let one = json!({ "replication_factor": 1 });
    let requests = async || {
        let path = "/api/v1/repositories/a/replication-factor";
        [
            fixture.import("b", "replication_factor=1&dry_run=true", "").await,
            fixture.send("PUT", path, Some(one.clone())).await,
        ]
    };
    for (code, body) in requests().await {
        assert_eq!(code, StatusCode::BAD_REQUEST, "{body}");
        assert!(body.to_string().contains("minimum replication factor is 2"), "{body}");
    }

    for (minimum, expected) in [(4, StatusCode::BAD_REQUEST), (1, StatusCode::OK)] {
        let payload = json!({ "set": { "replication.minimum": minimum.to_string() } });
        assert_eq!(fixture.change_policy(payload, Some(0)).await.0, expected);
    }
    for (code, body) in requests().await {
        assert!(code.is_success(), "{body}");
    }
    fixture.scratch.close().await;
}
