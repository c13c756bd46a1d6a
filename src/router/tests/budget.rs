//! What draws on the budget of retries, and what does not.

use super::*;

/// How many of 300 reads are served where the first copy does this: more than the reserve of retries lasts for.
async fn served(first: Does, second: Does) -> usize {
    let patient = Settings { patience: Duration::from_secs(3), ..settings() };
    let all =
        Fixture::start(&[first, second], Authorizer::new(Some(Access::Read), None, None), patient).await;
    let mut served = 0;
    for _ in 0..300 {
        let answer = all.fetch(vec![1]).await;
        served += usize::from(told(answer).await.0 == StatusCode::OK);
    }
    all.end().await;
    served
}

#[tokio::test]
async fn a_copy_that_lacks_something_spends_no_retries() {
    assert_eq!(served(Does::Refuse(RefusalCode::NotFound), Does::Serve).await, 300);
    assert_eq!(served(Does::LacksIt, Does::LacksIt).await, 300);
}

#[tokio::test]
async fn git_failures_spend_no_retry_budget() {
    let fails = Does::GitFails(FailureKind::Other, 10);
    assert_eq!(served(fails, fails).await, 300);
}
