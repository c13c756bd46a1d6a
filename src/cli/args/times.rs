//! Durations and moments as people type them: what is no good is told with what was probably meant.

use trued_config::value;
use trued_goals::value::unit_of_time;
use chrono::{DateTime, NaiveDate, NaiveDateTime, NaiveTime, TimeDelta, Utc};

/// When a day begins for whoever says `tomorrow`.
const MORNING: &str = "08:00";

/// A duration such as 2h.
pub(super) fn duration(text: &str) -> Result<String, String> {
    value::duration(text).map(|_| text.to_owned()).map_err(|why| why + &unit(text).unwrap_or_default())
}

/// What was meant by `4`, `4H` or `4hours`.
fn unit(text: &str) -> Option<String> {
    let text = text.trim();
    let (number, word) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    if number.is_empty() {
        return None;
    }
    if word.is_empty() {
        return Some(format!("; it has no unit: {number}m are minutes, {number}h hours"));
    }
    let unit = unit_of_time(&word.trim().to_lowercase())?;
    Some(format!("; did you mean {number}{unit}?"))
}

/// A moment such as 2026-03-01T08:00:00Z.
pub(super) fn moment(text: &str, now: DateTime<Utc>) -> Result<String, String> {
    if DateTime::parse_from_rfc3339(text).is_ok() {
        return Ok(text.to_owned());
    }
    let meant = meant(text, now.naive_utc())
        .map_or_else(|| ".".to_owned(), |at| format!("; did you mean {}?", at.format("%Y-%m-%dT%H:%M:%SZ")));
    let now = now.format("%H:%M");
    Err(format!("not a moment such as 2026-03-01T08:00:00Z{meant} Z is UTC, where it is {now} now"))
}

/// The moment that is meant by `23:00`, `tomorrow`, `2026-12-20 23:00` or `2026-12-20`.
fn meant(text: &str, now: NaiveDateTime) -> Option<NaiveDateTime> {
    let text = text.trim().trim_end_matches('Z').replacen('T', " ", 1);
    let time = |text: &str| {
        NaiveTime::parse_from_str(text, "%H:%M").or_else(|_| NaiveTime::parse_from_str(text, "%H:%M:%S")).ok()
    };
    let (day, rest) = text.split_once(' ').unwrap_or((text.as_str(), ""));
    if let Some(time) = time(day) {
        let today = now.date().and_time(time);
        return Some(if today > now { today } else { today + TimeDelta::days(1) });
    }
    let (day, usual) = match day {
        "today" => (now.date(), ""),
        "tomorrow" => (now.date().succ_opt()?, MORNING),
        day => (NaiveDate::parse_from_str(day, "%Y-%m-%d").ok()?, "00:00"),
    };
    Some(day.and_time(time(if rest.is_empty() { usual } else { rest })?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_that_is_none_is_told_with_the_one_that_was_meant() {
        for (text, meant) in [
            ("4", "4m are minutes, 4h hours"),
            ("4H", "did you mean 4h?"),
            ("4hours", "did you mean 4h?"),
            ("2 days", "did you mean 2d?"),
        ] {
            let said = duration(text).unwrap_err();
            assert!(said.ends_with(meant), "{text}: {said}");
        }
        assert!(!duration("soon").unwrap_err().contains("did you mean"));
        assert_eq!(duration("4h"), Ok("4h".to_owned()));
    }

    #[test]
    fn a_moment_that_is_none_is_told_with_the_one_that_was_meant() {
        let now = DateTime::parse_from_rfc3339("2026-12-20T18:30:00Z").unwrap().to_utc();
        for (text, meant) in [
            ("23:00", "2026-12-20T23:00:00Z"),
            ("08:00", "2026-12-21T08:00:00Z"),
            ("tomorrow", "2026-12-21T08:00:00Z"),
            ("2026-12-20 23:00", "2026-12-20T23:00:00Z"),
            ("2026-12-20T23:00:00", "2026-12-20T23:00:00Z"),
            ("2026-12-24", "2026-12-24T00:00:00Z"),
        ] {
            let said = moment(text, now).unwrap_err();
            assert!(said.contains(&format!("did you mean {meant}? Z is UTC")), "{text}: {said}");
        }
        assert!(moment("soon", now).unwrap_err().contains("08:00:00Z. Z is UTC, where it is 18:30 now"));
        assert!(moment("2026-12-20T23:00:00+01:00", now).is_ok());
    }
}
