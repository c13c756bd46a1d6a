//! Tests changing the fleet's choice of a store for Git LFS objects.

use super::{ApiFixture, fixture};
use axum::http::StatusCode;
use serde_json::{Value, json};
use trued_db::storage::lfs::{self, LfsRecord, choice};
use trued_model::ByteSize;

const PATH: &str = "/api/v1/lfs/store";

async fn set(fixture: &ApiFixture, store: &str) -> Value {
    fixture.send("PUT", PATH, Some(json!({ "store": store, "reason": "a test" }))).await.1
}

async fn show(fixture: &ApiFixture) -> Value {
    fixture.send("GET", PATH, None).await.1
}

async fn assert_refused(fixture: &ApiFixture, store: &str, expected: &str) {
    let request = json!({ "store": store, "reason": "a test", "dry_run": true });
    let (status, response) = fixture.send("PUT", PATH, Some(request)).await;
    assert_eq!(status, StatusCode::CONFLICT, "{response}");
    assert!(response["message"].as_str().unwrap().contains(expected), "{response}");
}

async fn add_object(fixture: &ApiFixture, is_replicated: bool) {
    fixture.add_fileservers(3).await;
    let id = fixture.add_repository("a", 3).await.id;
    let record = LfsRecord::unchecked("a".repeat(64), ByteSize::new(7), is_replicated);
    lfs::record_unchecked(&fixture.api.admin.db, id, &[record]).await.unwrap();
}

#[tokio::test]
async fn lfs_is_turned_off_only_without_objects_on_the_fileservers() {
    let fixture = fixture().await;
    for store in ["off", "fileservers"] {
        let dry_run = json!({ "store": store, "reason": "a test", "dry_run": true });
        assert_eq!(fixture.send("PUT", PATH, Some(dry_run)).await.1["changed"], false);
        assert_eq!(set(&fixture, store).await["changed"], true);
        assert_eq!(set(&fixture, store).await["changed"], false);
        assert_eq!(show(&fixture).await["store"], store);
    }
    add_object(&fixture, true).await;
    assert_refused(&fixture, "off", "may have LFS objects").await;
    fixture.scratch.close().await;
}

#[tokio::test]
async fn objects_from_before_lfs_was_off_move_only_from_their_store() {
    let fixture = fixture().await;
    let db = &fixture.api.admin.db;
    choice::choose_external(db, "/lfs").await.unwrap();
    add_object(&fixture, false).await;
    assert_eq!(set(&fixture, "off").await["changed"], true);
    assert_refused(&fixture, "fileservers", "1 LFS object").await;

    choice::choose_external(db, "/lfs").await.unwrap();
    assert_eq!(set(&fixture, "fileservers").await["changed"], true);
    assert_eq!(set(&fixture, "fileservers").await["changed"], false);
    let status = show(&fixture).await;
    assert_eq!([&status["store"], &status["url"]], ["moving", "/lfs"]);
    assert_eq!([&status["objects_left"], &status["bytes_left"]], [1, 7]);
    assert_refused(&fixture, "off", "move from /lfs").await;
    fixture.scratch.close().await;
}
