//! Reports the last hour or day of the fleet or of one fileserver, for charts.
//!
//! The series of one report cover the same period, oldest first, with a point for every step. The
//! last step is incomplete. The cost depends on neither the number of repositories nor the backlog.

use crate::error::AdminError;
use crate::state::Admin;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;
use trued_api_types::Period;
use trued_db::Database;
use trued_db::reconcile::goals;
use trued_db::report::events::{self, EventFilter, EventRow};
use trued_db::report::traffic;
use trued_db::report::trend::{self, GoalSample};
use trued_db::serving::request_minutes;
use trued_db::topology::fileserver_minutes::{self, FileserverMinute};
use trued_model::Timestamp;
use trued_model::event::EventKind;
use trued_model::id::FileserverId;
use trued_model::request_counts::{RequestCounts, RequestKind};
use trued_model::traffic::TrafficTotals;

/// A new fleet gets a period of only this many steps, so that its first minutes are visible.
const MIN_STEPS: u32 = 10;
/// Points of the backlog series per step, because a repair can end within a minute.
const BACKLOG_POINTS: u32 = 4;
/// Each kind of event has its own limit, so that a frequent kind cannot displace the others.
const EVENTS_PER_KIND: u16 = 2;
/// A day of traffic is summed only below this number of rows. A busy fileserver stores about
/// 100,000 a day.
const MAX_TRAFFIC_ROWS: i64 = 1_000_000;

/// The recent history of the fleet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trends {
    pub period: Period,
    /// Time of the first point.
    pub since: Timestamp,
    /// End of the period.
    pub now: Timestamp,
    /// Clients' reads, as routers counted them.
    pub reads: Vec<Timed<RequestCounts>>,
    /// Clients' pushes, as routers counted them.
    pub pushes: Vec<Timed<RequestCounts>>,
    /// Findings of the goals that have a repair, as counted by their evaluations.
    pub backlog: Vec<Timed<i64>>,
    /// The latest events of each kind, newest first.
    pub events: Vec<EventRow>,
}

/// What one fileserver or all of them served.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrafficTrend {
    /// An hour instead of the requested day if the fleet has too much traffic to sum.
    pub period: Period,
    pub points: Vec<Timed<TrafficTotals>>,
}

/// The recent history of one fileserver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileserverTrends {
    pub traffic: TrafficTrend,
    /// The last disk usage and the highest load of each step. `None` if no heartbeat was answered.
    pub machine: Vec<Timed<Option<FileserverMinute>>>,
}

/// One point of a series.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timed<T> {
    pub at: Timestamp,
    pub value: T,
}

/// Reads the trends of the fleet, except for [`fleet_traffic`].
pub async fn read(admin: &Admin, period: Period) -> Result<Trends, AdminError> {
    let now = admin.db.now().await?;
    let step = period.step();
    let earliest = (now - period.length()).floor(step);
    let samples = trend::goal_samples(&admin.db, earliest, now, step / BACKLOG_POINTS).await?;

    let mut reads: BTreeMap<Timestamp, RequestCounts> = BTreeMap::new();
    let mut pushes = reads.clone();
    for (at, kind, counts) in request_minutes::by_step(&admin.db, earliest, step).await? {
        let series = if kind == RequestKind::Read { &mut reads } else { &mut pushes };
        series.entry(at).or_default().merge(&counts);
    }

    let recorded = reads.keys().chain(pushes.keys()).copied();
    let since = first_step(recorded.chain(samples.iter().map(|sample| sample.at)), now, step);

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
        period,
        since,
        now,
        reads: fill_gaps(reads, since, now, step),
        pushes: fill_gaps(pushes, since, now, step),
        backlog: backlog_series(counts, &samples, since, now, step / BACKLOG_POINTS),
        events: latest_events(&admin.db).await?,
    })
}

/// Reads what all fileservers served during `trends`. The cost grows with their number.
pub async fn fleet_traffic(admin: &Admin, trends: &Trends) -> Result<TrafficTrend, AdminError> {
    traffic_trend(&admin.db, None, trends.period, trends.since, trends.now).await
}

