//! Attribution of read failures to the request, a replica or a fileserver.

use super::*;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use trued_replication::reads::MAX_TRIES;

pub(super) async fn patient_router(behaviour: &[AgentBehaviour]) -> Fixture {
    let settings = RouterSettings {
        per_try_timeout: Duration::from_secs(3),
        send_timeout: Duration::from_mins(1),
        ..settings()
    };
    Fixture::start(behaviour, Authorizer::new(Some(Access::Read), None), settings).await
}

pub(super) fn assert_nothing_blamed(fixture: &Fixture) {
    let metrics = fixture.metrics.text();
    assert!(metrics.contains("trued_router_fileservers_offline 0"), "{metrics}");
    assert!(fixture.agents.iter().all(|agent| agent.reports.lock().unwrap().is_empty()));
}

#[tokio::test]
async fn a_bad_request_is_tried_at_most_once_per_replica_and_blames_nothing() {
    for (kind, status, tries) in [
        (FailureKind::Other, 200, 3),
        (FailureKind::InvalidRequest, 200, 1),
        (FailureKind::BadBody, 400, 1),
    ] {
        let fixture = patient_router(&[AgentBehaviour::GitFails(kind, 10); 3]).await;
        for _ in 0..4 {
            assert_eq!(fixture.fetch(vec![1]).await.status(), status);
        }
        assert_eq!((0..3).map(|n| fixture.requests(n).len()).sum::<usize>(), 4 * tries, "{kind:?}");
        assert_nothing_blamed(&fixture);
        fixture.close().await;
    }
}

#[tokio::test]
async fn expensive_requests_do_not_mark_a_fileserver_offline() {
    let fixture = Fixture::open(&[AgentBehaviour::GitHangs, AgentBehaviour::Serve]).await;
    for _ in 0..4 {
        assert_eq!(status_and_body(fixture.fetch(vec![1]).await).await.1, "served by fs-1");
    }
    assert_nothing_blamed(&fixture);
    fixture.close().await;
}

#[tokio::test]
async fn a_replica_whose_fetches_hang_is_avoided_although_its_listings_work() {
    let fixture = patient_router(&[AgentBehaviour::Serve; 2]).await;
    for _ in 0..6 {
        *fixture.agents[0].behaviour.lock().unwrap() = AgentBehaviour::Serve;
        assert_eq!(fixture.get(REFS).await.1, "served by fs-0");
        *fixture.agents[0].behaviour.lock().unwrap() = AgentBehaviour::GitHangs;
        assert_eq!(status_and_body(fixture.fetch(vec![1]).await).await.1, "served by fs-1");
    }
    assert_eq!(fixture.requests(0).iter().filter(|line| line.starts_with("POST")).count(), 3);
    assert_nothing_blamed(&fixture);
    fixture.close().await;
}

#[tokio::test]
async fn a_slow_listing_is_served_whether_the_other_replicas_are_slow_or_dead() {
    let slow = AgentBehaviour::Queue(Ok(()));
    for other in [slow, AgentBehaviour::Status(500)] {
        let fixture = Fixture::open(&[slow, other, other]).await;
        assert_eq!(fixture.get(REFS).await, (StatusCode::OK, "dequeued".to_owned()));
        fixture.close().await;
    }
}

#[tokio::test]
async fn a_replica_that_fails_where_another_succeeds_is_reported() {
    let fixture =
        patient_router(&[AgentBehaviour::GitFails(FailureKind::Other, 10), AgentBehaviour::Serve])
            .await;
    assert_eq!(status_and_body(fixture.fetch(vec![1]).await).await.1, "served by fs-1");
    let reported =
        async || *fixture.agents[0].reports.lock().unwrap() == [FailureReport::ServedElsewhere];
    trued_testkit::wait_until_async("the failure is reported", Duration::from_secs(30), reported)
        .await;
    fixture.close().await;
}

#[tokio::test]
async fn after_a_mid_stream_git_failure_the_next_request_uses_another_replica() {
    for kind in [FailureKind::Transfer, FailureKind::Rejected, FailureKind::Hung] {
        let failing = AgentBehaviour::GitFails(kind, 300 << 10);
        let fixture = patient_router(&[failing, AgentBehaviour::Serve]).await;
        assert!(fixture.fetch(vec![1]).await.bytes().await.is_err());
        assert_eq!(status_and_body(fixture.fetch(vec![1]).await).await.1, "served by fs-1");
        fixture.close().await;
    }
}

