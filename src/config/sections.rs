//! One small struct a concern, made from the layers once at start.

mod http;
mod push;
mod router;

pub use http::HttpConfig;
pub use push::PushConfig;
pub use router::RouterConfig;

use super::layers::{ConfigError, GoalSetting, Layers, WebhookSetting};
use super::value;
use crate::model::Millis;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// The whole configuration, checked.
#[derive(Debug, Clone)]
pub struct Config {
    /// Where the fleet is remembered; empty: not said.
    pub database_url: String,
    /// The file with its password, which may change.
    pub database_password_file: Option<PathBuf>,
    /// Where goals are asked of it as a role of its own; empty: not said.
    pub goals_url: String,
    /// Other databases that goals may be asked of: names and URLs.
    pub databases: BTreeMap<String, String>,
    /// The API.
    pub http: HttpConfig,
    /// Goals and repairs.
    pub goals: GoalsConfig,
    /// What holds for the fleet.
    pub fleet: FleetConfig,
    /// Asking agents.
    pub observe: ObserveConfig,
    /// Findings to attempts.
    pub dispatch: DispatchConfig,
    /// Workers.
    pub worker: WorkerConfig,
    /// The queue.
    pub queue: QueueConfig,
    /// When the database is slow.
    pub pressure: PressureConfig,
    /// The audit of the suspects.
    pub audit: AuditConfig,
    /// How long what has ended is kept.
    pub retention: RetentionConfig,
    /// Pushes.
    pub push: PushConfig,
    /// Routers.
    pub router: RouterConfig,
    /// Agents.
    pub agent: AgentConfig,
    /// Whom events are told.
    pub webhooks: Vec<WebhookSetting>,
}

/// `goals.*`, `repairs.*`
#[derive(Debug, Clone)]
pub struct GoalsConfig {
    /// Directory of goal files.
    pub directory: PathBuf,
    /// Directory of repair files.
    pub repairs: PathBuf,
    /// When goals that name no schedule are evaluated.
    pub schedule: cron::Schedule,
    /// How often files are looked at.
    pub poll: Duration,
    /// Goals evaluated at a time.
    pub parallel: usize,
    /// What is set over goals' files here.
    pub settings: Vec<GoalSetting>,
}

/// `fleet.*`
#[derive(Debug, Clone, Copy)]
pub struct FleetConfig {
    /// Offline time before replicas stop to count.
    pub grace: Millis,
    /// Time that a rack that is silent as a whole is waited for.
    pub rack_grace: Millis,
    /// Percent of a disk that new copies may fill.
    pub fill_limit: i64,
}

/// `observe.*`
#[derive(Debug, Clone, Copy)]
pub struct ObserveConfig {
    /// Time between two questions.
    pub period: Duration,
    /// Longest wait for a status.
    pub timeout: Duration,
}

/// `dispatch.*`
#[derive(Debug, Clone, Copy)]
pub struct DispatchConfig {
    /// Time between two rounds.
    pub period: Duration,
    /// Attempts in the whole fleet.
    pub in_flight: u32,
}

/// `worker.*`
#[derive(Debug, Clone, Copy)]
pub struct WorkerConfig {
    /// Attempts at a time.
    pub concurrency: usize,
    /// How long a silent worker keeps an attempt.
    pub lease: Millis,
    /// How long attempts may still take when asked to stop.
    pub shutdown_grace: Duration,
    /// Address of a worker's own pages.
    pub listen: Option<SocketAddr>,
    /// Whether operators' own programs run.
    pub exec: bool,
}

/// `queue.*`
#[derive(Debug, Clone)]
pub struct QueueConfig {
    /// Time between two looks without a reminder.
    pub sweep: Duration,
    /// Where Redis is; empty: there is none.
    pub redis: String,
    /// The file of its password.
    pub redis_password_file: Option<PathBuf>,
    /// Most reminders that it holds.
    pub window: usize,
}

/// `pressure.*`
#[derive(Debug, Clone, Copy)]
pub struct PressureConfig {
    /// Longer is slow.
    pub round_trip: Duration,
    /// Further behind is slow; zero: nobody minds.
    pub lag: Duration,
}

/// `audit.*`
#[derive(Debug, Clone, Copy)]
pub struct AuditConfig {
    /// Ids at a time; 0: none.
    pub slice: u32,
    /// How long a slice stands.
    pub period: Duration,
}

/// `retention.*`
#[derive(Debug, Clone, Copy)]
pub struct RetentionConfig {
    /// Closed findings.
    pub findings: Duration,
    /// Ended attempts.
    pub attempts: Duration,
    /// Successes of attempts that only looked or tidied, and the findings that closed with them.
    pub routine: Duration,
    /// Evaluations.
    pub evaluations: Duration,
    /// Closed pushes.
    pub pushes: Duration,
    /// Who changed what.
    pub audit: Duration,
}

/// `agent.*`
#[derive(Debug, Clone)]
pub struct AgentConfig {
    /// Bytes it says it has; none: the whole disk.
    pub capacity: Option<i64>,
    /// Bytes per second that all copies share, in and out; 0: no bound.
    pub bytes_per_second: i64,
    /// Reads by git at a time.
    pub reads: usize,
    /// Packs of pushes that are taken in at a time.
    pub push_packs: usize,
    /// Pushes between their announcement and their end.
    pub pushes: usize,
    /// How long one that nobody goes on with is kept.
    pub push_wait: Duration,
    /// Bytes per second for background verification of pack checksums; 0 disables it.
    pub pack_verify_rate: i64,
    /// What is made of faults in pushed objects; empty: what git makes of them.
    pub fsck: String,
    /// Shortest time between two sweeps.
    pub sweep: Duration,
}

