//! Reads the configuration of a process and converts it to the settings of other crates.

use std::path::{Path, PathBuf};

use trued_config::{
    Config, ConfigError, ConfigLayers, ConfiguredGoalOverride, PushConfig, WebhookConfig,
};
use trued_controller::webhook::WebhookSettings;
use trued_goals::overrides::GoalOverride;
use trued_replication::push::{PreReceiveSettings, PushSettings};
use trued_runtime::http::TrustedRoots;

/// The configuration that a process starts with.
pub struct ProcessConfig {
    /// The parsed settings.
    pub config: Config,
    /// The values and origins from which `config` was parsed.
    pub layers: ConfigLayers,
    /// The file given with `--config`. It is read again on SIGHUP.
    pub file: Option<PathBuf>,
}

/// Path of the system-wide configuration file.
const SYSTEM_CONFIG_PATH: &str = "/etc/trued/trued.toml";

/// Reads the system file, `file` and the environment.
///
/// # Errors
/// Returns the first configuration error.
pub fn read(file: Option<&Path>) -> Result<ConfigLayers, ConfigError> {
    // Skip variables that are not UTF-8, since they cannot be configuration keys.
    let environment = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    ConfigLayers::load(Path::new(SYSTEM_CONFIG_PATH), file, environment)
}

/// Returns the keys whose values have changed since `since` was loaded.
///
/// # Errors
/// Fails if the current configuration is invalid.
pub(crate) fn changed_keys(
    file: Option<&Path>,
    since: &ConfigLayers,
) -> Result<Vec<String>, ConfigError> {
    let now = read(file)?.with_flags_of(since);
    Config::from_layers(&now)?;
    Ok(since.changed_keys(&now))
}

/// Converts a goal override from the configuration to a [`GoalOverride`].
#[must_use]
pub fn goal_override(configured: ConfiguredGoalOverride) -> GoalOverride {
    GoalOverride {
        goal: configured.goal,
        name: configured.name,
        value: configured.value,
        origin: configured.origin,
    }
}

pub(crate) fn push_settings(config: &PushConfig) -> PushSettings {
    PushSettings {
        protected: config.protected.clone(),
        max_pack_size: u64::try_from(config.max_pack_size).unwrap_or(0),
        max_object_size: config.max_object_size,
        max_inflated_size: config.max_inflated_size,
        max_repository_size: config.max_repository_size,
        max_ref_updates: config.max_ref_updates,
        queue_timeout: config.queue_timeout,
        lease: config.lease,
        stall_timeout: config.stall_timeout,
        ..PushSettings::default()
    }
}

pub(crate) fn pre_receive_settings(
    config: &PushConfig,
    roots: &TrustedRoots,
) -> PreReceiveSettings {
    PreReceiveSettings {
        target: config.pre_receive_hook.clone(),
        timeout: config.pre_receive_timeout,
        needs_objects: config.pre_receive_objects,
        max_memory: u64::try_from(config.pre_receive_max_memory).ok().filter(|bytes| *bytes > 0),
        roots: roots.clone(),
    }
}

pub(crate) fn webhook_settings(config: WebhookConfig, roots: &TrustedRoots) -> WebhookSettings {
    let WebhookConfig { name, url, secret_file, events } = config;
    WebhookSettings { name, url, secret_file, events, roots: roots.clone() }
}
