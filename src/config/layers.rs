//! Layered configuration values (defaults, files, environment and flags), each with its origin.

mod changes;
mod webhooks;

pub use webhooks::WebhookConfig;

use super::keys::{self, KEYS, ConfigKey};
use super::value::{self, ValueKind, mask_url};
use super::variables;
use trued_model::cron;
use trued_model::goal::GoalMode;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::str::FromStr as _;
use toml::de::{DeTable, DeValue};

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
    #[error("cannot read the configuration file {path}: {why}")]
    Unreadable {
        /// Path of the file.
        path: PathBuf,
        /// The I/O error message.
        why: String,
    },
    /// A file is not valid TOML.
    #[error("{path}:{line}: {why}")]
    Syntax {
        /// Path of the file.
        path: PathBuf,
        /// Line number.
        line: usize,
        /// The parser's error message.
        why: String,
    },
    /// The key does not exist.
    #[error("{origin}: unknown key {key}; {suggestion}")]
    UnknownKey {
        /// Where the key was set.
        origin: String,
        /// The unknown key.
        key: String,
        /// The closest key, or the list of valid keys.
        suggestion: String,
    },
    /// The value is invalid for its key.
    #[error("{origin}: {key}: {why}")]
    Value {
        /// Where the value was set.
        origin: String,
        /// Full name of the key.
        key: String,
        /// The problem and the allowed values.
        why: String,
    },
}

/// A goal override from the configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfiguredGoalOverride {
    /// Goal name.
    pub goal: String,
    /// `mode`, `schedule`, `brake` or `param.<name>`.
    pub name: String,
    /// The value, in the syntax of the goal file.
    pub value: String,
    /// Where the override was set.
    pub origin: String,
}

/// All configuration values with their origins.
#[derive(Debug, Clone, Default)]
pub struct ConfigLayers {
    values: BTreeMap<&'static str, (String, ConfigOrigin)>,
    databases: BTreeMap<String, (String, ConfigOrigin)>,
    goals: BTreeMap<(String, String), (String, ConfigOrigin)>,
    webhooks: BTreeMap<String, BTreeMap<String, (String, ConfigOrigin)>>,
    unknown_variables: Vec<(String, String)>,
    weekday_warnings: Vec<String>,
}

