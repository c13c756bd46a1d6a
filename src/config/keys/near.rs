//! Keys by their names, and by names that are nearly theirs.

use super::{KEYS, ConfigKey};

/// The key of this name.
#[must_use]
pub fn find(name: &str) -> Option<&'static ConfigKey> {
    KEYS.iter().find(|key| key.name == name)
}

/// `; did you mean …?` or a list of what is allowed, for an unknown key.
#[must_use]
pub fn suggestion(unknown: &str) -> String {
    let near = KEYS
        .iter()
        .map(|key| (strsim::jaro_winkler(unknown, key.name), key.name))
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .filter(|(likeness, _)| *likeness > 0.8);
    if let Some((_, name)) = near {
        return format!("did you mean {name}?");
    }
    let section = unknown.split('.').next().unwrap_or_default();
    let in_section: Vec<_> =
        KEYS.iter().filter(|key| key.name.split('.').next() == Some(section)).map(|key| key.name).collect();
    if in_section.is_empty() {
        let mut sections: Vec<_> = KEYS.iter().filter_map(|key| key.name.split('.').next()).collect();
        sections.dedup();
        format!("sections are: {}", sections.join(", "))
    } else {
        format!("keys there are: {}", in_section.join(", "))
    }
}
