//! When a goal is due: its cron schedule, shifted by a stable offset. Pure.

use super::Goal;
use crate::model::Millis;
use crate::model::chance;
use chrono::{DateTime, Utc};
use cron::Schedule;
use std::str::FromStr as _;

/// The schedule of goals that name none, unless configured otherwise.
pub const DEFAULT: &str = "0 */2 * * * *";

/// Goals are spread over at most this fraction of their period …
const SPREAD: Millis = 4;
/// … and never over more than this: a person who waits for a goal sees it soon after its time.
const LONGEST_SPREAD: Millis = 10_000;
/// Goals of upkeep come at most so long after the others (decision 0036).
const LONGEST_DELAY: Millis = 60_000;
const HOUR: Millis = 3_600_000;

/// The default schedule; `None` never happens, a test says so.
#[must_use]
pub fn default() -> Option<Schedule> {
    Schedule::from_str(DEFAULT).ok()
}

/// When a goal is due next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Due {
    /// The moment.
    pub at: Millis,
    /// The time to the one after it.
    pub period: Millis,
}

impl Due {
    /// Where no schedule says when.
    #[must_use]
    pub const fn hourly(now: Millis) -> Self {
        Self { at: now + HOUR, period: HOUR }
    }
}

/// The times of one goal.
#[derive(Debug, Clone, Copy)]
pub struct Timetable<'a> {
    /// Its schedule.
    pub schedule: &'a Schedule,
    /// Its name, which decides its place among the others.
    pub goal: &'a str,
    /// Whether it is evaluated between the times of its schedule, and so not beside those that are in a hurry.
    pub between: bool,
}

impl<'a> Timetable<'a> {
    /// Of a goal; none: neither it nor the configuration has a schedule. `upkeep` names the repairs that have no hurry. A
    /// goal of theirs goes between the others, unless it has a schedule of its own: then somebody said when.
    #[must_use]
    pub fn of(goal: &'a Goal, usual: Option<&'a Schedule>, upkeep: &[&str]) -> Option<Self> {
        let is_upkeep = goal.repair.as_deref().is_some_and(|repair| upkeep.contains(&repair));
        let schedule = goal.schedule.as_ref().or(usual)?;
        Some(Self { schedule, goal: &goal.name, between: is_upkeep && goal.schedule.is_none() })
    }

    /// The next time after `now` at which it is due. A schedule without another time is asked again in an hour.
    #[must_use]
    pub fn next(self, now: Millis) -> Due {
        let mut times = self.after(now);
        match (times.next(), times.next()) {
            (Some(at), second) => Due { at, period: second.map_or(HOUR, |second| second - at) },
            (None, _) => Due::hourly(now),
        }
    }

    /// How many times were missed between two moments, up to a bound.
    #[must_use]
    pub fn missed(self, from: Millis, until: Millis) -> u64 {
        const MOST: usize = 1_000;
        self.after(from).take(MOST).take_while(|at| *at <= until).count() as u64
    }

    /// Its times after a moment.
    pub fn after(self, now: Millis) -> impl Iterator<Item = Millis> + 'a {
        let period = period(self.schedule, now);
        let offset = offset(self.goal, period) + if self.between { delay(period) } else { 0 };
        // The offset belongs to the time before it, so it is taken off before asking.
        self.schedule.after(&moment(now - offset)).map(move |at| at.timestamp_millis() + offset)
    }
}

/// Half of a period; nothing where that is so short that all goals are close to each other anyway.
fn delay(period: Millis) -> Millis {
    if period / 2 > LONGEST_SPREAD { (period / 2).min(LONGEST_DELAY) } else { 0 }
}

fn period(schedule: &Schedule, now: Millis) -> Millis {
    let mut times = schedule.after(&moment(now)).map(|at| at.timestamp_millis());
    match (times.next(), times.next()) {
        (Some(first), Some(second)) => second - first,
        _ => 0,
    }
}

