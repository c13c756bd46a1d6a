//! Tests that pushes count as pushes in the metrics, however early they fail.

use super::*;

#[tokio::test]
async fn unavailable_push_is_counted_as_push() {
    let fixture = Fixture::start(
        &[AgentBehaviour::Serve],
        Authorizer::new(Some(Access::Write), None),
        settings(),
    )
    .await;
    let db = fixture.scratch.database();
    let mark_offline = "UPDATE fileservers SET health = 'offline'";
    trued_db::testing::query(db, mark_offline).execute().await.unwrap();
    assert_eq!(
        fixture.get(&REFS.replace("upload", "receive")).await.0,
        StatusCode::SERVICE_UNAVAILABLE
    );
    let text = fixture.metrics.text();
    assert!(text.contains("trued_pushes_total{outcome=\"unavailable\"} 1"), "{text}");
    assert!(text.contains("trued_push_quorum_misses_total 1"), "{text}");
    assert!(!text.contains("trued_router_reads_total{"), "{text}");
    fixture.close().await;
}

#[tokio::test]
async fn unknown_repository_and_malformed_push_are_counted_as_pushes() {
    let fixture = Fixture::start(
        &[AgentBehaviour::Serve],
        Authorizer::new(Some(Access::Write), None),
        settings(),
    )
    .await;
    assert_eq!(
        fixture.get("/none.git/info/refs?service=git-receive-pack").await.0,
        StatusCode::NOT_FOUND
    );
    let request = trued_testkit::http::http_client()
        .post(format!("{}/team/it.git/git-receive-pack", fixture.url));
    let request = request.header("content-type", "application/x-git-receive-pack-request");
    assert_eq!(request.body("nonsense").send().await.unwrap().status(), StatusCode::BAD_REQUEST);
    let text = fixture.metrics.text();
    assert!(text.contains("trued_pushes_total{outcome=\"refused\"} 2"), "{text}");
    assert!(!text.contains("trued_router_reads_total{"), "{text}");
    fixture.close().await;
}

#[tokio::test]
async fn authentication_challenge_is_not_counted_as_rejection() {
    let fixture =
        Fixture::start(&[AgentBehaviour::Serve], Authorizer::new(None, None), settings()).await;
    assert_eq!(fixture.get(&REFS.replace("upload", "receive")).await.0, StatusCode::UNAUTHORIZED);
    let text = fixture.metrics.text();
    assert!(!text.contains("outcome=\"refused\""), "{text}");
    fixture.close().await;
}
