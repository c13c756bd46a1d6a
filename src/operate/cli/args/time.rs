//! The spellings that every flag for a time accepts.

use chrono::{DateTime, Days, Local, NaiveDate, NaiveTime, TimeZone, Utc};
use trued_model::Timestamp;
use trued_model::settings::value;
use trued_runtime::clock;

const SPELLINGS: &str = "expected a time such as 2h, yesterday, 'yesterday 12:00', 2026-03-01 or \
                         2026-03-01T08:00:00Z";

/// Parses a time. A duration such as `2h` means that long ago.
pub(crate) fn parse_past_time(text: &str) -> Result<Timestamp, &'static str> {
    parse(text, clock::now(), &Local)
}

/// Parses a time. A duration such as `2h` means that long from now.
pub(crate) fn parse_future_time(text: &str) -> Result<Timestamp, &'static str> {
    let from_now = value::duration(text.trim()).map(|length| clock::now() + length);
    from_now.or_else(|_| parse_past_time(text))
}

/// A time without a zone is in `local`, and a day without a time is its start.
fn parse(text: &str, now: Timestamp, local: &impl TimeZone) -> Result<Timestamp, &'static str> {
    let text = text.trim().to_ascii_lowercase();
    if text == "now" {
        return Ok(now);
    }
    if let Ok(age) = value::duration(text.trim_end_matches("ago").trim_end()) {
        return Ok(now - age);
    }
    if let Ok(time) = DateTime::parse_from_rfc3339(&text) {
        return Ok(Timestamp::from_millis(time.timestamp_millis()));
    }
    match text.strip_suffix("utc").or_else(|| text.strip_suffix('z')) {
        Some(text) => parse_in_zone(text.trim_end(), now, &Utc),
        None => parse_in_zone(&text, now, local),
    }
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
            // Chrono would read 01-03-26 as a day of the year 1.
            let (day, rest) = NaiveDate::parse_and_remainder(text, "%Y-%m-%d").ok()?;
            (text.find('-') == Some(4)).then(|| (day, rest.strip_prefix('t').unwrap_or(rest)))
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
    fn refuses_what_is_ambiguous_or_no_time() {
        for text in ["", "z", "07/01/2027", "01-03-26", "2026-02-30", "yesterday 25:00", "todayx"] {
            assert_eq!(parsed(text), Err(SPELLINGS), "{text}");
        }
    }
}
