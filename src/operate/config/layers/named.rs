//! Sections that the operator names, such as `[programs.NAME]` and `[webhooks.NAME]`.

use std::collections::BTreeMap;

use trued_model::settings::Field;

use super::{ConfigError, ConfigOrigin, ExplicitValue, value_error};
use crate::keys::Input;

const MAX_NAME_LEN: usize = 40;

/// The settings of one kind of named section.
pub(super) trait NamedSettings: Default {
    /// What a section describes. Its plural starts the section's header.
    const NOUN: &'static str;
    const MAX_SECTIONS: usize;

    fn settable_fields(&mut self) -> Vec<Field<'_>>;
}

/// What the sources have set in one section. Required keys may still be missing.
#[derive(Debug, Clone, Default)]
pub(super) struct NamedSection<T> {
    pub(super) parsed: T,
    /// By key name within the section.
    pub(super) values: BTreeMap<String, ExplicitValue>,
}

impl<T: NamedSettings> NamedSection<T> {
    /// Returns an error about the whole section, at the origin of one of its keys.
    pub(super) fn error(&self, name: &str, reason: &str) -> ConfigError {
        let first = self.values.values().next();
        let origin = first.map_or(&ConfigOrigin::Default, |explicit| &explicit.origin);
        value_error(&format!("{}s.{name}", T::NOUN), origin, reason)
    }
}

/// Validates and sets the key `rest`, which has the form `NAME.KEY`.
pub(super) fn put<T: NamedSettings>(
    sections: &mut BTreeMap<String, NamedSection<T>>,
    rest: &str,
    input: Input<'_>,
    origin: ConfigOrigin,
) -> Result<(), ConfigError> {
    let noun = T::NOUN;
    let error = |reason: &str| value_error(&format!("{noun}s.{rest}"), &origin, reason);
    let Some((name, key)) = rest.rsplit_once('.') else {
        return Err(error(&format!("expected a [{noun}s.NAME] section")));
    };
    if !is_valid_name(name) {
        let reason = format!("a {noun} name must consist of lower-case letters, digits, - and _");
        return Err(error(&reason));
    }
    if sections.len() >= T::MAX_SECTIONS && !sections.contains_key(name) {
        return Err(error(&format!("more than {} {noun}s", T::MAX_SECTIONS)));
    }

    let section = sections.entry(name.to_owned()).or_default();
    let fields = section.parsed.settable_fields();
    let names: Vec<_> = fields.iter().map(|field| field.key.name).collect();
    let field = fields.into_iter().find(|field| field.key.name == key);
    let field = field.ok_or_else(|| error(&format!("valid keys: {}", names.join(", "))))?;
    let value = input.assign_to(field).map_err(|reason| error(&reason))?;
    section.values.insert(key.to_owned(), ExplicitValue { value, origin });
    Ok(())
}

fn is_valid_name(name: &str) -> bool {
    let is_valid = |character| matches!(character, 'a'..='z' | '0'..='9' | '-' | '_');
    !name.is_empty() && name.len() <= MAX_NAME_LEN && name.chars().all(is_valid)
}
