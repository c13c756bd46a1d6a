//! Reports the last hour of the fleet: traffic, backlog and notable events.

use super::error::AdminError;
use super::state::Admin;
use std::collections::BTreeMap;
use trued_db::audit::{self, AuditFilter};
use trued_db::report::traffic;
use trued_db::report::trend::{self, GoalSample};
use trued_db::{fileservers, goals};
use trued_model::fleet::Health;
use trued_model::traffic::TrafficTotals;
use trued_model::{DurationMs, Timestamp};

const MINUTE: DurationMs = 60_000;
const MAX_PERIOD: DurationMs = 60 * MINUTE;
/// A new fleet gets a shorter period, so that its first minutes are visible in a chart.
const MIN_PERIOD: DurationMs = 10 * MINUTE;
/// Resolution of the backlog series.
const BACKLOG_STEP: DurationMs = 15_000;
/// Each kind of event has its own limit, so that a frequent kind cannot displace the others.
const EVENTS_PER_KIND: u8 = 3;

/// The recent history of the fleet. Both series cover the same period, oldest first, without gaps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trends {
    /// End of the period.
    pub now: Timestamp,
    /// Git traffic by start of minute. The last minute is incomplete.
    pub traffic: Vec<(Timestamp, TrafficTotals)>,
    /// Findings of the goals that have a repair, as counted by their evaluations.
    pub backlog: Vec<(Timestamp, i64)>,
    /// The latest events of each kind, newest first.
    pub events: Vec<(Timestamp, FleetEvent)>,
}

/// A notable change in the fleet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FleetEvent {
    /// A fileserver's health changed.
    Health {
        /// Fileserver name.
        fileserver: String,
        /// Its health since then.
        health: Health,
    },
    /// Evaluations opened or closed findings.
    Findings(GoalSample),
    /// An operator made a change.
    Change {
        /// User or token name.
        actor: String,
        /// The action, such as `goal.pause`.
        action: String,
        /// Name of the changed object.
        subject: String,
    },
}

/// Reads the trends. The cost depends on neither the number of repositories nor the backlog.
///
/// # Errors
/// Fails on a database error.
pub async fn read(admin: &Admin) -> Result<Trends, AdminError> {
    let now = admin.db.now().await?;
    let earliest = (now - MAX_PERIOD) / MINUTE * MINUTE;
    let minutes: BTreeMap<_, _> =
        traffic::by_minute(&admin.db, earliest).await?.into_iter().collect();
    let samples = trend::goal_samples(&admin.db, earliest, now, BACKLOG_STEP).await?;
    let first = minutes.keys().copied().chain(samples.iter().map(|sample| sample.at));
    let since = first.fold(now - MIN_PERIOD, i64::min) / MINUTE * MINUTE;
    let entries = (admin.hooks.goals)();
    let has_repair = |name: &str| {
        let entry = entries.iter().find(|entry| entry.name == name);
        entry.and_then(|entry| entry.running.as_ref()).is_some_and(|goal| goal.repair.is_some())
    };
    let states = goals::states(&admin.db).await?.into_iter();
    let counts = states.filter(|state| has_repair(&state.goal));
    let counts = counts.map(|state| (state.goal, state.findings)).collect();
    Ok(Trends {
        now,
        traffic: steps(since, now, MINUTE)
            .map(|minute| (minute, minutes.get(&minute).copied().unwrap_or_default()))
            .collect(),
        backlog: backlog_series(counts, &samples, since, now),
        events: events(admin, &samples).await?,
    })
}

/// Returns the times from `since` to at most `until`.
fn steps(since: Timestamp, until: Timestamp, step: DurationMs) -> impl Iterator<Item = Timestamp> {
    (0..=(until - since) / step).map(move |index| since + index * step)
}

/// Sums the findings of the goals in `counts` over time. `counts` has their current findings, which
/// apply throughout to a goal without samples.
fn backlog_series(
    mut counts: BTreeMap<String, i64>,
    samples: &[GoalSample],
    since: Timestamp,
    now: Timestamp,
) -> Vec<(Timestamp, i64)> {
    // Rewind each goal to the time before its first sample.
    for sample in samples.iter().rev() {
        if let Some(count) = counts.get_mut(&sample.goal) {
            *count = (sample.findings - sample.opened + sample.closed).max(0);
        }
    }
    let mut pending = samples.iter().peekable();
    let point = |at: Timestamp| {
        while let Some(sample) = pending.next_if(|sample| sample.at <= at) {
            if let Some(count) = counts.get_mut(&sample.goal) {
                *count = sample.findings;
            }
        }
        (at, counts.values().sum::<i64>())
    };
    steps(since, now - 1, BACKLOG_STEP).chain([now]).map(point).collect()
}

async fn events(
    admin: &Admin,
    samples: &[GoalSample],
) -> Result<Vec<(Timestamp, FleetEvent)>, AdminError> {
    let limit = usize::from(EVENTS_PER_KIND);
    let mut all = fileservers::all(&admin.db).await?;
    all.sort_by_key(|fileserver| std::cmp::Reverse(fileserver.health_since));
    let health = all.into_iter().take(limit).map(|row| {
        (row.health_since, FleetEvent::Health { fileserver: row.name, health: row.health })
    });
    let changed = samples.iter().rev().filter(|sample| sample.opened + sample.closed > 0);
    let findings = changed.take(limit).map(|row| (row.at, FleetEvent::Findings(row.clone())));
    let mut events: Vec<_> = health.chain(findings).collect();
    let (entries, _) =
        audit::page(&admin.db, &AuditFilter::default(), None, EVENTS_PER_KIND.into()).await?;
    events.extend(entries.into_iter().map(|row| {
        (row.at, FleetEvent::Change { actor: row.actor, action: row.action, subject: row.subject })
    }));
    events.sort_by_key(|(at, _)| std::cmp::Reverse(*at));
    Ok(events)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backlog_keeps_each_count_until_the_next_evaluation() {
        let sample = |goal: &str, at, findings, opened, closed| GoalSample {
            goal: goal.to_owned(),
            at,
            findings,
            opened,
            closed,
        };
        let counts = BTreeMap::from([("busy".to_owned(), 1), ("daily".to_owned(), 100)]);
        let samples = [
            sample("busy", 10_000, 9, 7, 0),
            sample("report-only", 20_000, 50, 50, 0),
            sample("busy", 46_000, 1, 0, 8),
        ];
        assert_eq!(
            backlog_series(counts, &samples, 0, 50_000),
            [(0, 102), (15_000, 109), (30_000, 109), (45_000, 109), (50_000, 101)]
        );
    }
}
