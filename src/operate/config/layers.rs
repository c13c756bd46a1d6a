//! Layered configuration values (defaults, files, environment and flags), each with its origin.

mod named;
mod programs;
mod webhooks;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use toml::de::{DeTable, DeValue};
use trued_controller::WebhookSettings;
use trued_model::settings::{Key, RawValue, value};
use trued_worker::ProgramSettings;

use crate::keys::{self, Input, KEYS};
use crate::sections::Config;
use named::{NamedSection, NamedSettings};

/// Source of a configuration value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfigOrigin {
    Default,
    /// A file and line number.
    File(PathBuf, usize),
    Environment(String),
    Flag(String),
}

impl std::fmt::Display for ConfigOrigin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File(path, line) => write!(f, "{}:{line}", path.display()),
            Self::Environment(name) => write!(f, "environment {name}"),
            Self::Flag(name) => write!(f, "flag {name}"),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    #[error("cannot read the configuration file {path}: {reason}")]
    Unreadable { path: PathBuf, reason: String },
    /// A file is not valid TOML.
    #[error("{path}:{line}: {reason}")]
    Syntax { path: PathBuf, line: usize, reason: String },
    #[error("{origin}: unknown key {key}; {valid_names}")]
    UnknownKey { origin: String, key: String, valid_names: String },
    /// The value is invalid for its key. The reason describes the allowed values.
    #[error("{origin}: {key}: {reason}")]
    Value { origin: String, key: String, reason: String },
}

/// A value for `trued config show`.
#[derive(Debug, Clone)]
pub struct DisplayedValue {
    /// Full name of the key.
    pub key: String,
    /// The effective value, without secrets.
    pub value: RawValue,
    pub origin: ConfigOrigin,
}

/// A value that one of the sources set.
#[derive(Debug, Clone)]
struct ExplicitValue {
    value: RawValue,
    origin: ConfigOrigin,
}

/// A `TRUED_` variable that has no meaning.
#[derive(Debug, Clone)]
struct UnknownVariable {
    name: String,
    warning: String,
}

/// All configuration values with their origins.
#[derive(Debug, Clone, Default)]
pub struct ConfigLayers {
    /// The defaults, with `values` applied.
    parsed: Config,
    /// By full key name.
    values: BTreeMap<String, ExplicitValue>,
    programs: BTreeMap<String, NamedSection<ProgramSettings>>,
    webhooks: BTreeMap<String, NamedSection<WebhookSettings>>,
    unknown_variables: Vec<UnknownVariable>,
}

impl ConfigLayers {
    /// Loads the system file if it exists, then the `--config` file, then `TRUED_SECTION__KEY`
    /// variables. A variable of that form must name a valid key. Other `TRUED_` variables are
    /// recorded as unknown.
    pub fn load(
        system: &Path,
        file: Option<&Path>,
        environment: impl Iterator<Item = (String, String)>,
    ) -> Result<Self, ConfigError> {
        let mut layers = Self::default();
        if system.exists() {
            layers.read_file(system)?;
        }
        if let Some(path) = file {
            layers.read_file(path)?;
        }
        for (name, value) in environment {
            layers.read_variable(&name, &value)?;
        }
        Ok(layers)
    }

    /// Sets a value from a flag, which takes precedence over all other sources.
    pub fn set_flag(&mut self, flag: &str, key: &str, value: &str) -> Result<(), ConfigError> {
        self.put(key, Input::Text(value), ConfigOrigin::Flag(flag.to_owned()))
    }

    /// Returns the sections without reading the files that they name, for commands whose user may
    /// lack access to those. Everything else uses [`Config::from_layers`].
    pub const fn parsed(&self) -> &Config {
        &self.parsed
    }

    /// Returns the keys that were set explicitly, with their values. Omits the named sections.
    pub fn explicit_values(&self) -> impl Iterator<Item = (&str, &RawValue)> {
        self.values.iter().map(|(name, explicit)| (name.as_str(), &explicit.value))
    }

    fn effective_value<'a>(&'a self, name: &str, key: &'a Key) -> &'a RawValue {
        self.values.get(name).map_or(&key.value, |explicit| &explicit.value)
    }

    /// Whether the key was not set explicitly.
    pub fn is_default(&self, key: &str) -> bool {
        !self.values.contains_key(key)
    }

    /// Returns where a key was set.
    pub(crate) fn origin(&self, key: &str) -> &ConfigOrigin {
        self.values.get(key).map_or(&ConfigOrigin::Default, |explicit| &explicit.origin)
    }

    /// Describes where a key was set, for error messages. For an unset key, returns `flag` or the
    /// key's name.
    pub fn describe_source(&self, key: &str, flag: Option<&str>) -> String {
        match self.origin(key) {
            ConfigOrigin::Flag(name) | ConfigOrigin::Environment(name) => name.clone(),
            origin @ ConfigOrigin::File(..) => format!("{key} ({origin})"),
            ConfigOrigin::Default => flag.unwrap_or(key).to_owned(),
        }
    }

