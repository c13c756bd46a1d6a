//! Health checks for the service that Git clients receive, and each code's impact and remedy.

use super::{HealthInputs, MAX_NAMES, Problem, offline, summarize_names};
use std::collections::BTreeMap;
use std::time::Duration;
use trued_api_types::RoleCount;
use trued_db::pushes::RecentPushCounts;
use trued_model::circuit_breaker::{name_for_rack, name_for_zone};
use trued_model::finding::FindingState;
use trued_model::fleet::Fileserver;
use trued_model::grant::Role;
use trued_model::humanize::{
    format_count, format_duration, format_list, format_list_with, format_number,
};
use trued_model::report::RepositoryGroup;

/// Minimum number of aborted pushes for `REQUESTS_FAILING`. They must also be at least one in
/// [`ABORTED_PUSH_RATIO`] of the finished pushes.
const MIN_ABORTED_PUSHES: i64 = 5;
const ABORTED_PUSH_RATIO: i64 = 50;

const RESTART_HINT: &str = "restart it, or remove it with trued component revoke NAME";

/// Promises no repair, because that depends on goals that can be edited.
const NOT_QUEUED: &str = "no repair is queued";

fn outage<'a>(inputs: &HealthInputs<'a>, role: Role) -> Option<&'a RoleCount> {
    inputs.roles.iter().find(|count| count.role == role && count.is_outage())
}

pub(super) fn routers_down(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let names = summarize_names(outage(inputs, Role::Router)?.down.iter().map(String::as_str))?;
    Some(Problem::new(
        format!("no router is running: no heartbeat from {names}"),
        "start a router and check its log",
    ))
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
    Some(Problem::new(format!("no heartbeat from {names}"), RESTART_HINT))
}

/// Formats `a, b and 1,200 more`.
fn format_examples(group: &RepositoryGroup) -> String {
    let names = format_list(&group.examples, group.examples.len());
    match group.count - i64::try_from(group.examples.len()).unwrap_or(0) {
        ..=0 => names,
        more => format!("{names} and {} more", format_number(more)),
    }
}

/// Whether every repository is known to be fully replicated.
fn is_all_healthy(inputs: &HealthInputs<'_>) -> bool {
    inputs.repositories.is_some_and(|counts| counts.healthy == counts.total())
}

/// Describes who is affected by a raised code.
pub(super) fn impact(code: &str, inputs: &HealthInputs<'_>) -> Option<String> {
    Some(match code {
        "ROUTERS_DOWN" => "every clone, fetch and push fails".to_owned(),
        "COMPONENT_DOWN" if outage(inputs, Role::Worker).is_some() => {
            "no repair can run".to_owned()
        }
        "LFS_STORE_DOWN" => "these components cannot transfer or back up LFS objects".to_owned(),
        "BACKUP_STORE_DOWN" => "these workers write and verify no backups".to_owned(),
        "DISK_FULL" => {
            "pushes fail for repositories that have a majority of their replicas there; reads and \
             ref deletions still work"
                .to_owned()
        }
        "KEYS_OUTDATED" => "the agent rejects new components and trusts revoked ones".to_owned(),
        "NO_REPLICA" => {
            let names = format_examples(&inputs.repositories?.no_replica);
            format!("no intact copy of {names}")
        }
        "LAST_REPLICA" => {
            let names = format_examples(&inputs.repositories?.last_replica);
            format!("one more failure could lose {names}")
        }
        "REPOSITORY_UNAVAILABLE" => {
            let names = format_examples(&inputs.repositories?.unavailable);
            format!("reads and pushes fail for {names}")
        }
        "REPOSITORY_READ_ONLY" => {
            format!("pushes fail for {}", format_examples(&inputs.repositories?.read_only))
        }
        "DATABASE_BEHIND" => {
            let names = summarize_names(inputs.ahead_of_database.iter().map(String::as_str))?;
            format!("pushes fail for {names}")
        }
        "FILESERVER_DOWN" | "FILESERVER_EMPTY" | "DISK_FAILING" if is_all_healthy(inputs) => {
            "no repository is affected".to_owned()
        }
        "FILESERVER_DOWN" | "FILESERVER_EMPTY" | "DISK_FAILING" => {
            let degraded = &inputs.repositories?.degraded;
            if degraded.count <= 0 {
                return None;
            }
            // An in-doubt push can block a repository that counts as degraded.
            let writable =
                if inputs.ahead_of_database.is_empty() { " but still writable" } else { "" };
            format!("degraded{writable}: {}", format_examples(degraded))
        }
        _ => return None,
    })
}

