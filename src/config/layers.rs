//! Layered configuration values (defaults, files, environment and flags), each with its origin.

mod webhooks;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::str::FromStr as _;

use toml::de::{DeTable, DeValue};
use trued_model::goal::GoalMode;

use crate::keys::{self, DEFAULTS, SECRET_KEYS};
use crate::sections::Config;
use crate::value::{self, mask_url};

pub use webhooks::WebhookConfig;

/// Source of a configuration value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfigOrigin {
    /// The built-in default.
    Default,
    /// A file and line number.
    File(PathBuf, usize),
    /// An environment variable.
    Environment(String),
    /// A command-line flag.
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

/// An error in the configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// A file cannot be read.
    #[error("cannot read the configuration file {path}: {reason}")]
    Unreadable {
        /// Path of the file.
        path: PathBuf,
        /// The I/O error message.
        reason: String,
    },
    /// A file is not valid TOML.
    #[error("{path}:{line}: {reason}")]
    Syntax {
        /// Path of the file.
        path: PathBuf,
        /// Line number.
        line: usize,
        /// The parser's error message.
        reason: String,
    },
    /// The key does not exist.
    #[error("{origin}: unknown key {key}; {valid_names}")]
    UnknownKey {
        /// Where the key was set.
        origin: String,
        /// The unknown key.
        key: String,
        /// The list of valid keys or sections.
        valid_names: String,
    },
    /// The value is invalid for its key.
    #[error("{origin}: {key}: {reason}")]
    Value {
        /// Where the value was set.
        origin: String,
        /// Full name of the key.
        key: String,
        /// The problem and the allowed values.
        reason: String,
    },
}

/// A goal override from the configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfiguredGoalOverride {
    /// Goal name.
    pub goal: String,
    /// `mode`, `schedule`, `breaker` or `param.<name>`.
    pub name: String,
    /// The value, in the syntax of the goal file.
    pub value: String,
    /// Where the override was set.
    pub origin: String,
}

/// All configuration values with their origins.
#[derive(Debug, Clone, Default)]
pub struct ConfigLayers {
    values: BTreeMap<String, (String, ConfigOrigin)>,
    databases: BTreeMap<String, (String, ConfigOrigin)>,
    goals: BTreeMap<(String, String), (String, ConfigOrigin)>,
    webhooks: BTreeMap<String, BTreeMap<String, (String, ConfigOrigin)>>,
    unknown_variables: Vec<(String, String)>,
}

/// Maximum number of additional databases.
const MAX_DATABASES: usize = 64;
/// Maximum length of a database or webhook name.
const MAX_NAME_LEN: usize = 40;

