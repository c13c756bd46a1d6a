//! Parses cron schedules.

use std::str::FromStr as _;

/// Index of the weekday among the fields of a schedule.
const WEEKDAY_FIELD: usize = 5;

/// Why a cron schedule is invalid. Displays a hint about the expected syntax.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CronError {
    /// A field is missing, malformed or out of range.
    #[error(
        "the fields are second (0-59), minute (0-59), hour (0-23), day (1-31), month (1-12) and \
         weekday (SUN-SAT)"
    )]
    InvalidFields,
    /// A weekday is given as a number.
    #[error(
        "weekdays must be names, SUN to SAT, because cron implementations number them differently"
    )]
    NumericWeekday,
}

/// Parses a cron schedule with a leading seconds field.
///
/// Numeric weekdays are rejected: 1 is Sunday in the `cron` crate, but Monday in a crontab.
pub fn parse(text: &str) -> Result<cron::Schedule, CronError> {
    let schedule = cron::Schedule::from_str(text).map_err(|_| CronError::InvalidFields)?;
    let weekdays = text.split_whitespace().nth(WEEKDAY_FIELD).unwrap_or_default();
    // A number after a slash is a step, which means the same in every implementation.
    let mut days = weekdays.split(',').filter_map(|part| part.split('/').next());
    if days.any(|day| day.contains(|c: char| c.is_ascii_digit())) {
        return Err(CronError::NumericWeekday);
    }
    Ok(schedule)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_invalid_schedules() {
        for text in [
            "0 15 25 * * *",
            "0 0 0 * 13 *",
            "0 0 0 * * 0",
            "daily",
            "*/5 * * * *",
            "\"0 0 3 * * *\"",
        ] {
            assert_eq!(parse(text).unwrap_err(), CronError::InvalidFields, "{text}");
        }
    }

    #[test]
    fn rejects_numeric_weekdays() {
        for days in ["1", "1-5", "Mon,3", "2-6/2", "7 2099"] {
            assert_eq!(
                parse(&format!("0 0 3 * * {days}")).unwrap_err(),
                CronError::NumericWeekday,
                "{days}"
            );
        }
        for days in ["*", "?", "Mon-Fri", "SUN,SAT 2099", "*/2"] {
            assert!(parse(&format!("0 0 3 * * {days}")).is_ok(), "{days}");
        }
    }
}
