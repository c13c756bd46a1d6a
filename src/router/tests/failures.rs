//! Attribution of read failures to the request, a replica or a fileserver.

use super::*;
use crate::router::reads::MAX_TRIES;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

async fn patient_router(does: &[Does]) -> Fixture {
    let settings =
        Settings { patience: Duration::from_secs(3), send_timeout: Duration::from_mins(1), ..settings() };
    Fixture::start(does, Authorizer::new(Some(Access::Read), None, None), settings).await
}

fn assert_nothing_blamed(all: &Fixture) {
    let metrics = all.metrics.text().unwrap();
    assert!(metrics.contains("trued_router_fileservers_offline 0"), "{metrics}");
    assert!(all.agents.iter().all(|agent| agent.reports.lock().unwrap().is_empty()));
}

#[tokio::test]
async fn a_bad_request_is_tried_at_most_once_per_replica_and_blames_nothing() {
    for (kind, status, tries) in
        [(FailureKind::Other, 200, 3), (FailureKind::InvalidRequest, 200, 1), (FailureKind::BadBody, 400, 1)]
    {
        let all = patient_router(&[Does::GitFails(kind, 10); 3]).await;
        for _ in 0..4 {
            assert_eq!(all.fetch(vec![1]).await.status(), status);
        }
        assert_eq!((0..3).map(|n| all.asked(n).len()).sum::<usize>(), 4 * tries, "{kind:?}");
        assert_nothing_blamed(&all);
        all.end().await;
    }
}

#[tokio::test]
async fn expensive_requests_do_not_mark_a_fileserver_offline() {
    let all = Fixture::open(&[Does::GitHangs, Does::Serve]).await;
    for _ in 0..4 {
        assert_eq!(told(all.fetch(vec![1]).await).await.1, "served by fs-1");
    }
    assert_nothing_blamed(&all);
    all.end().await;
}

#[tokio::test]
async fn a_replica_that_fails_where_another_succeeds_is_reported() {
    let all = patient_router(&[Does::GitFails(FailureKind::Other, 10), Does::Serve]).await;
    assert_eq!(told(all.fetch(vec![1]).await).await.1, "served by fs-1");
    let reported = async {
        while *all.agents[0].reports.lock().unwrap() != [FailureReport::ServedElsewhere] {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), reported).await.unwrap();
    all.end().await;
}

#[tokio::test]
async fn after_a_mid_stream_git_failure_the_next_request_uses_another_replica() {
    let all = patient_router(&[Does::GitFails(FailureKind::Transfer, 300 << 10), Does::Serve]).await;
    assert!(all.fetch(vec![1]).await.bytes().await.is_err());
    assert_eq!(told(all.fetch(vec![1]).await).await.1, "served by fs-1");
    all.end().await;
}

#[tokio::test]
async fn a_truncated_response_never_ends_cleanly() {
    let all = patient_router(&[Does::OmitExit]).await;
    assert!(all.fetch(vec![1]).await.bytes().await.is_err());
    let mut stream = tokio::net::TcpStream::connect(all.url.trim_start_matches("http://")).await.unwrap();
    stream.write_all(format!("GET {REFS} HTTP/1.0\r\n\r\n").as_bytes()).await.unwrap();
    assert!(stream.read_to_end(&mut Vec::new()).await.is_err(), "HTTP/1.0 has no end marker");
    all.end().await;
}

#[tokio::test]
async fn tries_per_request_are_capped() {
    let all = patient_router(&[Does::Status(500); 9]).await;
    assert_eq!(all.get(REFS).await.0, StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!((0..9).map(|n| all.asked(n).len()).sum::<usize>(), MAX_TRIES as usize);
    all.end().await;
}

#[tokio::test]
async fn head_on_info_refs_returns_the_headers_of_get() {
    let all = patient_router(&[Does::Serve]).await;
    let response = reqwest::Client::new().head(format!("{}{REFS}", all.url)).send().await.unwrap();
    assert_eq!(response.headers()["content-type"], "application/x-git-upload-pack-advertisement");
    assert_eq!(told(response).await, (StatusCode::OK, String::new()));
    all.end().await;
}
