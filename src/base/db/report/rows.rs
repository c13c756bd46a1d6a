//! Rows of the operator's reports. The database returns them, and the API serves them unchanged.

use serde::{Deserialize, Serialize};
use sqlx_macros::FromRow;
use trued_model::attempt::AttemptState;
use trued_model::finding::{Deferral, FindingState};
use trued_model::fleet::Availability;
use trued_model::storage_limit::REFUSES_GROWTH;
use trued_model::traffic::TrafficTotals;
use trued_model::{ByteSize, Millis, Timestamp, keyword_enum};
use utoipa::ToSchema;

keyword_enum!(
    /// State of a push in the push log.
    PushState, "push state" {
        /// The outcome is not recorded yet.
        Open = "open",
        /// The ref updates were applied.
        Committed = "committed",
        /// The ref updates were not applied.
        Aborted = "aborted",
    }
);

keyword_enum!(
    /// Why a fileserver has not pruned a repository yet.
    PendingPruneState, "pending prune state" {
        /// Nothing prevents the prune.
        Queued = "queued",
        /// The replica is out of sync, or is being created or removed.
        WaitingForRepair = "waiting for repair",
        /// The repository has no healthy replica.
        NoHealthyReplica = "no healthy replica",
        /// The replica is untracked, and the repository has too few healthy replicas.
        TooFewReplicas = "too few replicas",
        /// The fileserver is offline, or its storage root has changed.
        Unavailable = "unavailable",
    }
);

/// An open finding with its repository and fileserver names resolved.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BacklogRow {
    /// Finding ID.
    pub id: i64,
    /// The violated goal.
    pub goal: String,
    /// Subject of the finding.
    pub subject: String,
    /// Repository name.
    pub repository: Option<String>,
    /// Fileserver name.
    pub fileserver: Option<String>,
    /// Repair name.
    pub repair: Option<String>,
    /// State of the finding's repair.
    pub state: FindingState,
    /// Priority. Higher values are repaired first.
    pub priority: i32,
    /// Reason given by the goal.
    pub reason: Option<String>,
    /// Reason why the repair is deferred.
    pub wait_reason: Option<String>,
    /// Number of possible destinations, if the repair is deferred because every one of them already
    /// has a replica. Absent otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub occupied_fileservers: Option<u32>,
    /// The goal's `countable` column, if it has one: replicas that count towards replication.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub countable: Option<u32>,
    /// The goal's `replication_factor` column, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication_factor: Option<u32>,
    /// Time at which the finding was opened.
    pub opened_at: Timestamp,
    /// Number of failed attempts.
    pub tries: i32,
    /// Number of attempts after which the goal still returned the finding.
    pub ineffective: i32,
    /// Earliest time of the next attempt.
    pub next_at: Timestamp,
    /// Latest progress message of the running attempt.
    pub progress: Option<String>,
}

impl BacklogRow {
    /// Display name of the subject.
    pub fn subject_name(&self) -> String {
        match (&self.repository, &self.fileserver) {
            (Some(repository), Some(fileserver)) => format!("{repository}@{fileserver}"),
            (Some(name), None) | (None, Some(name)) => name.clone(),
            (None, None) => self.subject.clone(),
        }
    }

    /// The repair's progress or deferral reason. Empty if dispatch has not considered the finding
    /// yet.
    pub fn status_text(&self) -> &str {
        let wait_reason =
            self.wait_reason.as_deref().filter(|_| !self.is_notified() && !self.refuses_growth());
        self.progress.as_deref().or(wait_reason).unwrap_or_default()
    }

    /// Returns what to show instead of the state of a finding that has no repair.
    pub fn reported_as(&self) -> &'static str {
        if self.is_notified() {
            "notified"
        } else if self.refuses_growth() {
            REFUSES_GROWTH
        } else {
            "report only"
        }
    }

    /// Marks the finding of a storage limit in force. The API carries the mark in `wait_reason`.
    pub fn mark_as_refusing_growth(&mut self) {
        self.wait_reason = Some(REFUSES_GROWTH.to_owned());
    }

    fn refuses_growth(&self) -> bool {
        self.wait_reason.as_deref() == Some(REFUSES_GROWTH)
    }

    pub fn is_notified(&self) -> bool {
        self.wait_reason == Some(Deferral::Notified.to_string())
    }
}

