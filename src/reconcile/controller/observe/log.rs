//! The log lines and events that report changes of a fileserver's state.

use trued_db::topology::fileservers::HealthAssessment;
use trued_model::fleet::{DiskState, Fileserver, Health, Intent};
use trued_model::id::FileserverId;
use trued_model::wire::AgentStatus;
use trued_rpc::CallError;
use trued_runtime::warn_or_info;

use super::inventory::InventorySummary;
use super::{HeartbeatMonitor, MonitoredFileserver};

/// Logs a failed self-test or authentication, once per distinct message.
pub(super) fn agent_problem(
    monitored: &mut MonitoredFileserver,
    response: &Result<AgentStatus, CallError>,
) {
    let problem = match response {
        Ok(status) => status.self_test_error.clone(),
        // The fileserver may be offline already, so no health change would report this.
        Err(error) if error.is_authentication_failure() => Some(error.to_string()),
        Err(_) => return,
    };
    let summary = if response.is_ok() {
        "agent reports a problem"
    } else {
        "agent is running, but authentication failed"
    };
    if let Some(message) = problem.as_ref().filter(|_| problem != monitored.problem) {
        tracing::warn!(fileserver.name = monitored.row.name, problem = message, "{summary}");
    }
    monitored.problem = problem;
}

/// Logs a health change. Only the lease holder emits an event.
pub(super) fn health_change(
    monitor: &HeartbeatMonitor,
    id: FileserverId,
    previous: Health,
    response: &Result<AgentStatus, CallError>,
) {
    let Some(monitored) = monitor.monitored.get(&id) else { return };
    let name = &monitored.row.name;
    let health = monitored.detector.health;
    let detail = match response {
        Ok(AgentStatus { self_test_error: Some(message), .. }) => format!(": {message}"),
        Ok(_) => String::new(),
        Err(error) => format!(": {error}"),
    };
    // Becoming suspect, or recovering from suspect, is not an event.
    if !monitor.is_leader
        || health == Health::Suspect
        || (previous == Health::Suspect && health == Health::Online)
    {
        tracing::debug!(fileserver.name = name, health = %health, reason = detail, "health");
        return;
    }
    warn_or_info!(
        health == Health::Offline && monitored.row.intent != Intent::Quiesce,
        target: "trued::event",
        kind = "fileserver.health", fileserver = name, health = %health, previous = %previous,
        "fileserver {name} is {health}{detail}",
    );
}

pub(super) fn disk_change(row: &Fileserver, status: &AgentStatus) {
    warn_or_info!(
        status.disk_state != DiskState::Ok,
        target: "trued::event",
        kind = "fileserver.disk", fileserver = row.name, disk = %status.disk_state,
        previous = %row.disk_state,
        "the disk of fileserver {} is {}", row.name, status.disk_state,
    );
}

pub(super) fn counting_change(row: &Fileserver, assessment: &HealthAssessment) {
    let name = &row.name;
    let text = if assessment.counts {
        "counts towards replication: its inventory was compared"
    } else if assessment.empty_since.is_some() {
        "no longer counts towards replication: its storage root changed"
    } else {
        "no longer counts towards replication: its replicas will be rebuilt elsewhere"
    };
    warn_or_info!(
        !assessment.counts && row.intent == Intent::Serve,
        target: "trued::event", kind = "fileserver.counts", fileserver = name,
        counts = assessment.counts,
        "fileserver {name} {text}",
    );
}

pub(super) fn comparison(row: &Fileserver, summary: &InventorySummary) {
    let name = &row.name;
    let InventorySummary { missing, changed, untracked, ahead, .. } = summary;
    if *ahead > 0 {
        tracing::error!(
            target: "trued::event",
            kind = "database.behind", fileserver = name, ahead,
            "replicas on {name} are ahead of the database ({ahead} in total): the database was \
             rolled back",
        );
    }
    if missing + changed + untracked == 0 {
        tracing::debug!(fileserver.name = name, "inventory compared; no differences");
        return;
    }
    warn_or_info!(
        *missing > 0,
        target: "trued::event",
        kind = "inventory", fileserver = name, missing, changed, untracked,
        "inventory of {name}: {missing} missing, {changed} changed, {untracked} untracked",
    );
}

/// Reports a changed storage root. Called once, on first detection.
pub(super) fn root_change(row: &Fileserver) {
    tracing::error!(
        target: "trued::event", kind = "fileserver.empty", fileserver = row.name,
        "fileserver {} returned with a different storage root: it does not count towards \
         replication, and no replicas or records are deleted", row.name,
    );
}
