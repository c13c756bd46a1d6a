//! Reads the configuration of a process.

use std::path::{Path, PathBuf};

use trued_config::{Config, ConfigError, ConfigLayers};

/// The configuration that a process starts with.
pub struct ProcessConfig {
    pub config: Config,
    /// The values and origins from which `config` was parsed.
    pub layers: ConfigLayers,
    /// The file given with `--config`. It is read again on SIGHUP.
    pub file: Option<PathBuf>,
}

const SYSTEM_CONFIG_PATH: &str = "/etc/trued/trued.toml";

/// Reads the system file, `file` and the environment.
pub fn read(file: Option<&Path>) -> Result<ConfigLayers, ConfigError> {
    // Skip variables that are not UTF-8, since they cannot be configuration keys.
    let environment = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    ConfigLayers::load(Path::new(SYSTEM_CONFIG_PATH), file, environment)
}

/// Returns the keys whose values have changed since `since` was loaded.
/// An error is what a restart would report.
pub(crate) fn changed_keys(
    file: Option<&Path>,
    since: &ConfigLayers,
) -> Result<Vec<String>, ConfigError> {
    let now = read(file)?.with_flags_of(since)?;
    Config::from_layers(&now)?;
    Ok(since.changed_keys(&now))
}
