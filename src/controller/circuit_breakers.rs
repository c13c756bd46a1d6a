//! Pure circuit breaker logic: decides whether a flood of findings indicates a partition rather
//! than data loss.
//!
//! Runs once per dispatch round. It examines the failure pattern in this controller's heartbeat
//! results and in the fileserver rows. One failed agent out of four does not match a partition and
//! never trips a breaker.

use trued_model::Millis;
use trued_model::circuit_breaker::{self, PARTITIONED, CircuitBreaker, BreakerObservation, OFFLINE, START};
use trued_model::fleet::{Fileserver, Health, Intent};
use trued_model::id::FileserverId;
use std::collections::{BTreeMap, BTreeSet};

mod blocking;

pub use blocking::blocking_breaker;

/// Maximum time that a new controller waits for fileservers recorded as online.
const STARTUP_TIMEOUT: Millis = 5 * 60_000;
/// Fileservers that become unreachable within this window count as one event.
const CORRELATION_WINDOW: Millis = 30_000;
/// Time within which the heartbeat leader marks a responding fileserver online again.
const HEALTH_UPDATE_DELAY: Millis = 10_000;
/// Delay between the cause clearing and the breaker resetting.
const RESET_DELAY: Millis = 30_000;
/// Upper limit on the reset delay of a re-replication breaker. It also waits for an evaluation,
/// which closes the held findings if the fileservers are back, but the goal may be infrequent or
/// broken.
const MAX_RESET_DELAY: Millis = 10 * 60_000;

/// Heartbeat results collected by this controller since startup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reachability {
    /// Startup time.
    pub started: Millis,
    /// Fileservers recorded as online at startup.
    pub expected: BTreeSet<FileserverId>,
    /// Fileservers that have responded at least once since startup.
    pub responded: BTreeSet<FileserverId>,
    /// Previously online fileservers that are now unreachable, with the time of the first miss.
    pub unreachable: BTreeMap<FileserverId, Millis>,
    /// Fileservers that currently report no problem, with the time since which they have done so.
    pub healthy: BTreeMap<FileserverId, Millis>,
}

/// Returns the breaker that currently blocks all repairs, if any.
#[must_use]
pub fn global_breaker(reachability: &Reachability, now: Millis) -> Option<&'static str> {
    if is_partitioned(reachability) {
        return Some(PARTITIONED);
    }
    is_starting(reachability, now).then_some(START)
}

/// Whether the startup breaker applies. A new controller waits up to five minutes for responses
/// from all but max(1, 10 %) of the fileservers recorded as online. While none has responded, it
/// also waits for any fileserver not yet known to be unreachable.
#[must_use]
pub fn is_starting(reachability: &Reachability, now: Millis) -> bool {
    let pending = || reachability.expected.iter().filter(|id| !reachability.responded.contains(id));
    let unknown = pending().filter(|id| !reachability.unreachable.contains_key(id)).count();
    let allowed = (reachability.expected.len() / 10).max(1);
    let timed_out = now - reachability.started >= STARTUP_TIMEOUT;
    !timed_out && (pending().count() > allowed || (unknown > 0 && reachability.responded.is_empty()))
}

/// Whether this controller appears partitioned: at least two, and more than half, of the online
/// fileservers became unreachable within 30 s and still are.
#[must_use]
pub fn is_partitioned(reachability: &Reachability) -> bool {
    let known = reachability.expected.union(&reachability.responded).count();
    let mut times: Vec<Millis> = reachability.unreachable.values().copied().collect();
    times.sort_unstable();
    let correlated = (0..times.len())
        .map(|first| times[first..].iter().take_while(|at| **at - times[first] <= CORRELATION_WINDOW).count())
        .max()
        .unwrap_or(0);
    correlated >= 2 && correlated * 2 > known
}

/// Returns a reason if the heartbeat leader appears partitioned: at least two, and more than half,
/// of the fileservers are recorded as offline but have been responding normally to this controller
/// for a while.
#[must_use]
pub fn leader_partitioned(reachability: &Reachability, fileservers: &[Fileserver], now: Millis) -> Option<String> {
    let is_healthy = |id: &FileserverId| reachability.healthy.get(id).is_some_and(|since| now - since >= HEALTH_UPDATE_DELAY);
    let count = fileservers.iter().filter(|server| server.health == Health::Offline && is_healthy(&server.id)).count();
    let total = fileservers.len();
    (count >= 2 && count * 2 > total).then(|| {
        format!("{count} of {total} fileservers are marked offline but respond to this controller")
    })
}