/// Describes what trued is doing about a raised code.
pub(super) fn action(code: &str, inputs: &HealthInputs<'_>) -> Option<String> {
    match code {
        "FILESERVER_DOWN" if is_all_healthy(inputs) => Some("no repair is needed".to_owned()),
        "FILESERVER_DOWN" => grace_period(inputs).or_else(|| restoration(inputs)),
        "DISK_FAILING" => restoration(inputs),
        "REPOSITORY_READ_ONLY" | "LAST_REPLICA" | "REPOSITORY_DEGRADED" => {
            restoration(inputs).or_else(|| Some(NOT_QUEUED.to_owned()))
        }
        // Without an intact replica there is none to wait for, and a salvage may be running.
        "REPOSITORY_UNAVAILABLE" if inputs.repositories?.no_replica.count == 0 => {
            Some("no repair can start until a replica returns".to_owned())
        }
        "REPAIR_FAILING" | "KEYS_OUTDATED" => Some("retrying".to_owned()),
        _ => None,
    }
}

/// Describes the waits for offline fileservers, with the earliest end of each kind.
fn grace_period(inputs: &HealthInputs<'_>) -> Option<String> {
    let mut by_setting: BTreeMap<&str, (Duration, Vec<&str>)> = BTreeMap::new();
    for server in offline(inputs) {
        let own = own_grace_left(server, inputs).map(|left| (left, "fleet.grace"));
        let shared = rack_grace_left(server, inputs).map(|left| (left, "fleet.rack_grace"));
        if let Some((left, setting)) = own.max(shared) {
            let (earliest, names) = by_setting.entry(setting).or_insert((left, Vec::new()));
            *earliest = left.min(*earliest);
            names.push(&server.name);
        }
    }
    let mut waits = Vec::new();
    for (setting, (left, names)) in by_setting {
        let names = format_list(&names, MAX_NAMES);
        waits.push(format!("for {names} until {setting} ends in ~{}", format_duration(left)));
    }
    (!waits.is_empty()).then(|| format!("re-replication waits {}", waits.join(", and ")))
}

/// Returns for how long the replicas of an offline fileserver still count.
fn own_grace_left(server: &Fileserver, inputs: &HealthInputs<'_>) -> Option<Duration> {
    // The stored sum includes earlier flaps, but is written only now and then.
    let downtime = server.offline_ms.to_duration().max(inputs.now.since(server.health_since));
    server.counts_for_replication.then(|| inputs.grace.fileserver.saturating_sub(downtime))
}

/// Returns for how long the circuit breaker of the fileserver's zone or rack still holds repairs.
fn rack_grace_left(server: &Fileserver, inputs: &HealthInputs<'_>) -> Option<Duration> {
    let covers = |name: &str, member: &Fileserver| {
        name == name_for_rack(&member.rack)
            || member.zone.as_deref().is_some_and(|zone| name == name_for_zone(zone))
    };
    let breaker = inputs.breakers.iter().find(|breaker| {
        breaker.tripped && breaker.clear_since.is_none() && covers(&breaker.name, server)
    })?;
    let members = inputs.fileservers.iter().filter(|member| covers(&breaker.name, member));
    let down_since = members.map(|member| member.health_since).max()?;
    inputs.grace.rack.checked_sub(inputs.now.since(down_since))
}

