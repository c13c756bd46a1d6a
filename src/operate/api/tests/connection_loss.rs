//! Tests requests during database connection loss, on both database engines.

use super::dry_runs::fixtures;
use axum::http::StatusCode;
use trued_db::testing::terminate_sessions;

#[tokio::test]
async fn reads_survive_terminated_connections() {
    for fixture in fixtures().await {
        fixture.add_fileservers(1).await;
        for path in ["/api/v1/fileservers", "/api/v1/repositories", "/fileservers"] {
            terminate_sessions(&fixture.scratch).await;
            let (status, body) = fixture.send("GET", path, None).await;
            assert_eq!(status, StatusCode::OK, "{path}: {body}");
        }
        fixture.scratch.close().await;
    }
}
