//! Typed configuration, with one struct per section, built once at startup.

mod http;
mod push;
mod router;

pub use http::HttpConfig;
pub use push::PushConfig;
pub use router::RouterConfig;

use super::layers::{ConfigError, ConfiguredGoalOverride, ConfigLayers, WebhookConfig};
use super::value;
use trued_model::Millis;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// The complete, validated configuration.
#[derive(Debug, Clone)]
pub struct Config {
    /// URL of the fleet's database. Empty if unset.
    pub database_url: String,
    /// File with the database password, which may be rotated.
    pub database_password_file: Option<PathBuf>,
    /// URL of the fleet's database with a dedicated role for goals. Empty if unset.
    pub goals_url: String,
    /// URLs of other databases that goals can query, by name.
    pub databases: BTreeMap<String, String>,
    /// API settings.
    pub http: HttpConfig,
    /// Goal and repair settings.
    pub goals: GoalsConfig,
    /// Fleet-wide policy.
    pub fleet: FleetConfig,
    /// Agent status polling.
    pub heartbeat: ObserveConfig,
    /// Dispatch settings.
    pub dispatch: DispatchConfig,
    /// Worker settings.
    pub worker: WorkerConfig,
    /// Queue settings.
    pub queue: QueueConfig,
    /// Backpressure thresholds.
    pub backpressure: BackpressureConfig,
    /// Background scan settings.
    pub background_scan: BackgroundScanConfig,
    /// History retention.
    pub retention: RetentionConfig,
    /// Push settings.
    pub push: PushConfig,
    /// Router settings.
    pub router: RouterConfig,
    /// Agent settings.
    pub agent: AgentConfig,
    /// Webhooks that receive events.
    pub webhooks: Vec<WebhookConfig>,
}

/// The `goals.*` and `repairs.*` keys.
#[derive(Debug, Clone)]
pub struct GoalsConfig {
    /// Directory of goal files.
    pub directory: PathBuf,
    /// Directory of repair files.
    pub repairs: PathBuf,
    /// Default evaluation schedule.
    pub schedule: cron::Schedule,
    /// Interval between checks for edited files.
    pub poll_interval: Duration,
    /// Number of goals evaluated concurrently.
    pub concurrency: usize,
    /// Goal overrides from the configuration.
    pub overrides: Vec<ConfiguredGoalOverride>,
}

/// The `fleet.*` keys.
#[derive(Debug, Clone, Copy)]
pub struct FleetConfig {
    /// Offline time after which replicas stop counting.
    pub grace: Millis,
    /// Grace period when a whole rack is down.
    pub rack_grace: Millis,
    /// Maximum disk utilization for placing new replicas, in percent.
    pub max_utilization: i64,
}

/// The `observe.*` keys.
#[derive(Debug, Clone, Copy)]
pub struct ObserveConfig {
    /// Interval between status requests.
    pub interval: Duration,
    /// Timeout for a status request.
    pub timeout: Duration,
}

/// The `dispatch.*` keys.
#[derive(Debug, Clone, Copy)]
pub struct DispatchConfig {
    /// Interval between dispatch rounds.
    pub interval: Duration,
    /// Maximum queued and running attempts in the fleet.
    pub in_flight: u32,
}

/// The `worker.*` keys.
#[derive(Debug, Clone, Copy)]
pub struct WorkerConfig {
    /// Maximum concurrent attempts.
    pub concurrency: usize,
    /// Duration of a lease on an attempt.
    pub lease: Millis,
    /// How long attempts may continue during shutdown.
    pub shutdown_grace: Duration,
    /// Address of the health and metrics endpoints.
    pub metrics_listen: Option<SocketAddr>,
    /// Whether exec repairs run on this worker.
    pub exec: bool,
}

/// The `queue.*` keys.
#[derive(Debug, Clone)]
pub struct QueueConfig {
    /// Interval between database polls when no notification arrives.
    pub poll_interval: Duration,
    /// Redis URL. Empty if Redis is not used.
    pub redis_url: String,
    /// File with the Redis password.
    pub redis_password_file: Option<PathBuf>,
    /// Maximum notifications stored in Redis.
    pub redis_max_notifications: usize,
}

