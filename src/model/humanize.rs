//! Human-readable formatting of sizes, counts, durations and untrusted text, and hints for
//! fractional quantities.

use super::DurationMs;
use super::units::DURATION_UNITS;

/// Binary size units. Each is a multiple of the previous one.
const BINARY_UNITS: [(&str, i64); 6] = [
    ("B", 1),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("TiB", 1 << 40),
    ("PiB", 1 << 50),
];
const DECIMAL_UNITS: [(&str, i64); 5] =
    [("B", 1), ("kB", 1_000), ("MB", 1_000_000), ("GB", 1_000_000_000), ("TB", 1_000_000_000_000)];

/// Maximum number of fractional digits.
const MAX_FRACTION_DIGITS: usize = 9;

/// Formats bytes in the largest unit that gives at least 1. Values below 100 get one decimal unless
/// it is zero.
#[must_use]
pub fn format_size(bytes: i64) -> String {
    let (unit, scale) = BINARY_UNITS
        .iter()
        .rev()
        .find(|(_, scale)| bytes.abs() >= *scale)
        .unwrap_or(&BINARY_UNITS[0]);
    let (whole, rest) = (bytes / scale, (bytes % scale).abs());
    match (rest > 0 && whole.abs() < 100).then(|| i128::from(rest) * 10 / i128::from(*scale)) {
        Some(tenth) if tenth > 0 => format!("{whole}.{tenth} {unit}"),
        _ => format!("{whole} {unit}"),
    }
}

/// Formats two sizes for comparison. Appends exact byte counts if different sizes would look the
/// same.
#[must_use]
pub fn format_size_pair(left: i64, right: i64) -> (String, String) {
    let (first, second) = (format_size(left), format_size(right));
    if first != second || left == right {
        return (first, second);
    }
    (format!("{first} ({left} bytes)"), format!("{second} ({right} bytes)"))
}

/// Formats a duration in its two largest units.
#[must_use]
pub fn format_duration(duration: DurationMs) -> String {
    let seconds = duration.max(0) / 1_000;
    let (days, hours, minutes) = (seconds / 86_400, seconds / 3_600 % 24, seconds / 60 % 60);
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{seconds}s"),
        (0, 0, _) => format!("{minutes}m{:02}s", seconds % 60),
        (0, _, _) => format!("{hours}h{minutes:02}m"),
        _ => format!("{days}d{hours:02}h"),
    }
}

/// Returns `part` as a percentage of `whole`, clamped to 0..=100.
#[must_use]
pub fn percent(part: i64, whole: i64) -> i64 {
    i64::try_from(i128::from(part) * 100 / i128::from(whole.max(1))).unwrap_or(100).clamp(0, 100)
}

/// Formats an integer with thousands separators.
#[must_use]
pub fn format_number(value: i64) -> String {
    let digits = value.unsigned_abs().to_string();
    let mut text = String::new();
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    if value < 0 { format!("-{text}") } else { text }
}

/// Truncates text to a maximum number of characters, ending it with an ellipsis if shortened.
#[must_use]
pub fn truncate(text: &str, max_chars: usize) -> String {
    if text.chars().count() <= max_chars {
        return text.to_owned();
    }
    let mut short: String = text.chars().take(max_chars.saturating_sub(1)).collect();
    short.push('…');
    short
}

/// Escapes terminal control characters other than newline and tab. The escapes are also valid in
/// JSON strings.
#[must_use]
pub fn escape_control_chars(text: &str) -> std::borrow::Cow<'_, str> {
    // Bidirectional overrides are not control characters, but can also hide text.
    let is_bidi_override =
        |ch: char| matches!(ch, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let needs_escape =
        |ch: char| (ch.is_control() && !matches!(ch, '\n' | '\t')) || is_bidi_override(ch);
    if !text.contains(needs_escape) {
        return text.into();
    }
    let escape = |ch: char| {
        if needs_escape(ch) { format!("\\u{:04x}", u32::from(ch)) } else { ch.to_string() }
    };
    text.chars().map(escape).collect::<String>().into()
}

/// Formats a count with its noun: `1 row`, `2 rows`, `3 pushes`.
#[must_use]
pub fn format_count(count: impl TryInto<i128>, noun: &str) -> String {
    let count = count.try_into().unwrap_or(i128::MAX);
    format!("{count} {}", pluralize(count == 1, noun))
}

/// Returns the singular or plural form of a noun.
#[must_use]
pub fn pluralize(is_singular: bool, noun: &str) -> String {
    match noun.strip_suffix('y') {
        _ if is_singular => noun.to_owned(),
        Some(stem) if !stem.ends_with(['a', 'e', 'o']) => format!("{stem}ies"),
        _ if noun.ends_with("sh") => format!("{noun}es"),
        _ => format!("{noun}s"),
    }
}

/// Joins the first items and counts the rest: `a, b and 3 more`.
#[must_use]
pub fn format_list<T: AsRef<str>>(items: &[T], max_items: usize) -> String {
    format_list_with(items, max_items, ", ")
}

