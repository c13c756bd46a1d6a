//! Parses the `[programs.NAME]` sections.

use std::collections::BTreeMap;
use std::path::Path;

use trued_model::settings::{Field, RawValue};
use trued_worker::ProgramSettings;

use super::named::{NamedSection, NamedSettings};
use super::{ConfigError, ConfigLayers, DisplayedValue};

impl NamedSettings for ProgramSettings {
    const NOUN: &'static str = "program";
    /// Each program is a row in the database for every worker.
    const MAX_SECTIONS: usize = 100;

    fn settable_fields(&mut self) -> Vec<Field<'_>> {
        self.fields()
    }
}

impl NamedSection<ProgramSettings> {
    fn complete(&self, name: &str) -> Result<ProgramSettings, ConfigError> {
        if self.parsed.command.first().is_some_and(|path| Path::new(path).is_absolute()) {
            return Ok(self.parsed.clone());
        }
        Err(self.error(name, "command must be a list that starts with an absolute path"))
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
}