/// Maximum number of additional databases.
const MAX_DATABASES: usize = 64;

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
    pub fn set_flag(&mut self, set_flag: &str, key: &str, value: &str) -> Result<(), ConfigError> {
        self.put(key, value.to_owned(), ConfigOrigin::Flag(set_flag.to_owned()))
    }

    /// Sets a value unless the key is already set.
    pub fn set_default(&mut self, key: &str, value: impl Into<String>) {
        if let Some(key) = keys::find(key) {
            self.values.entry(key.name).or_insert_with(|| (value.into(), ConfigOrigin::Default));
        }
    }

    /// Returns the effective value of a key as text.
    #[must_use]
    pub fn text(&self, key: &str) -> String {
        match self.values.get(key) {
            Some((value, _)) => value.clone(),
            None => keys::find(key).map_or_else(String::new, |key| key.default.to_owned()),
        }
    }

    /// Whether the key was not set explicitly.
    #[must_use]
    pub fn is_default(&self, key: &str) -> bool {
        !self.values.contains_key(key)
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
        self.unknown_variables.iter().map(|(name, why)| (name.as_str(), why.as_str()))
    }

    /// Returns a warning for each schedule with numeric weekdays. Such schedules keep their old
    /// meaning, so that a process still starts after an upgrade.
    #[must_use]
    pub fn weekday_warnings(&self) -> &[String] {
        &self.weekday_warnings
    }

    /// Converts numeric weekdays to names and records a warning. Flag values are new input, so they
    /// are left for validation to reject.
    fn normalize_weekdays(&mut self, key: &str, schedule: String, origin: &ConfigOrigin) -> String {
        let is_new = matches!(origin, ConfigOrigin::Flag(_));
        let Some(named) = cron::with_named_weekdays(&schedule).filter(|_| !is_new) else { return schedule };
        self.weekday_warnings.push(format!(
            "{origin}: {key}: \"{schedule}\" uses numeric weekdays, which differ between cron implementations; treating it as \"{named}\": use weekday names instead"
        ));
        named
    }

    /// Returns every key with its value and origin. Secrets are masked.
    #[must_use]
    pub fn display_values(&self) -> Vec<(&'static ConfigKey, String, ConfigOrigin)> {
        KEYS.iter()
            .map(|key| {
                let value = self.text(key.name);
                let value = if key.secret { mask_url(&value) } else { value };
                let origin = self.values.get(key.name).map_or(ConfigOrigin::Default, |(_, origin)| origin.clone());
                (key, value, origin)
            })
            .collect()
    }

    /// Returns the name, URL and origin of each `[databases.NAME]` section. The URLs are secret.
    pub fn databases(&self) -> impl Iterator<Item = (&str, &str, &ConfigOrigin)> {
        self.databases.iter().map(|(name, (url, origin))| (name.as_str(), url.as_str(), origin))
    }

    /// Sets `databases.NAME.url`.
    fn put_database(&mut self, rest: &str, url: String, origin: ConfigOrigin) -> Result<(), ConfigError> {
        let key = format!("databases.{rest}");
        let Some((name, "url")) = rest.rsplit_once('.') else {
            return Err(value_error(&key, &origin, "the only key in [databases.NAME] is url".to_owned()));
        };
        let is_valid_char = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '-' | '_');
        if name.is_empty() || name.len() > 40 || !name.chars().all(is_valid_char) || name == "fleet" {
            let why = "a database name must consist of lower-case letters, digits, - and _, and must not be \"fleet\"";
            return Err(value_error(&key, &origin, why.to_owned()));
        }
        ValueKind::DatabaseUrl.check(&url).map_err(|why| value_error(&key, &origin, why))?;
        if url.is_empty() {
            return Err(value_error(&key, &origin, "expected sqlite:PATH or postgres://…".to_owned()));
        }
        self.databases.insert(name.to_owned(), (url, origin));
        if self.databases.len() > MAX_DATABASES {
            let origin = ConfigOrigin::Default;
            return Err(value_error("databases", &origin, format!("more than {MAX_DATABASES} databases")));
        }
        Ok(())
    }

    fn read_variable(&mut self, name: &str, value: String) -> Result<(), ConfigError> {
        let Some(rest) = name.strip_prefix("TRUED_") else { return Ok(()) };
        let Some((section, key)) = rest.split_once("__") else {
            let warning = variables::stray(name, &value);
            self.unknown_variables.extend(warning.map(|why| (name.to_owned(), why)));
            return Ok(());
        };
        let inner = || key.to_lowercase().replace("__", ".");
        match section {
            "DATABASES" => return self.put_database(&inner(), value, ConfigOrigin::Environment(name.to_owned())),
            "WEBHOOKS" => return self.put_webhook(&inner(), value, &ConfigOrigin::Environment(name.to_owned())),
            _ => {}
        }
        let key = format!("{}.{}", section.to_lowercase(), key.to_lowercase());
        self.put(&key, value, ConfigOrigin::Environment(name.to_owned()))
    }

    fn read_file(&mut self, path: &Path) -> Result<(), ConfigError> {
        let text = std::fs::read_to_string(path)
            .map_err(|error| ConfigError::Unreadable { path: path.to_owned(), why: error.to_string() })?;
        let table = DeTable::parse(&text).map_err(|error| ConfigError::Syntax {
            path: path.to_owned(),
            line: line_of(&text, error.span().map_or(0, |span| span.start)),
            why: error.message().to_owned(),
        })?;
        for (section, value) in table.get_ref() {
            let line = line_of(&text, section.span().start);
            let origin = ConfigOrigin::File(path.to_owned(), line);
            let Some(inner) = value.get_ref().as_table() else {
                return Err(unknown_key_error(section.get_ref(), &origin));
            };
            if *section.get_ref() == "goal" {
                self.read_goal_tables(path, &text, inner)?;
                continue;
            }
            for (key, value) in inner {
                let origin = ConfigOrigin::File(path.to_owned(), line_of(&text, key.span().start));
                let name = format!("{}.{}", section.get_ref(), key.get_ref());
                if section.get_ref() == "databases" {
                    self.read_database(path, &text, key.get_ref(), value.get_ref())?;
                    continue;
                }
                if section.get_ref() == "webhooks" {
                    self.read_webhook(path, &text, key.get_ref(), value.get_ref())?;
                    continue;
                }
                let value = scalar(value.get_ref(), &name, &origin)?;
                self.put(&name, value, origin)?;
            }
        }
        Ok(())
    }

    fn read_database(
        &mut self,
        path: &Path,
        text: &str,
        name: &str,
        value: &toml::de::DeValue<'_>,
    ) -> Result<(), ConfigError> {
        let inner = value.as_table().into_iter().flatten();
        for (key, value) in inner {
            let origin = ConfigOrigin::File(path.to_owned(), line_of(text, key.span().start));
            let Some(url) = value.get_ref().as_str() else {
                let key = format!("databases.{name}.{}", key.get_ref());
                return Err(value_error(&key, &origin, "expected a string".to_owned()));
            };
            self.put_database(&format!("{name}.{}", key.get_ref()), url.to_owned(), origin)?;
        }
        if value.as_table().is_none() {
            let origin = ConfigOrigin::File(path.to_owned(), 1);
            let why = "expected a [databases.NAME] section with a url key".to_owned();
            return Err(value_error(&format!("databases.{name}"), &origin, why));
        }
        Ok(())
    }

    /// Returns the `[goal.<name>]` overrides, sorted by goal and key.
    #[must_use]
    pub fn goal_overrides(&self) -> Vec<ConfiguredGoalOverride> {
        let settings = self.goals.iter().map(|((goal, name), (value, origin))| ConfiguredGoalOverride {
            goal: goal.clone(),
            name: name.clone(),
            value: value.clone(),
            origin: origin.to_string(),
        });
        settings.collect()
    }

    /// Reads the `[goal.<name>]` tables. Values are fully validated only once the goal file is
    /// loaded.
    fn read_goal_tables(&mut self, path: &Path, text: &str, goals: &DeTable<'_>) -> Result<(), ConfigError> {
        for (goal, table) in goals {
            let at = |start| ConfigOrigin::File(path.to_owned(), line_of(text, start));
            let (goal, origin) = (goal.get_ref().to_string(), at(goal.span().start));
            let Some(table) = table.get_ref().as_table() else {
                return Err(value_error(
                    &format!("goal.{goal}"),
                    &origin,
                    "expected a table such as [goal.NAME]".into(),
                ));
            };
            for (key, value) in table {
                let origin = at(key.span().start);
                match (key.get_ref().as_ref(), value.get_ref().as_table()) {
                    ("param", Some(params)) => {
                        for (param, value) in params {
                            let name = format!("param.{}", param.get_ref());
                            self.put_goal_override(&goal, name, value.get_ref(), at(param.span().start))?;
                        }
                    }
                    ("mode" | "schedule" | "brake", _) => {
                        self.put_goal_override(&goal, key.get_ref().to_string(), value.get_ref(), origin)?;
                    }
                    (other, _) => {
                        let key = format!("goal.{goal}.{other}");
                        let suggestion = "valid keys: mode, schedule, brake, param.NAME".to_owned();
                        return Err(ConfigError::UnknownKey { origin: origin.to_string(), key, suggestion });
                    }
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
        let full_key = format!("goal.{goal}.{name}");
        let value = match value {
            DeValue::String(text) => text.to_string(),
            DeValue::Integer(number) => number.to_string(),
            _ => return Err(value_error(&full_key, &origin, "expected a string or an integer".into())),
        };
        let value = if name == "schedule" { self.normalize_weekdays(&full_key, value, &origin) } else { value };
        let checked = match name.as_str() {
            "schedule" => value::schedule(&value).map(drop),
            "mode" => GoalMode::from_str(&value).map(drop).map_err(|error| error.to_string()),
            _ => Ok(()),
        };
        checked.map_err(|why| value_error(&full_key, &origin, why))?;
        self.goals.insert((goal.to_owned(), name), (value, origin));
        Ok(())
    }

    fn put(&mut self, name: &str, value: String, origin: ConfigOrigin) -> Result<(), ConfigError> {
        let key = keys::find(name).ok_or_else(|| unknown_key_error(name, &origin))?;
        let value = if key.kind == ValueKind::Schedule { self.normalize_weekdays(name, value, &origin) } else { value };
        key.kind.check(&value).map_err(|why| value_error(name, &origin, why))?;
        self.values.insert(key.name, (value, origin));
        Ok(())
    }
}

fn scalar(value: &toml::de::DeValue<'_>, name: &str, origin: &ConfigOrigin) -> Result<String, ConfigError> {
    match value {
        DeValue::String(text) => Ok(text.to_string()),
        DeValue::Integer(number) => Ok(number.to_string()),
        DeValue::Boolean(yes) => Ok(yes.to_string()),
        _ => match keys::find(name) {
            Some(key) => Err(value_error(name, origin, format!("expected {}", key.kind.allowed()))),
            None => Err(unknown_key_error(name, origin)),
        },
    }
}

fn unknown_key_error(name: &str, origin: &ConfigOrigin) -> ConfigError {
    ConfigError::UnknownKey {
        origin: origin.to_string(),
        key: name.to_owned(),
        suggestion: keys::suggestion(name),
    }
}

fn value_error(name: &str, origin: &ConfigOrigin, why: String) -> ConfigError {
    ConfigError::Value { origin: origin.to_string(), key: name.to_owned(), why }
}

fn line_of(text: &str, at: usize) -> usize {
    text.bytes().take(at).fold(1, |line, byte| line + usize::from(byte == b'\n'))
}
