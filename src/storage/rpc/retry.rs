//! Retries idempotent calls, so that a restarting or briefly busy agent does not fail a repair or a
//! read. Retries are limited per call and by a process-wide budget.

use super::budget::RetryBudget;
use super::{AgentClient, CallError, ErrorClass};
use std::time::Duration;
use trued_model::backoff::Backoff;

const MAX_RETRIES: u32 = 3;
const BACKOFF: Backoff = Backoff::uncapped(Duration::from_millis(200));

impl AgentClient {
    pub fn budget(&self) -> &RetryBudget {
        &self.budget
    }

    /// Makes an idempotent call and retries it while the error is retryable and the budget allows.
    pub(super) async fn with_retries<T, F>(&self, call: impl Fn() -> F) -> Result<T, CallError>
    where
        F: Future<Output = Result<T, CallError>>,
    {
        self.budget.deposit();
        let mut retry = 0;
        loop {
            match call().await {
                Err(error)
                    if retry < MAX_RETRIES
                        && is_retryable(&error)
                        && self.budget.try_withdraw() =>
                {
                    let error = &error as &dyn std::error::Error;
                    tracing::debug!(error, "retrying agent call");
                }
                result => return result,
            }
            tokio::time::sleep(BACKOFF.delay(retry)).await;
            retry += 1;
        }
    }
}

/// Whether to retry. A call that timed out has used up its time and is not retried.
const fn is_retryable(error: &CallError) -> bool {
    matches!(error.class(), ErrorClass::Retry) && !matches!(error, CallError::TimedOut { .. })
}
