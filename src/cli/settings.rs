//! `trued config`, and configuration loading for all commands.

use super::args::{ConfigCommand, ConfigSubcommand, GlobalArgs};
use super::failure::{Exit, CliError};
use super::output;
use trued_config::value::mask_url;
use trued_config::{Config, ConfigError, ConfiguredGoalOverride, ConfigLayers};
use trued_goals::overrides::GoalOverride;
use std::path::{Path, PathBuf};
use std::sync::Once;

pub mod goals;
mod connectivity;

/// Path of the system-wide configuration file.
const SYSTEM_CONFIG_PATH: &str = "/etc/trued/trued.toml";

/// Ensures that warnings are logged once, although some commands load the configuration repeatedly.
static WARNINGS_LOGGED: Once = Once::new();

/// Loads the configuration from files and the environment, without flags.
///
/// # Errors
/// Returns the first configuration error.
pub fn layers(global: &GlobalArgs) -> anyhow::Result<ConfigLayers> {
    let layers = read(global)?;
    WARNINGS_LOGGED.call_once(|| {
        layers.unknown_variables().for_each(|(_, warning)| tracing::warn!("{warning}"));
        layers.weekday_warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
    });
    Ok(layers)
}

/// Returns the keys whose values have changed since `since` was loaded.
///
/// # Errors
/// Fails if the current configuration is invalid.
pub fn changed_keys(global: &GlobalArgs, since: &ConfigLayers) -> Result<Vec<String>, ConfigError> {
    let now = read(global)?.with_flags_of(since);
    Config::from_layers(&now)?;
    Ok(since.changed_keys(&now))
}

/// Returns the trace collector URL for telemetry setup. Returns `None` for an invalid
/// configuration, which the command reports later.
#[must_use]
pub fn trace_endpoint(global: &GlobalArgs) -> Option<String> {
    read(global).ok().map(|layers| layers.text("telemetry.otlp")).filter(|endpoint| !endpoint.is_empty())
}

fn read(global: &GlobalArgs) -> Result<ConfigLayers, ConfigError> {
    // Skip variables that are not UTF-8, since they cannot be configuration keys.
    let environment = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    ConfigLayers::load(Path::new(SYSTEM_CONFIG_PATH), global.config.as_deref(), environment)
}

/// Loads the configuration and applies the flags that were given.
///
/// # Errors
/// Returns the first configuration error.
pub fn with_flags(
    global: &GlobalArgs,
    flags: &[(&str, &str, Option<String>)],
) -> anyhow::Result<(ConfigLayers, Config)> {
    let mut layers = layers(global)?;
    for (flag, key, value) in flags {
        if let Some(value) = value {
            layers.set_flag(flag, key, value)?;
        }
    }
    let config = Config::from_layers(&layers)?;
    Ok((layers, config))
}

/// Returns the database URL from the flag or the configuration.
///
/// # Errors
/// Fails if no database is configured.
pub fn database_url(global: &GlobalArgs, flag: Option<&str>) -> anyhow::Result<String> {
    let (_, config) = with_flags(global, &[("--database-url", "database.url", flag.map(ToOwned::to_owned))])?;
    require_database_url(config.database_url)
}

/// Returns `url` if it is not empty.
///
/// # Errors
/// Fails if no database is configured.
pub fn require_database_url(url: String) -> anyhow::Result<String> {
    if url.is_empty() {
        return Err(CliError::usage("no database is configured")
            .hint("set --database-url, TRUED_DATABASE__URL, or database.url in the configuration")
            .into());
    }
    Ok(url)
}

/// Locates a directory of built-in files. If the default path does not exist, searches the
/// executable's ancestors and then `/usr/share/trued`.
#[must_use]
pub fn locate_builtin_directory(layers: &ConfigLayers, key: &str, configured: &Path) -> PathBuf {
    if !layers.is_default(key) || configured.is_dir() {
        return configured.to_owned();
    }
    let executable = std::env::current_exe().unwrap_or_default();
    let candidates = executable.ancestors().skip(1).take(4).map(|ancestor| ancestor.join(configured));
    candidates
        .chain([Path::new("/usr/share/trued").join(configured)])
        .find(|path| path.is_dir())
        .unwrap_or_else(|| configured.to_owned())
}

/// Runs `trued config check` or `trued config show`.
///
/// # Errors
/// Fails if the configuration is invalid.
pub async fn run(global: &GlobalArgs, args: &ConfigCommand) -> anyhow::Result<Exit> {
    let layers = layers(global)?;
    let config = Config::from_layers(&layers)?;
    match &args.verb {
        ConfigSubcommand::Check { connect } => {
            if !layers.weekday_warnings().is_empty() {
                return Err(CliError::usage(layers.weekday_warnings().join("; ")).into());
            }
            goals::check(global, &config)?;
            let set_count = layers.display_values().iter().filter(|(key, ..)| !layers.is_default(key.name)).count();
            let mut message = format!("the configuration is valid; {set_count} keys are set");
            if *connect {
                let connectivity = Box::pin(connectivity::check_all(&config)).await?;
                message = format!("{message}; {connectivity}");
            }
            output::print_message(global.output, &message)?;
        }
        ConfigSubcommand::Show { origin } => show(global, &layers, *origin)?,
    }
    Ok(Exit::Done)
}

/// Converts a goal override from the configuration to a [`GoalOverride`].
#[must_use]
pub fn setting(configured: ConfiguredGoalOverride) -> GoalOverride {
    GoalOverride { goal: configured.goal, name: configured.name, value: configured.value, origin: configured.origin }
}

fn show(global: &GlobalArgs, layers: &ConfigLayers, origins: bool) -> anyhow::Result<()> {
    let keys = layers.display_values().into_iter().map(|(key, value, origin)| (key.name.to_owned(), value, origin));
    let databases = layers
        .databases()
        .map(|(name, url, origin)| (format!("databases.{name}.url"), mask_url(url), origin.clone()));
    let entries: Vec<_> = keys.chain(databases).chain(layers.webhook_display_values()).collect();
    let json: serde_json::Map<_, _> = entries
        .iter()
        .map(|(name, value, origin)| {
            let value = if origins {
                serde_json::json!({ "value": value, "origin": origin.to_string() })
            } else {
                serde_json::json!(value)
            };
            (name.clone(), value)
        })
        .collect();
    output::print_value(global.output, &json, || {
        let lines = entries.iter().map(|(name, value, origin)| {
            let line = format!("{name} = {value:?}");
            if origins { format!("{line:<50} # {origin}") } else { line }
        });
        lines.collect::<Vec<_>>().join("\n")
    })
}