/// The `pressure.*` keys.
#[derive(Debug, Clone, Copy)]
pub struct BackpressureConfig {
    /// Database round-trip time above which backpressure applies.
    pub max_latency: Duration,
    /// Replication lag above which backpressure applies. Zero disables the check.
    pub max_replication_lag: Duration,
}

/// The `audit.*` keys, which configure the background scan.
#[derive(Debug, Clone, Copy)]
pub struct BackgroundScanConfig {
    /// IDs per batch. 0 disables the scan.
    pub batch_size: u32,
    /// How long each batch stays active.
    pub interval: Duration,
}

/// The `retention.*` keys.
#[derive(Debug, Clone, Copy)]
pub struct RetentionConfig {
    /// Retention of closed findings.
    pub findings: Duration,
    /// Retention of finished attempts.
    pub attempts: Duration,
    /// Retention of successful checks and maintenance attempts, and of the findings that they
    /// closed.
    pub maintenance: Duration,
    /// Retention of evaluations.
    pub evaluations: Duration,
    /// Retention of closed pushes.
    pub pushes: Duration,
    /// Retention of the audit log.
    pub audit: Duration,
}

/// The `agent.*` keys.
#[derive(Debug, Clone)]
pub struct AgentConfig {
    /// Reported capacity in bytes, or `None` for the whole disk.
    pub capacity: Option<i64>,
    /// Total bytes per second for incoming and outgoing replica transfers. 0 means no limit.
    pub bytes_per_second: i64,
    /// Maximum concurrent git reads.
    pub max_concurrent_reads: usize,
    /// Maximum concurrent pack uploads for pushes.
    pub max_concurrent_uploads: usize,
    /// Maximum pushes in progress.
    pub max_open_pushes: usize,
    /// How long an abandoned push is kept.
    pub push_idle_timeout: Duration,
    /// Bytes per second for background verification of pack checksums; 0 disables it.
    pub pack_verify_rate: i64,
    /// Severity overrides for fsck checks on pushed objects. Empty for the defaults.
    pub fsck: String,
    /// Minimum interval between inventory scans.
    pub scan_interval: Duration,
}

