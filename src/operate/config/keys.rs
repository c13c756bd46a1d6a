//! The keys of all sections, and the conversion of what each source writes for them.

use std::sync::LazyLock;

use toml::de::DeValue;
use trued_model::settings::{Field, Key, RawValue};

use crate::Config;

/// Every key by its full name, in order of declaration. Its value is the default.
pub static KEYS: LazyLock<Vec<(String, Key)>> = LazyLock::new(|| {
    let mut defaults = Config::default();
    let mut keys = Vec::new();
    for (section, fields) in defaults.sections() {
        for field in fields {
            keys.push((format!("{section}.{}", field.key.name), field.key));
        }
    }
    keys
});

/// A value from one of the sources.
#[derive(Clone, Copy)]
pub enum Input<'a> {
    /// From a file.
    Toml(&'a DeValue<'a>),
    /// From a variable or flag.
    Text(&'a str),
}

impl Input<'_> {
    /// Stores the value in a field, and returns it as written. The error describes what is allowed.
    pub fn assign_to(self, field: Field<'_>) -> Result<RawValue, String> {
        let value = match self {
            Self::Text(text) => Some(field.key.value_from_text(text)),
            Self::Toml(value) => {
                scalar(value).map(RawValue::Text).or_else(|| strings(value).map(RawValue::List))
            }
        };
        let value = value.ok_or_else(|| format!("expected {}", field.key.expected))?;
        field.set(&value)?;
        Ok(value)
    }
}

/// Converts a string, integer or Boolean to text, the form that variables and flags also have.
fn scalar(value: &DeValue<'_>) -> Option<String> {
    match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(number) => Some(number.to_string()),
        DeValue::Boolean(boolean) => Some(boolean.to_string()),
        _ => None,
    }
}

fn strings(value: &DeValue<'_>) -> Option<Vec<String>> {
    value.as_array()?.iter().map(|item| item.get_ref().as_str().map(str::to_owned)).collect()
}

/// Says what to use instead of a plausible key whose subject is set elsewhere.
fn replacement(key: &str) -> Option<&'static str> {
    match key.split_once('.')? {
        ("goals" | "repairs", "directory") => {
            Some("store the files in the database with `trued apply DIR`")
        }
        ("goal" | "limits" | "replication", _) | ("dispatch", "in_flight") => {
            Some("set it in policy.toml, or with `trued policy set`")
        }
        ("push", "protected") => Some("protect refs with `trued branch-rule set`"),
        ("worker", "exec") => Some("list a worker's programs in [programs.NAME] sections"),
        _ => None,
    }
}

/// Lists the keys in the section of `unknown`, or all sections if that section does not exist.
pub fn valid_names(unknown: &str) -> String {
    fn section(name: &str) -> &str {
        name.split_once('.').map_or(name, |(section, _)| section)
    }

    if let Some(replacement) = replacement(unknown) {
        return replacement.to_owned();
    }
    let names = KEYS.iter().map(|(name, _)| name.as_str());
    let siblings: Vec<_> = names.clone().filter(|name| section(name) == section(unknown)).collect();
    if !siblings.is_empty() {
        return format!("valid keys: {}", siblings.join(", "));
    }

    let mut sections: Vec<_> = names.map(section).collect();
    sections.dedup();
    format!("valid sections: {}", sections.join(", "))
}
