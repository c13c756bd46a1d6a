//! Parses the `[programs.NAME]` sections.

use std::collections::BTreeMap;
use std::path::Path;

use trued_model::settings::RawValue;
use trued_worker::ProgramSettings;

use super::webhooks::is_valid_name;
use super::{ConfigError, ConfigLayers, ConfigOrigin, DisplayedValue, ExplicitValue, value_error};
use crate::keys::Input;

/// Maximum number of programs. Each is a row in the database for every worker.
const MAX_PROGRAMS: usize = 100;

/// What the sources have set for one program. The command may still be missing.
#[derive(Debug, Clone, Default)]
pub(super) struct ProgramSection {
    parsed: ProgramSettings,
    /// By key name within the section.
    pub(super) values: BTreeMap<String, ExplicitValue>,
}

impl ProgramSection {
    fn complete(&self, name: &str) -> Result<ProgramSettings, ConfigError> {
        if self.parsed.command.first().is_some_and(|path| Path::new(path).is_absolute()) {
            return Ok(self.parsed.clone());
        }
        let first = self.values.values().next();
        let origin = first.map_or(&ConfigOrigin::Default, |explicit| &explicit.origin);
        let reason = "command must be a list that starts with an absolute path";
        Err(value_error(&format!("programs.{name}"), origin, reason))
    }
}

impl ConfigLayers {
    /// Returns all programs by name. Fails if one lacks a command with an absolute path.
    pub(crate) fn programs(&self) -> Result<BTreeMap<String, ProgramSettings>, ConfigError> {
        let sections = self.programs.iter();
        sections.map(|(name, section)| Ok((name.clone(), section.complete(name)?))).collect()
    }

    pub(super) fn program_display_values(&self) -> Vec<DisplayedValue> {
        let mut displayed = Vec::new();
        for (name, section) in &self.programs {
            for (key, explicit) in &section.values {
                let value = match section.parsed.command.as_slice() {
                    // Arguments may contain secrets.
                    [path, _, ..] if key == "command" => {
                        RawValue::List(vec![path.clone(), "…".to_owned()])
                    }
                    _ => explicit.value.clone(),
                };
                let key = format!("programs.{name}.{key}");
                displayed.push(DisplayedValue { key, value, origin: explicit.origin.clone() });
            }
        }
        displayed
    }

    /// Sets `programs.NAME.KEY`, where `rest` is `NAME.KEY`.
    pub(super) fn put_program(
        &mut self,
        rest: &str,
        input: Input<'_>,
        origin: ConfigOrigin,
    ) -> Result<(), ConfigError> {
        let error = |reason: &str| value_error(&format!("programs.{rest}"), &origin, reason);
        let Some((name, key)) = rest.rsplit_once('.') else {
            return Err(error("expected a [programs.NAME] section"));
        };
        if !is_valid_name(name) {
            return Err(error(
                "a program name must consist of lower-case letters, digits, - and _",
            ));
        }
        if self.programs.len() >= MAX_PROGRAMS && !self.programs.contains_key(name) {
            return Err(error(&format!("more than {MAX_PROGRAMS} programs")));
        }

        let section = self.programs.entry(name.to_owned()).or_default();
        let fields = section.parsed.fields();
        let names: Vec<_> = fields.iter().map(|field| field.key.name).collect();
        let field = fields.into_iter().find(|field| field.key.name == key);
        let field = field.ok_or_else(|| error(&format!("valid keys: {}", names.join(", "))))?;
        let value = input.assign_to(field).map_err(|reason| error(&reason))?;
        section.values.insert(key.to_owned(), ExplicitValue { value, origin });
        Ok(())
    }
}
