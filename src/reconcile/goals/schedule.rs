//! Computes when a goal is due: its cron schedule plus a stable per-goal offset. Performs no I/O.

use std::str::FromStr as _;
use std::time::Duration;

use chrono::{DateTime, Utc};
use cron::Schedule;
use trued_model::rng;
use trued_model::{Millis, Timestamp};

use super::Goal;

/// Schedule for goals that specify none, unless the configuration overrides it.
const DEFAULT_SCHEDULE: &str = "0 */2 * * * *";

/// Offsets are at most the period divided by this value.
const SPREAD_DIVISOR: u32 = 4;
/// Maximum offset, so that results appear soon after the scheduled time.
const MAX_SPREAD: Duration = Duration::from_secs(10);
/// Maximum delay of maintenance goals relative to other goals.
const MAX_STAGGER: Duration = Duration::from_mins(1);
const HOUR: Duration = Duration::from_hours(1);

/// Returns the default schedule. A test ensures that it is never `None`.
pub fn default() -> Option<Schedule> {
    Schedule::from_str(DEFAULT_SCHEDULE).ok()
}

/// The next evaluation time of a goal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NextRun {
    /// When the evaluation is due.
    pub at: Timestamp,
    /// Interval to the following evaluation.
    pub period: Duration,
}

impl NextRun {
    /// Returns the fallback of one hour from `now`.
    pub fn hourly(now: Timestamp) -> Self {
        Self { at: now + HOUR, period: HOUR }
    }
}

/// Returns the next few intervals between the times of the goal's own schedule, or none if it has
/// no schedule. One that has ended gives a single endless interval.
pub fn intervals(goal: &Goal, now: Timestamp) -> Vec<Duration> {
    /// Covers a week of a schedule that is due every two minutes.
    const MAX_TIMES: usize = 5_100;
    let Some(timetable) = Timetable::for_goal(goal, None, &[]) else { return Vec::new() };
    let times: Vec<_> = timetable.after(now).take(MAX_TIMES).collect();
    if times.len() < 2 {
        return vec![Duration::MAX];
    }
    times.windows(2).map(|pair| pair[1].since(pair[0])).collect()
}

/// The evaluation times of one goal.
#[derive(Debug, Clone, Copy)]
pub struct Timetable<'a> {
    pub schedule: &'a Schedule,
    /// Goal name, which determines the offset.
    pub goal: &'a str,
    /// Whether the goal runs between its scheduled times, to stay clear of urgent goals.
    pub staggered: bool,
}

impl<'a> Timetable<'a> {
    /// Returns a goal's timetable, or `None` if it has no schedule and there is no default. Goals
    /// whose repair is in `maintenance` are staggered between the others, unless they set their own
    /// schedule.
    pub fn for_goal(
        goal: &'a Goal,
        default_schedule: Option<&'a Schedule>,
        maintenance: &[&str],
    ) -> Option<Self> {
        let is_maintenance =
            goal.repair.as_deref().is_some_and(|repair| maintenance.contains(&repair));
        let schedule = goal.schedule.as_ref().or(default_schedule)?;
        Some(Self {
            schedule,
            goal: &goal.name,
            staggered: is_maintenance && goal.schedule.is_none(),
        })
    }

    /// Returns the first due time after `now`. An exhausted schedule falls back to one hour.
    pub fn next(self, now: Timestamp) -> NextRun {
        let mut times = self.after(now);
        let Some(at) = times.next() else { return NextRun::hourly(now) };
        NextRun { at, period: times.next().map_or(HOUR, |following| following.since(at)) }
    }

    /// Counts the due times missed between two timestamps, up to 1,000.
    pub fn missed(self, from: Timestamp, until: Timestamp) -> u64 {
        const MAX_MISSED: usize = 1_000;
        self.after(from).take(MAX_MISSED).take_while(|at| *at <= until).count() as u64
    }

    /// Returns the due times after `now`.
    pub fn after(self, now: Timestamp) -> impl Iterator<Item = Timestamp> + 'a {
        let period = schedule_period(self.schedule, now);
        let stagger = if self.staggered { stagger_delay(period) } else { Duration::ZERO };
        let offset = goal_offset(self.goal, period) + stagger;
        // Subtract the offset first, because it belongs to the preceding scheduled time.
        self.schedule
            .after(&to_datetime(now - offset))
            .map(move |at| Timestamp::from_millis(at.timestamp_millis()) + offset)
    }
}

/// Returns half the period, capped. Returns zero for periods so short that all goals run close
/// together anyway.
fn stagger_delay(period: Duration) -> Duration {
    if period / 2 > MAX_SPREAD { (period / 2).min(MAX_STAGGER) } else { Duration::ZERO }
}

/// Returns the interval between the next two scheduled times, or zero if there are fewer.
fn schedule_period(schedule: &Schedule, now: Timestamp) -> Duration {
    let mut times =
        schedule.after(&to_datetime(now)).map(|at| Timestamp::from_millis(at.timestamp_millis()));
    let Some(first) = times.next() else { return Duration::ZERO };
    times.next().map_or(Duration::ZERO, |second| second.since(first))
}