impl ConfigLayers {
    /// Loads the system file if it exists, then the `--config` file, then `TRUED_SECTION__KEY`
    /// variables. A variable of that form must name a valid key. Other `TRUED_` variables are
    /// recorded as unknown.
    ///
    /// # Errors
    /// Returns the first configuration error.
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
            layers.read_variable(&name, value)?;
        }
        Ok(layers)
    }

    /// Sets a value from a flag, which takes precedence over all other sources.
    ///
    /// # Errors
    /// Fails if the value is invalid for the key.
    pub fn set_flag(&mut self, flag: &str, key: &str, value: &str) -> Result<(), ConfigError> {
        self.put(key, Some(value.to_owned()), ConfigOrigin::Flag(flag.to_owned()))
    }

    /// Returns the effective value of a key as text.
    #[must_use]
    pub fn text(&self, key: &str) -> String {
        let explicit = self.values.get(key).map(|(value, _)| value.as_str());
        explicit.or_else(|| keys::default(key)).unwrap_or_default().to_owned()
    }

    /// Returns the keys that were set explicitly, with their values. Omits the named sections.
    pub fn explicit_values(&self) -> impl Iterator<Item = (&str, &str)> {
        self.values.iter().map(|(key, (value, _))| (key.as_str(), value.as_str()))
    }

    /// Returns every key with its effective value. Omits the named sections.
    pub(crate) fn effective_values(&self) -> impl Iterator<Item = (&str, &str)> {
        DEFAULTS.iter().map(|(key, default)| {
            (key.as_str(), self.values.get(key).map_or(default, |(value, _)| value).as_str())
        })
    }

    /// Whether the key was not set explicitly.
    #[must_use]
    pub fn is_default(&self, key: &str) -> bool {
        !self.values.contains_key(key)
    }

    /// Returns where a key was set.
    pub(crate) fn origin(&self, key: &str) -> &ConfigOrigin {
        self.values.get(key).map_or(&ConfigOrigin::Default, |(_, origin)| origin)
    }

    /// Describes where a key was set, for error messages. For an unset key, returns `flag` or the
    /// key's name.
    #[must_use]
    pub fn describe_source(&self, key: &str, flag: Option<&str>) -> String {
        match self.values.get(key).map(|(_, origin)| origin) {
            Some(ConfigOrigin::Flag(flag)) => flag.clone(),
            Some(ConfigOrigin::Environment(name)) => name.clone(),
            Some(origin @ ConfigOrigin::File(..)) => format!("{key} ({origin})"),
            None | Some(ConfigOrigin::Default) => flag.unwrap_or(key).to_owned(),
        }
    }

    /// Returns the unrecognized `TRUED_` environment variables, each with a warning.
    pub fn unknown_variables(&self) -> impl Iterator<Item = (&str, &str)> {
        self.unknown_variables.iter().map(|(name, warning)| (name.as_str(), warning.as_str()))
    }

    /// Returns every key, database and webhook setting with its value and origin. Secrets are
    /// masked.
    #[must_use]
    pub fn display_values(&self) -> Vec<(String, String, ConfigOrigin)> {
        let keys = self.effective_values().map(|(key, value)| {
            let value = if SECRET_KEYS.contains(&key) { mask_url(value) } else { value.to_owned() };
            let origin = self.values.get(key).map(|(_, origin)| origin.clone());
            (key.to_owned(), value, origin.unwrap_or(ConfigOrigin::Default))
        });
        let databases = self.databases().map(|(name, url, origin)| {
            (format!("databases.{name}.url"), mask_url(url), origin.clone())
        });
        keys.chain(databases).chain(self.webhook_display_values()).collect()
    }

    /// Returns the name, URL and origin of each `[databases.NAME]` section. The URLs are secret.
    pub fn databases(&self) -> impl Iterator<Item = (&str, &str, &ConfigOrigin)> {
        self.databases.iter().map(|(name, (url, origin))| (name.as_str(), url.as_str(), origin))
    }

    /// Returns the `[goal.<name>]` overrides, sorted by goal and key.
    #[must_use]
    pub fn goal_overrides(&self) -> Vec<ConfiguredGoalOverride> {
        let settings =
            self.goals.iter().map(|((goal, name), (value, origin))| ConfiguredGoalOverride {
                goal: goal.clone(),
                name: name.clone(),
                value: value.clone(),
                origin: origin.to_string(),
            });
        settings.collect()
    }

    /// Applies one environment variable. Ignores names without the `TRUED_` prefix.
    fn read_variable(&mut self, name: &str, value: String) -> Result<(), ConfigError> {
        let Some(rest) = name.strip_prefix("TRUED_") else { return Ok(()) };
        let Some((section, key)) = rest.split_once("__") else {
            if !is_reserved_variable(rest, &value) {
                let warning = format!(
                    "ignoring unknown environment variable {name}; configuration variables have \
                     the form TRUED_SECTION__KEY"
                );
                self.unknown_variables.push((name.to_owned(), warning));
            }
            return Ok(());
        };
        let origin = ConfigOrigin::Environment(name.to_owned());
        let key = key.to_lowercase();
        match section {
            "DATABASES" => self.put_database(&key.replace("__", "."), value, &origin),
            "WEBHOOKS" => self.put_webhook(&key.replace("__", "."), value, &origin),
            _ => self.put(&format!("{}.{key}", section.to_lowercase()), Some(value), origin),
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
                    ("goal", Some(table)) => self.read_goal(file, key, table)?,
                    ("databases", Some(table)) => {
                        file.read_strings(section, key, table, |key, value, origin| {
                            self.put_database(key, value, origin)
                        })?;
                    }
                    ("webhooks", Some(table)) => {
                        file.read_strings(section, key, table, |key, value, origin| {
                            self.put_webhook(key, value, origin)
                        })?;
                    }
                    ("goal" | "databases" | "webhooks", None) => {
                        let reason = match section {
                            "goal" => "expected a table such as [goal.NAME]",
                            "databases" => "expected a [databases.NAME] section with a url key",
                            _ => "expected a [webhooks.NAME] section",
                        };
                        return Err(value_error(&name, &origin, reason));
                    }
                    _ => self.put(&name, keys::scalar(value), origin)?,
                }
            }
        }
        Ok(())
    }

    /// Reads a `[goal.NAME]` table. Values are fully validated only once the goal file is loaded.
    fn read_goal(
        &mut self,
        file: SourceFile<'_>,
        goal: &str,
        table: &DeTable<'_>,
    ) -> Result<(), ConfigError> {
        for (key, value, origin) in file.entries(table) {
            match (key, value.as_table()) {
                ("param", Some(params)) => {
                    for (param, value, origin) in file.entries(params) {
                        self.put_goal_override(goal, format!("param.{param}"), value, origin)?;
                    }
                }
                ("mode" | "schedule" | "breaker", _) => {
                    self.put_goal_override(goal, key.to_owned(), value, origin)?;
                }
                _ => {
                    return Err(ConfigError::UnknownKey {
                        origin: origin.to_string(),
                        key: format!("goal.{goal}.{key}"),
                        valid_names: "valid keys: mode, schedule, breaker, param.NAME".to_owned(),
                    });
                }
            }
        }
        Ok(())
    }

    fn put_goal_override(
        &mut self,
        goal: &str,
        name: String,
        value: &DeValue<'_>,
        origin: ConfigOrigin,
    ) -> Result<(), ConfigError> {
        let error = |reason: &str| value_error(&format!("goal.{goal}.{name}"), &origin, reason);
        let value = keys::scalar(value).filter(|_| !value.is_bool());
        let value = value.ok_or_else(|| error("expected a string or an integer"))?;
        let checked = match name.as_str() {
            "schedule" => value::schedule(&value).map(drop),
            "mode" => GoalMode::from_str(&value).map(drop).map_err(|error| error.to_string()),
            _ => Ok(()),
        };
        checked.map_err(|reason| error(&reason))?;
        self.goals.insert((goal.to_owned(), name), (value, origin));
        Ok(())
    }

    /// Sets `databases.NAME.url`.
    fn put_database(
        &mut self,
        rest: &str,
        url: String,
        origin: &ConfigOrigin,
    ) -> Result<(), ConfigError> {
        let error = |reason: &str| value_error(&format!("databases.{rest}"), origin, reason);
        let Some((name, "url")) = rest.rsplit_once('.') else {
            return Err(error("the only key in [databases.NAME] is url"));
        };
        if !is_valid_name(name) || name == "fleet" {
            return Err(error(
                "a database name must consist of lower-case letters, digits, - and _, and must \
                 not be \"fleet\"",
            ));
        }
        value::database_url(&url).map_err(|reason| error(&reason))?;
        if url.is_empty() {
            return Err(error("expected sqlite:PATH or postgres://…"));
        }
        self.databases.insert(name.to_owned(), (url, origin.clone()));
        if self.databases.len() > MAX_DATABASES {
            let reason = format!("more than {MAX_DATABASES} databases");
            return Err(value_error("databases", &ConfigOrigin::Default, &reason));
        }
        Ok(())
    }

    /// Validates and sets a key. `text` is `None` for a TOML value that has no text form.
    fn put(
        &mut self,
        name: &str,
        text: Option<String>,
        origin: ConfigOrigin,
    ) -> Result<(), ConfigError> {
        let default = keys::default(name).ok_or_else(|| unknown_key_error(name, &origin))?;
        if text.as_deref() != Some(default) {
            // All other values are valid, so an error is about this one. Every key rejects an array
            // with a description of its allowed values.
            let value = text.clone().map_or(toml::Value::Array(Vec::new()), toml::Value::String);
            let others = self.effective_values().map(|(key, text)| (key, text.into()));
            Config::from_values(others.chain([(name, value)]))
                .map_err(|reason| value_error(name, &origin, &reason))?;
        }
        self.values.insert(name.to_owned(), (text.unwrap_or_default(), origin));
        Ok(())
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

    /// Passes each string in `[SECTION.NAME]` to `put`, under the key `NAME.KEY`.
    fn read_strings(
        self,
        section: &str,
        name: &str,
        table: &DeTable<'_>,
        mut put: impl FnMut(&str, String, &ConfigOrigin) -> Result<(), ConfigError>,
    ) -> Result<(), ConfigError> {
        for (key, value, origin) in self.entries(table) {
            let key = format!("{name}.{key}");
            let error = || value_error(&format!("{section}.{key}"), &origin, "expected a string");
            put(&key, value.as_str().ok_or_else(error)?.to_owned(), &origin)?;
        }
        Ok(())
    }
}

