//! Health checks for the service that Git clients receive.

use super::{HealthInputs, MAX_NAMES, Problem, summarize_names};
use std::collections::BTreeMap;
use trued_api_types::RoleCount;
use trued_db::serving::pushes::RecentPushCounts;
use trued_model::grant::Role;
use trued_model::humanize::{format_list, format_list_with};

/// Minimum number of aborted pushes for `REQUESTS_FAILING`. They must also be at least one in
/// [`ABORTED_PUSH_RATIO`] of the finished pushes.
const MIN_ABORTED_PUSHES: i64 = 5;
const ABORTED_PUSH_RATIO: i64 = 50;

const RESTART_HINT: &str = "restart it, or remove it with trued component revoke NAME";

fn outage<'a>(inputs: &HealthInputs<'a>, role: Role) -> Option<&'a RoleCount> {
    inputs.roles.iter().find(|count| count.role == role && count.is_outage())
}

pub(super) fn routers_down(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let names = summarize_names(outage(inputs, Role::Router)?.down.iter().map(String::as_str))?;
    let problem = Problem::new(
        format!("no router is running: no heartbeat from {names}"),
        "start a router and check its log",
    );
    Some(problem.impact("every clone, fetch and push fails"))
}

/// Reports the components that neither `FILESERVER_DOWN` nor `ROUTERS_DOWN` covers.
pub(super) fn component_down(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let is_covered = |count: &RoleCount| {
        count.role == Role::Agent || (count.role == Role::Router && count.is_outage())
    };
    let down: Vec<String> = inputs
        .roles
        .iter()
        .filter(|count| !is_covered(count))
        .flat_map(|count| count.down.iter().map(move |name| format!("{} {name}", count.role)))
        .collect();
    let names = summarize_names(down.iter().map(String::as_str))?;
    let problem = Problem::new(format!("no heartbeat from {names}"), RESTART_HINT);
    let impact = outage(inputs, Role::Worker).map(|_| "no repair can run".to_owned());
    Some(Problem { impact, ..problem })
}

pub(super) fn database_down(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let message = inputs.database_error?.to_owned();
    let hint = "pushes fail until a server accepts writes, and clones continue for at least \
         route_cache.max_stale; reconnection is automatic";
    Some(Problem::new(message, hint))
}

/// Reports what keeps failing according to the routers, and a high rate of aborted pushes.
///
/// Each client only sees its own retry message, so widespread failures must be reported here.
pub(super) fn requests_failing(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let RecentPushCounts { closed, aborted } = inputs.recent_pushes;
    let mut messages = inputs.failures.to_vec();
    if aborted >= MIN_ABORTED_PUSHES && aborted * ABORTED_PUSH_RATIO >= closed {
        messages.push(format!(
            "{aborted} of the last {closed} pushes were aborted: too few replicas voted or \
             committed"
        ));
    }
    let hint = "run trued fileserver list, then check the router logs for replicas that fail to \
         read, vote or commit";
    (!messages.is_empty()).then(|| Problem::new(format_list_with(&messages, MAX_NAMES, "; "), hint))
}

/// Reports a slow database, and the components that recently rejected Git clients, by limit.
pub(super) fn saturated(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let mut by_limit: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (component, limit) in inputs.saturated {
        by_limit.entry(limit).or_default().push(component);
    }
    let messages: Vec<String> = by_limit
        .iter()
        .map(|(limit, components)| format!("{}: {limit}", format_list(components, MAX_NAMES)))
        .collect();
    let hint = "stop the client if its load is unexpected, or raise the limit; for the database, \
         check its disk and standbys";
    (!messages.is_empty()).then(|| Problem::new(format_list_with(&messages, MAX_NAMES, "; "), hint))
}

#[cfg(test)]
mod tests {
    use super::super::tests::facts;
    use super::super::{BacklogCounts, HealthLevel, report};
    use super::*;

    #[test]
    fn losing_every_router_is_an_error() {
        let none = BacklogCounts::default();
        let health = |role, up| {
            let roles = [RoleCount { role, up, down: vec!["a".into()], maintenance: vec![] }];
            report(&HealthInputs { roles: &roles, ..facts(&[], &none, &[]) })
        };
        let all = health(Role::Router, 0);
        let one = health(Role::Router, 1);
        assert_eq!(all.level, HealthLevel::Error);
        assert_eq!(all.codes, ["ROUTERS_DOWN"]);
        assert_eq!(one.level, HealthLevel::Warning);
        assert_eq!(one.codes, ["COMPONENT_DOWN"]);
        assert_eq!(one.details[0].message, "no heartbeat from router a");
        assert_eq!(health(Role::Worker, 0).details[0].impact.as_deref(), Some("no repair can run"));
    }
}
