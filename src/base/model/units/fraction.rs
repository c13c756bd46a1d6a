//! Suggests a whole amount for a fractional duration or size, which the grammar rejects.

use super::DURATION_UNITS;
use crate::humanize::BINARY_UNITS;

const DECIMAL_UNITS: [(&str, i64); 5] =
    [("B", 1), ("kB", 1_000), ("MB", 1_000_000), ("GB", 1_000_000_000), ("TB", 1_000_000_000_000)];

const MAX_FRACTION_DIGITS: usize = 9;

/// Returns an error suffix for a fractional quantity, or an empty string for other input. `1.5GiB`
/// gives `; fractions are not allowed: write 1536MiB`.
pub fn fraction_hint(text: &str) -> String {
    to_integer_quantity(text).map_or_else(String::new, |suggestion| {
        format!("; fractions are not allowed: write {suggestion}")
    })
}

/// Converts a fractional quantity to an integer in a smaller unit, rounding if necessary.
fn to_integer_quantity(text: &str) -> Option<String> {
    let text = text.trim();
    let (number, unit) = text.split_at_checked(text.find(char::is_alphabetic)?)?;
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
    let is_unit = |name: &str| name == unit || (unit.len() > 1 && name.eq_ignore_ascii_case(unit));
    let position = |units: &[(&str, i64)]| units.iter().position(|(name, _)| is_unit(name));
    let tables = [&DURATION_UNITS[..], &BINARY_UNITS[..], &DECIMAL_UNITS[..]];
    let (units, index) = tables.into_iter().find_map(|units| Some((units, position(units)?)))?;
    let denominator = 10_i128.pow(u32::try_from(after.len()).ok()?);
    let numerator: i128 = format!("{before}{after}").parse().ok()?;
    // The amount in the smallest unit, multiplied by the decimal denominator.
    let amount = numerator.checked_mul(units[index].1.into())?;
    let divisor_of = |scale: i64| i128::from(scale) * denominator;
    // Prefer the largest unit that needs no rounding, then the largest smaller one that fits.
    let exact = units[..=index].iter().rfind(|(_, scale)| amount % divisor_of(*scale) == 0);
    let fitting = units[..index].iter().rfind(|(_, scale)| amount >= divisor_of(*scale));
    let (name, scale) = exact.or(fitting).unwrap_or(&units[0]);
    let divisor = divisor_of(*scale);
    let rounded = (amount + divisor / 2) / divisor;
    Some(format!("{}{name}", rounded.max(1)))
}

#[cfg(test)]
mod tests {
    use super::*;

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
