//! Configuration from files, the environment and flags, in increasing order of precedence.
//!
//! Each key is defined once in [`keys::LIMIT_KEYS`] with its type, default and description.
//! `config/trued.toml` documents the same list, and a test keeps the two in sync. An unknown key is
//! an error that gives the file, the line and the closest key. Loading reads only files.

pub mod keys;
pub mod layers;
pub mod sections;
pub mod value;
pub mod variables;

pub use layers::{ConfigError, ConfiguredGoalOverride, ConfigLayers, ConfigOrigin, WebhookConfig};
pub use sections::{
    AgentConfig, Config, DispatchConfig, FleetConfig, GoalsConfig, HttpConfig, ObserveConfig, PushConfig,
    QueueConfig, RouterConfig, WorkerConfig,
};
