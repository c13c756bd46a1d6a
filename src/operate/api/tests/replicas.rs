//! Tests how replica health is reported, on both database engines.

use super::ApiFixture;
use super::dry_runs::fixtures;
use super::pages::{get, section};
use serde_json::json;
use trued_api_types::{ReplicaDetails, RepositoryDetails};
use trued_db::topology::fileservers::{self, HealthAssessment};
use trued_model::fleet::Health;
use trued_model::{Millis, Timestamp};

/// Imports a repository with three healthy replicas.
pub(super) async fn import_repository(fixture: &ApiFixture, name: &str) {
    fixture.add_repository(name, 3).await;
}

/// Records a fileserver's observed health.
async fn set_health(
    fixture: &ApiFixture,
    name: &str,
    health: Health,
    counts: bool,
    empty_since: Option<Timestamp>,
) {
    let all = fileservers::all(&fixture.api.admin.db).await.unwrap();
    let id = all.iter().find(|fileserver| fileserver.name == name).unwrap().id;
    let verdict = HealthAssessment {
        id,
        health,
        health_since: Timestamp::from_millis(1),
        offline_ms: Millis::ZERO,
        counts,
        empty_since,
    };
    fileservers::record_assessments(&fixture.api.admin.db, &[verdict]).await.unwrap();
}

#[tokio::test]
async fn replica_on_unavailable_fileserver_is_not_healthy() {
    for fixture in fixtures().await {
        fixture.add_fileservers(3).await;
        import_repository(&fixture, "a").await;
        let (_, page) = fixture.send("GET", "/repositories/a", None).await;
        assert!(
            page.as_str().unwrap().contains("3 healthy replicas, with a replication factor of 3"),
            "{page}"
        );
        let stored = get(&fixture, "/fileservers/fs-1").await;
        assert!(section(&stored, "replicas").contains("state good"), "{stored}");
        set_health(&fixture, "fs-1", Health::Offline, true, None).await;
        set_health(&fixture, "fs-2", Health::Online, true, Some(Timestamp::from_millis(1))).await;
        set_health(&fixture, "fs-3", Health::Online, false, None).await;
        let (_, page) = fixture.send("GET", "/repositories/a", None).await;
        assert!(
            page.as_str().unwrap().contains("0 healthy replicas, with a replication factor of 3"),
            "{page}"
        );
        let (_, details) = fixture.send("GET", "/api/v1/repositories/a", None).await;
        let reasons: Vec<_> =
            (0..3_usize).map(|at| details["replicas"][at]["excluded_reason"].clone()).collect();
        assert_eq!(reasons, [json!("offline"), json!("root changed"), json!("not counted")]);
        let details: RepositoryDetails = serde_json::from_value(details).unwrap();
        let words: Vec<_> = details.replicas.iter().map(ReplicaDetails::health).collect();
        assert_eq!(words, ["offline", "root changed", "not counted"]);
        for path in ["/repositories/a", "/repositories", "/fileservers/fs-1"] {
            let page = get(&fixture, path).await;
            assert!(!page.contains("state good"), "{path}: {page}");
        }
        for (number, word) in (1..).zip(words) {
            let page = get(&fixture, &format!("/fileservers/fs-{number}")).await;
            let replicas = section(&page, "replicas");
            assert!(replicas.contains(word) && !replicas.contains("state good"), "{replicas}");
        }
        let (_, list) = fixture.send("GET", "/api/v1/repositories", None).await;
        assert_eq!(list["repositories"][0]["healthy"], 0);
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn why_reports_evacuation_blockers() {
    let fixture = super::fixture().await;
    fixture.add_fileservers(3).await;
    import_repository(&fixture, "a").await;
    fixture.add_fileservers(4).await;
    let why = async || fixture.send("GET", "/api/v1/why?subject=fs-1", None).await.1;
    assert!(why().await["evacuation"].is_null());
    fixture.send("POST", "/api/v1/drains", Some(json!({ "fileservers": ["fs-1"] }))).await;
    set_health(&fixture, "fs-1", Health::Offline, false, None).await;
    let report = why().await;
    let reason = report["evacuation"]["blockers"][0]["reason"].as_str().unwrap_or_default();
    assert!(reason.starts_with("unreachable"), "{report}");
    fixture.scratch.close().await;
}

#[tokio::test]
async fn lagging_replicas_are_listed_within_the_grace_period() {
    for fixture in fixtures().await {
        fixture.add_fileservers(3).await;
        for name in ["a", "b", "current"] {
            import_repository(&fixture, name).await;
        }
        // fs-2 still counts, so no goal has a finding.
        set_health(&fixture, "fs-2", Health::Offline, true, None).await;
        let missed_pushes = [
            "UPDATE repositories SET version = 7",
            "UPDATE replicas SET version = 7",
            r"UPDATE replicas
                 SET version = 4,
                     in_sync = FALSE,
                     out_of_sync_since = (SELECT now FROM clock) - 60000
               WHERE fileserver_id = 2
                 AND repository_id IN (SELECT id FROM repositories WHERE name <> 'current')",
        ];
        let db = &fixture.api.admin.db;
        for sql in missed_pushes {
            trued_db::testing::query(db, sql).execute().await.unwrap();
        }
        let get = async |query: &str| {
            fixture.send("GET", &format!("/api/v1/lagging-replicas?{query}"), None).await
        };
        let (_, first) = get("limit=1").await;
        let row = &first["replicas"][0];
        let fields =
            ["repository", "fileserver", "fileserver_health", "version", "versions_behind"];
        assert_eq!(json!(fields.map(|field| &row[field])), json!(["a", "fs-2", "offline", 4, 3]));
        assert!(row["lag_ms"].as_i64().unwrap() >= 60_000, "{row}");
        let (_, last) = get(&format!("limit=1&after={}", first["next"].as_str().unwrap())).await;
        assert_eq!(last["replicas"][0]["repository"], "b");
        assert!(last["next"].is_null(), "{last}");
        assert_eq!(get("after=b").await.0, axum::http::StatusCode::BAD_REQUEST);
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn fleet_utilization_omits_offline_disks_on_every_page() {
    let fixture = super::fixture().await;
    fixture.add_fileservers(2).await;
    let fill = "UPDATE fileservers SET disk_used = capacity / 2 WHERE name = 'fs-1'";
    trued_db::testing::query(&fixture.api.admin.db, fill).execute().await.unwrap();
    set_health(&fixture, "fs-2", Health::Offline, false, None).await;
    for (path, expected) in [("/", "<b>50 %</b>"), ("/fileservers", "2 racks, 50 % full.")] {
        let page = get(&fixture, path).await;
        assert!(page.contains(expected), "{page}");
    }
    fixture.scratch.close().await;
}
