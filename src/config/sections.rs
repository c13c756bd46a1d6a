//! Typed configuration, with one struct per section, built once at startup.
//!
//! `config/trued.toml` describes each key. Sizes are in bytes.

#![expect(missing_docs, reason = "config/trued.toml documents the fields")]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;
use toml::{Table, Value};
use trued_model::DurationMs;
use trued_model::hidden_refs::HiddenRefs;
use trued_model::traffic::AdmissionMode;
use trued_model::wire::read::CloneFilter;
use trued_object_store::StoreUrl;
use trued_runtime::http::TrustedRoots;
use trued_runtime::listener::TrustedProxies;
use trued_runtime::networks::Networks;

use crate::layers::{ConfigError, ConfigLayers, ConfiguredGoalOverride, WebhookConfig};
use crate::{de, value};

/// The complete, validated configuration.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Includes the password from the password file.
    #[serde(rename = "database.url", deserialize_with = "de::database_url")]
    pub database_url: String,
    #[serde(rename = "database.password_file", deserialize_with = "de::optional_path")]
    pub database_password_file: Option<PathBuf>,
    #[serde(rename = "database.goals_url", deserialize_with = "de::database_url")]
    pub goals_url: String,
    #[serde(rename = "telemetry.otlp", deserialize_with = "de::collector")]
    pub otlp_endpoint: String,
    #[serde(rename = "outbound.ca_file", deserialize_with = "de::optional_path")]
    ca_file: Option<PathBuf>,
    /// The system's certificate authorities and those in `outbound.ca_file`.
    #[serde(skip)]
    pub trusted_roots: TrustedRoots,
    #[serde(rename = "outbound.allowed_networks", deserialize_with = "de::networks")]
    pub allowed_networks: Networks,
    /// URLs of the `[databases.NAME]` sections, by name.
    #[serde(skip)]
    pub databases: BTreeMap<String, String>,
    pub http: HttpConfig,
    pub join: JoinConfig,
    pub goals: GoalsConfig,
    pub fleet: FleetConfig,
    pub heartbeat: HeartbeatConfig,
    pub dispatch: DispatchConfig,
    pub worker: WorkerConfig,
    pub queue: QueueConfig,
    pub redis: RedisConfig,
    pub backpressure: BackpressureConfig,
    pub background_scan: BackgroundScanConfig,
    pub retention: RetentionConfig,
    pub push: PushConfig,
    pub router: RouterConfig,
    pub ssh: SshConfig,
    pub agent: AgentConfig,
    pub fetch_cache: FetchCacheConfig,
    pub admission: AdmissionConfig,
    pub operation_log: OperationLogConfig,
    pub backup: BackupConfig,
    pub lfs: LfsConfig,
    /// The `[webhooks.NAME]` sections.
    #[serde(skip)]
    pub webhooks: Vec<WebhookConfig>,
}

impl Config {
    /// Converts the layered values to typed settings.
    ///
    /// # Errors
    /// Fails if the database password file or the CA file is unusable, or a webhook is incomplete.
    pub fn from_layers(layers: &ConfigLayers) -> Result<Self, ConfigError> {
        let values = layers.effective_values().map(|(key, text)| (key, text.into()));
        let mut config = Self::from_values(values).map_err(|reason| ConfigError::Value {
            origin: "configuration".into(),
            key: "defaults".into(),
            reason,
        })?;
        if let Some(path) = config.database_password_file.clone() {
            let text = std::fs::read_to_string(&path)
                .map_err(|error| ConfigError::Unreadable { path, reason: error.to_string() })?;
            // A service manager supplies an empty file when no password is set.
            let password = text.trim_end_matches(['\r', '\n']);
            if !password.is_empty() {
                config.database_url = value::with_password(&config.database_url, password);
            }
        }
        if let Some(path) = &config.ca_file {
            let key = "outbound.ca_file";
            config.trusted_roots =
                TrustedRoots::with_ca_file(path).map_err(|error| ConfigError::Value {
                    origin: layers.origin(key).to_string(),
                    key: key.into(),
                    reason: format!("{error:#}"),
                })?;
        }
        config.databases =
            layers.databases().map(|(name, url, _)| (name.to_owned(), url.to_owned())).collect();
        config.goals.overrides = layers.goal_overrides();
        config.webhooks = layers.webhooks()?;
        Ok(config)
    }