impl Config {
    /// Reads the layers' values into types.
    ///
    /// # Errors
    /// When a value is not of its key's kind; the layers have checked that already.
    pub fn from_layers(layers: &Layers) -> Result<Self, ConfigError> {
        let read = Reader { layers };
        let capacity = read.as_kind("agent.capacity", value::size)?;
        Ok(Self {
            database_url: read.database_url()?,
            database_password_file: read.file("database.password_file"),
            goals_url: layers.text("database.goals_url"),
            databases: layers.databases().map(|(name, url, _)| (name.to_owned(), url.to_owned())).collect(),
            http: read.http()?,
            goals: GoalsConfig {
                directory: layers.text("goals.directory").into(),
                repairs: layers.text("repairs.directory").into(),
                schedule: read.as_kind("goals.schedule", value::schedule)?,
                poll: read.duration("goals.poll")?,
                parallel: read.count("goals.parallel")? as usize,
                settings: layers.goal_settings(),
            },
            fleet: FleetConfig {
                grace: read.as_kind("fleet.grace", value::duration)?,
                rack_grace: read.as_kind("fleet.rack_grace", value::duration)?,
                fill_limit: i64::from(read.count("fleet.fill_limit")?),
            },
            observe: ObserveConfig {
                period: read.duration("observe.period")?,
                timeout: read.duration("observe.timeout")?,
            },
            dispatch: DispatchConfig {
                period: read.duration("dispatch.period")?,
                in_flight: read.count("dispatch.in_flight")?,
            },
            worker: WorkerConfig {
                concurrency: read.count("worker.concurrency")? as usize,
                lease: read.as_kind("worker.lease", value::duration)?,
                shutdown_grace: read.duration("worker.shutdown_grace")?,
                listen: read.maybe("worker.listen", value::address)?,
                exec: read.as_kind("worker.exec", value::switch)?,
            },
            queue: QueueConfig {
                sweep: read.duration("queue.sweep")?,
                redis: layers.text("queue.redis"),
                redis_password_file: read.file("queue.redis_password_file"),
                window: read.count("queue.window")? as usize,
            },
            pressure: PressureConfig {
                round_trip: read.duration("pressure.round_trip")?,
                lag: read.duration("pressure.lag")?,
            },
            audit: AuditConfig { slice: read.count("audit.slice")?, period: read.duration("audit.period")? },
            retention: RetentionConfig {
                findings: read.duration("retention.findings")?,
                attempts: read.duration("retention.attempts")?,
                routine: read.duration("retention.routine")?,
                evaluations: read.duration("retention.evaluations")?,
                pushes: read.duration("retention.pushes")?,
                audit: read.duration("retention.audit")?,
            },
            push: read.push()?,
            router: read.router()?,
            agent: AgentConfig {
                capacity: (capacity > 0).then_some(capacity),
                bytes_per_second: read.as_kind("agent.bytes_per_second", value::size)?,
                reads: read.count("agent.reads")? as usize,
                push_packs: read.count("agent.push_packs")? as usize,
                pushes: read.count("agent.pushes")? as usize,
                pack_verify_rate: read.as_kind("agent.pack_verify_rate", value::size)?,
                push_wait: read.duration("agent.push_wait")?,
                fsck: layers.text("agent.fsck"),
                sweep: read.duration("agent.sweep")?,
            },
            webhooks: layers.webhooks()?,
        })
    }
}

struct Reader<'a> {
    layers: &'a Layers,
}

impl Reader<'_> {
    fn as_kind<T>(&self, key: &str, read: impl Fn(&str) -> Result<T, String>) -> Result<T, ConfigError> {
        read(&self.layers.text(key)).map_err(|why| ConfigError::Value {
            origin: "configuration".into(),
            key: key.to_owned(),
            why,
        })
    }

    fn duration(&self, key: &str) -> Result<Duration, ConfigError> {
        let ms = self.as_kind(key, value::duration)?;
        Ok(Duration::from_millis(u64::try_from(ms).unwrap_or_default()))
    }

    /// Nothing where the value is empty.
    fn maybe<T>(&self, key: &str, of: impl Fn(&str) -> Result<T, String>) -> Result<Option<T>, ConfigError> {
        if self.layers.text(key).is_empty() { Ok(None) } else { self.as_kind(key, of).map(Some) }
    }

    /// With the password of its file.
    fn database_url(&self) -> Result<String, ConfigError> {
        let url = self.layers.text("database.url");
        let Some(path) = self.file("database.password_file") else { return Ok(url) };
        let text = std::fs::read_to_string(&path)
            .map_err(|error| ConfigError::Unreadable { path, why: error.to_string() })?;
        // A service manager hands over an empty file where there is none.
        let password = text.trim_end_matches(['\r', '\n']);
        Ok(if password.is_empty() { url } else { value::with_password(&url, password) })
    }

    /// A path; nothing where the value is empty.
    fn file(&self, key: &str) -> Option<PathBuf> {
        Some(self.layers.text(key)).filter(|path| !path.is_empty()).map(PathBuf::from)
    }

    fn count(&self, key: &str) -> Result<u32, ConfigError> {
        self.as_kind(key, |text| value::count(text, 0, u32::MAX))
    }
}

#[cfg(test)]
mod tests;