/// Like [`format_list`], with a custom separator: `a is wrong; b is wrong; and 3 more`.
#[must_use]
pub fn format_list_with<T: AsRef<str>>(items: &[T], max_items: usize, separator: &str) -> String {
    let first: Vec<&str> = items.iter().take(max_items).map(AsRef::as_ref).collect();
    let (rest, before) =
        (items.len() - first.len(), if separator == ", " { " " } else { separator });
    let more = if rest == 0 { String::new() } else { format!("{before}and {rest} more") };
    first.join(separator) + &more
}

/// Returns an error suffix for a fractional quantity, or an empty string for other input. `1.5GiB`
/// gives `; fractions are not allowed: write 1536MiB`.
#[must_use]
pub fn fraction_hint(text: &str) -> String {
    to_integer_quantity(text).map_or_else(String::new, |suggestion| {
        format!("; fractions are not allowed: write {suggestion}")
    })
}

/// Converts a fractional quantity to an integer in a smaller unit, rounding if necessary.
fn to_integer_quantity(text: &str) -> Option<String> {
    let (number, unit) =
        text.trim().split_at_checked(text.trim().find(|c: char| c.is_alphabetic())?)?;
    let (before, after) = number.trim().split_once(['.', ','])?;
    let all_digits = |part: &str| part.chars().all(|c| c.is_ascii_digit());
    if (before.is_empty() && after.is_empty())
        || !all_digits(before)
        || !all_digits(after)
        || after.len() > MAX_FRACTION_DIGITS
    {
        return None;
    }
    // Accept `1.5 gib` too. A single-letter unit in the wrong case is ambiguous.
    let same = |name: &str| name == unit || (unit.len() > 1 && name.eq_ignore_ascii_case(unit));
    let position = |units: &[(&str, i64)]| units.iter().position(|(name, _)| same(name));
    let all = [&DURATION_UNITS[..], &BINARY_UNITS[..], &DECIMAL_UNITS[..]];
    let (units, at) = all.into_iter().find_map(|units| Some((units, position(units)?)))?;
    let denominator = 10_i128.pow(u32::try_from(after.len()).ok()?);
    let numerator: i128 = format!("{before}{after}").parse().ok()?;
    // The amount in the smallest unit, multiplied by the decimal denominator.
    let amount = numerator.checked_mul(units[at].1.into())?;
    let smaller = units[..=at].iter().rev();
    let exact = smaller.clone().find(|(_, scale)| amount % (i128::from(*scale) * denominator) == 0);
    let near =
        || smaller.clone().skip(1).find(|(_, scale)| amount >= i128::from(*scale) * denominator);
    let (name, scale) = exact.or_else(near).unwrap_or(&units[0]);
    let scale = i128::from(*scale) * denominator;
    let rounded = (amount + scale / 2) / scale;
    Some(format!("{}{name}", rounded.max(1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_sizes_and_disambiguates_pairs() {
        assert_eq!(
            [format_size(501), format_size(5 << 30), format_size(3 << 29), format_size(-2048)],
            ["501 B", "5 GiB", "1.5 GiB", "-2 KiB"]
        );
        let (one, other) = format_size_pair(5 << 30, (5 << 30) + 7);
        assert_eq!(
            [one.as_str(), other.as_str()],
            ["5 GiB (5368709120 bytes)", "5 GiB (5368709127 bytes)"]
        );
        assert_eq!(format_size_pair(1, 1), ("1 B".into(), "1 B".into()));
    }

    #[test]
    fn pluralizes_counts() {
        let all = [
            format_count(1, "row"),
            format_count(0, "row"),
            format_count(2, "copy"),
            format_count(3, "push"),
        ];
        assert_eq!(all, ["1 row", "0 rows", "2 copies", "3 pushes"]);
        assert_eq!(
            [format_count(1, "repository"), format_count(2, "key")],
            ["1 repository", "2 keys"]
        );
    }

    #[test]
    fn abbreviates_long_lists() {
        let all = ["a", "b", "c"];
        assert_eq!([format_list(&all, 3), format_list(&all, 1)], ["a, b, c", "a and 2 more"]);
        assert_eq!(format_list_with(&all, 2, "; "), "a; b; and 1 more");
        assert_eq!(format_list::<&str>(&[], 2), "");
    }

    #[test]
    fn suggests_integer_for_fractional_quantity() {
        for (text, expected) in [
            ("1.5GiB", "1536MiB"),
            ("1.5 GiB", "1536MiB"),
            ("1,5GiB", "1536MiB"),
            ("1.0GiB", "1GiB"),
            (".5TiB", "512GiB"),
            ("2.5GB", "2500MB"),
            ("1.3GiB", "1331MiB"),
            ("0.0001GiB", "105KiB"),
            ("1.7B", "2B"),
            ("1.5 gib", "1536MiB"),
            ("1.5h", "90m"),
            ("0.5d", "12h"),
            ("1.5ms", "2ms"),
        ] {
            assert_eq!(
                fraction_hint(text),
                format!("; fractions are not allowed: write {expected}"),
                "{text}"
            );
        }
        for text in [
            "1GiB",
            "1.5",
            "1.5 gibibytes",
            "..GiB",
            "1.5.5GiB",
            "GiB",
            "",
            "v1.5s",
            "1.-5s",
            "1.5%",
            "1.5M",
        ] {
            assert_eq!(fraction_hint(text), "", "{text}");
        }
    }
}
