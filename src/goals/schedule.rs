//! Computes when a goal is due: its cron schedule plus a stable per-goal offset. Performs no I/O.

use super::Goal;
use chrono::{DateTime, Utc};
use cron::Schedule;
use std::str::FromStr as _;
use trued_model::rng;
use trued_model::{DurationMs, Timestamp};

/// Schedule for goals that specify none, unless the configuration overrides it.
pub const DEFAULT_SCHEDULE: &str = "0 */2 * * * *";

/// Offsets are at most the period divided by this value.
const SPREAD_DIVISOR: i64 = 4;
/// Maximum offset, so that results appear soon after the scheduled time.
const MAX_SPREAD: DurationMs = 10_000;
/// Maximum delay of maintenance goals relative to other goals (decision 0010).
const MAX_STAGGER: DurationMs = 60_000;
const HOUR: DurationMs = 3_600_000;

/// Returns the default schedule. A test ensures that it is never `None`.
#[must_use]
pub fn default() -> Option<Schedule> {
    Schedule::from_str(DEFAULT_SCHEDULE).ok()
}

/// The next evaluation time of a goal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NextRun {
    /// When the evaluation is due.
    pub at: Timestamp,
    /// Interval to the following evaluation.
    pub period: DurationMs,
}

impl NextRun {
    /// Returns the fallback of one hour from `now`.
    #[must_use]
    pub const fn hourly(now: Timestamp) -> Self {
        Self { at: now + HOUR, period: HOUR }
    }
}

/// The evaluation times of one goal.
#[derive(Debug, Clone, Copy)]
pub struct Timetable<'a> {
    /// The cron schedule.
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
    #[must_use]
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
    #[must_use]
    pub fn next(self, now: Timestamp) -> NextRun {
        let mut times = self.after(now);
        match (times.next(), times.next()) {
            (Some(at), second) => NextRun { at, period: second.map_or(HOUR, |second| second - at) },
            (None, _) => NextRun::hourly(now),
        }
    }

    /// Counts the due times missed between two timestamps, up to 1,000.
    #[must_use]
    pub fn missed(self, from: Timestamp, until: Timestamp) -> u64 {
        const MAX_MISSED: usize = 1_000;
        self.after(from).take(MAX_MISSED).take_while(|at| *at <= until).count() as u64
    }

    /// Returns the due times after `now`.
    pub fn after(self, now: Timestamp) -> impl Iterator<Item = Timestamp> + 'a {
        let period = schedule_period(self.schedule, now);
        let offset =
            goal_offset(self.goal, period) + if self.staggered { stagger_delay(period) } else { 0 };
        // Subtract the offset first, because it belongs to the preceding scheduled time.
        self.schedule
            .after(&to_datetime(now - offset))
            .map(move |at| at.timestamp_millis() + offset)
    }
}

/// Returns half the period, capped. Returns zero for periods so short that all goals run close
/// together anyway.
fn stagger_delay(period: DurationMs) -> DurationMs {
    if period / 2 > MAX_SPREAD { (period / 2).min(MAX_STAGGER) } else { 0 }
}

/// Returns the interval between the next two scheduled times, or zero if there are fewer.
fn schedule_period(schedule: &Schedule, now: Timestamp) -> DurationMs {
    let mut times = schedule.after(&to_datetime(now)).map(|at| at.timestamp_millis());
    match (times.next(), times.next()) {
        (Some(first), Some(second)) => second - first,
        _ => 0,
    }
}

/// Derives a stable offset from the goal's name, so that goals on one schedule do not all start at
/// once.
fn goal_offset(goal: &str, period: DurationMs) -> DurationMs {
    let spread = (period / SPREAD_DIVISOR).clamp(0, MAX_SPREAD);
    let hash = rng::stable_hash(goal);
    i64::try_from(hash % u64::try_from(spread + 1).unwrap_or(1)).unwrap_or(0)
}

