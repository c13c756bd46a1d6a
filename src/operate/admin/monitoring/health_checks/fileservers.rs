//! Health checks for fileservers that are down, replaced, draining or short of capacity.

use super::redundancy::{outage_action, outage_impact};
use super::{HealthInputs, MAX_NAMES, Problem, goal_raising, offline, summarize_names};
use trued_db::topology::drains::Drain;
use trued_model::circuit_breaker::PARTITIONED;
use trued_model::finding::STALLED_AFTER;
use trued_model::goal::Severity;
use trued_model::humanize::{format_count, format_list_with};

pub(super) fn fileserver_down(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let offline = offline(inputs);
    let first = offline.first()?;

    let mut messages = Vec::new();
    let silent = offline.iter().filter(|fileserver| fileserver.self_test_error.is_none());
    if let Some(names) = summarize_names(silent.map(|fileserver| fileserver.name.as_str())) {
        messages.push(format!("no response from {names}"));
    }
    for fileserver in &offline {
        if let Some(error) = &fileserver.self_test_error {
            messages.push(format!("{} reported: {error}", fileserver.name));
        }
    }
    let problem = Problem::new(
        format_list_with(&messages, MAX_NAMES, "; "),
        format!("run trued fileserver show {}, then check the agent's log", first.name),
    );
    Some(Problem { impact: outage_impact(inputs), action: outage_action(inputs), ..problem })
}

pub(super) fn fileserver_empty(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let empty = inputs.fileservers.iter().filter(|fileserver| fileserver.empty_since.is_some());
    let names = summarize_names(empty.map(|fileserver| fileserver.name.as_str()))?;
    let message = format!("{names}: the storage root is not the one that held its replicas");
    let problem = Problem::new(
        message,
        "check its disks; no replicas are deleted or forgotten in the meantime",
    );
    Some(Problem { impact: outage_impact(inputs), ..problem })
}

pub(super) fn controller_partitioned(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let breaker =
        inputs.breakers.iter().find(|breaker| breaker.tripped && breaker.name == PARTITIONED)?;
    let message = format!(
        "{}: the controller appears to be partitioned; repairs are suspended",
        breaker.reason
    );
    Some(Problem::new(message, "check the controller's network before checking the fileservers"))
}

pub(super) fn keys_outdated(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let (_, error) = inputs.key_errors.first()?;
    let names = summarize_names(inputs.key_errors.iter().map(|(name, _)| name.as_str()))?;
    let problem = Problem::new(
        format!("cannot update the trusted keys of {names}: {error}"),
        "check the agent's log and disk",
    );
    let impact = "the agent rejects new components and trusts revoked ones";
    Some(problem.impact(impact).action("retrying"))
}

/// Raised when replicas remain, none has moved for ten minutes, and no attempt is working on them.
pub(super) fn drain_stalled(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let is_stalled = |drain: &&Drain| {
        drain.left > 0 && !drain.working && inputs.now.since(drain.moved_at) > STALLED_AFTER
    };
    let stalled: Vec<&Drain> = inputs.drains.iter().filter(is_stalled).collect();
    let names = summarize_names(stalled.iter().map(|drain| drain.name.as_str()))?;
    let left: i64 = stalled.iter().map(|drain| drain.left).sum();
    let message =
        format!("{names}: {} remaining, none moved for ten minutes", format_count(left, "replica"));
    Some(Problem::new(message, "trued fileserver evacuate NAME --watch lists the blockers"))
}

/// Reports racks whose failure the fleet lacks the capacity to absorb.
///
/// No repair can add capacity and new disks take weeks, so warn early.
pub(super) fn headroom_low(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let status = goal_raising(inputs, Severity::HeadroomLow)?;
    let fileservers = format_count(status.findings, "fileserver");
    Some(Problem::new(
        format!("not enough spare capacity to lose a zone or rack (affects {fileservers})"),
        format!("trued goal evaluate --dry-run {} shows where capacity is missing", status.goal),
    ))
}
