//! Decides which circuit breaker blocks a finding. A re-replication breaker blocks only findings
//! that would disappear if the unreachable fileservers returned, or that are obsolete because they
//! have returned.

use super::is_past_grace_period;
use trued_model::attempt::Step;
use trued_model::circuit_breaker::{self, PARTITIONED, CircuitBreaker, OFFLINE, START};
use trued_model::finding::{Finding, PriorityClass};
use trued_model::fleet::{Fileserver, Health, ReplicaState};
use trued_planner::view::FleetView;

/// Returns the name of the breaker that blocks `finding`, if any. `step` is the step of its repair.
#[must_use]
pub fn blocking_breaker(finding: &Finding, step: Option<Step>, view: &FleetView, breakers: &[CircuitBreaker]) -> Option<String> {
    let is_tripped = |name: &str| breakers.iter().any(|breaker| breaker.tripped && breaker.name == name);
    if let Some(name) = [START, PARTITIONED].into_iter().find(|name| is_tripped(name)) {
        return Some(name.to_owned());
    }
    if finding.priority_class == PriorityClass::LastReplica {
        return None;
    }
    let goal_breakers = [circuit_breaker::name_for_goal(&finding.goal), circuit_breaker::name_for_removals(&finding.goal)];
    if let Some(name) = goal_breakers.into_iter().find(|name| is_tripped(name)) {
        return Some(name);
    }
    if step != Some(Step::Replicate) {
        return None;
    }
    let applies = |breaker: &&CircuitBreaker| breaker.tripped && hosts(finding, view).any(|server| covers(breaker, server));
    // Prefer a rack's breaker, which is more specific than the fleet-wide one.
    let breaker = breakers.iter().filter(applies).min_by_key(|breaker| breaker.name == OFFLINE)?;
    replicated_if_hosts_return(finding, view).then(|| breaker.name.clone())
}

/// Whether a re-replication breaker covers this fileserver. It still does after the fileserver
/// returns: few of a rack's findings are held by then, and the rest would start needless repairs
/// until their goal closes them.
fn covers(breaker: &CircuitBreaker, server: &Fileserver) -> bool {
    let returned = breaker.is_resetting() && server.health == Health::Online && server.health_since > breaker.since;
    (is_past_grace_period(server) || returned) && (breaker.name == OFFLINE || breaker.name == circuit_breaker::name_for_rack(&server.rack))
}

/// Fileservers that store a live replica of the finding's repository.
fn hosts<'a>(finding: &Finding, view: &'a FleetView) -> impl Iterator<Item = &'a Fileserver> {
    let repository = finding.subject.repository().and_then(|id| view.repositories.get(&id));
    let live =
        repository.into_iter().flat_map(|entry| &entry.replicas).filter(|entry| entry.state == ReplicaState::Live);
    live.filter_map(|replica| view.fileservers.get(&replica.fileserver_id))
}

/// Whether the repository would be fully replicated if the unreachable fileservers returned. Other
/// shortfalls are not blocked.
fn replicated_if_hosts_return(finding: &Finding, view: &FleetView) -> bool {
    let Some(entry) = finding.subject.repository().and_then(|id| view.repositories.get(&id)) else {
        return true;
    };
    let replicas = hosts(finding, view).filter(|host| host.counts_for_replication || is_past_grace_period(host)).count();
    replicas >= usize::try_from(entry.repository.replication_factor).unwrap_or(usize::MAX)
}
