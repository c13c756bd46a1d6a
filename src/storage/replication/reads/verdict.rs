//! What a failed try means for the rest of its read.
//!
//! Each one yields a [`Verdict`]. A round keeps the best [`Outlook`] of its tries, because one
//! replica that may serve the read is enough. Only the latest try sets the cost of the next.

use trued_model::fleet::Health;
use trued_rpc::{CallError, ErrorClass};

/// Whether another round can help, from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outlook {
    /// It would fail in the same way.
    Hopeless,
    /// Only if the route was out of date: no replica is expected to return soon.
    Doubtful,
    /// The failure may end by itself, as a restart does.
    MayRecover,
    /// Nothing has failed. A live replica was left early, and the next round would wait for it.
    NeedsMoreTime,
}

/// Whether a try spends retry budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TryCost {
    Free,
    /// It repeats a request that a fileserver failed, so it can add to an overload.
    RetryBudget,
}

/// The consequences of a try that neither served nor ended its read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Verdict {
    pub(super) outlook: Outlook,
    pub(super) next_try: TryCost,
}

impl Verdict {
    /// Only another replica can help, and the fileserver is not known to be at fault.
    pub(super) const FAIL_OVER: Self = Self { outlook: Outlook::Hopeless, next_try: TryCost::Free };

    /// The replica was alive but had no output in time.
    pub(super) const SLOW: Self = Self { outlook: Outlook::NeedsMoreTime, next_try: TryCost::Free };

    /// Judges a failed call to a fileserver whose last observed state is `health`.
    pub(super) fn of_call(error: &CallError, health: Health) -> Self {
        let (outlook, next_try) = match error.class() {
            ErrorClass::Retry if health == Health::Offline => {
                (Outlook::Doubtful, TryCost::RetryBudget)
            }
            ErrorClass::Retry => (Outlook::MayRecover, TryCost::RetryBudget),
            _ if error.is_fileserver_fault() => (Outlook::Hopeless, TryCost::RetryBudget),
            _ => return Self::FAIL_OVER,
        };
        Self { outlook, next_try }
    }
}
