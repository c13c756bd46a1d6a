//! The fileserver, evacuation and component sections of `trued status`.

use super::super::output::{format_duration, format_estimate, counted, truncate, wrap_text};
use super::WIDTH;
use trued_api::types::{DrainSummary, FileserverSummary, ComponentStatus, FleetStatus};
use trued_model::Millis;
use trued_model::humanize::format_list;
use trued_model::fleet::Health;
use trued_model::grant::Role;
use std::fmt::Write as _;

/// Maximum number of unreachable components listed by name.
const MAX_LISTED_COMPONENTS: usize = 5;

/// Formats fileserver counts by health, followed by evacuations.
pub(super) fn fileservers(status: &FleetStatus) -> String {
    let count_of = |health| status.fileservers.iter().filter(|server| server.health == health).count();
    let mut line = format!("FILESERVERS {} online", count_of(Health::Online));
    for health in [Health::Suspect, Health::Offline] {
        if count_of(health) > 0 {
            let _ = write!(line, "   {} {health}", count_of(health));
        }
    }
    for drain in &status.drains {
        let activity = if drain.lost { "lost" } else { "evacuating" };
        let _ = write!(line, "   {activity} {} ({}", drain.name, format_drain_progress(drain));
    }
    line
}

/// Formats a fileserver that is not online. Returns `None` if it is online.
pub(super) fn format_unreachable(server: &FileserverSummary) -> Option<String> {
    let counts = if server.counts_for_replication { "still counts" } else { "does not count" };
    let replicas = counted(server.replicas.unsigned_abs(), "copy");
    (server.health != Health::Online)
        .then(|| format!("  {} is {}, {replicas}, {counts}", server.name, server.health))
}

/// Formats the responding controller, component counts and unreachable components. Returns nothing
/// if each role has at most one component and all are reachable.
pub(super) fn components(status: &FleetStatus, now: Millis) -> Vec<String> {
    let count_of = |role| status.components.iter().filter(|component| component.role == role).map(|_| 1).sum::<u64>();
    let roles = [Role::Controller, Role::Worker, Role::Router];
    let unreachable: Vec<_> = status.components.iter().filter(|component| component.down).collect();
    if unreachable.is_empty() && roles.iter().all(|role| count_of(*role) < 2) {
        return Vec::new();
    }
    let responder = status.components.iter().find(|component| component.is_self).map(|component| format!("served by {}", component.name));
    let counts = roles.iter().map(|role| counted(count_of(*role), role.as_str()));
    let line = responder.into_iter().chain(counts).collect::<Vec<_>>().join("   ");
    let mut lines = vec![truncate(&format!("COMPONENTS  {line}"), WIDTH)];
    if !unreachable.is_empty() {
        let descriptions: Vec<_> = unreachable.into_iter().map(|component| format_last_seen(component, now)).collect();
        lines.push(wrap_text(&format!("  unreachable: {}", format_list(&descriptions, MAX_LISTED_COMPONENTS)), WIDTH, "    "));
    }
    lines
}

/// Formats an unreachable component, such as `worker w-2 for 12m00s`.
fn format_last_seen(component: &ComponentStatus, now: Millis) -> String {
    let since =
        component.seen_at.map_or_else(|| "since it was added".to_owned(), |at| format!("for {}", format_duration(now - at)));
    format!("{} {} {since}", component.role, component.name)
}

/// Formats evacuation progress: `61 %, ~40m)`, `1 process)` or `empty)`.
fn format_drain_progress(drain: &DrainSummary) -> String {
    if drain.left == 0 {
        return match drain.processes {
            0 => "empty)".to_owned(),
            1 => "1 process)".to_owned(),
            more => format!("{more} processes)"),
        };
    }
    let eta = drain.seconds_left.map_or_else(String::new, |seconds| format!(", ~{}", format_duration(seconds * 1_000)));
    format!("{} %{eta})", drain.percent)
}

/// Formats the estimated end of an evacuation. Returns `None` if there is no estimate or the
/// fileserver is empty.
pub(super) fn format_drain_eta(drain: &DrainSummary) -> Option<String> {
    let likely = drain.seconds_left.filter(|_| drain.left > 0)?;
    let when = format_estimate(likely, drain.min_seconds_left, drain.max_seconds_left);
    Some(format!("  {} will be empty in {when}", drain.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drain_shows_eta_with_range() {
        let drain = DrainSummary {
            name: "fs-07".into(),
            percent: 61,
            left: 120,
            seconds_left: Some(2_400),
            min_seconds_left: Some(1_500),
            max_seconds_left: Some(6_000),
            processes: 0,
            lost: false,
        };
        assert_eq!(format_drain_progress(&drain), "61 %, ~40m00s)");
        assert_eq!(format_drain_eta(&drain).as_deref(), Some("  fs-07 will be empty in ~40m00s (25m00s to 1h40m)"));
        assert_eq!(format_drain_eta(&DrainSummary { seconds_left: None, ..drain.clone() }), None, "no replica has moved yet");
        assert_eq!(format_drain_eta(&DrainSummary { left: 0, ..drain }), None);
    }
}