#[tokio::test]
async fn content_that_git_refuses_mid_stream_is_no_failure_of_the_fleet() {
    let refusing = AgentBehaviour::GitFails(FailureKind::InvalidRequest, 300 << 10);
    let fixture = patient_router(&[refusing]).await;
    assert!(fixture.fetch(vec![1]).await.bytes().await.is_err());
    let metrics = fixture.metrics.text();
    assert!(metrics.contains(r#"outcome="refused"} 1"#), "{metrics}");
    fixture.close().await;
}

#[tokio::test]
async fn a_truncated_response_never_ends_cleanly() {
    let fixture = patient_router(&[AgentBehaviour::OmitExit]).await;
    assert!(fixture.fetch(vec![1]).await.bytes().await.is_err());
    let mut stream =
        tokio::net::TcpStream::connect(fixture.url.trim_start_matches("http://")).await.unwrap();
    stream.write_all(format!("GET {REFS} HTTP/1.0\r\n\r\n").as_bytes()).await.unwrap();
    assert!(stream.read_to_end(&mut Vec::new()).await.is_err(), "HTTP/1.0 has no end marker");
    fixture.close().await;
}

#[tokio::test]
async fn tries_per_request_are_capped() {
    let fixture = patient_router(&[AgentBehaviour::Status(500); 9]).await;
    assert_eq!(fixture.get(REFS).await.0, StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!((0..9).map(|n| fixture.requests(n).len()).sum::<usize>(), MAX_TRIES as usize);
    fixture.close().await;
}

#[tokio::test]
async fn head_on_info_refs_returns_the_headers_of_get() {
    let fixture = patient_router(&[AgentBehaviour::Serve]).await;
    let response = trued_testkit::http::http_client()
        .head(format!("{}{REFS}", fixture.url))
        .send()
        .await
        .unwrap();
    assert_eq!(response.headers()["content-type"], "application/x-git-upload-pack-advertisement");
    assert_eq!(status_and_body(response).await, (StatusCode::OK, String::new()));
    fixture.close().await;
}

#[tokio::test]
async fn invalid_body_headers_are_reported_only_after_authorization() {
    for (access, push_status) in [(Access::Read, 401), (Access::Write, 400)] {
        let authorizer = Authorizer::new(Some(access), None);
        let fixture = Fixture::start(&[AgentBehaviour::Serve], authorizer, settings()).await;
        let client = trued_testkit::http::http_client();
        let fetch_type = "application/x-git-upload-pack-request";
        for (path, content_type, status) in [
            ("team/it/git-upload-pack", "text/plain", 400),
            ("team/it/git-upload-pack", fetch_type, 415),
            ("team/missing/git-upload-pack", "text/plain", 404),
            ("team/it/git-receive-pack", fetch_type, push_status),
        ] {
            let request = client.post(format!("{}/{path}", fixture.url));
            let request = request.header("content-type", content_type);
            let response = request.header("content-encoding", "br").send().await.unwrap();
            assert_eq!(response.status(), status, "{path} as {content_type}");
        }
        assert!(fixture.requests(0).is_empty());
        fixture.close().await;
    }
}

#[tokio::test]
async fn a_replica_with_wrong_refs_is_skipped_and_then_tried_last() {
    let damaged = AgentBehaviour::GitFails(FailureKind::WrongRefs, 10);
    let fixture = patient_router(&[damaged, AgentBehaviour::Serve]).await;
    for _ in 0..2 {
        assert_eq!(status_and_body(fixture.fetch(vec![1]).await).await.1, "served by fs-1");
    }
    assert_eq!(fixture.requests(0).len(), 1);
    fixture.close().await;
}

#[tokio::test]
async fn a_read_without_a_valid_replica_gets_the_reason_in_gits_protocol() {
    let damaged = AgentBehaviour::GitFails(FailureKind::WrongRefs, 10);
    let fixture = patient_router(&[damaged, AgentBehaviour::Reject(RpcErrorCode::NotFound)]).await;
    let reason = "no replica of this repository is available: 1 damaged or out of sync, 1 missing";
    let (status, text) = fixture.get(REFS).await;
    assert!(status == StatusCode::SERVICE_UNAVAILABLE && text.starts_with(reason), "{text}");
    let (status, text) = status_and_body(fixture.fetch(vec![1]).await).await;
    assert!(status == StatusCode::OK && text[4..].starts_with(&format!("ERR {reason}")), "{text}");
    fixture.close().await;
}

#[tokio::test]
async fn a_read_without_an_in_sync_replica_does_not_wait_for_its_deadline() {
    let settings = RouterSettings { deadline: Duration::from_hours(1), ..settings() };
    let authorizer = Authorizer::new(Some(Access::Read), None);
    let fixture = Fixture::start(&[AgentBehaviour::Serve; 2], authorizer, settings).await;
    let update = "UPDATE replicas SET in_sync = FALSE, out_of_sync_since = 1";
    let db = fixture.scratch.database();
    trued_db::testing::query(db, update).execute().await.unwrap();
    let (_, text) = tokio::time::timeout(Duration::from_mins(1), fixture.get(REFS)).await.unwrap();
    assert!(text.contains("available: 2 damaged or out of sync"), "{text}");
    fixture.close().await;
}

#[tokio::test]
async fn a_read_that_no_replica_can_verify_is_repeated_with_a_newer_route() {
    let fixture = patient_router(&[AgentBehaviour::Repaired]).await;
    let push = async {
        let has_request = async || !fixture.requests(0).is_empty();
        trued_testkit::wait_until_async(
            "the agent has the read",
            Duration::from_secs(10),
            has_request,
        )
        .await;
        for update in ["UPDATE repositories SET version = 2", "UPDATE replicas SET version = 2"] {
            trued_db::testing::query(fixture.scratch.database(), update).execute().await.unwrap();
        }
        *fixture.agents[0].version.lock().unwrap() = Some(2);
    };
    let ((_, text), ()) = tokio::join!(fixture.get(REFS), push);
    assert_eq!(text, "served by fs-0");
    fixture.close().await;
}

#[tokio::test]
async fn a_client_that_gives_up_has_been_failed_only_if_the_agents_were_silent_for_long() {
    let minute = Duration::from_mins(1);
    let settings = RouterSettings { per_try_timeout: minute, deadline: minute, ..settings() };
    let authorizer = Authorizer::new(Some(Access::Read), None);
    let fixture = Fixture::start(&[AgentBehaviour::Hang], authorizer, settings).await;
    let give_up_after = async |seconds| {
        let fetch = tokio::time::timeout(Duration::from_secs(seconds), fixture.fetch(vec![1]));
        assert!(fetch.await.is_err());
    };
    tokio::join!(give_up_after(3), give_up_after(12));
    let is_counted = async || {
        let metrics = fixture.metrics.text();
        [r#"outcome="abandoned"} 1"#, r#"outcome="unavailable"} 1"#]
            .iter()
            .all(|count| metrics.contains(count))
    };
    trued_testkit::wait_until_async("both reads are counted", minute, is_counted).await;
    fixture.close().await;
}
