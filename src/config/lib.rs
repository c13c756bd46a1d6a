//! Configuration from files, the environment and flags, in increasing order of precedence.
//!
//! `config/trued.toml` is embedded and supplies each key's name, default and description. The serde
//! structs in [`sections`] supply its type. To add a key, add it to both. An unknown key is an
//! error that gives the file, the line and the valid keys. Loading reads only files.

mod de;
mod keys;
pub mod layers;
pub mod sections;
pub mod value;

pub use layers::{ConfigError, ConfigLayers, ConfigOrigin, ConfiguredGoalOverride, WebhookConfig};
pub use sections::{
    AgentConfig, Config, DispatchConfig, FleetConfig, GoalsConfig, HeartbeatConfig, HttpConfig,
    PushConfig, QueueConfig, RedisConfig, RouterConfig, WorkerConfig,
};
