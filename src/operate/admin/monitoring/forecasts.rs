//! Forecasts when goals will be met, and identifies what blocks them or limits their rate.

use crate::monitoring::liveness;
use crate::reconciliation::limits;
use crate::state::Admin;
use std::time::Duration;
use trued_api_types::{GoalForecast, LimitDetails};
use trued_db::report::trend::{self, FindingSample};
use trued_db::{circuit_breakers, exceptions};
use trued_model::Timestamp;
use trued_model::circuit_breaker::{CircuitBreaker, PARTITIONED, START};
use trued_model::finding::{Deferral, STALLED_AFTER};
use trued_model::forecast::{BacklogSample, Forecast, forecast};
use trued_model::goal::GoalMode;
use trued_model::grant::Role;
use trued_model::step::Step;
use trued_planner::Repair;

pub(crate) mod throughput;

/// Number of each goal's findings that are checked for blockers. Blocked findings outlast the
/// others, so they soon appear in the sample.
const SAMPLE_SIZE: i64 = 200;

/// A goal may close no finding for this long without being considered stalled.
const MIN_IDLE_TIME: Duration = Duration::from_mins(1);

/// How long a goal whose estimate has run out may close no finding before it has no estimate.
const MAX_OVERDUE_TIME: Duration = Duration::from_secs(10);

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

/// Returns one row per goal whose findings are being repaired or are waiting.
pub async fn rows(admin: &Admin, now: Timestamp) -> trued_db::Result<Vec<GoalForecast>> {
    Ok(of_backlog(&outlooks(admin, now).await?))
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
        let measured = measure(&samples, now).filter(|_| blocked.is_none());
        let left = samples.last().map_or(0, |last| last.left);
        let deferral = trend::top_deferral(db, &name).await?;
        let waits_for_starts =
            matches!(deferral, Some(Deferral::RepairAtLimit { per_minute: true, .. }));
        let idle = idle_time(&samples, now).unwrap_or_default();
        let estimate = measured.and_then(|measured| {
            let limited = match start_limit {
                Some(limit) if waits_for_starts => in_bursts(measured, left, limit, idle),
                Some(limit) => measured.limited(left, limit),
                None => measured,
            };
            unless_overdue(limited, idle)
        });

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
                seconds: estimate.map(Forecast::seconds),
                bottleneck,
                blocked,
            },
        });
    }
    Ok(outlooks)
}

fn serves_drains(repair: &Repair) -> bool {
    matches!(repair.step, Step::Replicate | Step::Remove | Step::MoveRemoved)
        && !repair.is_relocation()
}

fn starts_per_minute(repair: &Repair, limits: &[LimitDetails]) -> Option<i64> {
    let name = format!("{}.starts_per_minute", repair.name);
    limits.iter().find(|limit| limit.name == name).map(|limit| limit.value)
}

/// Forecasts from the past rate. Returns `None` if no finding has closed for longer than the rest
/// should take.
fn measure(samples: &[BacklogSample], now: Timestamp) -> Option<Forecast> {
    let interval = match samples {
        [.., before, last] => last.at.since(before.at),
        _ => Duration::ZERO,
    };
    let estimate = forecast(samples, now, interval)?;
    // Progress shows only in the next sample, so allow for one more interval.
    let max_idle = estimate.remaining.clamp(MIN_IDLE_TIME, STALLED_AFTER) + interval;
    (idle_time(samples, now)? <= max_idle).then_some(estimate)
}

/// Returns the time since a finding last closed, if one has.
fn idle_time(samples: &[BacklogSample], now: Timestamp) -> Option<Duration> {
    samples.iter().rfind(|sample| sample.completed > 0).map(|sample| now.since(sample.at))
}

/// Forecasts `left` findings whose repair has used up its starts. They start in bursts of
/// `per_minute`, each a minute after the one before, and the last burst ended `idle` ago.
fn in_bursts(measured: Forecast, left: i64, per_minute: i64, idle: Duration) -> Forecast {
    let bursts = left.unsigned_abs().div_ceil(per_minute.unsigned_abs().max(1));
    let remaining = Duration::from_secs(bursts.saturating_mul(60)).saturating_sub(idle);
    Forecast {
        remaining: remaining.max(measured.remaining),
        per_hour: measured.per_hour.min(per_minute.saturating_mul(60)),
    }
}

/// Corrects an estimate that has run out although findings are left. Those are slower than the
/// ones before, so they are given as long again as they have taken, and soon no estimate at all.
fn unless_overdue(estimate: Forecast, idle: Duration) -> Option<Forecast> {
    if estimate.seconds() > 0 {
        return Some(estimate);
    }
    (idle <= MAX_OVERDUE_TIME).then_some(Forecast { remaining: idle, ..estimate })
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
    fn stalled_goal_has_no_forecast() {
        let at = Timestamp::from_secs;
        let sample =
            |second, left, completed| BacklogSample { at: at(second), left, completed, added: 0 };
        let mut samples = vec![sample(0, 30, 0), sample(5, 3, 27)];
        assert!(measure(&samples, at(6)).is_some());
        samples.extend((2..20).map(|index| sample(index * 5, 3, 0)));
        assert!(forecast(&samples, at(96), Duration::from_secs(5)).is_some());
        assert_eq!(measure(&samples, at(96)), None);
    }

    #[test]
    fn wait_for_starts_counts_down() {
        let measured = Forecast { remaining: Duration::from_secs(2), per_hour: 18_000 };
        let waiting = |left, idle| in_bursts(measured, left, 30, Duration::from_secs(idle));
        assert_eq!(waiting(10, 5), Forecast { remaining: Duration::from_secs(55), per_hour: 1800 });
        assert_eq!(waiting(10, 40).seconds(), 20);
        assert_eq!(waiting(31, 5).seconds(), 115);
        assert_eq!(waiting(10, 60).seconds(), 2);
    }

    #[test]
    fn overdue_goal_loses_its_forecast() {
        let seconds = |remaining, idle| {
            let estimate = Forecast { remaining: Duration::from_secs(remaining), per_hour: 1 };
            unless_overdue(estimate, Duration::from_secs(idle)).map(Forecast::seconds)
        };
        assert_eq!(seconds(20, 40), Some(20));
        assert_eq!(seconds(0, 7), Some(7));
        assert_eq!(seconds(0, 11), None);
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