fn offset(goal: &str, period: Millis) -> Millis {
    let spread = (period / SPREAD).clamp(0, LONGEST_SPREAD);
    let hash = chance::of_text(goal);
    i64::try_from(hash % u64::try_from(spread + 1).unwrap_or(1)).unwrap_or(0)
}

fn moment(at: Millis) -> DateTime<Utc> {
    DateTime::from_timestamp_millis(at).unwrap_or(DateTime::UNIX_EPOCH)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::goal::Engine;
    use proptest::prelude::*;
    use std::path::Path;

    fn next(schedule: &Schedule, goal: &str, now: Millis) -> Due {
        Timetable { schedule, goal, between: false }.next(now)
    }

    fn every_five_seconds() -> Schedule {
        Schedule::from_str("*/5 * * * * *").unwrap()
    }

    #[test]
    fn the_default_schedule_is_every_two_minutes() {
        assert_eq!(next(&default().unwrap(), "replicas-match", 1_000_000).period, 120_000);
    }

    #[test]
    fn goals_do_not_all_start_in_one_second_and_each_keeps_its_place() {
        let schedule = default().unwrap();
        let places: Vec<_> = (0..20)
            .map(|n| {
                let name = format!("goal-{n}");
                let due = next(&schedule, &name, 0);
                assert_eq!(next(&schedule, &name, due.at).at - due.at, 120_000);
                due.at % 120_000
            })
            .collect();
        assert!(places.iter().all(|place| (0..=LONGEST_SPREAD).contains(place)));
        let distinct: std::collections::BTreeSet<_> = places.iter().map(|place| place / 1_000).collect();
        assert!(distinct.len() > 5, "{places:?}");
    }

    #[test]
    fn late_evaluations_are_counted_as_missed() {
        let schedule = every_five_seconds();
        let due = next(&schedule, "g", 0);
        let times = Timetable { schedule: &schedule, goal: "g", between: false };
        assert_eq!(times.missed(due.at, due.at + 4_999), 0);
        assert_eq!(times.missed(due.at, due.at + 15_000), 3);
    }

    /// The second of its period in which a goal with this header is due, where `usual` is configured.
    fn second(header: &str, usual: &str) -> Millis {
        let text = format!("-- goal: g\n-- summary: G.\n-- subject: replica\n{header}\n--\nSELECT 1;\n");
        let goal = Goal::parse(Path::new("g.sql"), &text, Engine::Sqlite).unwrap();
        let usual = Schedule::from_str(usual).unwrap();
        let times = Timetable::of(&goal, Some(&usual), &["verify"]).unwrap();
        let due = times.next(0);
        assert_eq!(times.next(due.at).at - due.at, due.period);
        (due.at - offset("g", due.period)) % due.period / 1_000
    }

    #[test]
    fn upkeep_is_evaluated_between_the_others_unless_it_says_when() {
        let (upkeep, own) = ("-- repair: verify", "-- repair: verify\n-- schedule: 0 */2 * * * *");
        assert_eq!((second("-- repair: resync", DEFAULT), second(upkeep, DEFAULT)), (0, 60));
        assert_eq!(second(own, DEFAULT), 0);
        let others = ["*/5 * * * * *", "0 * * * * *", "0 0 * * * *"].map(|usual| second(upkeep, usual));
        assert_eq!(others, [0, 30, 60]);
    }

    #[test]
    fn a_schedule_without_another_time_is_no_end() {
        let past = Schedule::from_str("0 0 0 1 1 * 2001").unwrap();
        assert!(next(&past, "g", 1_700_000_000_000).at > 1_700_000_000_000);
    }

    proptest! {
        #[test]
        fn the_next_time_is_always_ahead_and_within_a_period(now in 0..4_000_000_000_000_i64, name in "[a-z-]{1,20}") {
            let due = next(&every_five_seconds(), &name, now);
            prop_assert!(due.at > now && due.at <= now + 5_000 && due.period == 5_000);
            let due = Timetable { schedule: &default().unwrap(), goal: &name, between: true }.next(now);
            prop_assert!(due.at > now && due.at <= now + 120_000 && due.period == 120_000);
        }
    }
}
