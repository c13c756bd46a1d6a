//! Tests imports against fake agents.

use super::{ApiFixture, fixture, status};
use axum::body::Bytes;
use axum::http::StatusCode;
use axum::response::IntoResponse as _;
use axum::routing::{post, put};
use axum::{Json, Router};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use trued_db::Database;
use trued_db::storage::repositories::unfinished;
use trued_db::testing::query;
use trued_db::topology::fileservers;
use trued_model::checksum::Checksum;
use trued_model::wire::{ImportResponse, PackResponse, RpcErrorCode};
use trued_model::{ByteSize, Timestamp};
use trued_testkit::agent::{reject, start_fileserver};

use Agent::{Drained, Rejects, Writes};

#[derive(Clone, Copy)]
enum Agent {
    /// Reports a checksum that consists of this byte.
    Writes(u8),
    Rejects(RpcErrorCode),
    /// Is drained while it writes checksum 7.
    Drained,
}

fn routes(db: Database, number: u8, agent: Agent) -> Router {
    let bytes = ByteSize::new(10);
    let pack = move |body: Bytes| async move {
        assert_eq!(body, "PACK");
        match agent {
            Rejects(code) => reject(code),
            Writes(_) | Drained => Json(PackResponse { bytes, objects: 1 }).into_response(),
        }
    };
    let finish = move |_: Bytes| async move {
        let sum = match agent {
            Rejects(code) => return reject(code),
            Writes(sum) => sum,
            Drained => {
                let sql = r"
                    UPDATE fileservers
                       SET intent = 'quiesce'
                     WHERE name = $1";
                query(&db, sql).bind(format!("fs-{number}")).execute().await.unwrap();
                7
            }
        };
        let checksum = Checksum { key: 1, sum: [sum; 32] };
        Json(ImportResponse { checksum, bytes }).into_response()
    };
    Router::new()
        .route("/v1/repositories/{id}/import/pack", put(pack))
        .route("/v1/repositories/{id}/import", post(finish))
}

async fn fleet(agents: &[Agent]) -> (ApiFixture, JoinSet<()>) {
    let fixture = fixture().await;
    let db = &fixture.api.admin.db;
    let mut running = JoinSet::new();
    for (&agent, number) in agents.iter().zip(1..) {
        let routes = routes(db.clone(), number, agent);
        let id = start_fileserver(db, &mut running, number, routes).await;
        let status = status(&format!("fs-{number}"), number);
        fileservers::record_status(db, id, &status, Timestamp::from_millis(1)).await.unwrap();
    }
    (fixture, running)
}