    /// Returns the unrecognized `TRUED_` environment variables, each with a warning.
    pub fn unknown_variables(&self) -> impl Iterator<Item = (&str, &str)> {
        self.unknown_variables
            .iter()
            .map(|unknown| (unknown.name.as_str(), unknown.warning.as_str()))
    }

    /// Returns every key, followed by the keys that are set for programs and webhooks.
    pub fn display_values(&self) -> Vec<DisplayedValue> {
        let keys = KEYS.iter().map(|(name, key)| DisplayedValue {
            key: name.clone(),
            value: key.redact(self.effective_value(name, key)),
            origin: self.origin(name).clone(),
        });
        keys.chain(self.program_display_values()).chain(self.webhook_display_values()).collect()
    }

    /// Applies the flags of an earlier load, which stay in effect for the life of the process.
    pub fn with_flags_of(mut self, earlier: &Self) -> Result<Self, ConfigError> {
        for (name, explicit) in &earlier.values {
            if let ConfigOrigin::Flag(flag) = &explicit.origin {
                self.set_flag(flag, name, &explicit.value.clone().into_text())?;
            }
        }
        Ok(self)
    }

    /// Returns the keys whose values differ in a later load. Values are omitted because they may be
    /// secret.
    pub fn changed_keys(&self, later: &Self) -> Vec<String> {
        let before = self.all_values();
        let after = later.all_values();
        let names: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
        names.into_iter().filter(|name| before.get(*name) != after.get(*name)).cloned().collect()
    }

    /// Returns every value, keyed by its full name.
    fn all_values(&self) -> BTreeMap<String, RawValue> {
        let mut all = BTreeMap::new();
        for (name, key) in KEYS.iter() {
            all.insert(name.clone(), self.effective_value(name, key).clone());
        }
        for (name, program) in &self.programs {
            for (key, explicit) in &program.values {
                all.insert(format!("programs.{name}.{key}"), explicit.value.clone());
            }
        }
        for (name, webhook) in &self.webhooks {
            for (key, explicit) in &webhook.values {
                all.insert(format!("webhooks.{name}.{key}"), explicit.value.clone());
            }
        }
        all
    }

    /// Applies one environment variable. Ignores names without the `TRUED_` prefix.
    fn read_variable(&mut self, name: &str, value: &str) -> Result<(), ConfigError> {
        let Some(rest) = name.strip_prefix("TRUED_") else { return Ok(()) };
        let Some((section, key)) = rest.split_once("__") else {
            if !is_reserved_variable(rest, value) {
                let warning = format!(
                    "ignoring unknown environment variable {name}; configuration variables have \
                     the form TRUED_SECTION__KEY"
                );
                self.unknown_variables.push(UnknownVariable { name: name.to_owned(), warning });
            }
            return Ok(());
        };

        let origin = ConfigOrigin::Environment(name.to_owned());
        let key = key.to_lowercase();
        let input = Input::Text(value);
        match section {
            "PROGRAMS" => named::put(&mut self.programs, &key.replace("__", "."), input, origin),
            "WEBHOOKS" => named::put(&mut self.webhooks, &key.replace("__", "."), input, origin),
            _ => self.put(&format!("{}.{key}", section.to_lowercase()), input, origin),
        }
    }

    fn read_file(&mut self, path: &Path) -> Result<(), ConfigError> {
        let text = std::fs::read_to_string(path).map_err(|error| ConfigError::Unreadable {
            path: path.to_owned(),
            reason: error.to_string(),
        })?;
        let table = DeTable::parse(&text).map_err(|error| ConfigError::Syntax {
            path: path.to_owned(),
            line: line_of(&text, error.span().map_or(0, |span| span.start)),
            reason: error.message().to_owned(),
        })?;

        let file = SourceFile { path, text: &text };
        for (section, value, origin) in file.entries(table.get_ref()) {
            let table = value.as_table().ok_or_else(|| unknown_key_error(section, &origin))?;
            for (key, value, origin) in file.entries(table) {
                let name = format!("{section}.{key}");
                match (section, value.as_table()) {
                    ("programs", Some(table)) => file.read_named(&mut self.programs, key, table)?,
                    ("webhooks", Some(table)) => file.read_named(&mut self.webhooks, key, table)?,
                    ("programs" | "webhooks", None) => {
                        let reason = format!("expected a [{section}.NAME] section");
                        return Err(value_error(&name, &origin, &reason));
                    }
                    _ => self.put(&name, Input::Toml(value), origin)?,
                }
            }
        }
        Ok(())
    }

    /// Validates and sets a key.
    fn put(
        &mut self,
        name: &str,
        input: Input<'_>,
        origin: ConfigOrigin,
    ) -> Result<(), ConfigError> {
        let field = self.parsed.field(name).ok_or_else(|| unknown_key_error(name, &origin))?;
        let value = input.assign_to(field).map_err(|reason| value_error(name, &origin, &reason))?;
        self.values.insert(name.to_owned(), ExplicitValue { value, origin });
        Ok(())
    }
}

