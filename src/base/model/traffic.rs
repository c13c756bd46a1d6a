//! Git traffic as agents record and govern it: operations, their cost, and quotas.

use crate::id::RepositoryId;
use crate::permissions::ANONYMOUS_USER;
use crate::{ByteSize, Millis, Timestamp, keyword_enum};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;

keyword_enum!(
    /// A kind of Git request. Requests of one kind to one repository have a similar cost.
    Operation, "operation" {
        /// A ref advertisement or `ls-refs`.
        List = "list",
        /// A fetch of the full history by a client that has no objects.
        Clone = "clone",
        /// A fetch with limited depth.
        Shallow = "shallow",
        /// A partial clone or fetch.
        Filtered = "filtered",
        /// An incremental fetch, or one round of its negotiation.
        Fetch = "fetch",
        /// `git archive --remote`, or an archive from the content API.
        Archive = "archive",
        /// Any other read by the content API or the web UI.
        Content = "content",
        /// One replica's part of a push.
        Push = "push",
    }
);

keyword_enum!(
    /// How the fetch cache handled a request.
    CacheResult, "cache result" {
        /// Served from a complete entry.
        Hit = "hit",
        /// Served from the response being produced for an identical request.
        Shared = "shared",
        /// The response was produced, and offered to identical requests.
        Miss = "miss",
        /// The request cannot be cached, or the cache is disabled.
        Bypass = "bypass",
    }
);

keyword_enum!(
    /// How an operation ended.
    OperationOutcome, "outcome" {
        /// The whole response was sent, or the push was committed.
        Ok = "ok",
        /// Git failed or rejected the request.
        Failed = "failed",
        /// The client disconnected first, or the push was aborted.
        Abandoned = "abandoned",
        /// Admission control or a concurrency limit rejected the request.
        Shed = "shed",
    }
);

keyword_enum!(
    /// A way to group traffic. Each repository, user and address has its own quotas.
    Dimension, "dimension" {
        /// By repository.
        Repository = "repository",
        /// By user. All anonymous clients are one user.
        User = "user",
        /// By IPv4 address or IPv6 network.
        Address = "address",
    }
);

keyword_enum!(
    /// A resource that quotas limit.
    Resource, "resource" {
        /// CPU time of git processes.
        Cpu = "cpu",
        /// Memory of running git processes, excluding mapped files.
        Memory = "memory",
        /// Bytes of requests and responses.
        Bandwidth = "bandwidth",
    }
);

keyword_enum!(
    /// What an agent does with the decisions of admission control.
    AdmissionMode, "mode" {
        /// Queue, deprioritize and shed work.
        Enforce = "enforce",
        /// Record what would be queued, but start all work at once.
        Observe = "observe",
        /// Make no decisions.
        Off = "off",
    }
);

/// One finished request on one fileserver: a line of the operation log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationRecord {
    /// When the request arrived.
    pub time: Timestamp,
    pub repository: RepositoryId,
    /// The user, or empty for a request that no Git client made.
    pub user: String,
    /// The client's IPv4 address or IPv6 network.
    pub address: IpAddr,
    pub operation: Operation,
    /// Whether admission control queued the request, or would have in observe mode.
    pub queued: bool,
    /// The quota that the request exceeded when it was admitted or shed, if any.
    pub over_quota: Option<ExceededQuota>,
    /// Time in the admission queue.
    pub wait_ms: Millis,
    /// Total time, including the wait.
    pub duration_ms: Millis,
    /// CPU time of git. A shared response counts for the request that started git.
    pub cpu_ms: Millis,
    /// Highest sampled memory of git in bytes, excluding mapped files.
    pub peak_memory_bytes: ByteSize,
    /// Bytes of the response, or of the pushed pack.
    pub bytes: ByteSize,
    /// How the fetch cache handled the request.
    pub cache: CacheResult,
    pub outcome: OperationOutcome,
}

/// Identifies one of a request's quotas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExceededQuota {
    /// Whether the quota is that of the request's repository, user or address.
    pub dimension: Dimension,
    /// The resource that it limits.
    pub resource: Resource,
}

/// The holder of a set of quotas.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Account {
    Repository(RepositoryId),
    User(String),
    /// An IPv4 address or IPv6 network.
    Address(IpAddr),
}

impl Account {
    pub const fn dimension(&self) -> Dimension {
        match self {
            Self::Repository(_) => Dimension::Repository,
            Self::User(_) => Dimension::User,
            Self::Address(_) => Dimension::Address,
        }
    }

    /// Returns the user, the address, or the repository's ID in decimal.
    pub fn name(&self) -> String {
        match self {
            Self::Repository(id) => id.to_string(),
            Self::User(user) => user.clone(),
            Self::Address(address) => address.to_string(),
        }
    }

    /// Parses the result of [`Self::name`]. Returns `None` if it is malformed.
    pub fn parse(dimension: Dimension, name: &str) -> Option<Self> {
        Some(match dimension {
            Dimension::Repository => Self::Repository(RepositoryId(name.parse().ok()?)),
            Dimension::User => Self::User(name.to_owned()),
            Dimension::Address => Self::Address(name.parse().ok()?),
        })
    }
}

