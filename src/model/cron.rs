//! Parses cron schedules. Errors name the field, the given value and the allowed values.

use super::humanize::format_count;
use std::str::FromStr as _;

/// Weekday names. The `cron` crate numbers them from 1.
const DAYS: &[&str] = &["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

/// The fields in order: name, minimum, maximum and symbolic values.
const FIELDS: [(&str, u32, u32, &[&str]); 6] = [
    ("seconds", 0, 59, &[]),
    ("minutes", 0, 59, &[]),
    ("hours", 0, 23, &[]),
    ("days", 1, 31, &[]),
    ("months", 1, 12, &["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"]),
    ("weekdays", 1, 7, DAYS),
];

/// Common aliases and their equivalent schedules.
const ALIASES: [(&str, &str); 5] = [
    ("hourly", "0 0 * * * *"),
    ("daily", "0 0 0 * * *"),
    ("weekly", "0 0 0 * * SUN"),
    ("monthly", "0 0 0 1 * *"),
    ("yearly", "0 0 0 1 1 *"),
];

/// Parses a cron expression with a seconds field. Weekdays must be names, because 1 is Sunday to
/// the `cron` crate but Monday in a crontab.
///
/// # Errors
/// Returns a message that explains why the expression is invalid.
pub fn parse(text: &str) -> Result<cron::Schedule, String> {
    let schedule = cron::Schedule::from_str(text).map_err(|error| explain_error(text, &error))?;
    let weekdays = text.split_whitespace().nth(5).unwrap_or_default();
    // The number after a slash is a step, which is unambiguous.
    let mut days = weekdays.split(',').filter_map(|part| part.split('/').next());
    if days.any(|day| day.contains(|c: char| c.is_ascii_digit())) {
        let hint = with_named_weekdays(text).map_or_else(String::new, |named| format!("; the equivalent here is `{named}`"));
        return Err(format!(
            "weekdays must be SUN to SAT: numbers differ between cron implementations{hint}"
        ));
    }
    Ok(schedule)
}

/// Parses a schedule that is already in use. Numeric weekdays keep their previous meaning.
///
/// # Errors
/// Returns a message that explains why the expression is invalid.
pub fn parse_stored(text: &str) -> Result<cron::Schedule, String> {
    with_named_weekdays(text).map_or_else(|| parse(text), |named| parse(&named))
}

/// Rewrites numeric weekdays as names. Returns `None` if there are none or the schedule is invalid.
#[must_use]
pub fn with_named_weekdays(text: &str) -> Option<String> {
    let given = cron::Schedule::from_str(text).ok()?;
    let mut fields: Vec<_> = text.split_whitespace().collect();
    let weekdays = fields.get_mut(5)?;
    let named = weekdays.split(',').map(days_by_name).collect::<Option<Vec<_>>>()?.join(",");
    if *weekdays == named {
        return None;
    }
    *weekdays = &named;
    let text = fields.join(" ");
    let is_same = cron::Schedule::from_str(&text).is_ok_and(|named| named.timeunitspec_eq(&given));
    is_same.then_some(text)
}

/// Converts `2-6/2` to `MON-FRI/2`.
fn days_by_name(part: &str) -> Option<String> {
    let name = |day: &str| match day.parse::<usize>() {
        Ok(number) => DAYS.get(number.checked_sub(1)?).map(|name| name.to_uppercase()),
        Err(_) => Some(day.to_owned()),
    };
    let (days, step) = part.split_once('/').map_or((part, None), |(days, step)| (days, Some(step)));
    let named = days.split('-').map(name).collect::<Option<Vec<_>>>()?.join("-");
    Some(match step {
        // A step from a single named day needs an explicit range.
        Some(step) if days.parse::<usize>().is_ok() => format!("{named}-SAT/{step}"),
        Some(step) => format!("{named}/{step}"),
        None => named,
    })
}

/// Explains why the `cron` crate rejected `text`.
fn explain_error(text: &str, error: &cron::error::Error) -> String {
    if text.starts_with(['"', '\'', '`']) {
        return "remove the quotes".to_owned();
    }
    let fields: Vec<_> = text.split_whitespace().collect();
    match *fields.as_slice() {
        [word] => ALIASES
            .iter()
            .find(|(name, _)| word.trim_start_matches('@').eq_ignore_ascii_case(name))
            .map_or_else(|| field_count_error(1), |(name, expression)| format!("write {name} as `{expression}`")),
        [_, _, _, _, _] => "found five fields; add the seconds field at the start".to_owned(),
        [_, _, _, _, _, _] | [_, _, _, _, _, _, _] => fields
            .iter()
            .zip(FIELDS)
            .find_map(|(given, field)| field_error(given, field))
            .unwrap_or_else(|| last_line(error)),
        _ => field_count_error(fields.len()),
    }
}

fn field_count_error(fields: usize) -> String {
    let all = FIELDS.map(|(name, ..)| name).join(", ");
    format!(
        "found {}, expected six: {all}; every five minutes is `0 */5 * * * *`",
        format_count(fields, "field")
    )
}

/// Returns an error message if the field contains an invalid number or name.
fn field_error(given: &str, (field, min, max, names): (&str, u32, u32, &[&str])) -> Option<String> {
    let is_valid = |part: &str| {
        if let Ok(number) = part.parse::<u32>() {
            return (min..=max).contains(&number);
        }
        let short = part.get(..3).unwrap_or(part).to_ascii_lowercase();
        matches!(part, "" | "*" | "?") || names.contains(&short.as_str())
    };
    // The number after a slash is a step, which the parser validates.
    let bounds = given.split(',').filter_map(|part| part.split('/').next());
    let invalid = bounds.flat_map(|part| part.split('-')).find(|value| !is_valid(value))?;
    if field == "weekdays" {
        return Some(format!("{field} must be SUN to SAT, got \"{invalid}\""));
    }
    let alternatives = match (names.first(), names.last()) {
        (Some(first), Some(last)) => format!(" or {first} to {last}"),
        _ => String::new(),
    };
    Some(format!("{field} must be {min} to {max}{alternatives}, got \"{invalid}\""))
}

/// Returns the message alone. The preceding lines repeat the input with a caret, which does not
/// work on a single line.
fn last_line(error: &cron::error::Error) -> String {
    error.to_string().lines().map(str::trim).rfind(|line| !line.is_empty()).unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_field_value_and_range() {
        for (text, message) in [
            ("0 15 25 * * *", "hours must be 0 to 23, got \"25\""),
            ("0 60 2 * * *", "minutes must be 0 to 59, got \"60\""),
            ("0 0 0 0 * *", "days must be 1 to 31, got \"0\""),
            ("0 0 0 * 13 *", "months must be 1 to 12 or jan to dec, got \"13\""),
            ("0 0 0 * * mno", "weekdays must be SUN to SAT, got \"mno\""),
            ("0 0 0 * * 0", "weekdays must be SUN to SAT, got \"0\""),
            ("0 0 1-24 * * *", "hours must be 0 to 23, got \"24\""),
            ("daily", "write daily as `0 0 0 * * *`"),
            ("*/5 * * * *", "found five fields; add the seconds field at the start"),
            ("\"0 0 3 * * *\"", "remove the quotes"),
        ] {
            assert_eq!(parse(text).unwrap_err(), message, "{text}");
        }
        let suffix = "expected six: seconds, minutes, hours, days, months, weekdays; every five minutes is `0 */5 * * * *`";
        assert_eq!(parse("5m").unwrap_err(), format!("found 1 field, {suffix}"));
        assert_eq!(parse("* *").unwrap_err(), format!("found 2 fields, {suffix}"));
        for (_, expression) in ALIASES {
            assert!(parse(expression).is_ok(), "{expression}");
        }
    }

    #[test]
    fn rejects_numeric_weekdays() {
        for days in ["1", "1-5", "Mon,3", "2-6/2", "7 2099"] {
            let message = parse(&format!("0 0 3 * * {days}")).unwrap_err();
            assert!(message.starts_with("weekdays must be SUN to SAT: numbers differ"), "{days}: {message}");
        }
        assert!(parse("0 0 3 * * 1-5").unwrap_err().ends_with("; the equivalent here is `0 0 3 * * SUN-THU`"));
        for valid in
            ["0 0 0 1 1 *", "0 0 3 * * ?", "0 0 3 * * Mon-Fri", "0 0 3 * * SUN,SAT 2099", "0 0 3 * * */2"]
        {
            assert!(parse(valid).is_ok(), "{valid}");
            assert_eq!(with_named_weekdays(valid), None, "{valid}");
        }
    }

    #[test]
    fn stored_numeric_weekdays_keep_their_meaning() {
        for (days, named) in [
            ("1", "SUN"),
            ("1-5", "SUN-THU"),
            ("Mon,3", "Mon,TUE"),
            ("2-6/2", "MON-FRI/2"),
            ("2/2", "MON-SAT/2"),
            ("7 2099", "SAT 2099"),
        ] {
            let text = format!("0 0 3 * * {days}");
            assert_eq!(with_named_weekdays(&text), Some(format!("0 0 3 * * {named}")));
            assert!(parse_stored(&text).is_ok(), "{days}");
        }
        assert!(parse_stored("0 0 3 * * 0").is_err() && parse_stored("0 0 3 * *").is_err());
        assert!(parse_stored("0 0 3 * * SUN").is_ok());
    }
}