/// A live attempt with its repository and fileserver names resolved.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema, FromRow)]
pub struct LiveAttemptRow {
    /// Attempt ID.
    pub id: i64,
    /// Finding ID.
    pub finding_id: i64,
    /// Goal name.
    pub goal: String,
    /// Subject of the finding.
    pub subject: String,
    /// Repository name.
    pub repository: Option<String>,
    /// Repair name.
    pub repair: String,
    /// Repair step.
    pub step: String,
    /// Sequence number among the finding's attempts.
    pub number: i32,
    /// `queued` or `running`.
    pub state: AttemptState,
    /// Priority. Higher values are claimed first.
    pub priority: i32,
    /// Name of the source fileserver.
    pub source: Option<String>,
    /// Name of the destination fileserver.
    pub destination: Option<String>,
    /// Worker that claimed the attempt.
    pub worker: Option<String>,
    /// Expiry of the worker's lease.
    pub lease_until: Option<Timestamp>,
    /// Bytes expected to be transferred.
    pub bytes: ByteSize,
    /// Time at which the attempt was queued.
    pub queued_at: Timestamp,
    /// Time at which the attempt was claimed.
    pub started_at: Option<Timestamp>,
    /// Latest progress message.
    pub progress: Option<String>,
}

/// A replica that is out of sync.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema, FromRow)]
pub struct LaggingReplicaRow {
    /// Repository ID.
    pub repository_id: i64,
    /// Repository name.
    pub repository: String,
    /// Fileserver ID.
    pub fileserver_id: i64,
    /// Fileserver name.
    pub fileserver: String,
    /// Health of the fileserver, such as `online` or `offline`.
    pub fileserver_health: String,
    /// The last version at which the replica was in sync; null if unknown.
    pub version: Option<i64>,
    /// The repository's current version.
    pub repository_version: i64,
    /// Batches of pushes that the replica has missed; null if unknown. 0 if it is out of sync for
    /// another reason, such as corruption.
    pub versions_behind: Option<i64>,
    /// Time since the replica went out of sync; null if unknown.
    pub lag_ms: Option<Millis>,
}

/// A live or finished attempt.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema, FromRow)]
pub struct AttemptRow {
    /// Attempt ID.
    pub id: i64,
    /// Goal name.
    pub goal: String,
    /// Subject of the finding.
    pub subject: String,
    /// Repair name.
    pub repair: String,
    /// Repair step.
    pub step: String,
    /// Sequence number among the finding's attempts.
    pub number: i32,
    /// `queued`, `running`, or the outcome.
    pub state: AttemptState,
    /// Name of the source fileserver.
    pub source: Option<String>,
    /// Name of the destination fileserver.
    pub destination: Option<String>,
    /// Worker that claimed the attempt.
    pub worker: Option<String>,
    /// Bytes expected or transferred.
    pub bytes: ByteSize,
    /// Time at which the attempt was queued.
    pub queued_at: Timestamp,
    /// Time at which the attempt was claimed.
    pub started_at: Option<Timestamp>,
    /// Time at which the attempt finished.
    pub finished_at: Option<Timestamp>,
    /// Result or progress message.
    pub message: Option<String>,
}

/// A closed finding.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema, FromRow)]
pub struct ClosedFindingRow {
    /// Finding ID.
    pub id: i64,
    /// The violated goal.
    pub goal: String,
    /// Subject of the finding.
    pub subject: String,
    /// Fileserver name.
    pub fileserver: Option<String>,
    /// Repair name.
    pub repair: Option<String>,
    /// Reason given by the goal.
    pub reason: Option<String>,
    /// Time at which the finding was opened.
    pub opened_at: Timestamp,
    /// Time at which the finding was closed.
    pub closed_at: Timestamp,
    /// Number of failed attempts.
    pub tries: i32,
}

/// Inventory drift recorded for one replica.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema, FromRow)]
pub struct InventoryDriftRow {
    /// Fileserver name.
    pub fileserver: String,
    /// `missing`, `changed`, `untracked`, or a message if the replica is ahead of the database.
    pub found: String,
    /// Time at which the drift was first detected.
    pub since: Timestamp,
}