/// Derives a stable offset from the goal's name, so that goals on one schedule do not all start at
/// once.
fn goal_offset(goal: &str, period: Duration) -> Duration {
    let spread = Millis::from((period / SPREAD_DIVISOR).min(MAX_SPREAD)).0.unsigned_abs();
    Duration::from_millis(rng::stable_hash(goal) % (spread + 1))
}

fn to_datetime(at: Timestamp) -> DateTime<Utc> {
    DateTime::from_timestamp_millis(at.as_millis()).unwrap_or(DateTime::UNIX_EPOCH)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SqlEngine;
    use proptest::prelude::*;
    use std::path::Path;

    const TWO_MINUTES: Duration = Duration::from_mins(2);

    fn next(schedule: &Schedule, goal: &str, now: Timestamp) -> NextRun {
        Timetable { schedule, goal, staggered: false }.next(now)
    }

    fn every_five_seconds() -> Schedule {
        Schedule::from_str("*/5 * * * * *").unwrap()
    }

    #[test]
    fn default_schedule_is_every_two_minutes() {
        assert_eq!(
            next(&default().unwrap(), "replicas-match", Timestamp::from_secs(1_000)).period,
            TWO_MINUTES
        );
    }

    #[test]
    fn offsets_are_spread_and_stable() {
        let schedule = default().unwrap();
        let offsets: Vec<_> = (0..20)
            .map(|n| {
                let name = format!("goal-{n}");
                let due = next(&schedule, &name, Timestamp::EPOCH);
                assert_eq!(next(&schedule, &name, due.at).at.since(due.at), TWO_MINUTES);
                due.at.since(due.at.floor(TWO_MINUTES))
            })
            .collect();
        assert!(offsets.iter().all(|offset| *offset <= MAX_SPREAD));
        let distinct: std::collections::BTreeSet<_> =
            offsets.iter().map(Duration::as_secs).collect();
        assert!(distinct.len() > 5, "{offsets:?}");
    }

    #[test]
    fn counts_missed_evaluations() {
        let schedule = every_five_seconds();
        let due = next(&schedule, "g", Timestamp::EPOCH);
        let times = Timetable { schedule: &schedule, goal: "g", staggered: false };
        assert_eq!(times.missed(due.at, due.at + Duration::from_millis(4_999)), 0);
        assert_eq!(times.missed(due.at, due.at + Duration::from_secs(15)), 3);
    }

    /// Returns the second within its period at which a goal with this header is due, given the
    /// default schedule.
    fn second(header: &str, default_schedule: &str) -> u64 {
        let text = format!("-- summary: G.\n{header}\n--\nSELECT 1;\n");
        let goal = Goal::parse(Path::new("g.sql"), &text, SqlEngine::Sqlite).unwrap();
        let default_schedule = Schedule::from_str(default_schedule).unwrap();
        let times = Timetable::for_goal(&goal, Some(&default_schedule), &["verify"]).unwrap();
        let due = times.next(Timestamp::EPOCH);
        assert_eq!(times.next(due.at).at.since(due.at), due.period);
        let scheduled = due.at - goal_offset("g", due.period);
        scheduled.since(scheduled.floor(due.period)).as_secs()
    }

    #[test]
    fn maintenance_goals_are_staggered_by_default() {
        let maintenance = "-- repair: verify";
        let own = "-- repair: verify\n-- schedule: 0 */2 * * * *";
        assert_eq!(second("-- repair: resync", DEFAULT_SCHEDULE), 0);
        assert_eq!(second(maintenance, DEFAULT_SCHEDULE), 60);
        assert_eq!(second(own, DEFAULT_SCHEDULE), 0);
        let others = ["*/5 * * * * *", "0 * * * * *", "0 0 * * * *"]
            .map(|default_schedule| second(maintenance, default_schedule));
        assert_eq!(others, [0, 30, 60]);
    }

    #[test]
    fn exhausted_schedule_stays_in_future() {
        let past = Schedule::from_str("0 0 0 1 1 * 2001").unwrap();
        let now = Timestamp::from_secs(1_700_000_000);
        assert!(next(&past, "g", now).at > now);
    }

    proptest! {
        #[test]
        fn next_run_is_within_one_period(now in 0..4_000_000_000_000_i64, name in "[a-z-]{1,20}") {
            let now = Timestamp::from_millis(now);
            let due = next(&every_five_seconds(), &name, now);
            prop_assert_eq!(due.period, Duration::from_secs(5));
            prop_assert!(due.at > now && due.at <= now + due.period);
            let schedule = default().unwrap();
            let due = Timetable { schedule: &schedule, goal: &name, staggered: true }.next(now);
            prop_assert_eq!(due.period, TWO_MINUTES);
            prop_assert!(due.at > now && due.at <= now + due.period);
        }
    }
}
