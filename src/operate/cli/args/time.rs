//! The spellings that every flag for a time accepts.

use std::time::Duration;

use chrono::{DateTime, Days, Local, NaiveDate, NaiveTime, TimeZone, Utc};
use trued_model::Timestamp;
use trued_runtime::clock;

const SPELLINGS: &str = "expected a time such as 2h, yesterday, 'yesterday 12:00', 2026-03-01 or \
                         2026-03-01T08:00:00Z";
/// How far ahead of this machine's clock a time from the fleet's own output may be.
const CLOCK_SKEW: Duration = Duration::from_mins(1);

/// Parses a time. A duration such as `2h` means that long ago.
pub(crate) fn parse_past_time(text: &str) -> Result<Timestamp, &'static str> {
    parse(text, clock::now(), &Local)
}

/// Parses the start of a period. One in the future would select nothing, and so hide a mistake.
pub(crate) fn parse_start_time(text: &str) -> Result<Timestamp, &'static str> {
    Some(parse_past_time(text)?)
        .filter(|start| *start <= clock::now() + CLOCK_SKEW)
        .ok_or("this time is in the future; a time without a day is today's")
}

/// Parses a time. A duration such as `2h` means that long from now.
pub(crate) fn parse_future_time(text: &str) -> Result<Timestamp, &'static str> {
    let from_now = humantime::parse_duration(text.trim()).map(|length| clock::now() + length);
    from_now.or_else(|_| parse_past_time(text))
}

/// A time without a zone is in `local`, and a day without a time is its start.
fn parse(text: &str, now: Timestamp, local: &impl TimeZone) -> Result<Timestamp, &'static str> {
    // Before the text loses its case: `1M` is a month.
    if let Ok(age) = humantime::parse_duration(text.trim().trim_end_matches("ago")) {
        return Ok(now - age);
    }
    let text = text.trim().to_ascii_lowercase();
    if text == "now" {
        return Ok(now);
    }
    // Thirteen digits are the milliseconds of JSON and SQL, and no other kind of time.
    if let (13, Ok(millis)) = (text.len(), text.parse()) {
        return Ok(Timestamp::from_millis(millis));
    }
    if let Some(time) = text.parse::<DateTime<Utc>>().ok().filter(|_| starts_with_year(&text)) {
        return Ok(Timestamp::from_millis(time.timestamp_millis()));
    }
    match text.strip_suffix("utc").or_else(|| text.strip_suffix('z')) {
        Some(text) => parse_in_zone(text.trim_end(), now, &Utc),
        None => parse_in_zone(&text, now, local),
    }
}

/// Chrono would read 01-03-26 as a day of the year 1.
fn starts_with_year(text: &str) -> bool {
    text.find('-') == Some(4)
}

fn parse_in_zone(
    text: &str,
    now: Timestamp,
    zone: &impl TimeZone,
) -> Result<Timestamp, &'static str> {
    let today = zone.timestamp_millis_opt(now.as_millis()).single().ok_or(SPELLINGS)?.date_naive();
    let named_days =
        [("yesterday", today - Days::new(1)), ("today", today), ("tomorrow", today + Days::new(1))];
    let (day, time) = named_days
        .into_iter()
        .find_map(|(name, day)| Some((day, text.strip_prefix(name)?)))
        .or_else(|| {
            let (day, rest) = NaiveDate::parse_and_remainder(text, "%Y-%m-%d").ok()?;
            starts_with_year(text).then(|| (day, rest.strip_prefix('t').unwrap_or(rest)))
        })
        .unwrap_or((today, text));

    let time = match time.trim_start() {
        "" if !text.is_empty() => "00:00",
        "midnight" => "00:00",
        "noon" => "12:00",
        time => time,
    };
    let time: NaiveTime = time.parse().map_err(|_| SPELLINGS)?;
    let time = zone.from_local_datetime(&day.and_time(time)).single().ok_or(
        "daylight saving time skips or repeats this time; give it in UTC, such as '2026-03-01 \
         08:00Z'",
    )?;
    Ok(Timestamp::from_millis(time.timestamp_millis()))
}

#[cfg(test)]
mod tests {
    use chrono::FixedOffset;
    use trued_model::humanize::format_utc;

    use super::*;

    /// Parses at 01:30 on 2 March in a zone that is two hours ahead of UTC.
    fn parsed(text: &str) -> Result<String, &'static str> {
        let zone = FixedOffset::east_opt(2 * 3600).unwrap();
        let now = parse("2026-03-01T23:30:00Z", Timestamp::EPOCH, &zone).unwrap();
        parse(text, now, &zone).map(format_utc)
    }

    #[test]
    fn accepts_ages_days_and_timestamps() {
        for (text, expected) in [
            ("now", "2026-03-01 23:30:00Z"),
            ("2h", "2026-03-01 21:30:00Z"),
            ("2h ago", "2026-03-01 21:30:00Z"),
            ("2 hours ago", "2026-03-01 21:30:00Z"),
            ("1w", "2026-02-22 23:30:00Z"),
            ("1M", "2026-01-30 12:56:24Z"),
            ("1767772800000", "2026-01-07 08:00:00Z"),
            ("2026-01-07 10:00:00 +0200", "2026-01-07 08:00:00Z"),
            ("today", "2026-03-01 22:00:00Z"),
            (" Yesterday ", "2026-02-28 22:00:00Z"),
            ("yesterday noon", "2026-03-01 10:00:00Z"),
            ("yesterday 12:00 UTC", "2026-02-28 12:00:00Z"),
            ("tomorrow 8:15", "2026-03-03 06:15:00Z"),
            ("01:00", "2026-03-01 23:00:00Z"),
            ("2026-01-07", "2026-01-06 22:00:00Z"),
            ("2026-01-07T08:00", "2026-01-07 06:00:00Z"),
            ("2026-01-07 08:00Z", "2026-01-07 08:00:00Z"),
            ("2026-01-07 08:00:09Z", "2026-01-07 08:00:09Z"),
            ("2026-01-07T08:00:00-05:00", "2026-01-07 13:00:00Z"),
        ] {
            assert_eq!(parsed(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn a_period_cannot_start_in_the_future() {
        assert!(parse_start_time("now").is_ok());
        assert!(parse_start_time("tomorrow noon").unwrap_err().contains("in the future"));
    }

    #[test]
    fn refuses_what_is_ambiguous_or_no_time() {
        for text in [
            "",
            "z",
            "07/01/2027",
            "01-03-26",
            "01-03-26 08:00:00Z",
            "2026-02-30",
            "yesterday 25:00",
            "todayx",
            "20260107",
        ] {
            assert_eq!(parsed(text), Err(SPELLINGS), "{text}");
        }
    }
}
