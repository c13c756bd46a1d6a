//! Key-value labels on fileservers and repositories. They have no built-in meaning: goals select on
//! them.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::humanize::truncate;

/// Maximum number of labels on one object.
pub const MAX_LABELS: usize = 64;

/// Maximum length of a key or value in bytes.
const MAX_LABEL_LEN: usize = 63;

/// The labels of one object, as a map from key to value. A value may be empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(transparent)]
pub struct Labels(pub BTreeMap<String, String>);

/// Labels to set and keys to remove. Other labels are kept.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LabelChange {
    /// Labels to add or overwrite.
    pub set: Labels,
    /// Keys to remove, if present.
    pub remove: BTreeSet<String>,
}

/// Why labels are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    /// A key or value is malformed.
    #[error(
        "invalid label {part} {text:?}: use up to {MAX_LABEL_LEN} letters, digits, '-', '_', '.' \
         and '/', starting and ending with a letter or digit"
    )]
    Malformed {
        /// `key` or `value`.
        part: &'static str,
        /// The rejected text, truncated.
        text: String,
    },
    /// There are more than [`MAX_LABELS`] labels.
    #[error("{0} labels exceed the limit of {MAX_LABELS}")]
    TooMany(usize),
    /// A change names a key twice.
    #[error("label {0:?} is given more than once")]
    Duplicate(String),
    /// A change sets and removes nothing.
    #[error("no label to set or remove was given")]
    Empty,
}

fn check_text(part: &'static str, text: &str) -> Result<(), LabelError> {
    let is_alphanumeric = |c: char| c.is_ascii_alphanumeric();
    let is_valid = text.len() <= MAX_LABEL_LEN
        && text.starts_with(is_alphanumeric)
        && text.ends_with(is_alphanumeric)
        && text.chars().all(|c| is_alphanumeric(c) || "-_./".contains(c));
    if is_valid {
        return Ok(());
    }
    Err(LabelError::Malformed { part, text: truncate(text, 2 * MAX_LABEL_LEN) })
}

impl Labels {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns each label as `KEY=VALUE`, or `KEY` if its value is empty, sorted by key.
    pub fn formatted(&self) -> Vec<String> {
        let format = |(key, value): (&String, &String)| {
            if value.is_empty() { key.clone() } else { format!("{key}={value}") }
        };
        self.0.iter().map(format).collect()
    }

    /// Validates the keys, the values and the number of labels.
    ///
    /// # Errors
    /// [`LabelError::Malformed`] or [`LabelError::TooMany`].
    pub fn check(&self) -> Result<(), LabelError> {
        if self.0.len() > MAX_LABELS {
            return Err(LabelError::TooMany(self.0.len()));
        }
        for (key, value) in &self.0 {
            check_text("key", key)?;
            if !value.is_empty() {
                check_text("value", value)?;
            }
        }
        Ok(())
    }
}

/// Formats the labels as `archive,disk=hdd`, or `-` if there are none.
impl fmt::Display for Labels {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return formatter.write_str("-");
        }
        formatter.write_str(&self.formatted().join(","))
    }
}

/// Returns the key of an argument and its new value, or `None` to remove the label.
fn split_argument(argument: &str) -> (&str, Option<&str>) {
    if let Some((key, value)) = argument.split_once('=') {
        return (key, Some(value));
    }
    match argument.strip_suffix('-') {
        Some(key) => (key, None),
        None => (argument, Some("")),
    }
}

impl LabelChange {
    /// Parses arguments of the forms `KEY=VALUE`, `KEY` (empty value) and `KEY-` (remove).
    pub fn parse(arguments: &[impl AsRef<str>]) -> Result<Self, LabelError> {
        let mut change = Self::default();
        for argument in arguments.iter().map(AsRef::as_ref) {
            let (key, value) = split_argument(argument);
            let is_new = match value {
                Some(value) => change.set.0.insert(key.to_owned(), value.to_owned()).is_none(),
                None => change.remove.insert(key.to_owned()),
            };
            if !is_new {
                return Err(LabelError::Duplicate(key.to_owned()));
            }
        }
        change.check()?;
        Ok(change)
    }

    /// Validates the change without regard to existing labels.
    pub fn check(&self) -> Result<(), LabelError> {
        if self.set.is_empty() && self.remove.is_empty() {
            return Err(LabelError::Empty);
        }
        if self.remove.len() > MAX_LABELS {
            return Err(LabelError::TooMany(self.remove.len()));
        }
        self.set.check()?;
        for key in &self.remove {
            if self.set.0.contains_key(key) {
                return Err(LabelError::Duplicate(key.clone()));
            }
            check_text("key", key)?;
        }
        Ok(())
    }

    /// Returns `labels` with the change applied.
    ///
    /// # Errors
    /// [`LabelError::TooMany`] if the result exceeds the limit.
    pub fn apply(&self, labels: &Labels) -> Result<Labels, LabelError> {
        let mut result = labels.0.clone();
        result.retain(|key, _| !self.remove.contains(key));
        result.extend(self.set.0.clone());
        if result.len() > MAX_LABELS {
            return Err(LabelError::TooMany(result.len()));
        }
        Ok(Labels(result))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_overwrites_and_removes() {
        let before = LabelChange::parse(&["disk=ssd", "old=1", "a.b/c=x-1_Y"]).unwrap().set;
        let change = LabelChange::parse(&["disk=hdd", "old-", "absent-", "cold", "e="]).unwrap();
        assert_eq!(change.apply(&before).unwrap().to_string(), "a.b/c=x-1_Y,cold,disk=hdd,e");
        assert_eq!(Labels::default().to_string(), "-");
    }

    #[test]
    fn rejects_malformed_and_repeated_labels() {
        let long = "k".repeat(MAX_LABEL_LEN + 1);
        assert!(LabelChange::parse(&[&long[1..]]).is_ok());
        for (arguments, expected) in [
            (&["=x"][..], "invalid label key \"\""),
            (&["-"], "invalid label key \"\""),
            (&["a--"], "invalid label key \"a-\""),
            (&["dïsk"], "invalid label key"),
            (&[long.as_str()], "invalid label key"),
            (&["a=b=c"], "invalid label value \"b=c\""),
            (&["a=b,c"], "invalid label value"),
            (&["a=b-"], "invalid label value"),
            (&["a=1", "a=2"], "more than once"),
            (&["a=1", "a-"], "more than once"),
            (&[], "no label"),
        ] {
            let error = LabelChange::parse(arguments).unwrap_err().to_string();
            assert!(error.contains(expected), "{arguments:?}: {error}");
        }
    }
}
