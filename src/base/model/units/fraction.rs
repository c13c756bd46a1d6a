//! Suggests a whole amount for a fractional duration or size, which the grammar rejects.

use super::{BINARY_UNITS, DURATION_UNITS};

/// The names and scales of related units, smallest first.
type UnitTable = &'static [(&'static str, i64)];

const DECIMAL_UNITS: [(&str, i64); 5] =
    [("B", 1), ("kB", 1_000), ("MB", 1_000_000), ("GB", 1_000_000_000), ("TB", 1_000_000_000_000)];

const MAX_FRACTION_DIGITS: usize = 9;

/// Returns an error suffix for a fractional quantity, or an empty string for other input. `1.5GiB`
/// gives `; fractions are not allowed: write 1536MiB`.
pub fn fraction_hint(text: &str) -> String {
    match to_integer_quantity(text) {
        Some(suggestion) => format!("; fractions are not allowed: write {suggestion}"),
        None => String::new(),
    }
}

/// Converts a fractional quantity to an integer in a smaller unit, rounding if necessary.
fn to_integer_quantity(text: &str) -> Option<String> {
    let text = text.trim();
    let (number, unit) = text.split_at_checked(text.find(char::is_alphabetic)?)?;
    let (numerator, denominator) = parse_decimal(number.trim())?;
    let (units, index) = find_unit(unit)?;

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

/// Parses a number with a decimal point or comma into a numerator and a denominator.
fn parse_decimal(number: &str) -> Option<(i128, i128)> {
    let (whole, fraction) = number.split_once(['.', ','])?;
    let digits = format!("{whole}{fraction}");
    if !digits.chars().all(|c| c.is_ascii_digit()) || fraction.len() > MAX_FRACTION_DIGITS {
        return None;
    }
    let numerator: i128 = digits.parse().ok()?;
    let denominator = 10_i128.pow(u32::try_from(fraction.len()).ok()?);
    Some((numerator, denominator))
}

/// Returns the table that contains `unit`, and the unit's index in it.
fn find_unit(unit: &str) -> Option<(UnitTable, usize)> {
    // Accept `1.5 gib` too. A single-letter unit in the wrong case is ambiguous.
    let is_unit = |name: &str| name == unit || (unit.len() > 1 && name.eq_ignore_ascii_case(unit));
    let tables: [UnitTable; 3] = [&DURATION_UNITS, &BINARY_UNITS, &DECIMAL_UNITS];
    for units in tables {
        if let Some(index) = units.iter().position(|(name, _)| is_unit(name)) {
            return Some((units, index));
        }
    }
    None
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
