//! Reads that an agent queues or sheds, and cache affinity.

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
