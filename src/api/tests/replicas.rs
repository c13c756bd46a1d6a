//! Tests how replica health is reported, on both database engines.

use super::ApiFixture;
use super::dry_runs::fixtures;
use serde_json::json;
use trued_db::fileservers::{self, HealthAssessment};
use trued_model::fleet::Health;

/// Imports a repository with three healthy replicas.
async fn import_repository(fixture: &ApiFixture, name: &str) {
    let plan = fixture.plan(name).await;
    let finish = format!("/api/v1/imports/{}/finish", plan.id);
    fixture.send("POST", &finish, Some(ApiFixture::receipts(&plan, &[7, 7, 7]))).await;
}

/// Records a fileserver's observed health.
async fn set_health(
    fixture: &ApiFixture,
    name: &str,
    health: Health,
    counts: bool,
    empty_since: Option<i64>,
) {
    let all = fileservers::all(&fixture.api.admin.db).await.unwrap();
    let id = all.iter().find(|fileserver| fileserver.name == name).unwrap().id;
    let verdict =
        HealthAssessment { id, health, health_since: 1, offline_ms: 0, counts, empty_since };
    fileservers::record_assessments(&fixture.api.admin.db, &[verdict]).await.unwrap();
}

#[tokio::test]
async fn replica_on_unavailable_fileserver_is_not_healthy() {
    for fixture in fixtures().await {
        fixture.add_fileservers(3).await;
        import_repository(&fixture, "a").await;
        let (_, page) = fixture.send("GET", "/repositories/a", None).await;
        assert!(page.as_str().unwrap().contains("3 of 3 replicas are healthy"), "{page}");
        set_health(&fixture, "fs-1", Health::Offline, true, None).await;
        set_health(&fixture, "fs-2", Health::Online, true, Some(1)).await;
        set_health(&fixture, "fs-3", Health::Online, false, None).await;
        let (_, page) = fixture.send("GET", "/repositories/a", None).await;
        assert!(page.as_str().unwrap().contains("0 of 3 replicas are healthy"), "{page}");
        let (_, details) = fixture.send("GET", "/api/v1/repositories/a", None).await;
        let reasons: Vec<_> =
            (0..3_usize).map(|at| details["replicas"][at]["excluded_reason"].clone()).collect();
        assert_eq!(reasons, [json!("offline"), json!("root changed"), json!("not counted")]);
        let (_, list) = fixture.send("GET", "/api/v1/repositories", None).await;
        assert_eq!(list["repositories"][0]["healthy"], 0);
        fixture.scratch.close().await;
    }
}
