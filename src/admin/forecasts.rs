//! Forecasts when goals will be met and identifies the limit that is the bottleneck.

use super::state::Admin;
use trued_api_types::{BacklogRow, GoalForecast};
use trued_db::report::backlog::{self, BacklogFilter};
use trued_db::report::trend;
use trued_model::finding::Deferral;
use trued_model::forecast::{BacklogSample, Forecast, forecast};
use trued_model::goal::GoalMode;
use trued_model::{DurationMs, Timestamp};

/// Findings are inspected individually only up to this count. In a larger set some are assumed to
/// make progress.
const MAX_INSPECTED_FINDINGS: i64 = 100;

/// Returns one row per goal whose findings are being repaired or are waiting on a limit.
///
/// # Errors
/// Fails on a database error.
pub async fn rows(admin: &Admin, now: Timestamp) -> trued_db::Result<Vec<GoalForecast>> {
    let goals = trend::recent_evaluations(&admin.db).await?;
    if goals.is_empty() {
        return Ok(Vec::new());
    }
    let entries = (admin.hooks.goals)();
    let is_repaired = |name: &str| {
        let goal = entries
            .iter()
            .find(|entry| entry.name == name)
            .and_then(|entry| entry.running.as_deref());
        goal.is_none_or(|goal| goal.repair.is_some() && goal.mode == GoalMode::Repair)
    };
    let breakers = trued_db::circuit_breakers::all(&admin.db).await?;
    // Findings that wait for approval do not close at their earlier rate.
    let is_breaker_tripped =
        |name: &str| breakers.iter().any(|breaker| breaker.tripped && breaker.goal() == Some(name));
    let mut rows = Vec::new();
    for (goal, samples) in goals.into_iter().filter(|(goal, _)| is_repaired(goal)) {
        let bottleneck =
            trend::top_deferral(&admin.db, &goal).await?.and_then(|deferral| limit_name(&deferral));
        let mut estimate = forecast(&samples, now, evaluation_interval(&samples))
            .filter(|_| !is_breaker_tripped(&goal));
        if estimate.is_some()
            && samples.last().is_some_and(|last| last.left <= MAX_INSPECTED_FINDINGS)
        {
            let filter = BacklogFilter { goal: Some(goal.clone()), ..BacklogFilter::default() };
            let open = backlog::list(&admin.db, &filter, None, MAX_INSPECTED_FINDINGS).await?;
            estimate = estimate.filter(|_| !all_ineffective(&open));
        }
        rows.push(goal_forecast(goal, estimate, bottleneck));
    }
    Ok(rows)
}

/// Whether every remaining finding has had an ineffective repair, in which case the past rate
/// predicts nothing.
fn all_ineffective(open: &[BacklogRow]) -> bool {
    !open.is_empty() && open.iter().all(|finding| finding.ineffective > 0)
}

/// Returns the interval between the last two evaluations.
fn evaluation_interval(samples: &[BacklogSample]) -> DurationMs {
    if let [.., before, last] = samples { last.at - before.at } else { 0 }
}

fn goal_forecast(
    goal: String,
    estimate: Option<Forecast>,
    bottleneck: Option<String>,
) -> GoalForecast {
    GoalForecast {
        goal,
        per_hour: estimate.map_or(0, |estimate| estimate.per_hour),
        seconds: estimate.map(|estimate| estimate.likely / 1_000),
        min_seconds: estimate.map(|estimate| estimate.earliest / 1_000),
        max_seconds: estimate.and_then(|estimate| estimate.latest).map(|most| most / 1_000),
        bottleneck,
    }
}

/// Returns the limit that most of the deferrals name, if any.
pub(super) fn bottleneck_limit<'a>(
    deferrals: impl Iterator<Item = &'a Deferral>,
) -> Option<String> {
    let mut named: Vec<_> = deferrals.filter_map(limit_name).collect();
    named.sort_unstable();
    named.chunk_by(String::eq).max_by_key(|same| same.len())?.first().cloned()
}

/// Returns the limit that a deferral names, spelled as in `trued limits`, and where it applies.
fn limit_name(deferral: &Deferral) -> Option<String> {
    Some(match deferral {
        Deferral::FileserverAtLimit { fileserver, .. } => format!("per_fileserver on {fileserver}"),
        Deferral::RackAtLimit { rack, .. } => format!("per_rack on {rack}"),
        Deferral::FleetAtLimit { .. } => "fleet.in_flight".to_owned(),
        Deferral::RepairAtLimit { repair, per_minute: false, .. } => format!("{repair}.in_flight"),
        Deferral::RepairAtLimit { repair, per_minute: true, .. } => {
            format!("{repair}.starts_per_minute")
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::finding::FindingState;

    #[test]
    fn detects_when_all_repairs_were_ineffective() {
        let finding = |ineffective| BacklogRow {
            id: 1,
            goal: "small".into(),
            subject: "repository:1".into(),
            repository: None,
            fileserver: None,
            repair: Some("trim".into()),
            state: FindingState::Waiting,
            priority: 100,
            reason: None,
            wait_reason: None,
            occupied_fileservers: None,
            countable: None,
            replication_factor: None,
            opened_at: 0,
            tries: 0,
            ineffective,
            next_at: 0,
            progress: None,
        };
        assert!(all_ineffective(&[finding(1), finding(2)]));
        assert!(!all_ineffective(&[finding(1), finding(0)]));
        assert!(!all_ineffective(&[]));
    }

    #[test]
    fn names_bottleneck_limit_and_location() {
        let at =
            |per_minute| Deferral::RepairAtLimit { repair: "resync".into(), limit: 4, per_minute };
        let at_limit = Deferral::FileserverAtLimit { fileserver: "fs-07".into(), limit: 2 };
        assert_eq!(limit_name(&at_limit).as_deref(), Some("per_fileserver on fs-07"));
        assert_eq!(limit_name(&at(false)).as_deref(), Some("resync.in_flight"));
        assert_eq!(limit_name(&at(true)).as_deref(), Some("resync.starts_per_minute"));
        assert_eq!(limit_name(&Deferral::NoSource), None);
        let all = [at_limit.clone(), at(true), Deferral::NoSource, at_limit];
        assert_eq!(bottleneck_limit(all.iter()).as_deref(), Some("per_fileserver on fs-07"));
    }
}