    /// Deserializes values that are named `section.key`. A later value replaces an earlier one.
    pub(crate) fn from_values<'a>(
        values: impl Iterator<Item = (&'a str, Value)>,
    ) -> Result<Self, String> {
        let mut root = Table::new();
        let mut sections = BTreeMap::<&str, Table>::new();
        for (name, value) in values {
            // The keys of a section without its own struct keep their full names.
            let (table, field) = match name.split_once('.') {
                Some(("database" | "telemetry" | "outbound", _)) | None => (&mut root, name),
                Some(("repairs", _)) => (sections.entry("goals").or_default(), name),
                Some(("route_cache", _)) => (sections.entry("router").or_default(), name),
                Some((section, key)) => (sections.entry(section).or_default(), key),
            };
            table.insert(field.to_owned(), value);
        }
        root.extend(sections.into_iter().map(|(name, table)| (name.to_owned(), table.into())));
        Self::deserialize(root).map_err(|error| error.message().to_owned())
    }
}

/// The `http.*` keys.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HttpConfig {
    #[serde(deserialize_with = "de::address")]
    pub listen: SocketAddr,
    #[serde(deserialize_with = "de::optional_path")]
    pub certificate: Option<PathBuf>,
    #[serde(deserialize_with = "de::optional_path")]
    pub certificate_key: Option<PathBuf>,
    #[serde(deserialize_with = "de::networks")]
    pub trusted_proxies: TrustedProxies,
    #[serde(deserialize_with = "de::optional_address")]
    pub metrics_listen: Option<SocketAddr>,
    /// Whether local requests without a token get the admin role.
    #[serde(rename = "loopback", deserialize_with = "de::is_admin")]
    pub trusts_loopback: bool,
    #[serde(deserialize_with = "de::duration")]
    pub shutdown_delay: Duration,
}

/// The `join.*` keys.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinConfig {
    #[serde(deserialize_with = "de::optional_address")]
    pub listen: Option<SocketAddr>,
    #[serde(deserialize_with = "de::base_url")]
    pub url: String,
}

/// The `goals.*` and `repairs.*` keys.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GoalsConfig {
    #[serde(deserialize_with = "de::optional_path")]
    pub directory: Option<PathBuf>,
    #[serde(rename = "repairs.directory", deserialize_with = "de::optional_path")]
    pub repairs: Option<PathBuf>,
    #[serde(deserialize_with = "de::schedule")]
    pub schedule: cron::Schedule,
    #[serde(deserialize_with = "de::duration")]
    pub poll_interval: Duration,
    #[serde(deserialize_with = "de::count::<_, _, 1, 64>")]
    pub concurrency: usize,
    /// The `[goal.NAME]` sections.
    #[serde(skip)]
    pub overrides: Vec<ConfiguredGoalOverride>,
}

/// The `fleet.*` keys.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FleetConfig {
    #[serde(deserialize_with = "de::millis")]
    pub grace: DurationMs,
    #[serde(deserialize_with = "de::millis")]
    pub rack_grace: DurationMs,
    #[serde(deserialize_with = "de::count::<_, _, 10, 100>")]
    pub max_utilization: i64,
}

/// The `heartbeat.*` keys.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HeartbeatConfig {
    #[serde(deserialize_with = "de::duration")]
    pub interval: Duration,
    #[serde(deserialize_with = "de::duration")]
    pub timeout: Duration,
}

/// The `dispatch.*` keys.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DispatchConfig {
    #[serde(deserialize_with = "de::duration")]
    pub interval: Duration,
    #[serde(deserialize_with = "de::count::<_, _, 1, 10_000>")]
    pub in_flight: u32,
}

/// The `worker.*` keys.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WorkerConfig {
    #[serde(deserialize_with = "de::count::<_, _, 1, 256>")]
    pub concurrency: usize,
    #[serde(deserialize_with = "de::lease_millis")]
    pub lease: DurationMs,
    #[serde(deserialize_with = "de::duration")]
    pub shutdown_grace: Duration,
    #[serde(deserialize_with = "de::optional_address")]
    pub metrics_listen: Option<SocketAddr>,
    #[serde(deserialize_with = "de::boolean")]
    pub exec: bool,
    #[serde(deserialize_with = "de::optional_path")]
    pub scratch_directory: Option<PathBuf>,
    #[serde(deserialize_with = "de::size")]
    pub mirror_cache_size: i64,
    #[serde(deserialize_with = "de::nonzero_size")]
    pub git_memory: Option<i64>,
}

/// The `backup.*` keys.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupConfig {
    #[serde(deserialize_with = "de::store_url")]
    pub url: Option<StoreUrl>,
}

