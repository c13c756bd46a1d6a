//! Retries idempotent calls, so that a restarting or briefly busy agent does not fail a repair or a
//! read. Retries are limited per call and by a process-wide budget.

use super::budget::RetryBudget;
use super::{AgentClient, CallError, ErrorClass};
use backon::{ExponentialBuilder, Retryable as _};
use std::time::Duration;

/// Maximum number of retries per call.
const MAX_RETRIES: usize = 3;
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
        call.retry(
            ExponentialBuilder::new().with_min_delay(INITIAL_BACKOFF).with_max_times(MAX_RETRIES),
        )
        .when(is_retryable)
        .adjust(|_, delay| delay.filter(|_| self.budget.try_withdraw()))
        .notify(|error, _| {
            tracing::debug!(error = error as &dyn std::error::Error, "retrying agent call");
        })
        .await
    }
}

/// Whether to retry. A call that timed out has used up its time and is not retried.
const fn is_retryable(error: &CallError) -> bool {
    matches!(error.class(), ErrorClass::Retry) && !matches!(error, CallError::TimedOut { .. })
}