impl Config {
    /// Completes the layered values: adds the named sections, puts the password from
    /// `database.password_file` into `database.url`, and applies `outbound.ca_file`.
    pub fn from_layers(layers: &ConfigLayers) -> Result<Self, ConfigError> {
        let mut config = layers.parsed().clone();
        if let Some(path) = config.database.password_file.clone() {
            let text = std::fs::read_to_string(&path)
                .map_err(|error| ConfigError::Unreadable { path, reason: error.to_string() })?;
            // A service manager supplies an empty file when no password is set.
            let password = text.trim_end_matches(['\r', '\n']);
            if !password.is_empty() {
                config.database.url = value::with_password(&config.database.url, password);
            }
        }

        config.outbound.load_roots().map_err(|error| {
            let key = "outbound.ca_file";
            value_error(key, layers.origin(key), &format!("{error:#}"))
        })?;
        if let Some(file) = &config.outbound.ca_file {
            for url in [&mut config.database.url, &mut config.database.goals_url] {
                *url = value::with_root_certificate(url, file);
            }
        }

        config.programs = layers.programs()?;
        config.webhooks = layers.webhooks(&config.outbound.roots)?;
        Ok(config)
    }
}

/// A configuration file that is being read.
#[derive(Clone, Copy)]
struct SourceFile<'a> {
    path: &'a Path,
    text: &'a str,
}

impl SourceFile<'_> {
    /// Returns the key, value and line of each entry in one of the file's tables.
    fn entries<'t>(
        self,
        table: &'t DeTable<'t>,
    ) -> impl Iterator<Item = (&'t str, &'t DeValue<'t>, ConfigOrigin)> {
        table.iter().map(move |(key, value)| {
            let line = line_of(self.text, key.span().start);
            (&**key.get_ref(), value.get_ref(), ConfigOrigin::File(self.path.to_owned(), line))
        })
    }

    fn read_named<T: NamedSettings>(
        self,
        sections: &mut BTreeMap<String, NamedSection<T>>,
        name: &str,
        table: &DeTable<'_>,
    ) -> Result<(), ConfigError> {
        for (key, value, origin) in self.entries(table) {
            named::put(sections, &format!("{name}.{key}"), Input::Toml(value), origin)?;
        }
        Ok(())
    }
}

/// Whether `TRUED_{suffix}` has a purpose other than setting a configuration key.
fn is_reserved_variable(suffix: &str, value: &str) -> bool {
    // Kubernetes sets these in every container if a service is named `trued`.
    let is_service_link = suffix.starts_with("SERVICE_")
        || suffix.starts_with("PORT_")
        || (suffix == "PORT" && value.contains("://"));
    is_service_link
        || matches!(suffix, "URL" | "TOKEN" | "JOIN_TOKEN" | "SOURCE_TOKEN" | "LOG_LEVEL")
        || suffix.starts_with("TEST_")
}

fn unknown_key_error(name: &str, origin: &ConfigOrigin) -> ConfigError {
    ConfigError::UnknownKey {
        origin: origin.to_string(),
        key: name.to_owned(),
        valid_names: keys::valid_names(name),
    }
}

fn value_error(name: &str, origin: &ConfigOrigin, reason: &str) -> ConfigError {
    ConfigError::Value {
        origin: origin.to_string(),
        key: name.to_owned(),
        reason: reason.to_owned(),
    }
}

/// Returns the line number, starting at 1, of a byte offset.
fn line_of(text: &str, offset: usize) -> usize {
    1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    fn load(text: &str) -> ConfigLayers {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("trued.toml");
        std::fs::write(&path, text).unwrap();
        ConfigLayers::load(Path::new("/nonexistent/trued.toml"), Some(&path), std::iter::empty())
            .unwrap()
    }

    #[test]
    fn reports_changed_values_but_not_moves_or_flags() {
        let mut before = load(
            "[goals]\npoll_interval = \"5s\"\nschedule = \"0 * * * * *\"\n[programs.x]\n\
             harmless = true\n",
        );
        before.set_flag("--schedule", "goals.schedule", "0 0 * * * *").unwrap();
        let same = load("\n\n[programs.x]\nharmless = true\n").with_flags_of(&before).unwrap();
        assert_eq!(
            before.changed_keys(&same),
            Vec::<String>::new(),
            "an explicit default is not a change"
        );
        let other = "[goals]\npoll_interval = \"7s\"\nschedule = \"9 * * * * *\"\n[webhooks.b]\n\
             url = \"http://b\"\n";
        let other = load(other).with_flags_of(&before).unwrap();
        assert_eq!(
            before.changed_keys(&other),
            ["goals.poll_interval", "programs.x.harmless", "webhooks.b.url"]
        );
    }
}
