//! Reports the last hour of the fleet: traffic, backlog and notable events.

use crate::error::AdminError;
use crate::state::Admin;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;
use trued_db::audit::{self, AuditFilter, AuditRecord};
use trued_db::report::traffic;
use trued_db::report::trend::{self, GoalSample};
use trued_db::{fileservers, goals};
use trued_model::Timestamp;
use trued_model::fleet::Health;
use trued_model::traffic::TrafficTotals;

const MINUTE: Duration = Duration::from_mins(1);
const MAX_PERIOD: Duration = Duration::from_hours(1);
/// A new fleet gets a shorter period, so that its first minutes are visible in a chart.
const MIN_PERIOD: Duration = Duration::from_mins(10);
/// Resolution of the backlog series.
const BACKLOG_STEP: Duration = Duration::from_secs(15);
/// Each kind of event has its own limit, so that a frequent kind cannot displace the others.
const EVENTS_PER_KIND: u8 = 3;

/// The recent history of the fleet. Both series cover the same period, oldest first, without gaps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trends {
    /// End of the period.
    pub now: Timestamp,
    /// Git traffic by start of minute. The last minute is incomplete.
    pub traffic: Vec<Timed<TrafficTotals>>,
    /// Findings of the goals that have a repair, as counted by their evaluations.
    pub backlog: Vec<Timed<i64>>,
    /// The latest events of each kind, newest first.
    pub events: Vec<Timed<NotableEvent>>,
}

/// One point of a series.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timed<T> {
    pub at: Timestamp,
    pub value: T,
}

/// A change in the fleet that the overview lists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NotableEvent {
    /// A fileserver's health changed.
    Health {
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
pub async fn read(admin: &Admin) -> Result<Trends, AdminError> {
    let now = admin.db.now().await?;
    let earliest = (now - MAX_PERIOD).floor(MINUTE);
    let minutes: BTreeMap<_, _> =
        traffic::by_minute(&admin.db, earliest).await?.into_iter().collect();
    let samples = trend::goal_samples(&admin.db, earliest, now, BACKLOG_STEP).await?;
    let recorded_times = minutes.keys().copied().chain(samples.iter().map(|sample| sample.at));
    let since = recorded_times.fold(now - MIN_PERIOD, Timestamp::min).floor(MINUTE);

    let definitions = admin.definitions.current();
    let has_repair = |name: &str| {
        definitions.goals.get(name).is_some_and(|goal| !definitions.only_reports(goal))
    };
    let counts = goals::states(&admin.db)
        .await?
        .into_iter()
        .filter(|state| has_repair(&state.goal))
        .map(|state| (state.goal, state.findings))
        .collect();

    Ok(Trends {
        now,
        traffic: steps(since, now, MINUTE)
            .map(|at| Timed { at, value: minutes.get(&at).copied().unwrap_or_default() })
            .collect(),
        backlog: backlog_series(counts, &samples, since, now),
        events: events(admin, &samples).await?,
    })
}

/// Returns the times from `since` to at most `until`.
fn steps(since: Timestamp, until: Timestamp, step: Duration) -> impl Iterator<Item = Timestamp> {
    std::iter::successors(Some(since), move |at| Some(*at + step))
        .take_while(move |at| *at <= until)
}

/// Sums the findings of the goals in `counts` over time. `counts` has their current findings, which
/// apply throughout to a goal without samples.
fn backlog_series(
    mut counts: BTreeMap<String, i64>,
    samples: &[GoalSample],
    since: Timestamp,
    now: Timestamp,
) -> Vec<Timed<i64>> {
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
        Timed { at, value: counts.values().sum::<i64>() }
    };
    steps(since, now, BACKLOG_STEP).filter(|at| *at < now).chain([now]).map(point).collect()
}

async fn events(
    admin: &Admin,
    samples: &[GoalSample],
) -> Result<Vec<Timed<NotableEvent>>, AdminError> {
    let limit = usize::from(EVENTS_PER_KIND);
    let mut events = Vec::new();

    let mut all = fileservers::all(&admin.db).await?;
    all.sort_by_key(|fileserver| Reverse(fileserver.health_since));
    for fileserver in all.into_iter().take(limit) {
        let value = NotableEvent::Health { fileserver: fileserver.name, health: fileserver.health };
        events.push(Timed { at: fileserver.health_since, value });
    }

    let changed = samples.iter().rev().filter(|sample| sample.opened + sample.closed > 0);
    for sample in changed.take(limit) {
        events.push(Timed { at: sample.at, value: NotableEvent::Findings(sample.clone()) });
    }

    let (entries, _) =
        audit::page(&admin.db, &AuditFilter::default(), None, EVENTS_PER_KIND.into()).await?;
    for AuditRecord { at, actor, action, subject, .. } in entries {
        events.push(Timed { at, value: NotableEvent::Change { actor, action, subject } });
    }

    events.sort_by_key(|event| Reverse(event.at));
    Ok(events)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backlog_keeps_each_count_until_the_next_evaluation() {
        let sample = |goal: &str, at, findings, opened, closed| GoalSample {
            goal: goal.to_owned(),
            at: Timestamp::from_millis(at),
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
            backlog_series(counts, &samples, Timestamp::EPOCH, Timestamp::from_secs(50)),
            [(0, 102), (15_000, 109), (30_000, 109), (45_000, 109), (50_000, 101)]
                .map(|(at, value)| Timed { at: Timestamp::from_millis(at), value })
        );
    }
}