/// Input to one round of circuit breaker checks.
#[derive(Debug, Clone, Copy)]
pub struct BreakerInput<'a> {
    /// Heartbeat results, or `None` before the first heartbeat.
    pub reachability: Option<&'a Reachability>,
    /// Time at which the heartbeat results were read, by the local clock.
    pub observed_at: Millis,
    /// All fileserver rows.
    pub fileservers: &'a [Fileserver],
    /// Time to wait for a rack that is completely down.
    pub rack_grace_period: Millis,
    /// For each breaker that is waiting to reset and holds findings: the start time of their goal's
    /// last completed evaluation.
    pub last_evaluated: &'a BTreeMap<String, Millis>,
    /// Time of the check, by the database clock.
    pub now: Millis,
}

/// Checks all active causes and existing breakers, and returns the checks that change a breaker.
/// Per-goal breakers are checked during evaluation instead.
#[must_use]
pub fn checks(input: &BreakerInput<'_>, breakers: &[CircuitBreaker]) -> Vec<(String, BreakerObservation)> {
    let mut causes = racks(input);
    causes.extend(mass_offline(input.fileservers).map(|cause| (OFFLINE.to_owned(), cause)));
    let partition = input.reachability.and_then(|reachability| leader_partitioned(reachability, input.fileservers, input.observed_at));
    causes.extend(partition.map(|cause| (PARTITIONED.to_owned(), cause)));
    // Nothing is known before the first heartbeat, which also counts as startup.
    let reachability = input.reachability.map_or(Some(START), |reachability| global_breaker(reachability, input.observed_at));
    if let Some(name) = reachability {
        let reason = if name == START {
            "waiting for the first agent heartbeats"
        } else {
            "more than half of the fileservers became unreachable within 30 s"
        };
        causes.insert(name.to_owned(), reason.to_owned());
    }
    let existing = breakers.iter().filter(|breaker| breaker.goal().is_none()).map(|breaker| breaker.name.clone());
    let names: BTreeSet<String> = causes.keys().cloned().chain(existing).collect();
    let check = |name: String| {
        let (cause, reset_delay) = (causes.get(&name).cloned(), reset_delay(&name, input, breakers));
        (name, BreakerObservation { cause, at: input.now, reset_count: 1, reset_delay })
    };
    let changes = |(name, check): &(String, BreakerObservation)| {
        let before = breakers.iter().find(|breaker| breaker.name == *name).cloned();
        circuit_breaker::next_state(name, before.clone(), check) != before
    };
    names.into_iter().map(check).filter(changes).collect()
}

/// Returns how long a breaker stays tripped after its cause has cleared.
fn reset_delay(name: &str, input: &BreakerInput<'_>, breakers: &[CircuitBreaker]) -> Millis {
    let clear_since = breakers.iter().find(|breaker| breaker.name == name).and_then(|breaker| breaker.clear_since);
    match (input.last_evaluated.get(name), clear_since) {
        // The startup condition cannot recur, so it needs no reset delay.
        _ if name == START => 0,
        (Some(last_evaluated), Some(since)) if last_evaluated - since < RESET_DELAY => MAX_RESET_DELAY,
        _ => RESET_DELAY,
    }
}

/// Returns a cause for each rack of at least two fileservers that is completely offline and still
/// within the rack grace period.
fn racks(input: &BreakerInput<'_>) -> BTreeMap<String, String> {
    let mut racks: BTreeMap<&str, Vec<&Fileserver>> = BTreeMap::new();
    for server in input.fileservers.iter().filter(|server| server.intent != Intent::Retire) {
        racks.entry(&server.rack).or_default().push(server);
    }
    let cause_if_down = |(rack, all): (&str, Vec<&Fileserver>)| {
        let since = all.iter().map(|server| server.health_since).max()?;
        let all_offline = all.len() >= 2 && all.iter().all(|server| server.health == Health::Offline);
        let in_grace_period = input.now - since < input.rack_grace_period;
        (all_offline && in_grace_period).then(|| {
            (circuit_breaker::name_for_rack(rack), format!("all {} fileservers in rack {rack} are down", all.len()))
        })
    };
    racks.into_iter().filter_map(cause_if_down).collect()
}

/// Returns a cause if unusually many fileservers are past their grace period or empty.
fn mass_offline(fileservers: &[Fileserver]) -> Option<String> {
    let count = fileservers.iter().filter(|server| is_past_grace_period(server)).count();
    let total = fileservers.len();
    let threshold = circuit_breaker::max_past_grace(i64::try_from(total).unwrap_or(i64::MAX));
    (i64::try_from(count).unwrap_or(i64::MAX) > threshold)
        .then(|| format!("{count} of {total} fileservers are past their grace period or empty"))
}

/// Whether a fileserver should store replicas but they do not count: it was offline past the grace
/// period (and may be back, with its inventory not yet compared), or its root is empty.
fn is_past_grace_period(server: &Fileserver) -> bool {
    let uncompared = server.compared_start_id.is_some() && server.compared_start_id != server.start_id;
    let missing = server.health == Health::Offline || server.empty_since.is_some() || uncompared;
    !server.counts_for_replication && missing && matches!(server.intent, Intent::Serve | Intent::Quiesce)
}

#[cfg(test)]
mod tests;
