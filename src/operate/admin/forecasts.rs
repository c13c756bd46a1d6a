//! Forecasts when goals will be met, and identifies what blocks them or limits their rate.

use crate::state::Admin;
use crate::{limits, liveness};
use estimate::Forecast;
use trued_api_types::{GoalForecast, LimitDetails};
use trued_db::policy::exceptions;
use trued_db::reconcile::circuit_breakers;
use trued_db::report::trend::{self, FindingSample};
use trued_model::Timestamp;
use trued_model::circuit_breaker::{CircuitBreaker, PARTITIONED, START};
use trued_model::finding::Deferral;
use trued_model::goal::GoalMode;
use trued_model::grant::Role;
use trued_planner::Repair;

pub(crate) mod estimate;
pub(crate) mod throughput;

/// Number of each goal's findings that are checked for blockers. Blocked findings outlast the
/// others, so they soon appear in the sample.
const SAMPLE_SIZE: i64 = 200;

/// A goal's forecast with the facts that also apply to drains.
#[derive(Debug)]
pub(crate) struct Outlook {
    pub(crate) forecast: GoalForecast,
    /// Its findings at the last evaluation.
    pub(crate) left: i64,
    /// Whether its repair adds or removes the replicas that a drain waits for.
    pub(crate) serves_drains: bool,
    /// Whether the goal is in observe mode. Its findings are then not part of the backlog.
    pub(crate) is_observed: bool,
    /// The limit that slows down its attempts once they are queued, if any.
    pub(crate) throughput_limit: Option<String>,
    /// The repair's limit on starts per minute, if more findings than that are open.
    pub(crate) start_limit: Option<i64>,
}

/// Returns the forecasts of the goals whose findings are in the backlog.
pub(crate) fn of_backlog(outlooks: &[Outlook]) -> Vec<GoalForecast> {
    let repaired = outlooks.iter().filter(|outlook| !outlook.is_observed);
    repaired.map(|outlook| outlook.forecast.clone()).collect()
}

pub(crate) async fn outlooks(admin: &Admin, now: Timestamp) -> trued_db::Result<Vec<Outlook>> {
    let db = &admin.db;
    let goals = trend::recent_evaluations(db).await?;
    if goals.is_empty() {
        return Ok(Vec::new());
    }

    let definitions = admin.definitions.refresh().await?;
    let mut throughput_limits = throughput::binding_limits(admin, now).await?;
    let breakers = circuit_breakers::all(db).await?;
    let exceptions = exceptions::all(db).await?;
    let limits = limits::rows(admin).await?;
    let workers = liveness::role_count(&liveness::components(admin, now).await?, Role::Worker);

    let mut outlooks = Vec::new();
    for (name, samples) in goals {
        let goal = definitions.goals.get(&name);
        if goal.is_some_and(|goal| definitions.only_reports(goal)) {
            continue;
        }

        let is_observed = goal.is_some_and(|goal| goal.mode != GoalMode::Repair);
        let repair = goal.and_then(|goal| definitions.repairs.get(goal.repair.as_deref()?));
        let blocked = if is_observed {
            Some("the goal is in observe mode".to_owned())
        } else if workers.is_outage() {
            Some("no worker is running".to_owned())
        } else if exceptions.iter().any(|pause| pause.paused_goal() == Some(name.as_str())) {
            Some("the goal is paused".to_owned())
        } else if let Some(deferral) = goal.and_then(|goal| goal.window_deferral(now)) {
            Some(deferral.to_string())
        } else {
            blocker(&name, &trend::sample(db, &name, SAMPLE_SIZE).await?, &breakers)
        };

        // Last replicas are exempt from the limit.
        let limited_repair = repair.filter(|_| goal.is_some_and(|goal| !goal.last_replicas));
        let start_limit = limited_repair.and_then(|repair| starts_per_minute(repair, &limits));
        let measured = Forecast::from_samples(&samples, now).filter(|_| blocked.is_none());
        let left = samples.last().map_or(0, |last| last.left);
        let deferral = trend::top_deferral(db, &name).await?;
        let waits_for_starts =
            matches!(deferral, Some(Deferral::RepairAtLimit { per_minute: true, .. }));
        let estimate = match start_limit {
            Some(limit) => measured.map(|measured| measured.limited(left, limit)),
            None => measured,
        };

        // Faster attempts would not help findings that wait for the next minute's starts.
        let throughput_limit =
            throughput_limits.remove(&name).filter(|_| !waits_for_starts && blocked.is_none());
        let bottleneck = throughput_limit.clone().or_else(|| limit_name(deferral.as_ref()?));
        outlooks.push(Outlook {
            left,
            serves_drains: repair.is_some_and(serves_drains),
            is_observed,
            throughput_limit,
            start_limit: start_limit.filter(|limit| left > *limit),
            forecast: GoalForecast {
                goal: name,
                per_hour: estimate.map_or(0, |estimate| estimate.per_hour),
                seconds: estimate.map(|estimate| estimate.seconds),
                bottleneck,
                blocked,
            },
        });
    }
    Ok(outlooks)
}

