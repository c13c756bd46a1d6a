//! Pushes are counted among pushes, however early they end.

use super::*;

#[tokio::test]
async fn a_push_that_cannot_be_taken_now_is_counted_among_pushes() {
    let all =
        Fixture::start(&[Does::Serve], Authorizer::new(Some(Access::Write), None, None), settings()).await;
    let (db, away) = (all.scratch.database(), "UPDATE fileservers SET health = 'offline'");
    crate::database::on_writer!(db, p => sqlx::query(away).execute(p).await.map(drop)).unwrap();
    assert_eq!(all.get(&REFS.replace("upload", "receive")).await.0, StatusCode::SERVICE_UNAVAILABLE);
    let text = all.metrics.text().unwrap();
    assert!(text.contains("trued_pushes_total{outcome=\"unavailable\"} 1"), "{text}");
    assert!(text.contains("trued_push_quorum_misses_total 1"), "{text}");
    assert!(!text.contains("trued_router_reads_total{"), "{text}");
    all.end().await;
}

#[tokio::test]
async fn so_is_one_to_no_repository_and_one_that_is_nonsense() {
    let all =
        Fixture::start(&[Does::Serve], Authorizer::new(Some(Access::Write), None, None), settings()).await;
    assert_eq!(all.get("/none.git/info/refs?service=git-receive-pack").await.0, StatusCode::NOT_FOUND);
    let request = reqwest::Client::new().post(format!("{}/team/it.git/git-receive-pack", all.url));
    let request = request.header("content-type", "application/x-git-receive-pack-request");
    assert_eq!(request.body("nonsense").send().await.unwrap().status(), StatusCode::BAD_REQUEST);
    let text = all.metrics.text().unwrap();
    assert!(text.contains("trued_pushes_total{outcome=\"refused\"} 2"), "{text}");
    assert!(!text.contains("trued_router_reads_total{"), "{text}");
    all.end().await;
}

#[tokio::test]
async fn whoever_is_only_asked_for_a_name_was_not_refused() {
    let all = Fixture::start(&[Does::Serve], Authorizer::new(None, None, None), settings()).await;
    assert_eq!(all.get(&REFS.replace("upload", "receive")).await.0, StatusCode::UNAUTHORIZED);
    let text = all.metrics.text().unwrap();
    assert!(!text.contains("outcome=\"refused\""), "{text}");
    all.end().await;
}