impl Config {
    /// Parses the layered values into typed settings.
    ///
    /// # Errors
    /// Fails if a value is invalid for its key, although the layers have already checked this.
    pub fn from_layers(layers: &ConfigLayers) -> Result<Self, ConfigError> {
        let reader = ConfigReader { layers };
        let capacity = reader.parse_with("agent.capacity", value::size)?;
        Ok(Self {
            database_url: reader.database_url()?,
            database_password_file: reader.file("database.password_file"),
            goals_url: layers.text("database.goals_url"),
            databases: layers.databases().map(|(name, url, _)| (name.to_owned(), url.to_owned())).collect(),
            http: reader.http()?,
            goals: GoalsConfig {
                directory: layers.text("goals.directory").into(),
                repairs: layers.text("repairs.directory").into(),
                schedule: reader.parse_with("goals.schedule", value::schedule)?,
                poll_interval: reader.duration("goals.poll")?,
                concurrency: reader.count("goals.parallel")? as usize,
                overrides: layers.goal_overrides(),
            },
            fleet: FleetConfig {
                grace: reader.parse_with("fleet.grace", value::duration)?,
                rack_grace: reader.parse_with("fleet.rack_grace", value::duration)?,
                max_utilization: i64::from(reader.count("fleet.fill_limit")?),
            },
            heartbeat: ObserveConfig {
                interval: reader.duration("observe.period")?,
                timeout: reader.duration("observe.timeout")?,
            },
            dispatch: DispatchConfig {
                interval: reader.duration("dispatch.period")?,
                in_flight: reader.count("dispatch.in_flight")?,
            },
            worker: WorkerConfig {
                concurrency: reader.count("worker.concurrency")? as usize,
                lease: reader.parse_with("worker.lease", value::duration)?,
                shutdown_grace: reader.duration("worker.shutdown_grace")?,
                metrics_listen: reader.parse_optional("worker.listen", value::address)?,
                exec: reader.parse_with("worker.exec", value::boolean)?,
            },
            queue: QueueConfig {
                poll_interval: reader.duration("queue.sweep")?,
                redis_url: layers.text("queue.redis"),
                redis_password_file: reader.file("queue.redis_password_file"),
                redis_max_notifications: reader.count("queue.window")? as usize,
            },
            backpressure: BackpressureConfig {
                max_latency: reader.duration("pressure.round_trip")?,
                max_replication_lag: reader.duration("pressure.lag")?,
            },
            background_scan: BackgroundScanConfig { batch_size: reader.count("audit.slice")?, interval: reader.duration("audit.period")? },
            retention: RetentionConfig {
                findings: reader.duration("retention.findings")?,
                attempts: reader.duration("retention.attempts")?,
                maintenance: reader.duration("retention.routine")?,
                evaluations: reader.duration("retention.evaluations")?,
                pushes: reader.duration("retention.pushes")?,
                audit: reader.duration("retention.audit")?,
            },
            push: reader.push()?,
            router: reader.router()?,
            agent: AgentConfig {
                capacity: (capacity > 0).then_some(capacity),
                bytes_per_second: reader.parse_with("agent.bytes_per_second", value::size)?,
                max_concurrent_reads: reader.count("agent.reads")? as usize,
                max_concurrent_uploads: reader.count("agent.push_packs")? as usize,
                max_open_pushes: reader.count("agent.pushes")? as usize,
                pack_verify_rate: reader.parse_with("agent.pack_verify_rate", value::size)?,
                push_idle_timeout: reader.duration("agent.push_wait")?,
                fsck: layers.text("agent.fsck"),
                scan_interval: reader.duration("agent.sweep")?,
            },
            webhooks: layers.webhooks()?,
        })
    }
}

struct ConfigReader<'a> {
    layers: &'a ConfigLayers,
}

impl ConfigReader<'_> {
    fn parse_with<T>(&self, key: &str, parse: impl Fn(&str) -> Result<T, String>) -> Result<T, ConfigError> {
        parse(&self.layers.text(key)).map_err(|why| ConfigError::Value {
            origin: "configuration".into(),
            key: key.to_owned(),
            why,
        })
    }

    fn duration(&self, key: &str) -> Result<Duration, ConfigError> {
        let ms = self.parse_with(key, value::duration)?;
        Ok(Duration::from_millis(u64::try_from(ms).unwrap_or_default()))
    }

    /// Parses a value, or returns `None` if it is empty.
    fn parse_optional<T>(&self, key: &str, parse: impl Fn(&str) -> Result<T, String>) -> Result<Option<T>, ConfigError> {
        if self.layers.text(key).is_empty() { Ok(None) } else { self.parse_with(key, parse).map(Some) }
    }

    /// Returns the database URL with the password from the password file.
    fn database_url(&self) -> Result<String, ConfigError> {
        let url = self.layers.text("database.url");
        let Some(path) = self.file("database.password_file") else { return Ok(url) };
        let text = std::fs::read_to_string(&path)
            .map_err(|error| ConfigError::Unreadable { path, why: error.to_string() })?;
        // A service manager supplies an empty file when no password is set.
        let password = text.trim_end_matches(['\r', '\n']);
        Ok(if password.is_empty() { url } else { value::with_password(&url, password) })
    }

    /// Returns a path, or `None` if the value is empty.
    fn file(&self, key: &str) -> Option<PathBuf> {
        Some(self.layers.text(key)).filter(|path| !path.is_empty()).map(PathBuf::from)
    }

    fn count(&self, key: &str) -> Result<u32, ConfigError> {
        self.parse_with(key, |text| value::count(text, 0, u32::MAX))
    }
}

#[cfg(test)]
mod tests;
