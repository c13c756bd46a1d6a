//! Retries idempotent calls, so that a restarting or briefly busy agent does not fail a repair or a
//! read. Retries are limited per call and by a process-wide budget.

use super::budget::RetryBudget;
use super::{AgentClient, CallError, ErrorClass};
use std::time::Duration;

/// Maximum number of retries per call.
const MAX_RETRIES: u32 = 3;
/// Delay before the first retry. Doubles with each further retry.
const INITIAL_BACKOFF: Duration = Duration::from_millis(200);

impl AgentClient {
    /// Returns the shared retry budget.
    #[must_use]
    pub fn budget(&self) -> &RetryBudget {
        &self.budget
    }

    /// Makes an idempotent call and retries it while the error is retryable and the budget allows.
    pub(super) async fn with_retries<T, F>(&self, call: impl Fn() -> F) -> Result<T, CallError>
    where
        F: Future<Output = Result<T, CallError>>,
    {
        self.budget.deposit();
        for retry in 0..MAX_RETRIES {
            match call().await {
                Err(error) if is_retryable(&error) && self.budget.try_withdraw() => {
                    tracing::debug!(error = &error as &dyn std::error::Error, "retrying agent call");
                    tokio::time::sleep(INITIAL_BACKOFF * 2_u32.pow(retry)).await;
                }
                result => return result,
            }
        }
        call().await
    }
}

/// Whether to retry. A call that timed out has used up its time and is not retried.
const fn is_retryable(error: &CallError) -> bool {
    matches!(error.class(), ErrorClass::Retry) && !matches!(error, CallError::TimedOut { .. })
}