/// The `lfs.*` keys.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LfsConfig {
    #[serde(deserialize_with = "de::store_url")]
    pub url: Option<StoreUrl>,
    #[serde(deserialize_with = "de::size")]
    pub max_object_size: i64,
}

/// The `queue.*` keys.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QueueConfig {
    #[serde(deserialize_with = "de::duration")]
    pub poll_interval: Duration,
}

/// The `redis.*` keys.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RedisConfig {
    #[serde(deserialize_with = "de::redis_url")]
    pub url: String,
    #[serde(deserialize_with = "de::optional_path")]
    pub password_file: Option<PathBuf>,
    #[serde(deserialize_with = "de::count::<_, _, 1, 100_000>")]
    pub max_notifications: usize,
    #[serde(deserialize_with = "de::boolean")]
    pub routing_map: bool,
}

/// The `backpressure.*` keys.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackpressureConfig {
    #[serde(deserialize_with = "de::duration")]
    pub max_latency: Duration,
    #[serde(deserialize_with = "de::duration")]
    pub max_replication_lag: Duration,
}

/// The `background_scan.*` keys.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackgroundScanConfig {
    #[serde(deserialize_with = "de::count::<_, _, 0, 10_000_000>")]
    pub batch_size: u32,
    #[serde(deserialize_with = "de::duration")]
    pub interval: Duration,
}

/// The `retention.*` keys.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RetentionConfig {
    #[serde(deserialize_with = "de::duration")]
    pub findings: Duration,
    #[serde(deserialize_with = "de::duration")]
    pub attempts: Duration,
    #[serde(deserialize_with = "de::duration")]
    pub maintenance: Duration,
    #[serde(deserialize_with = "de::duration")]
    pub evaluations: Duration,
    #[serde(deserialize_with = "de::duration")]
    pub audit: Duration,
    #[serde(deserialize_with = "de::duration")]
    pub traffic: Duration,
}

/// The `push.*` keys.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PushConfig {
    #[serde(deserialize_with = "de::words")]
    pub protected: Vec<String>,
    #[serde(deserialize_with = "de::text")]
    pub pre_receive_hook: String,
    #[serde(deserialize_with = "de::duration")]
    pub pre_receive_timeout: Duration,
    #[serde(deserialize_with = "de::boolean")]
    pub pre_receive_objects: bool,
    #[serde(deserialize_with = "de::size")]
    pub pre_receive_max_memory: i64,
    #[serde(deserialize_with = "de::size")]
    pub max_pack_size: i64,
    #[serde(deserialize_with = "de::size")]
    pub max_object_size: i64,
    #[serde(deserialize_with = "de::size")]
    pub max_inflated_size: i64,
    #[serde(deserialize_with = "de::size")]
    pub max_repository_size: i64,
    #[serde(deserialize_with = "de::count::<_, _, 1, 1_000_000>")]
    pub max_ref_updates: usize,
    #[serde(deserialize_with = "de::duration")]
    pub queue_timeout: Duration,
    #[serde(deserialize_with = "de::lease")]
    pub lease: Duration,
    #[serde(deserialize_with = "de::duration")]
    pub stall_timeout: Duration,
}

