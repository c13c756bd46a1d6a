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
