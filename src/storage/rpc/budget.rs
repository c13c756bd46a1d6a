//! A retry budget: each request earns a fraction of a retry, and each retry costs one.
//!
//! A fixed retry count per request would multiply the load on a failing fleet, whereas a ratio caps
//! it. A reserve allows a few retries when there has been no traffic to earn them.

use std::sync::atomic::{AtomicI64, Ordering};

/// Cost of one retry, in hundredths.
const RETRY_COST: i64 = 100;
/// Default ratio of retries to requests, in percent.
const DEFAULT_PERCENT: u32 = 20;
/// Default number of retries available without traffic.
const DEFAULT_RESERVE: u32 = 200;

/// Retry balance shared by all requests of a process.
#[derive(Debug)]
pub struct RetryBudget {
    balance: AtomicI64,
    credit_per_request: i64,
    max_balance: i64,
}

impl Default for RetryBudget {
    /// Returns the budget used for agent calls.
    fn default() -> Self {
        Self::new(DEFAULT_PERCENT, DEFAULT_RESERVE)
    }
}

impl RetryBudget {
    /// Creates a budget in which each request earns `percent` of a retry. The balance starts at,
    /// and is capped at, `reserve` retries.
    pub fn new(percent: u32, reserve: u32) -> Self {
        let max_balance = i64::from(reserve) * RETRY_COST;
        Self {
            balance: AtomicI64::new(max_balance),
            credit_per_request: i64::from(percent),
            max_balance,
        }
    }

    /// Credits the budget for one request.
    pub fn deposit(&self) {
        let credit = |balance: i64| Some((balance + self.credit_per_request).min(self.max_balance));
        // `credit` never returns `None`, so the update cannot fail.
        let _ = self.balance.fetch_update(Ordering::Relaxed, Ordering::Relaxed, credit);
    }

    /// Spends one retry. Returns `false` if the budget is exhausted.
    pub fn try_withdraw(&self) -> bool {
        let debit = |balance: i64| (balance >= RETRY_COST).then_some(balance - RETRY_COST);
        self.balance.fetch_update(Ordering::Relaxed, Ordering::Relaxed, debit).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn total_failure_adds_a_fifth_of_load() {
        let budget = RetryBudget::new(20, 10);
        let mut retries = 0;
        for _ in 0..1_000 {
            budget.deposit();
            retries += (0..3).filter(|_| budget.try_withdraw()).count();
        }
        assert!((200..=210).contains(&retries), "{retries}");
    }

    #[test]
    fn reserve_allows_retries_without_traffic() {
        let budget = RetryBudget::new(20, 10);
        assert!((0..10).all(|_| budget.try_withdraw()) && !budget.try_withdraw());
    }

    proptest! {
        #[test]
        fn retries_never_exceed_ratio_plus_reserve(
            operations in prop::collection::vec(any::<bool>(), 0..500),
        ) {
            let budget = RetryBudget::new(20, 5);
            let mut earned = 0_i64;
            let mut taken = 0_i64;
            for earns in operations {
                if earns {
                    budget.deposit();
                    earned += 1;
                } else if budget.try_withdraw() {
                    taken += 1;
                }
                prop_assert!(taken * 100 <= earned * 20 + 500);
            }
        }
    }
}
