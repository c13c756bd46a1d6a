//! Decides from their heartbeats which controllers, workers and routers are up.

use crate::state::Admin;
use std::time::Duration;
use trued_api_types::{ComponentStatus, RoleCount};
use trued_db::access::component_status::heartbeats::{self, ComponentHeartbeat};
use trued_model::Timestamp;
use trued_model::fleet::{Fileserver, Health};
use trued_model::grant::Role;
use trued_model::id::FileserverId;

/// Interval between the heartbeats of a controller, worker or router.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// After this long without a heartbeat, a component is down.
pub(crate) const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the status of every controller, worker and router.
pub(crate) async fn components(
    admin: &Admin,
    now: Timestamp,
) -> trued_db::Result<Vec<ComponentStatus>> {
    Ok(component_statuses(heartbeats::list(&admin.db).await?, &admin.component_id, now))
}

fn component_statuses(
    heartbeats: Vec<ComponentHeartbeat>,
    own_id: &str,
    now: Timestamp,
) -> Vec<ComponentStatus> {
    // While this controller cannot record its own heartbeat, the others cannot either.
    let own = heartbeats.iter().find(|heartbeat| heartbeat.id == own_id);
    let now = match own.and_then(|own| own.seen_at) {
        Some(seen_at) => now.min(seen_at + HEARTBEAT_INTERVAL),
        None => now,
    };

    let status = |heartbeat: ComponentHeartbeat| {
        let is_self = heartbeat.id == own_id;
        ComponentStatus {
            down: !is_self && heartbeat.seen_at.is_none_or(|at| now.since(at) > HEARTBEAT_TIMEOUT),
            is_self,
            name: heartbeat.id,
            role: heartbeat.role,
            seen_at: heartbeat.seen_at,
            version: heartbeat.version,
        }
    };
    heartbeats.into_iter().map(status).collect()
}

/// Counts the controllers, routers or workers that are up and down.
pub(crate) fn role_count(components: &[ComponentStatus], role: Role) -> RoleCount {
    let mut count = empty_count(role);
    for component in components.iter().filter(|component| component.role == role) {
        if component.down {
            count.down.push(component.name.clone());
        } else {
            count.up += 1;
        }
    }
    count
}

pub(crate) fn role_counts(
    components: &[ComponentStatus],
    fileservers: &[&Fileserver],
    in_maintenance: &[FileserverId],
) -> Vec<RoleCount> {
    let mut agents = empty_count(Role::Agent);
    for server in fileservers {
        if server.health != Health::Offline {
            agents.up += 1;
        } else if in_maintenance.contains(&server.id) {
            agents.maintenance.push(server.name.clone());
        } else {
            agents.down.push(server.name.clone());
        }
    }
    [Role::Controller, Role::Router, Role::Worker]
        .into_iter()
        .map(|role| role_count(components, role))
        .chain([agents])
        .collect()
}

const fn empty_count(role: Role) -> RoleCount {
    RoleCount { role, up: 0, down: Vec::new(), maintenance: Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn component_is_down_without_recent_heartbeat() {
        let is_down = |own: Option<i64>, other: Option<i64>| {
            let heartbeats =
                [("c-1", own), ("c-2", other)].map(|(id, seen_at)| ComponentHeartbeat {
                    id: id.into(),
                    role: Role::Controller,
                    seen_at: seen_at.map(Timestamp::from_millis),
                    version: None,
                });
            let all = component_statuses(heartbeats.into(), "c-1", Timestamp::from_secs(100));
            assert!(all[0].is_self && !all[0].down);
            all[1].down
        };
        assert!(!is_down(Some(99_000), Some(85_000)));
        assert!(is_down(Some(99_000), Some(75_000)) && is_down(Some(99_000), None));
        assert!(!is_down(Some(40_000), Some(38_000)), "the database accepted no heartbeat");
    }
}
