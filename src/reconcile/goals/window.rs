//! Maintenance windows: the times of the week at which a goal's repairs may start.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use chrono::{
    DateTime, Datelike as _, NaiveDate, NaiveDateTime, NaiveTime, TimeDelta, TimeZone as _,
};
use chrono_tz::Tz;
use cron::TimeUnitSpec as _;

use trued_model::Timestamp;
use trued_model::finding::Deferral;

/// What a window looks like, for error messages.
pub const SYNTAX: &str = "`[DAYS] HH:MM-HH:MM ZONE`, such as `SAT,SUN 22:00-06:00 Europe/Berlin`";

const DAYS: [&str; 7] = ["MON", "TUE", "WED", "THU", "FRI", "SAT", "SUN"];
const MINUTES_PER_DAY: u16 = 24 * 60;

/// A weekly recurring period of wall-clock time in one time zone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Window {
    /// Whether a period starts on each day of the week, Monday first.
    days: [bool; 7],
    /// Wall-clock time from midnight to the start.
    start: TimeDelta,
    /// Wall-clock time from the same midnight to the end, which may be on the next day.
    end: TimeDelta,
    zone: Tz,
    text: String,
}

/// Why a window is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WindowError {
    #[error("it needs a range of times and a time zone, and may start with days")]
    Fields,
    #[error("{0:?} is not a day from MON to SUN")]
    Day(String),
    #[error("{0:?} is not a time from 00:00 to 23:59, or 24:00 as the end")]
    Time(String),
    #[error("it ends when it starts; a whole day is 00:00-24:00")]
    Empty,
    #[error("{0:?} is not an IANA time zone, such as UTC or America/New_York")]
    Zone(String),
}

impl Window {
    /// Parses a header or an override, in which `none` means that repairs may always start.
    pub fn parse_optional(text: &str) -> Result<Option<Self>, WindowError> {
        if text == "none" { Ok(None) } else { text.parse().map(Some) }
    }

    /// Returns `None` while the window is open, and otherwise the time at which it opens next.
    pub fn closed_until(&self, now: Timestamp) -> Option<Timestamp> {
        // A time outside the calendar must not open the window.
        let Some(period) = self.current_or_next(now) else { return Some(Timestamp::MAX) };
        (now < period.start).then_some(period.start)
    }

    /// Returns why a repair cannot start at `now`, or `None` if it can.
    pub fn deferral(&self, now: Timestamp) -> Option<Deferral> {
        let opens_at = self.closed_until(now)?;
        Some(Deferral::OutsideWindow { window: self.text.clone(), opens_at })
    }

    /// Returns the first period that ends after `now`.
    fn current_or_next(&self, now: Timestamp) -> Option<Range<Timestamp>> {
        // A period lasts up to a day, and the local date differs from UTC's by up to another.
        let first = DateTime::from_timestamp_millis(now.as_millis())?
            .date_naive()
            .checked_sub_signed(TimeDelta::days(3))?;
        first
            .iter_days()
            .take(14)
            .filter(|day| self.days[day.weekday().num_days_from_monday() as usize])
            .filter_map(|day| self.period_starting_on(day))
            .find(|period| now < period.end)
    }

    fn period_starting_on(&self, day: NaiveDate) -> Option<Range<Timestamp>> {
        let midnight = day.and_time(NaiveTime::MIN);
        let start = self.resolve(midnight.checked_add_signed(self.start)?)?;
        let mut end = self.resolve(midnight.checked_add_signed(self.end)?)?;
        if end <= start {
            // The clocks skipped the whole period. A weekly window must not lose its week.
            end = start.checked_add_signed(self.end - self.start)?;
        }
        let timestamp = |at: DateTime<Tz>| Timestamp::from_millis(at.timestamp_millis());
        Some(timestamp(start)..timestamp(end))
    }

