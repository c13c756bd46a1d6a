//! Which fileservers answer this controller's heartbeats.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use trued_model::Timestamp;
use trued_model::id::FileserverId;

/// Maximum time that a new controller waits for fileservers recorded as online.
pub(crate) const STARTUP_TIMEOUT: Duration = Duration::from_mins(5);

/// Heartbeat results collected by this controller since startup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reachability {
    /// Startup time.
    pub started: Timestamp,
    /// Fileservers recorded as online at startup.
    pub expected: BTreeSet<FileserverId>,
    /// Fileservers that have responded at least once since startup.
    pub responded: BTreeSet<FileserverId>,
    /// Previously online fileservers that are now unreachable, with the time of the first miss.
    pub unreachable: BTreeMap<FileserverId, Timestamp>,
    /// Fileservers that currently report no problem, with the time since which they have done so.
    pub healthy: BTreeMap<FileserverId, Timestamp>,
    /// When this controller's machine started, by the clock of each agent that responds.
    pub boot_dates: BTreeMap<FileserverId, Timestamp>,
}

impl Reachability {
    /// Whether enough agents have responded to outvote one wrong clock, or no more are awaited.
    pub(crate) fn can_judge_clock(&self) -> bool {
        self.responded.len() * 2 > self.expected.len()
            || !is_starting(self, trued_runtime::clock::now())
    }

    pub(crate) fn without(&self, ignored: impl IntoIterator<Item = FileserverId>) -> Self {
        let mut rest = self.clone();
        for id in ignored {
            rest.expected.remove(&id);
            rest.responded.remove(&id);
            rest.unreachable.remove(&id);
        }
        rest
    }
}

/// Whether the startup breaker applies. A new controller waits up to five minutes for responses
/// from all but max(1, 10 %) of the fileservers recorded as online. While none has responded, it
/// also waits for any fileserver not yet known to be unreachable.
pub(crate) fn is_starting(reachability: &Reachability, now: Timestamp) -> bool {
    let pending = || reachability.expected.iter().filter(|id| !reachability.responded.contains(id));
    let unknown = pending().filter(|id| !reachability.unreachable.contains_key(id)).count();
    let allowed = (reachability.expected.len() / 10).max(1);
    let timed_out = now.since(reachability.started) >= STARTUP_TIMEOUT;
    !timed_out
        && (pending().count() > allowed || (unknown > 0 && reachability.responded.is_empty()))
}