fn holders(result: &Value) -> Vec<&str> {
    let replicas = result["repository"]["replicas"].as_array().into_iter().flatten();
    replicas.map(|replica| replica["fileserver"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn import_is_placed_labelled_and_audited_once() {
    let (fixture, _agents) = fleet(&[Writes(7); 4]).await;
    let options = "labels=tier%3Dprod,old%3D&ignore_storage_limit=true&reason=moved";
    let (_, result) = fixture.import("a/b", options, "PACK").await;
    assert_eq!(holders(&result).len(), 3, "{result}");
    let (_, details) = fixture.send("GET", "/api/v1/repositories/a%2Fb", None).await;
    assert_eq!(details, result["repository"]);
    assert_eq!(details["labels"], json!({ "tier": "prod", "old": "" }));
    assert_eq!(fixture.import("a/b", options, "PACK").await.1["code"], "refused");

    let (_, audit) =
        fixture.send("GET", "/api/v1/audit?subject=a/b&action=repo.import", None).await;
    let [entry] = audit["changes"].as_array().unwrap().as_slice() else { panic!("{audit}") };
    assert_eq!(entry["reason"], "moved");
    assert_eq!(entry["detail"]["ignore_storage_limit"], true);
}

#[tokio::test]
async fn only_agreeing_replicas_on_serving_fileservers_count() {
    for (agents, expected, text) in [
        ([Writes(7), Writes(8), Writes(7)], vec!["fs-1", "fs-3"], ""),
        ([Writes(7), Writes(8), Writes(9)], vec![], "1 of 3 replicas were created"),
        ([Drained, Writes(7), Writes(7)], vec!["fs-2", "fs-3"], "it is set to quiesce"),
        ([Drained, Drained, Writes(7)], vec![], "fs-2: it is set to quiesce"),
    ] {
        let (fixture, _agents) = fleet(&agents).await;
        let (_, result) = fixture.import("a", "", "PACK").await;
        assert_eq!(holders(&result), expected, "{result}");
        assert!(result.to_string().contains(text), "{result}");
    }
}

#[tokio::test]
async fn failed_import_is_audited() {
    let (fixture, _agents) = fleet(&[Writes(7), Writes(8), Writes(9)]).await;
    assert_eq!(fixture.import("a", "", "PACK").await.1["code"], "refused");
    let (_, audit) = fixture.send("GET", "/api/v1/audit?subject=a", None).await;
    assert_eq!(audit["changes"][0]["action"], "repo.begin-import", "{audit}");
}

#[tokio::test]
async fn repeated_import_keeps_its_id_and_factor_and_replaces_full_fileservers() {
    let full = Rejects(RpcErrorCode::DiskFull);
    let (fixture, _agents) = fleet(&[full, full, Writes(7), Writes(7), Writes(7)]).await;
    let id = fixture.begin_import("a").await.id;
    assert_eq!(fixture.import("a", "", "PACK").await.1["code"], "replanned");
    let (_, result) = fixture.import("a", "replication_factor=4", "PACK").await;
    assert_eq!(holders(&result), ["fs-3", "fs-4", "fs-5"], "{result}");
    assert_eq!(result["repository"]["id"], id.0);
    assert_eq!(result["replication_factor"], 3);
}

#[tokio::test]
async fn failed_import_is_abandoned_only_if_it_is_not_worth_resuming() {
    use RpcErrorCode::{BadRequest, DatabaseBehind, DiskFull, Exists, Failed};
    for (codes, text, is_kept) in [
        ([DiskFull, Failed], "free space", true),
        ([Failed, Failed], "to resume", true),
        ([BadRequest, BadRequest], "bad-request", false),
        ([Exists, Failed], "replanned", false),
        // These may be a repository that a restored database has lost.
        ([Exists, Exists], "trued repo abandon", true),
        ([Exists, DatabaseBehind], "trued repo abandon", true),
    ] {
        let (fixture, _agents) = fleet(&[Rejects(codes[0]), Rejects(codes[1]), Writes(7)]).await;
        let import = fixture.begin_import("a").await;
        let (_, problem) = fixture.import("a", "", "PACK").await;
        assert!(problem.to_string().contains(text), "{problem}");
        let found = unfinished::find(&fixture.api.admin.db, import.id).await.unwrap();
        assert_eq!(found.map(|found| found.plan), is_kept.then_some(import), "{codes:?}");
        let (status, _) = fixture.send("GET", "/api/v1/repositories/a", None).await;
        assert_eq!(status, StatusCode::NOT_FOUND);
    }
}

#[tokio::test]
async fn repeated_import_does_not_return_to_full_fileservers() {
    let full = Rejects(RpcErrorCode::DiskFull);
    let (fixture, _agents) = fleet(&[full, full, Writes(7), full, full]).await;
    fixture.begin_import("a").await;
    let (_, problem) = fixture.import("a", "", "PACK").await;
    let options = format!("avoid={}", problem["avoid"].as_str().unwrap());
    let (_, problem) = fixture.import("a", &options, "PACK").await;
    assert!(problem["hint"].as_str().unwrap().contains("free space"), "{problem}");
    assert_eq!(fixture.import("a", "avoid=x", "PACK").await.1["code"], "bad-request");
}

#[tokio::test]
async fn import_uses_distinct_racks() {
    let (fixture, _agents) = fleet(&[Writes(7); 6]).await;
    let sql = r"
        UPDATE fileservers
           SET rack_id = (SELECT min(id) FROM racks)
         WHERE name <= 'fs-4'";
    query(&fixture.api.admin.db, sql).execute().await.unwrap();
    let (_, result) = fixture.import("a", "", "PACK").await;
    assert!(matches!(holders(&result)[..], [_, "fs-5", "fs-6"]), "{result}");
}