/// Reads the trends of one fileserver.
pub async fn of_fileserver(
    admin: &Admin,
    id: FileserverId,
    period: Period,
) -> Result<FileserverTrends, AdminError> {
    let now = admin.db.now().await?;
    let step = period.step();
    let earliest = (now - period.length()).floor(step);

    let mut machine: BTreeMap<Timestamp, Option<FileserverMinute>> = BTreeMap::new();
    for sample in fileserver_minutes::list(&admin.db, id, earliest).await? {
        let point = machine.entry(sample.minute.floor(step)).or_default();
        let load = point.map_or(0, |earlier| earlier.load).max(sample.load);
        *point = Some(FileserverMinute { load, ..sample });
    }

    let since = first_step(machine.keys().copied(), now, step);
    Ok(FileserverTrends {
        traffic: traffic_trend(&admin.db, Some(id), period, since, now).await?,
        machine: fill_gaps(machine, since, now, step),
    })
}

/// `others_since` is where the other series of the report start.
async fn traffic_trend(
    db: &Database,
    fileserver: Option<FileserverId>,
    requested: Period,
    others_since: Timestamp,
    now: Timestamp,
) -> Result<TrafficTrend, AdminError> {
    let period = summable_period(db, requested, now, MAX_TRAFFIC_ROWS).await?;
    let step = period.step();
    let earliest = (now - period.length()).floor(step);

    let mut by_step: BTreeMap<Timestamp, TrafficTotals> = BTreeMap::new();
    for (minute, totals) in traffic::by_minute(db, earliest, fileserver).await? {
        by_step.entry(minute.floor(step)).or_default().merge(&totals);
    }

    let since = first_step(by_step.keys().copied().chain([others_since.max(earliest)]), now, step);
    Ok(TrafficTrend { period, points: fill_gaps(by_step, since, now, step) })
}

/// Shortens a day with `max_rows` or more to an hour. Traffic is indexed by minute, so the sum for
/// one fileserver also reads the rows of all others.
async fn summable_period(
    db: &Database,
    requested: Period,
    now: Timestamp,
    max_rows: i64,
) -> Result<Period, AdminError> {
    let is_summable = requested == Period::Hour
        || traffic::is_cheap_to_rank(db, now - requested.length(), max_rows).await?;
    Ok(if is_summable { requested } else { Period::Hour })
}

fn first_step(
    recorded: impl Iterator<Item = Timestamp>,
    now: Timestamp,
    step: Duration,
) -> Timestamp {
    recorded.fold(now - step * MIN_STEPS, Timestamp::min).floor(step)
}

fn fill_gaps<T: Default>(
    mut values: BTreeMap<Timestamp, T>,
    since: Timestamp,
    now: Timestamp,
    step: Duration,
) -> Vec<Timed<T>> {
    let point = |at: Timestamp| Timed { at, value: values.remove(&at).unwrap_or_default() };
    steps(since, now, step).map(point).collect()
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
    step: Duration,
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
    steps(since, now, step).filter(|at| *at < now).chain([now]).map(point).collect()
}

async fn latest_events(db: &Database) -> trued_db::Result<Vec<EventRow>> {
    let mut latest = Vec::new();
    for kind in EventKind::ALL {
        let filter = EventFilter { kinds: std::slice::from_ref(kind), ..EventFilter::default() };
        latest.extend(events::list(db, filter, EVENTS_PER_KIND).await?);
    }
    latest.sort_by_key(|event| Reverse(event.at));
    Ok(latest)
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_db::scratch::ScratchDatabase;
    use trued_db::testing::backlog::SyntheticBacklog;

    #[tokio::test]
    async fn day_with_too_much_traffic_is_shortened_to_an_hour() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let db = scratch.database();
        SyntheticBacklog { fileservers: 3, open: 1, due: 90 }.fill(db).await.unwrap();
        // About 4,000 rows.
        SyntheticBacklog::add_traffic(db, 1).await.unwrap();
        let now = db.now().await.unwrap();
        for (max_rows, expected) in [(10_000, Period::Day), (1_000, Period::Hour)] {
            assert_eq!(summable_period(db, Period::Day, now, max_rows).await.unwrap(), expected);
        }
        scratch.close().await;
    }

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
        let step = Duration::from_secs(15);
        assert_eq!(
            backlog_series(counts, &samples, Timestamp::EPOCH, Timestamp::from_secs(50), step),
            [(0, 102), (15_000, 109), (30_000, 109), (45_000, 109), (50_000, 101)]
                .map(|(at, value)| Timed { at: Timestamp::from_millis(at), value })
        );
    }
}
