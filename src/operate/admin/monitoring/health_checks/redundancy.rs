//! Describes how a fault affects the redundancy of repositories, and what trued does to restore it.

use super::{HealthInputs, MAX_NAMES, offline, summarize_names};
use std::collections::BTreeMap;
use std::time::Duration;
use trued_db::report::rows::RepositoryGroup;
use trued_model::circuit_breaker::{name_for_rack, name_for_zone};
use trued_model::finding::FindingState;
use trued_model::fleet::Fileserver;
use trued_model::humanize::{format_count, format_duration, format_list, format_number};

/// Formats `a, b and 1,200 more`.
pub(super) fn format_examples(group: &RepositoryGroup) -> String {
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

/// Describes which repositories are affected while fileservers cannot serve their replicas.
pub(super) fn outage_impact(inputs: &HealthInputs<'_>) -> Option<String> {
    if is_all_healthy(inputs) {
        return Some("no repository is affected".to_owned());
    }
    let counts = inputs.repositories?;
    let degraded = &counts.degraded;
    let worse = match counts.read_only.count + counts.unavailable.count {
        0 => String::new(),
        count => format!("{} read-only or unavailable; ", format_number(count)),
    };
    // An in-doubt push can block a repository that counts as degraded.
    let writable = if inputs.ahead_of_database.is_empty() { " but still writable" } else { "" };
    (degraded.count > 0)
        .then(|| format!("{worse}degraded{writable}: {}", format_examples(degraded)))
}

/// Describes what trued is doing about offline fileservers.
pub(super) fn outage_action(inputs: &HealthInputs<'_>) -> Option<String> {
    if is_all_healthy(inputs) {
        return Some("no repair is needed".to_owned());
    }
    grace_period(inputs).or_else(|| restoration(inputs))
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
pub(super) fn restoration(inputs: &HealthInputs<'_>) -> Option<String> {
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
    let state = if blocked.is_some() && running == 0 { "waiting to restore" } else { "restoring" };
    Some(format!("{state} replicas: {queued} queued, {running} running{outlook}"))
}

#[cfg(test)]
mod tests {
    use super::super::tests::facts;
    use super::super::{BacklogCounts, HealthLevel, report};
    use super::*;
    use trued_api_types::GoalForecast;
    use trued_db::report::GoalBacklog;
    use trued_db::report::rows::{LfsRisks, RepositoryCounts};
    use trued_model::fleet::Health;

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
        assert_eq!(report(&behind).details.remove(0).impact.unwrap(), "pushes fail for demo");
        assert_eq!(outage_impact(&behind).unwrap(), "degraded: demo");
        let writable = outage_impact(&current).unwrap();
        assert_eq!(writable, "degraded but still writable: demo");

        let read_only = RepositoryGroup { count: 4, examples: Vec::new() };
        let mixed = RepositoryCounts { read_only, ..counts.clone() };
        let impact = outage_impact(&HealthInputs { repositories: Some(&mixed), ..current });
        assert_eq!(impact.unwrap(), format!("4 read-only or unavailable; {writable}"));
    }

    #[test]
    fn missing_lfs_copies_raise_the_codes_of_replicas() {
        let none = BacklogCounts::default();
        let group = |name: &str| RepositoryGroup { count: 1, examples: vec![name.into()] };
        let lfs = LfsRisks {
            unavailable: group("a"),
            last_copy: group("b"),
            under_replicated: group("c"),
        };
        let counts = RepositoryCounts { lfs, last_replica: group("d"), ..Default::default() };
        let inputs = HealthInputs { repositories: Some(&counts), ..facts(&[], &none, &[]) };
        let details = report(&inputs).details;
        for (code, message, hint) in [
            ("REPOSITORY_UNAVAILABLE", "LFS objects without a reachable copy", "trued why a"),
            ("LAST_REPLICA", "replica left; 1 repository has LFS objects with only", "trued why d"),
            ("REPOSITORY_DEGRADED", "LFS objects with too few copies", "trued why c"),
        ] {
            let raised = details.iter().find(|raised| raised.code == code).unwrap();
            assert!(raised.message.contains(message), "{raised:?}");
            assert_eq!(raised.hint, hint);
        }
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
        assert_eq!(idle.details[0].action.as_deref(), Some("no repair is queued"));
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