    /// Returns when clocks first show `local`, or the end of the gap if they skip that time.
    fn resolve(&self, local: NaiveDateTime) -> Option<DateTime<Tz>> {
        (0..=i64::from(MINUTES_PER_DAY))
            .filter_map(|minutes| local.checked_add_signed(TimeDelta::minutes(minutes)))
            .find_map(|later| self.zone.from_local_datetime(&later).earliest())
    }
}

impl FromStr for Window {
    type Err = WindowError;

    fn from_str(text: &str) -> Result<Self, WindowError> {
        let fields: Vec<&str> = text.split_whitespace().collect();
        let [days @ .., times, zone] = fields.as_slice() else { return Err(WindowError::Fields) };
        let (from, to) = times.split_once('-').ok_or(WindowError::Fields)?;
        if zone.contains(':') {
            return Err(WindowError::Fields);
        }
        let start = parse_time(from, MINUTES_PER_DAY - 1)?;
        let end = parse_time(to, MINUTES_PER_DAY)?;
        if start == end {
            return Err(WindowError::Empty);
        }
        Ok(Self {
            days: if days.is_empty() { [true; 7] } else { parse_days(&days.join(" "))? },
            start,
            end: if end < start { end + TimeDelta::days(1) } else { end },
            zone: zone.parse().map_err(|_| WindowError::Zone((*zone).to_owned()))?,
            text: fields.join(" "),
        })
    }
}

impl fmt::Display for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Parses `HH:MM` into the time since midnight, which may be at most `max_minutes`.
fn parse_time(text: &str, max_minutes: u16) -> Result<TimeDelta, WindowError> {
    let number = |digits: &str| {
        let is_valid = digits.len() == 2 && digits.bytes().all(|byte| byte.is_ascii_digit());
        digits.parse::<u16>().ok().filter(|_| is_valid)
    };
    text.split_once(':')
        .and_then(|(hours, minutes)| number(hours).zip(number(minutes)))
        .filter(|(_, minutes)| *minutes < 60)
        .map(|(hours, minutes)| hours * 60 + minutes)
        .filter(|minutes| *minutes <= max_minutes)
        .map(|minutes| TimeDelta::minutes(i64::from(minutes)))
        .ok_or_else(|| WindowError::Time(text.to_owned()))
}

/// Parses a list of days and ranges of days. A range may wrap, as `FRI-MON` does.
fn parse_days(text: &str) -> Result<[bool; 7], WindowError> {
    let index = |name: &str| {
        let found = DAYS.iter().position(|day| day.eq_ignore_ascii_case(name.trim()));
        found.ok_or_else(|| WindowError::Day(name.trim().to_owned()))
    };
    let mut days = [false; 7];
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let first = index(first)?;
        let further_days = (index(last)? + 7 - first) % 7;
        for offset in 0..=further_days {
            days[(first + offset) % 7] = true;
        }
    }
    Ok(days)
}