/// Each kind of account's share of a fileserver's CPU, memory and bandwidth, in percent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuotaShares {
    /// One authenticated user.
    pub user: u8,
    /// One IPv4 address or IPv6 network.
    pub address: u8,
    /// All anonymous clients together.
    pub anonymous: u8,
    /// One repository.
    pub repository: u8,
}

impl QuotaShares {
    /// The shares that apply without an override. Wider accounts get more.
    pub const DEFAULT: Self = Self { user: 25, address: 40, anonymous: 50, repository: 60 };

    pub fn of(self, account: &Account) -> u8 {
        match account {
            Account::User(name) if name == ANONYMOUS_USER => self.anonymous,
            Account::User(_) => self.user,
            Account::Address(_) => self.address,
            Account::Repository(_) => self.repository,
        }
    }
}

/// An operator's temporary replacement of an account's default quotas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaOverride {
    pub account: Account,
    /// Share of each fileserver's CPU, memory and bandwidth, 0 to 100. At 0 the account uses only
    /// idle capacity. At 100 it has no quota.
    pub percent: u8,
    /// When the default applies again.
    pub expires_at: Timestamp,
}

/// Returns a digest for comparing two lists of overrides. It is empty for an empty list.
pub fn overrides_digest(overrides: &[QuotaOverride]) -> String {
    if overrides.is_empty() {
        return String::new();
    }
    blake3::hash(&serde_json::to_vec(overrides).unwrap_or_default()).to_hex().to_string()
}

/// The current state of an agent's admission control.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdmissionStatus {
    /// Requests that hold a slot.
    pub running: i64,
    /// Requests in the queue.
    pub waiting: i64,
    /// Slots that over-quota requests may use. Other requests may use twice as many.
    pub slots: i64,
    /// Percentage to which machine pressure has reduced slots and quotas; 100 without pressure.
    pub capacity_percent: i64,
}

/// Factor by which clients can slow background work at most. A larger one would let a busy
/// fileserver's backups and repacks fall behind its pushes.
pub const MAX_BACKGROUND_SLOWDOWN: u32 = 4;

/// The counters and gauges of an agent's traffic. Counters restart at zero with the agent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficStatus {
    /// Sums over all finished requests.
    pub totals: TrafficTotals,
    /// Finished requests by cache result. A missing key means zero.
    pub requests: BTreeMap<CacheResult, i64>,
    /// Records that could not be written to the operation log.
    pub dropped_records: i64,
    /// Current size of the fetch cache in bytes.
    pub cache_bytes: ByteSize,
    /// Current state of admission control.
    pub admission: AdmissionStatus,
    /// Share of the time that clients leave to background work. At 100, nothing pauses.
    #[serde(default)]
    pub background_percent: i64,
}

/// Sums over a set of [`OperationRecord`]s.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    utoipa::ToSchema,
    sqlx_macros::FromRow,
)]
pub struct TrafficTotals {
    /// Number of requests.
    pub requests: i64,
    /// CPU time of git.
    pub cpu_ms: Millis,
    /// Bytes sent and received.
    pub bytes: ByteSize,
    /// Time in the admission queue.
    pub wait_ms: Millis,
    /// Requests served from the fetch cache, including shared responses.
    pub cache_hits: i64,
    /// Requests that were queued, or would have been in observe mode.
    pub queued: i64,
    /// Requests that were shed.
    pub shed: i64,
    /// Requests that git failed or rejected.
    #[serde(default)]
    pub failed: i64,
    /// Total time of the requests, including the wait.
    #[serde(default)]
    pub duration_ms: Millis,
}

impl TrafficTotals {
    /// Adds one request.
    pub fn add(&mut self, record: &OperationRecord) {
        self.requests += 1;
        self.cpu_ms += record.cpu_ms;
        self.bytes += record.bytes;
        self.wait_ms += record.wait_ms;
        self.cache_hits +=
            i64::from(matches!(record.cache, CacheResult::Hit | CacheResult::Shared));
        self.queued += i64::from(record.queued);
        self.shed += i64::from(record.outcome == OperationOutcome::Shed);
        self.failed += i64::from(record.outcome == OperationOutcome::Failed);
        self.duration_ms += record.duration_ms;
    }

    /// Adds the requests of `other`. Saturates, because agents report the values.
    pub fn merge(&mut self, other: &Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.cpu_ms += other.cpu_ms;
        self.bytes += other.bytes;
        self.wait_ms += other.wait_ms;
        self.cache_hits = self.cache_hits.saturating_add(other.cache_hits);
        self.queued = self.queued.saturating_add(other.queued);
        self.shed = self.shed.saturating_add(other.shed);
        self.failed = self.failed.saturating_add(other.failed);
        self.duration_ms += other.duration_ms;
    }
}

/// One fileserver's totals for the requests that ended in one minute.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficMinute {
    /// Start of the minute, by the database's clock.
    pub minute: Timestamp,
    /// Identifies these totals, which only grow. An agent that restarts within the minute begins a
    /// second bucket.
    pub bucket: i64,
    /// The heaviest repositories, users and addresses.
    pub accounts: Vec<(Account, TrafficTotals)>,
    /// Every kind of request that occurred.
    pub operations: Vec<(Operation, TrafficTotals)>,
}