/// Whether `name` is valid for a database or webhook.
fn is_valid_name(name: &str) -> bool {
    let is_valid = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '-' | '_');
    !name.is_empty() && name.len() <= MAX_NAME_LEN && name.chars().all(is_valid)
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
    text.bytes().take(offset).fold(1, |line, byte| line + usize::from(byte == b'\n'))
}

impl ConfigLayers {
    /// Applies the flags of an earlier load, which stay in effect for the life of the process.
    #[must_use]
    pub fn with_flags_of(mut self, earlier: &Self) -> Self {
        let flags = earlier
            .values
            .iter()
            .filter(|(_, (_, origin))| matches!(origin, ConfigOrigin::Flag(_)));
        self.values.extend(flags.map(|(key, value)| (key.clone(), value.clone())));
        self
    }

    /// Returns the keys whose values differ in a later load. Values are omitted because they may be
    /// secret.
    #[must_use]
    pub fn changed_keys(&self, later: &Self) -> Vec<String> {
        let (before, now) = (self.all_values(), later.all_values());
        let names: BTreeSet<&String> = before.keys().chain(now.keys()).collect();
        names.into_iter().filter(|name| before.get(*name) != now.get(*name)).cloned().collect()
    }

    /// Returns every value, keyed by its full name.
    fn all_values(&self) -> BTreeMap<String, String> {
        let mut all_values: BTreeMap<_, _> = self
            .effective_values()
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect();
        all_values.extend(
            self.databases
                .iter()
                .map(|(name, (url, _))| (format!("databases.{name}.url"), url.clone())),
        );
        for ((goal, name), (value, _)) in &self.goals {
            all_values.insert(format!("goal.{goal}.{name}"), value.clone());
        }
        for (name, keys) in &self.webhooks {
            all_values.extend(
                keys.iter()
                    .map(|(key, (value, _))| (format!("webhooks.{name}.{key}"), value.clone())),
            );
        }
        all_values
    }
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
            "[goals]\npoll_interval = \"5s\"\nschedule = \"0 * * * * *\"\n[goal.x]\n\
             mode = \"observe\"\n",
        );
        before.set_flag("--schedule", "goals.schedule", "0 0 * * * *").unwrap();
        let same = load("\n\n[goal.x]\nmode = \"observe\"\n").with_flags_of(&before);
        assert_eq!(
            before.changed_keys(&same),
            Vec::<String>::new(),
            "an explicit default is not a change"
        );
        let other = "[goals]\npoll_interval = \"7s\"\nschedule = \"9 * * * * *\"\n[databases.b]\n\
             url = \"sqlite:b.db\"\n";
        let other = load(other).with_flags_of(&before);
        assert_eq!(
            before.changed_keys(&other),
            ["databases.b.url", "goal.x.mode", "goals.poll_interval"]
        );
    }
}
