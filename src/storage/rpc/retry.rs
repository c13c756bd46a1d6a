//! Retries idempotent calls, so that a restarting or briefly busy agent does not fail a repair or a
//! read. Retries are limited per call and by a process-wide budget.

use super::{AgentClient, CallError, ErrorClass};
use std::time::Duration;
use tower::retry::budget::{Budget as _, TpsBudget};
use trued_model::backoff::Backoff;
use trued_runtime::telemetry::with_causes;

const MAX_RETRIES: u32 = 3;
const BACKOFF: Backoff = Backoff::uncapped(Duration::from_millis(200));
/// Longest time for which a request or a retry counts towards the budget.
const BUDGET_WINDOW: Duration = Duration::from_secs(10);
/// Retries per request. A count per call alone would multiply the load on a failing fleet.
const BUDGET_RATIO: f32 = 0.2;
/// Retries per second that need no requests to earn them.
const RESERVE_PER_SECOND: u32 = 20;

pub(super) fn new_budget() -> TpsBudget {
    TpsBudget::new(BUDGET_WINDOW, RESERVE_PER_SECOND, BUDGET_RATIO)
}

impl AgentClient {
    pub fn budget(&self) -> &TpsBudget {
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
                    if retry < MAX_RETRIES && is_retryable(&error) && self.budget.withdraw() =>
                {
                    tracing::debug!(error = with_causes(&error), "retrying agent call");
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn total_failure_adds_the_reserve_and_a_fifth_of_the_load() {
        let budget = new_budget();
        let available = || (0..1_000).filter(|_| budget.withdraw()).count();
        assert_eq!(available(), 200);
        (0..500).for_each(|_| budget.deposit());
        assert_eq!(available(), 100);
    }
}