/// A finished or failed evaluation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema, FromRow)]
pub struct EvaluationRow {
    /// Evaluation ID.
    pub id: i64,
    /// Start time.
    pub started_at: Timestamp,
    /// Duration in milliseconds.
    pub duration_ms: Millis,
    /// Number of rows returned.
    pub findings: i64,
    /// Number of findings opened.
    pub opened: i64,
    /// Number of findings closed.
    pub closed: i64,
    /// Number of findings updated.
    pub changed: i64,
    /// The error, if the evaluation failed. A failed evaluation changes no findings.
    pub error: Option<String>,
}

/// Repositories by availability, as defined by the view `repository_redundancy`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RepositoryCounts {
    /// When the count started. It is cached if it is slow.
    pub counted_at: Timestamp,
    /// Repositories with as many healthy replicas as their replication factor.
    pub healthy: i64,
    /// Repositories that accept reads and pushes, but lack a healthy replica or have a replication
    /// factor below the fleet's minimum.
    pub degraded: RepositoryGroup,
    /// Repositories that accept reads but lack a write quorum.
    pub read_only: RepositoryGroup,
    /// Repositories without a healthy replica.
    pub unavailable: RepositoryGroup,
    /// The degraded repositories that waiting for a fileserver or a resync does not explain.
    #[serde(default)]
    pub under_replicated: RepositoryGroup,
    /// Replicated repositories of any availability that have one healthy replica.
    #[serde(default)]
    pub last_replica: RepositoryGroup,
    /// The unavailable repositories that have no intact replica, even on an offline fileserver.
    #[serde(default)]
    pub no_replica: RepositoryGroup,
    /// Repositories of any availability that lack copies of LFS objects. Absent if there are none.
    #[serde(default, skip_serializing_if = "LfsRisks::is_empty")]
    pub lfs: LfsRisks,
}

/// Repositories by the reachable copies of their worst LFS object. An object counts only if a
/// reachable replica lacks it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LfsRisks {
    /// No copy is reachable.
    pub unavailable: RepositoryGroup,
    /// One copy is reachable, and the replication factor is higher.
    pub last_copy: RepositoryGroup,
    /// Several copies are reachable, but too few even if the awaited fileservers return.
    pub under_replicated: RepositoryGroup,
}

impl LfsRisks {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl RepositoryCounts {
    pub const fn of(&self, availability: Availability) -> i64 {
        match availability {
            Availability::Healthy => self.healthy,
            Availability::Degraded => self.degraded.count,
            Availability::ReadOnly => self.read_only.count,
            Availability::Unavailable => self.unavailable.count,
        }
    }

    /// Returns the number of repositories, without removed ones.
    pub const fn total(&self) -> i64 {
        self.healthy + self.degraded.count + self.read_only.count + self.unavailable.count
    }
}

/// The repositories in one condition.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RepositoryGroup {
    /// Number of repositories.
    pub count: i64,
    /// Names of up to two of them.
    pub examples: Vec<String>,
}

keyword_enum!(
    /// A dimension of the `traffic` view.
    TrafficGroup, "dimension" {
        /// By repository.
        Repository = "repository",
        /// By user.
        User = "user",
        /// By IPv4 address or IPv6 network.
        Address = "address",
        /// By kind of request.
        Operation = "operation",
    }
);

keyword_enum!(
    /// The measure that ranks traffic.
    TrafficSort, "sort key" {
        /// CPU time of git.
        Cpu = "cpu",
        /// Bytes sent and received.
        Bytes = "bytes",
        /// Number of requests.
        Requests = "requests",
        /// Time in the admission queue.
        Wait = "wait",
    }
);

/// The traffic of one repository, user, address or kind of request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TrafficEntry {
    /// What the name identifies.
    pub dimension: TrafficGroup,
    /// The name. A removed repository is `@ID`. The user is empty if no Git client made the
    /// request. User names are untrusted text.
    pub name: String,
    /// Lower bounds, because each fileserver stores only the heaviest entries of each minute. Exact
    /// for operations.
    #[serde(flatten)]
    pub totals: TrafficTotals,
}
