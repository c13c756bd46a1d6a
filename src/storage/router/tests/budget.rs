//! Tests which failures spend the retry budget.

use super::*;

/// Returns how many of 300 reads succeed, which is more than the retry budget covers.
async fn served(first: AgentBehaviour, second: AgentBehaviour) -> usize {
    let patient = RouterSettings { per_try_timeout: Duration::from_secs(3), ..settings() };
    let fixture =
        Fixture::start(&[first, second], Authorizer::new(Some(Access::Read), None), patient).await;
    let mut served = 0;
    for _ in 0..300 {
        let response = fixture.fetch(vec![1]).await;
        served += usize::from(status_and_body(response).await.0 == StatusCode::OK);
    }
    fixture.close().await;
    served
}

#[tokio::test]
#[ignore = "slow"]
async fn missing_replica_or_object_spends_no_retry_budget() {
    assert_eq!(
        served(AgentBehaviour::Reject(RpcErrorCode::NotFound), AgentBehaviour::Serve).await,
        300
    );
    assert_eq!(served(AgentBehaviour::MissingObject, AgentBehaviour::MissingObject).await, 300);
}

#[tokio::test]
async fn git_failures_spend_no_retry_budget() {
    let fails = AgentBehaviour::GitFails(FailureKind::Other, 10);
    assert_eq!(served(fails, fails).await, 300);
}

#[tokio::test]
async fn client_at_its_share_spends_no_retry_budget_and_demotes_no_fileserver() {
    let fixture =
        Fixture::open(&[AgentBehaviour::Reject(RpcErrorCode::OverShare), AgentBehaviour::Serve])
            .await;
    for _ in 0..300 {
        assert_eq!(status_and_body(fixture.fetch(vec![1]).await).await.0, StatusCode::OK);
    }
    assert_eq!(fixture.requests(0).len(), 300, "the nearest replica must stay first");
    *fixture.agents[1].behaviour.lock().unwrap() = AgentBehaviour::Reject(RpcErrorCode::OverShare);
    let agents_message = "no\n".to_owned();
    assert_eq!(fixture.get(REFS).await, (StatusCode::SERVICE_UNAVAILABLE, agents_message));
    fixture.close().await;
}