/// Describes the repairs that restore redundancy, if any are in the backlog.
fn restoration(inputs: &HealthInputs<'_>) -> Option<String> {
    let backlog = inputs.backlog.goals.iter();
    let entries: Vec<_> =
        backlog.filter(|entry| inputs.restoring_repairs.contains(&entry.repair)).collect();
    if entries.is_empty() {
        return None;
    }

    let total: i64 = entries.iter().map(|entry| entry.count).sum();
    let running = entries.iter().filter(|entry| entry.state == FindingState::Running);
    let running: i64 = running.map(|entry| entry.count).sum();

    let forecasts: Vec<_> = entries
        .iter()
        .map(|entry| inputs.forecasts.iter().find(|forecast| forecast.goal == entry.goal))
        .collect();
    // A strict rule comes first, because lifting any other obstacle would not help against it.
    let confined = summarize_names(inputs.confining_rules.iter().map(String::as_str))
        .map(|rules| format!("strict placement leaves some no destination ({rules})"));
    let blocked = confined
        .as_deref()
        .or_else(|| forecasts.iter().flatten().find_map(|forecast| forecast.blocked.as_deref()));
    // There is an overall estimate only if every goal has one.
    let times: Option<Vec<i64>> = forecasts.iter().map(|forecast| (*forecast)?.seconds).collect();
    let outlook = match (blocked, times.and_then(|all| all.into_iter().max())) {
        (Some(cause), _) => format!("; blocked: {cause}"),
        (None, Some(seconds)) => {
            format!(", done in ~{}", format_duration(Duration::from_secs(seconds.unsigned_abs())))
        }
        (None, None) => String::new(),
    };

    let queued = format_count(total - running, "repair");
    Some(format!("restoring replicas: {queued} queued, {running} running{outlook}"))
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
    use trued_api_types::GoalForecast;
    use trued_db::report::GoalBacklog;
    use trued_model::fleet::Health;
    use trued_model::report::RepositoryCounts;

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

    #[test]
    fn replaced_fileserver_affects_no_repository() {
        let none = BacklogCounts::default();
        let mut server = trued_planner::testing::fileserver(1, 1);
        server.health = Health::Offline;
        server.counts_for_replication = false;
        let fileservers = [server];
        let describe = |repositories: Option<&RepositoryCounts>| {
            let inputs =
                HealthInputs { repositories, fileservers: &fileservers, ..facts(&[], &none, &[]) };
            let cause = report(&inputs).details.pop().unwrap();
            assert_eq!(cause.code, "FILESERVER_DOWN");
            (cause.impact, cause.action)
        };
        let healthy = RepositoryCounts { healthy: 5, ..RepositoryCounts::default() };
        let (impact, action) = describe(Some(&healthy));
        assert_eq!(impact.unwrap(), "no repository is affected");
        assert_eq!(action.unwrap(), "no repair is needed");
        let read_only = RepositoryGroup { count: 1, examples: vec!["a".into()] };
        assert_eq!(describe(Some(&RepositoryCounts { read_only, ..healthy })), (None, None));
        assert_eq!(describe(None), (None, None), "the counts are unknown");
    }

    #[test]
    fn repository_ahead_of_database_is_never_called_writable() {
        let none = BacklogCounts::default();
        let ahead = ["demo".to_owned()];
        let degraded = RepositoryGroup { count: 1, examples: ahead.to_vec() };
        let counts = RepositoryCounts { degraded, ..RepositoryCounts::default() };
        let current = HealthInputs { repositories: Some(&counts), ..facts(&[], &none, &[]) };
        let behind = HealthInputs { ahead_of_database: &ahead, ..current };
        assert_eq!(impact("DATABASE_BEHIND", &behind).unwrap(), "pushes fail for demo");
        assert_eq!(impact("FILESERVER_DOWN", &behind).unwrap(), "degraded: demo");
        let writable = impact("FILESERVER_DOWN", &current).unwrap();
        assert_eq!(writable, "degraded but still writable: demo");
    }

    #[test]
    fn unknown_counts_are_not_healthy() {
        let none = BacklogCounts::default();
        let unknown = HealthInputs { repositories: None, ..facts(&[], &none, &[]) };
        assert_eq!(report(&unknown).level, HealthLevel::Warning);
    }

    #[test]
    fn read_only_repositories_are_reported_with_their_repairs() {
        let read_only = RepositoryGroup { count: 11, examples: vec!["a".into(), "k".into()] };
        let counts = RepositoryCounts { read_only, ..RepositoryCounts::default() };
        let none = BacklogCounts::default();
        let idle = report(&HealthInputs { repositories: Some(&counts), ..facts(&[], &none, &[]) });
        assert_eq!(idle.details[0].action.as_deref(), Some(NOT_QUEUED));
        let entry = |repair: &str, state, count| GoalBacklog {
            goal: "g".into(),
            repair: repair.into(),
            state,
            count,
            failing: 0,
        };
        let goals = vec![
            entry("copy", FindingState::Running, 2),
            entry("copy", FindingState::Ready, 9),
            entry("scrub", FindingState::Ready, 500),
        ];
        let backlog = BacklogCounts { goals, ..BacklogCounts::default() };
        let cause = |forecast: GoalForecast| {
            let mut health = report(&HealthInputs {
                repositories: Some(&counts),
                restoring_repairs: &["copy".to_owned()],
                forecasts: &[GoalForecast { goal: "g".into(), ..forecast }],
                ..facts(&[], &backlog, &[])
            });
            assert_eq!(health.level, HealthLevel::Error);
            health.details.remove(0)
        };
        let moving = cause(GoalForecast { seconds: Some(90), ..GoalForecast::default() });
        assert_eq!(moving.message, "11 repositories have no write quorum");
        assert_eq!(moving.impact.unwrap(), "pushes fail for a, k and 9 more");
        let progress = "restoring replicas: 9 repairs queued, 2 running";
        assert_eq!(moving.action.unwrap(), format!("{progress}, done in ~1m30s"));
        let full = GoalForecast { blocked: Some("no space".into()), ..GoalForecast::default() };
        assert_eq!(cause(full).action.unwrap(), format!("{progress}; blocked: no space"));
        let confined = restoration(&HealthInputs {
            restoring_repairs: &["copy".to_owned()],
            confining_rules: &["eu-only".to_owned()],
            ..facts(&[], &backlog, &[])
        });
        assert!(confined.unwrap().ends_with("no destination (eu-only)"));
    }
}
