//! The types of columns, which follow from all of their values.

use serde_json::Value as Json;

use crate::value::instant;

/// Digits that a `DOUBLE PRECISION` keeps. Longer numbers are IDs, and must not be rounded.
const MAX_DECIMAL_DIGITS: usize = 15;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Column {
    pub(crate) name: String,
    pub(crate) kind: ColumnType,
    /// The first value, as written.
    pub(crate) example: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ColumnType {
    /// No row has a value.
    Empty,
    Boolean,
    Integer,
    Decimal,
    /// Unix milliseconds.
    Time,
    /// Has the first value that fits no other type.
    Text {
        line: usize,
        value: String,
    },
}

impl ColumnType {
    /// `cells` have their line. With `has_decimal_commas`, `1.250` may mean 1250, and is text.
    pub(super) fn of<'a>(
        cells: impl Iterator<Item = (usize, &'a str)>,
        has_decimal_commas: bool,
    ) -> Self {
        let mut kind = Self::Empty;
        let mut has_long_integer = false;
        for (line, cell) in cells.filter(|(_, cell)| !cell.is_empty()) {
            let candidates: &[Self] = match kind {
                Self::Empty => &[Self::Integer, Self::Decimal, Self::Time, Self::Boolean],
                Self::Boolean => &[Self::Boolean],
                Self::Integer if has_long_integer => &[Self::Integer],
                Self::Integer => &[Self::Integer, Self::Decimal],
                Self::Decimal => &[Self::Decimal],
                Self::Time | Self::Text { .. } => &[Self::Time],
            };
            has_long_integer |= cell.len() > MAX_DECIMAL_DIGITS;
            let is_ambiguous = has_decimal_commas
                && number_parts(cell).is_some_and(|(whole, rest)| whole != "0" && rest.len() == 3);
            match candidates.iter().find(|kind| !is_ambiguous && kind.value(cell).is_some()) {
                Some(fitting) => kind = fitting.clone(),
                None => return Self::Text { line, value: cell.to_owned() },
            }
        }
        kind
    }

    /// Converts a cell, or returns `None` if it has another type. An empty one is `NULL`.
    pub(super) fn value(&self, cell: &str) -> Option<Json> {
        match self {
            _ if cell.is_empty() => Some(Json::Null),
            Self::Integer => number_parts(cell).and(cell.parse::<i64>().ok()).map(Json::from),
            Self::Decimal => {
                let (whole, fraction) = number_parts(cell)?;
                let is_exact = !fraction.is_empty() || whole.len() <= MAX_DECIMAL_DIGITS;
                cell.parse::<f64>().ok().filter(|_| is_exact).map(Json::from)
            }
            Self::Boolean => cell.to_ascii_lowercase().parse::<bool>().ok().map(Json::from),
            Self::Time => instant(cell).map(|time| time.as_millis().into()),
            Self::Empty | Self::Text { .. } => Some(cell.into()),
        }
    }
}

/// Splits a plain number at its point. A leading zero or plus makes it a code, such as `007`.
fn number_parts(cell: &str) -> Option<(&str, &str)> {
    let unsigned = cell.strip_prefix('-').unwrap_or(cell);
    let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
    let is_plain = whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit());
    let is_code = whole.is_empty() || (whole.len() > 1 && whole.starts_with('0'));
    (is_plain && !is_code && !unsigned.ends_with('.')).then_some((whole, fraction))
}
