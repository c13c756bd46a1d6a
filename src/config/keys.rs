//! Key names and defaults, read from the reference configuration.

use std::sync::LazyLock;

use toml::de::{DeTable, DeValue};

/// The reference configuration, which sets every key to its default.
pub const REFERENCE: &str = include_str!("../../config/trued.toml");

/// Keys whose values may contain a password.
pub const SECRET_KEYS: [&str; 3] = ["database.url", "database.goals_url", "redis.url"];

/// Full name and default of every key, in the order of the reference configuration.
pub static DEFAULTS: LazyLock<Vec<(String, String)>> = LazyLock::new(|| {
    // A test verifies that the reference configuration has no syntax errors.
    let (sections, _) = DeTable::parse_recoverable(REFERENCE);
    let mut keys = Vec::new();
    for (section, table) in sections.get_ref() {
        for (key, value) in table.get_ref().as_table().into_iter().flatten() {
            let name = format!("{}.{}", section.get_ref(), key.get_ref());
            keys.push((key.span().start, name, scalar(value.get_ref()).unwrap_or_default()));
        }
    }
    keys.sort();
    keys.into_iter().map(|(_, name, default)| (name, default)).collect()
});

/// Returns the default of a key such as `http.listen`, or `None` if the key does not exist.
pub fn default(key: &str) -> Option<&'static str> {
    DEFAULTS.iter().find(|(name, _)| name == key).map(|(_, default)| default.as_str())
}

/// Converts a string, integer or Boolean to text, the form that variables and flags also have.
pub fn scalar(value: &DeValue<'_>) -> Option<String> {
    match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(number) => Some(number.to_string()),
        DeValue::Boolean(boolean) => Some(boolean.to_string()),
        _ => None,
    }
}

/// Lists the keys in the section of `unknown`, or all sections if that section does not exist.
pub fn valid_names(unknown: &str) -> String {
    fn section(name: &str) -> &str {
        name.split_once('.').map_or(name, |(section, _)| section)
    }
    let names = DEFAULTS.iter().map(|(name, _)| name.as_str());
    let siblings: Vec<_> = names.clone().filter(|name| section(name) == section(unknown)).collect();
    if !siblings.is_empty() {
        return format!("valid keys: {}", siblings.join(", "));
    }
    let mut sections: Vec<_> = names.map(section).collect();
    sections.dedup();
    format!("valid sections: {}", sections.join(", "))
}