/// Whether a schedule evaluates repeatedly during a part of the day, as if that confined repairs.
pub fn resembles_window(schedule: &cron::Schedule) -> bool {
    let hours = schedule.hours();
    let has_adjacent_hours =
        (0..24).any(|hour| hours.includes(hour) && hours.includes((hour + 1) % 24));
    let repeats_within_hour = schedule.minutes().count() > 1 || schedule.seconds().count() > 1;
    hours.count() < 24 && (has_adjacent_hours || repeats_within_hour)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn utc(text: &str) -> Timestamp {
        let time = NaiveDateTime::parse_from_str(text, "%Y-%m-%d %H:%M").unwrap();
        Timestamp::from_millis(time.and_utc().timestamp_millis())
    }

    /// Asserts that the window is open from `opens` to just before `closes`, both in UTC.
    #[track_caller]
    fn assert_period(window: &str, opens: &str, closes: &str) {
        let window: Window = window.parse().unwrap();
        let instant = Duration::from_millis(1);
        assert_eq!(window.closed_until(utc(opens) - instant), Some(utc(opens)));
        assert_eq!(window.closed_until(utc(opens)), None);
        assert_eq!(window.closed_until(utc(closes) - instant), None);
        assert!(window.closed_until(utc(closes)).is_some());
    }

    #[test]
    fn follows_the_local_clock() {
        assert_period("01:00-05:00 Europe/Berlin", "2026-01-10 00:00", "2026-01-10 04:00");
        assert_period("01:00-05:00 Europe/Berlin", "2026-07-09 23:00", "2026-07-10 03:00");
        assert_period("MON 01:00-02:00 Pacific/Auckland", "2026-01-11 12:00", "2026-01-11 13:00");
    }

    #[test]
    fn days_name_the_start() {
        // 2026-01-10 is a Saturday.
        assert_period("SUN 22:00-06:00 UTC", "2026-01-11 22:00", "2026-01-12 06:00");
        assert_period("sat, sun 00:00-24:00 UTC", "2026-01-10 00:00", "2026-01-12 00:00");
        assert_period("FRI-MON 00:00-24:00 UTC", "2026-01-09 00:00", "2026-01-13 00:00");

        let weekly: Window = "SAT 01:00-02:00 UTC".parse().unwrap();
        assert_eq!(
            weekly.deferral(utc("2026-01-10 02:00")).unwrap().to_string(),
            "waiting for the window SAT 01:00-02:00 UTC, which opens at 2026-01-17 01:00 UTC"
        );
    }

    #[test]
    fn opens_on_the_day_when_clocks_skip_an_hour() {
        assert_period("01:00-05:00 Europe/Berlin", "2026-03-29 00:00", "2026-03-29 03:00");
        assert_period("02:30-04:00 Europe/Berlin", "2026-03-29 01:00", "2026-03-29 02:00");
        assert_period("01:00-02:30 Europe/Berlin", "2026-03-29 00:00", "2026-03-29 01:00");
        assert_period("02:15-02:45 Europe/Berlin", "2026-03-29 01:00", "2026-03-29 01:30");
    }

    #[test]
    fn opens_once_when_clocks_repeat_an_hour() {
        assert_period("02:15-02:45 Europe/Berlin", "2026-10-25 00:15", "2026-10-25 00:45");
        assert_period("01:00-05:00 Europe/Berlin", "2026-10-24 23:00", "2026-10-25 04:00");
    }

    #[test]
    fn is_closed_outside_the_calendar() {
        let always: Window = "00:00-24:00 UTC".parse().unwrap();
        assert!(always.deferral(Timestamp::MAX).is_some());
        assert!(always.deferral(Timestamp::MIN).is_some());
    }

    #[test]
    fn rejects_invalid_windows() {
        for (text, error) in [
            ("", WindowError::Fields),
            ("01:00-05:00", WindowError::Fields),
            ("MON-FRI 01:00-05:00", WindowError::Fields),
            ("1-5 UTC", WindowError::Time("1".into())),
            ("24:00-05:00 UTC", WindowError::Time("24:00".into())),
            ("01:00-04:60 UTC", WindowError::Time("04:60".into())),
            ("01:00-01:00 UTC", WindowError::Empty),
            ("6 01:00-05:00 UTC", WindowError::Day("6".into())),
            ("SAT SUN 01:00-05:00 UTC", WindowError::Day("SAT SUN".into())),
            ("01:00-05:00 Berlin", WindowError::Zone("Berlin".into())),
        ] {
            assert_eq!(text.parse::<Window>(), Err(error), "{text}");
        }
        assert_eq!(Window::parse_optional("none"), Ok(None));
    }

    #[test]
    fn recognizes_schedules_that_are_meant_as_windows() {
        let resembles = |text: &str| resembles_window(&trued_model::cron::parse(text).unwrap());
        assert!(["0 */2 1-4 * * *", "0 0 1-4 * * *", "0 */5 3 * * *"].into_iter().all(resembles));
        assert!(!["0 */2 * * * *", "0 15 3 * * *", "0 0 */6 * * *"].into_iter().any(resembles));
    }
}
