//! Converts the text of header lines to typed values. Each error points at the offending value and
//! lists what is allowed.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use trued_model::goal::GoalEvent;

use super::BUILTIN_PARAMS;
use crate::diagnostic::{Diagnostic, did_you_mean};
use crate::header::{self, HeaderLine};
use crate::value::{self, ParamValue};
use crate::window::{self, Window};

/// Accepts digit separators, and only values that fit a `BIGINT`.
pub(super) fn parse_integer(text: &str) -> Option<u64> {
    let number: i64 = text.replace([',', '_'], "").parse().ok()?;
    number.try_into().ok()
}

/// Looks up and parses header values by key.
pub(super) struct HeaderValues<'a> {
    lines: &'a [HeaderLine<'a>],
}

impl<'a> HeaderValues<'a> {
    pub(super) const fn new(lines: &'a [HeaderLine<'a>]) -> Self {
        Self { lines }
    }

    pub(super) fn find(&self, key: &str) -> Option<&'a HeaderLine<'a>> {
        self.lines.iter().find(|line| line.key == key)
    }

    pub(super) fn one_of(
        &self,
        key: &str,
        allowed: &[&'static str],
    ) -> Result<Option<&'static str>, Diagnostic> {
        let Some(line) = self.find(key) else { return Ok(None) };
        if let Some(word) = allowed.iter().find(|word| **word == line.value) {
            return Ok(Some(word));
        }
        // With few choices one is always nearest, so suggest it only for a one-letter typo.
        let given = line.value.to_lowercase();
        let is_close = |word: &&str| allowed.len() > 3 || strsim::osa_distance(&given, word) <= 1;
        let near = did_you_mean(line.value, allowed.iter().copied().filter(is_close));
        Err(invalid_value(line, &format!("one of {}", allowed.join(", ")), &near))
    }

    /// Parses a variant of an enum, given all of its variants.
    pub(super) fn word<T: FromStr + Copy>(
        &self,
        key: &str,
        all: &[T],
        as_str: fn(T) -> &'static str,
    ) -> Result<Option<T>, Diagnostic> {
        let words: Vec<_> = all.iter().map(|variant| as_str(*variant)).collect();
        Ok(self.one_of(key, &words)?.and_then(|word| word.parse().ok()))
    }

    /// Parses a number or a duration, and rejects zero.
    pub(super) fn positive<T: Default + PartialOrd>(
        &self,
        key: &str,
        expected: &str,
        read: fn(&str) -> Option<T>,
    ) -> Result<Option<T>, Diagnostic> {
        let Some(line) = self.find(key) else { return Ok(None) };
        let number = read(line.value).filter(|number| *number > T::default());
        number.map(Some).ok_or_else(|| invalid_value(line, &format!("{expected}, above 0"), ""))
    }

    /// Parses a value with `parse`. `syntax` describes valid values in the error.
    pub(super) fn parsed<T>(
        &self,
        key: &str,
        syntax: &str,
        parse: fn(&str) -> Option<T>,
    ) -> Result<Option<T>, Diagnostic> {
        let Some(line) = self.find(key) else { return Ok(None) };
        parse(line.value).map(Some).ok_or_else(|| invalid_value(line, syntax, ""))
    }

    pub(super) fn timeout(&self) -> Result<Option<Duration>, Diagnostic> {
        let hint =
            self.find("timeout").map_or_else(String::new, |line| value::duration_hint(line.value));
        let read = self.positive("timeout", value::DURATION_SYNTAX, value::duration);
        read.map_err(|error| Diagnostic::new(error.offset, error.message + &hint))
    }

    pub(super) fn schedule(&self) -> Result<Option<cron::Schedule>, Diagnostic> {
        let Some(line) = self.find("schedule") else { return Ok(None) };
        let expected = "cron with seconds, UTC, such as `0 */2 * * * *`";
        let schedule = trued_model::cron::parse(line.value);
        schedule.map(Some).map_err(|reason| invalid_value(line, expected, &format!("; {reason}")))
    }

    pub(super) fn window(&self) -> Result<Option<Window>, Diagnostic> {
        let Some(line) = self.find("window") else { return Ok(None) };
        Window::parse_optional(line.value)
            .map_err(|reason| invalid_value(line, window::SYNTAX, &format!("; {reason}")))
    }

    pub(super) fn triggers(&self) -> Result<Vec<GoalEvent>, Diagnostic> {
        let Some(line) = self.find("triggers").filter(|line| line.value != "none") else {
            return Ok(Vec::new());
        };
        let events: Vec<_> = GoalEvent::ALL.iter().map(|event| event.as_str()).collect();
        let parse = |value: &str| {
            value.parse().map_err(|_| {
                // Point at the unknown event instead of the whole list.
                let value_offset = line.value_offset + line.value.find(value).unwrap_or(0);
                let item = HeaderLine { value, value_offset, ..line.clone() };
                let near = did_you_mean(value, events.iter().copied());
                invalid_value(&item, &format!("one of {}", events.join(", ")), &near)
            })
        };
        line.value.split(',').map(str::trim).map(parse).collect()
    }

    pub(super) fn params(&self) -> Result<BTreeMap<String, ParamValue>, Diagnostic> {
        let mut params = BTreeMap::new();
        for line in self.lines.iter().filter(|line| line.key == "param") {
            let expected = "name = value, the name in lower case, digits and _";
            let (name, text) =
                line.value.split_once('=').ok_or_else(|| invalid_value(line, expected, ""))?;
            let name = name.trim();
            let text = text.trim();
            if !header::is_valid_param_name(name) {
                return Err(invalid_value(line, expected, ""));
            }

            if BUILTIN_PARAMS.contains(&name) || params.contains_key(name) {
                let message = format!(
                    "param {name}: this name is already in use: rename it or remove the line"
                );
                return Err(Diagnostic::new(line.value_offset, message));
            }

            let value = ParamValue::parse(text).map_err(|reason| {
                Diagnostic::new(line.value_offset, format!("param {name}: {reason}"))
            })?;
            params.insert(name.to_owned(), value);
        }
        Ok(params)
    }
}

fn invalid_value(line: &HeaderLine<'_>, allowed: &str, hint: &str) -> Diagnostic {
    Diagnostic::new(
        line.value_offset,
        format!("key {}: \"{}\" is not {allowed}{hint}", line.key, line.value),
    )
}