/// The `router.*` and `route_cache.*` keys.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
#[expect(clippy::struct_excessive_bools, reason = "each field is a configuration key")]
pub struct RouterConfig {
    #[serde(deserialize_with = "de::address")]
    pub listen: SocketAddr,
    #[serde(deserialize_with = "de::optional_path")]
    pub certificate: Option<PathBuf>,
    #[serde(deserialize_with = "de::optional_path")]
    pub certificate_key: Option<PathBuf>,
    #[serde(deserialize_with = "de::networks")]
    pub trusted_proxies: TrustedProxies,
    #[serde(deserialize_with = "de::optional_address")]
    pub metrics_listen: Option<SocketAddr>,
    #[serde(deserialize_with = "de::base_url")]
    pub url: String,
    #[serde(deserialize_with = "de::text")]
    pub rack: String,
    #[serde(deserialize_with = "de::count::<_, _, 1, 65_536>")]
    pub max_concurrent_requests: usize,
    #[serde(deserialize_with = "de::memory_budget")]
    pub client_memory: usize,
    #[serde(deserialize_with = "de::duration")]
    pub deadline: Duration,
    #[serde(deserialize_with = "de::duration")]
    pub per_try_timeout: Duration,
    #[serde(deserialize_with = "de::boolean")]
    pub hedge_listings: bool,
    #[serde(deserialize_with = "de::count::<_, _, 1, 10_000>")]
    pub max_load_average: u32,
    #[serde(rename = "route_cache.max_stale", deserialize_with = "de::duration")]
    pub route_cache_max_stale: Duration,
    #[serde(
        rename = "route_cache.capacity",
        deserialize_with = "de::count::<_, _, 0, 10_000_000>"
    )]
    pub route_cache_capacity: usize,
    #[serde(deserialize_with = "de::filters")]
    pub filters: Vec<CloneFilter>,
    #[serde(rename = "hide_refs", deserialize_with = "de::hidden_refs")]
    pub hidden_refs: HiddenRefs,
    #[serde(deserialize_with = "de::duration")]
    pub send_timeout: Duration,
    #[serde(deserialize_with = "de::boolean")]
    pub anonymous_reads: bool,
    #[serde(deserialize_with = "de::boolean")]
    pub anonymous_writes: bool,
    #[serde(deserialize_with = "de::boolean")]
    pub auto_create: bool,
    #[serde(deserialize_with = "de::count::<_, _, 1, 100_000>")]
    pub auto_create_per_hour: usize,
    #[serde(deserialize_with = "de::http_url")]
    pub authorizer: String,
    #[serde(deserialize_with = "de::duration")]
    pub authorizer_cache: Duration,
    #[serde(deserialize_with = "de::duration")]
    pub shutdown_grace: Duration,
}

impl RouterConfig {
    /// Returns the base URL of a router that is bound to the given address.
    #[must_use]
    pub fn base_url(&self, bound_address: SocketAddr) -> String {
        let scheme = if self.certificate.is_some() { "https" } else { "http" };
        format!("{scheme}://{bound_address}")
    }
}

/// The `ssh.*` keys.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SshConfig {
    #[serde(deserialize_with = "de::optional_address")]
    pub listen: Option<SocketAddr>,
    #[serde(deserialize_with = "de::ssh_url")]
    pub url: String,
    #[serde(deserialize_with = "de::words")]
    pub host_keys: Vec<String>,
    #[serde(deserialize_with = "de::optional_path")]
    pub user_ca_file: Option<PathBuf>,
    #[serde(deserialize_with = "de::optional_path")]
    pub revoked_keys_file: Option<PathBuf>,
}

/// The `agent.*` keys.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AgentConfig {
    /// `None` means the whole disk.
    #[serde(deserialize_with = "de::nonzero_size")]
    pub capacity: Option<i64>,
    #[serde(deserialize_with = "de::size")]
    pub bytes_per_second: i64,
    #[serde(deserialize_with = "de::count::<_, _, 1, 10_000>")]
    pub max_concurrent_reads: usize,
    #[serde(deserialize_with = "de::count::<_, _, 1, 10_000>")]
    pub max_concurrent_uploads: usize,
    #[serde(deserialize_with = "de::count::<_, _, 1, 100_000>")]
    pub max_open_pushes: usize,
    #[serde(deserialize_with = "de::duration")]
    pub push_idle_timeout: Duration,
    #[serde(deserialize_with = "de::size")]
    pub pack_verify_rate: i64,
    #[serde(deserialize_with = "de::size")]
    pub max_git_memory: i64,
    #[serde(deserialize_with = "de::text")]
    pub fsck: String,
    #[serde(deserialize_with = "de::duration")]
    pub scan_interval: Duration,
    #[serde(deserialize_with = "de::optional_address")]
    pub metrics_listen: Option<SocketAddr>,
}

/// The `fetch_cache.*` keys.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FetchCacheConfig {
    #[serde(deserialize_with = "de::size")]
    pub max_size: i64,
}

/// The `admission.*` keys.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AdmissionConfig {
    #[serde(deserialize_with = "de::admission_mode")]
    pub mode: AdmissionMode,
    #[serde(deserialize_with = "de::count::<_, _, 0, 4_096>")]
    pub cpus: usize,
    #[serde(deserialize_with = "de::size")]
    pub bandwidth: i64,
    #[serde(deserialize_with = "de::count::<_, _, 1, 10_000>")]
    pub max_queued: usize,
    #[serde(deserialize_with = "de::duration")]
    pub max_wait: Duration,
}

/// The `operation_log.*` keys.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OperationLogConfig {
    #[serde(deserialize_with = "de::size")]
    pub max_size: i64,
}

#[cfg(test)]
mod tests;