fn serves_drains(repair: &Repair) -> bool {
    (repair.step.places_copy() || repair.step.shift().is_some()) && !repair.is_relocation()
}

fn starts_per_minute(repair: &Repair, limits: &[LimitDetails]) -> Option<i64> {
    let name = format!("{}.starts_per_minute", repair.name);
    limits.iter().find(|limit| limit.name == name).map(|limit| limit.value)
}

/// Returns why a goal will not be met at its past rate, given some of its findings.
fn blocker(goal: &str, findings: &[FindingSample], breakers: &[CircuitBreaker]) -> Option<String> {
    let mut tripped = breakers.iter().filter(|breaker| breaker.tripped);
    let blocks_goal = |breaker: &&CircuitBreaker| {
        breaker.goal() == Some(goal) || [START, PARTITIONED].contains(&breaker.name.as_str())
    };
    if let Some(breaker) = tripped.find(blocks_goal) {
        return Some(format!("circuit breaker {} is tripped", breaker.name));
    }

    let blocks = |deferral: &&Deferral| match deferral {
        // An approved breaker releases its findings gradually.
        Deferral::BreakerTripped { name } => {
            breakers.iter().any(|breaker| breaker.tripped && breaker.name == *name)
        }
        other => !other.is_transient(),
    };
    let mut deferrals = findings.iter().filter_map(|finding| finding.deferral.as_ref());
    if let Some(deferral) = deferrals.find(blocks) {
        Some(describe_blocker(deferral))
    } else if findings.iter().any(|finding| finding.is_failing) {
        Some("attempts keep failing".to_owned())
    } else if !findings.is_empty() && findings.iter().all(|finding| finding.is_ineffective) {
        Some("attempts have had no effect".to_owned())
    } else {
        None
    }
}

/// Words a deferral so that it can follow "blocked:".
fn describe_blocker(deferral: &Deferral) -> String {
    match deferral {
        Deferral::BreakerTripped { name } => format!("circuit breaker {name} is tripped"),
        other => other.to_string(),
    }
}

/// Returns the limit that most of the deferrals name, if any.
pub(crate) fn bottleneck_limit<'a>(
    deferrals: impl Iterator<Item = &'a Deferral>,
) -> Option<String> {
    let mut named: Vec<_> = deferrals.filter_map(limit_name).collect();
    named.sort_unstable();
    named.chunk_by(String::eq).max_by_key(|same| same.len())?.first().cloned()
}

/// Returns the limit that a deferral names, spelled as in `policy.toml`, and where it applies.
fn limit_name(deferral: &Deferral) -> Option<String> {
    Some(match deferral {
        Deferral::FileserverAtLimit { fileserver, .. } => format!("per_fileserver on {fileserver}"),
        Deferral::RackAtLimit { rack, .. } => format!("per_rack on {rack}"),
        Deferral::BytesAtLimit { scope, .. } => format!("bytes_per_fileserver on {scope}"),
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

    #[test]
    fn only_lasting_obstacles_block_a_forecast() {
        let idle = FindingSample { deferral: None, is_failing: false, is_ineffective: false };
        let waits = |deferral| FindingSample { deferral: Some(deferral), ..idle.clone() };
        let blocks = |findings: &[FindingSample]| blocker("a", findings, &[]).is_some();
        assert!(!blocks(&[]) && !blocks(&[waits(Deferral::FleetAtLimit { limit: 1 })]));
        assert!(blocks(&[idle.clone(), waits(Deferral::NoSource)]));
        assert!(blocks(&[idle.clone(), FindingSample { is_failing: true, ..idle.clone() }]));
        let ineffective = FindingSample { is_ineffective: true, ..idle.clone() };
        assert!(blocks(std::slice::from_ref(&ineffective)) && !blocks(&[ineffective, idle]));
    }

    #[test]
    fn names_bottleneck_limit_and_location() {
        let at =
            |per_minute| Deferral::RepairAtLimit { repair: "resync".into(), limit: 4, per_minute };
        let at_limit = Deferral::FileserverAtLimit { fileserver: "fs-07".into(), limit: 2 };
        assert_eq!(limit_name(&at_limit).as_deref(), Some("per_fileserver on fs-07"));
        assert_eq!(limit_name(&at(false)).as_deref(), Some("resync.in_flight"));
        assert_eq!(limit_name(&at(true)).as_deref(), Some("resync.starts_per_minute"));
        let limit = trued_model::ByteSize::mib(320);
        let bytes = Deferral::BytesAtLimit { scope: "rack a".into(), limit };
        assert_eq!(limit_name(&bytes).as_deref(), Some("bytes_per_fileserver on rack a"));
        assert_eq!(limit_name(&Deferral::NoSource), None);
        let all = [at_limit.clone(), at(true), Deferral::NoSource, at_limit];
        assert_eq!(bottleneck_limit(all.iter()).as_deref(), Some("per_fileserver on fs-07"));
    }

    #[test]
    fn blocker_does_not_repeat_that_it_blocks() {
        let deferral = Deferral::BreakerTripped { name: "zone:a".into() };
        assert_eq!(describe_blocker(&deferral), "circuit breaker zone:a is tripped");
    }
}
