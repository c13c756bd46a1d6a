//! Reads that an agent queues or sheds, writes that a router sheds, and cache affinity.

use super::failures::{assert_nothing_blamed, patient_router};
use super::*;

const SHED: AgentBehaviour = AgentBehaviour::GitFails(FailureKind::Overloaded, 10);

fn assert_only_outcome(fixture: &Fixture, outcome: &str) {
    let metrics = fixture.metrics.text();
    let samples: Vec<_> =
        metrics.lines().filter(|line| line.starts_with("trued_router_reads_total")).collect();
    assert_eq!(samples, [format!("trued_router_reads_total{{outcome=\"{outcome}\"}} 1")]);
}

#[tokio::test]
async fn a_shed_read_moves_on_without_retry_budget_or_demotion() {
    let fixture = patient_router(&[SHED, AgentBehaviour::Serve]).await;
    // More reads than the retry budget covers.
    for _ in 0..300 {
        assert_eq!(status_and_body(fixture.fetch(vec![1]).await).await.1, "served by fs-1");
    }
    assert_eq!(fixture.requests(0).len(), 300, "the nearest replica must stay first");
    assert_nothing_blamed(&fixture);
    fixture.close().await;
}

#[tokio::test]
async fn the_client_gets_the_agents_message_if_no_other_replica_serves() {
    for other in [SHED, AgentBehaviour::Status(500)] {
        let fixture = patient_router(&[SHED, other]).await;
        let response = status_and_body(fixture.fetch(vec![1]).await).await;
        assert_eq!(response, (StatusCode::OK, "\x07".repeat(10)));
        assert_eq!(fixture.requests(0).len(), 1);
        assert_eq!(fixture.requests(1).len(), 1);
        assert_only_outcome(&fixture, "overloaded");
        assert_nothing_blamed(&fixture);
        fixture.close().await;
    }
}

#[tokio::test]
async fn a_queued_read_survives_keepalives_and_is_served_or_shed() {
    for (result, outcome) in [(Ok(()), "served"), (Err(FailureKind::Overloaded), "overloaded")] {
        let fixture = patient_router(&[AgentBehaviour::Queue(result)]).await;
        assert_eq!(fixture.fetch(vec![1]).await.text().await.unwrap(), "dequeued");
        assert_only_outcome(&fixture, outcome);
        assert_nothing_blamed(&fixture);
        fixture.close().await;
    }
}

#[tokio::test]
async fn sequential_reads_of_a_repository_use_one_replica() {
    let no_rack = RouterSettings {
        rack: String::new(),
        per_try_timeout: Duration::from_secs(3),
        ..settings()
    };
    let anonymous = Authorizer::new(Some(Access::Read), None);
    let fixture = Fixture::start(&[AgentBehaviour::Serve; 3], anonymous, no_rack).await;
    let first = fixture.get(REFS).await;
    for _ in 0..10 {
        assert_eq!(status_and_body(fixture.fetch(vec![1]).await).await, first);
    }
    fixture.close().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn slow_database_sheds_pushes_with_a_reason_but_no_reads() {
    let anyone = Authorizer::new(Some(Access::Write), None);
    let patient = RouterSettings { per_try_timeout: Duration::from_secs(3), ..settings() };
    let fixture = Fixture::start(&[AgentBehaviour::Serve], anyone, patient).await;
    // Leaves one slot.
    trued_db::testing::throttle(fixture.scratch.database(), 0, 0);
    let push = |body: reqwest::Body| {
        trued_testkit::http::http_client()
            .post(format!("{}/team/it.git/git-receive-pack", fixture.url))
            .header("content-type", "application/x-git-receive-pack-request")
            .body(body)
            .send()
    };
    let endless = futures::stream::pending::<std::io::Result<Bytes>>();
    let command = format!("{} {} refs/heads/a..b\0report-status", "a".repeat(40), "0".repeat(40));
    let is_shed = async || {
        let response = push(format!("{:04x}{command}0000", command.len() + 4).into()).await;
        let report = response.unwrap().text().await.unwrap();
        report.contains("ng refs/") && report.contains("slow database is reached; try again later")
    };
    let others = async {
        trued_testkit::wait_until_async("a push is shed", Duration::from_mins(1), is_shed).await;
        assert_eq!(fixture.get(REFS).await.1, "served by fs-0");
    };
    tokio::select! {
        _ = push(reqwest::Body::wrap_stream(endless)) => panic!("the first push must keep its slot"),
        () = others => {}
    }
    fixture.close().await;
}
