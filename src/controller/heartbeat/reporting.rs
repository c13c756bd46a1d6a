//! Reports heartbeat results to the circuit breakers, the log and the event stream.

use super::MonitoredFileserver;
use crate::ControllerContext;
use crate::detector::HeartbeatOutcome;
use crate::inventory::InventorySummary;
use trued_db::fileservers::HealthAssessment;
use trued_rpc::CallError;
use trued_model::Millis;
use trued_model::fleet::{Fileserver, Health};
use trued_model::id::FileserverId;
use trued_model::wire::AgentStatus;

/// Records a heartbeat outcome for the circuit breakers. An agent that reports a problem still
/// counts as reachable.
pub(super) fn record_reachability(shared: &ControllerContext, id: FileserverId, outcome: HeartbeatOutcome, now: Millis) {
    shared.update_reachability(|reachability| {
        if outcome == HeartbeatOutcome::Healthy {
            reachability.healthy.entry(id).or_insert(now);
        } else {
            reachability.healthy.remove(&id);
        }
        if outcome == HeartbeatOutcome::Missed {
            if reachability.expected.contains(&id) || reachability.responded.contains(&id) {
                reachability.unreachable.entry(id).or_insert(now);
            }
        } else {
            reachability.responded.insert(id);
            reachability.unreachable.remove(&id);
        }
    });
}

/// Logs the problem that an agent reports, once per distinct message.
pub(super) fn log_agent_problem(monitored: &mut MonitoredFileserver, response: &Result<AgentStatus, CallError>) {
    let trouble = response.as_ref().ok().and_then(|status| status.self_test_error.clone());
    if let Some(message) = trouble.as_ref().filter(|_| trouble != monitored.problem) {
        tracing::warn!(fileserver.name = monitored.row.name, trouble = message, "agent reports a problem");
    }
    if response.is_ok() {
        monitored.problem = trouble;
    }
}

/// Logs a health change. Only the lease holder emits an event.
pub(super) fn log_health_change(monitored: &MonitoredFileserver, was: Health, response: &Result<AgentStatus, CallError>, is_leader: bool) {
    let (name, now) = (&monitored.row.name, monitored.detector.health);
    let why = match response {
        Ok(AgentStatus { self_test_error: Some(message), .. }) => format!(": {message}"),
        Ok(_) => String::new(),
        Err(error) => format!(": {error}"),
    };
    // Becoming suspect, or recovering from suspect, is not an event.
    if !is_leader || now == Health::Suspect || (was == Health::Suspect && now == Health::Online) {
        tracing::debug!(fileserver.name = name, health = %now, why, "health");
        return;
    }
    tracing::info!(
        target: "trued::event",
        kind = "fileserver.health", fileserver = name, health = %now, was = %was,
        "fileserver {name} is {now}{why}",
    );
}

pub(super) fn log_counting_change(row: &Fileserver, verdict: &HealthAssessment) {
    let name = &row.name;
    let text = if verdict.counts {
        "counts towards replication: its inventory was compared"
    } else if verdict.empty_since.is_some() {
        "no longer counts towards replication: its storage root changed"
    } else {
        "no longer counts towards replication: its replicas will be rebuilt elsewhere"
    };
    tracing::info!(
        target: "trued::event", kind = "fileserver.counts", fileserver = name, counts = verdict.counts,
        "fileserver {name} {text}",
    );
}

pub(super) fn log_comparison(row: &Fileserver, summary: &InventorySummary) {
    let (name, InventorySummary { missing, changed, untracked, ahead, .. }) = (&row.name, summary);
    if *ahead > 0 {
        tracing::error!(
            target: "trued::event",
            kind = "history.lost", fileserver = name, ahead,
            "replicas on {name} are ahead of the database ({ahead} in total): the database was rolled back",
        );
    }
    if missing + changed + untracked == 0 {
        tracing::debug!(fileserver.name = name, "inventory compared; no differences");
        return;
    }
    tracing::info!(
        target: "trued::event",
        kind = "inventory", fileserver = name, missing, changed, untracked,
        "inventory of {name}: {missing} missing, {changed} changed, {untracked} untracked",
    );
}

/// Reports a changed storage root. Called once, on first detection.
pub(super) fn log_root_change(row: &Fileserver) {
    tracing::error!(
        target: "trued::event", kind = "fileserver.empty", fileserver = row.name,
        "fileserver {} returned with a different storage root: it does not count towards replication, and no replicas or records are deleted", row.name,
    );
}