fn to_datetime(at: Timestamp) -> DateTime<Utc> {
    DateTime::from_timestamp_millis(at).unwrap_or(DateTime::UNIX_EPOCH)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SqlEngine;
    use proptest::prelude::*;
    use std::path::Path;

    fn next(schedule: &Schedule, goal: &str, now: Timestamp) -> NextRun {
        Timetable { schedule, goal, staggered: false }.next(now)
    }

    fn every_five_seconds() -> Schedule {
        Schedule::from_str("*/5 * * * * *").unwrap()
    }

    #[test]
    fn default_schedule_is_every_two_minutes() {
        assert_eq!(next(&default().unwrap(), "replicas-match", 1_000_000).period, 120_000);
    }

    #[test]
    fn offsets_are_spread_and_stable() {
        let schedule = default().unwrap();
        let offsets: Vec<_> = (0..20)
            .map(|n| {
                let name = format!("goal-{n}");
                let due = next(&schedule, &name, 0);
                assert_eq!(next(&schedule, &name, due.at).at - due.at, 120_000);
                due.at % 120_000
            })
            .collect();
        assert!(offsets.iter().all(|offset| (0..=MAX_SPREAD).contains(offset)));
        let distinct: std::collections::BTreeSet<_> =
            offsets.iter().map(|offset| offset / 1_000).collect();
        assert!(distinct.len() > 5, "{offsets:?}");
    }

    #[test]
    fn counts_missed_evaluations() {
        let schedule = every_five_seconds();
        let due = next(&schedule, "g", 0);
        let times = Timetable { schedule: &schedule, goal: "g", staggered: false };
        assert_eq!(times.missed(due.at, due.at + 4_999), 0);
        assert_eq!(times.missed(due.at, due.at + 15_000), 3);
    }

    /// Returns the second within its period at which a goal with this header is due, given the
    /// default schedule.
    fn second(header: &str, default_schedule: &str) -> Timestamp {
        let text =
            format!("-- goal: g\n-- summary: G.\n-- subject: replica\n{header}\n--\nSELECT 1;\n");
        let goal = Goal::parse(Path::new("g.sql"), &text, SqlEngine::Sqlite).unwrap();
        let default_schedule = Schedule::from_str(default_schedule).unwrap();
        let times = Timetable::for_goal(&goal, Some(&default_schedule), &["verify"]).unwrap();
        let due = times.next(0);
        assert_eq!(times.next(due.at).at - due.at, due.period);
        (due.at - goal_offset("g", due.period)) % due.period / 1_000
    }

    #[test]
    fn maintenance_goals_are_staggered_by_default() {
        let (maintenance, own) =
            ("-- repair: verify", "-- repair: verify\n-- schedule: 0 */2 * * * *");
        assert_eq!(
            (second("-- repair: resync", DEFAULT_SCHEDULE), second(maintenance, DEFAULT_SCHEDULE)),
            (0, 60)
        );
        assert_eq!(second(own, DEFAULT_SCHEDULE), 0);
        let others = ["*/5 * * * * *", "0 * * * * *", "0 0 * * * *"]
            .map(|default_schedule| second(maintenance, default_schedule));
        assert_eq!(others, [0, 30, 60]);
    }

    #[test]
    fn exhausted_schedule_stays_in_future() {
        let past = Schedule::from_str("0 0 0 1 1 * 2001").unwrap();
        assert!(next(&past, "g", 1_700_000_000_000).at > 1_700_000_000_000);
    }

    proptest! {
        #[test]
        fn next_run_is_within_one_period(now in 0..4_000_000_000_000_i64, name in "[a-z-]{1,20}") {
            let due = next(&every_five_seconds(), &name, now);
            prop_assert!(due.at > now && due.at <= now + 5_000 && due.period == 5_000);
            let due = Timetable { schedule: &default().unwrap(), goal: &name, staggered: true }.next(now);
            prop_assert!(due.at > now && due.at <= now + 120_000 && due.period == 120_000);
        }
    }
}
