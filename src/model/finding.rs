//! Findings and deferrals. A finding is one subject's violation of one goal, and a deferral
//! explains why its repair is waiting.

use super::fleet::MAX_REPLICATION_FACTOR;
use super::goal::SubjectKind;
use super::humanize::{format_count, format_duration, format_size_pair};
use super::id::{EvaluationId, FileserverId, FindingId, RepositoryId};
use super::{DurationMs, Timestamp};
use crate::words;
use serde::{Deserialize, Serialize};

/// The object that a finding refers to.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Subject {
    /// A repository.
    Repository(RepositoryId),
    /// A repository on a fileserver.
    Replica(RepositoryId, FileserverId),
    /// A fileserver.
    Fileserver(FileserverId),
    /// A free-form key.
    Key(String),
}

impl Subject {
    /// Returns the subject's repository, if any.
    #[must_use]
    pub const fn repository(&self) -> Option<RepositoryId> {
        match self {
            Self::Repository(id) | Self::Replica(id, _) => Some(*id),
            _ => None,
        }
    }

    /// Returns the subject's fileserver, if any.
    #[must_use]
    pub const fn fileserver(&self) -> Option<FileserverId> {
        match self {
            Self::Fileserver(id) | Self::Replica(_, id) => Some(*id),
            _ => None,
        }
    }

    /// Returns the unit on which only one attempt may run at a time: the repository for a replica,
    /// otherwise the subject itself.
    #[must_use]
    pub fn exclusion_key(&self) -> Self {
        match self {
            Self::Replica(id, _) => Self::Repository(*id),
            other => other.clone(),
        }
    }

    /// Returns the kind of subject.
    #[must_use]
    pub const fn kind(&self) -> SubjectKind {
        match self {
            Self::Repository(_) => SubjectKind::Repository,
            Self::Replica(..) => SubjectKind::Replica,
            Self::Fileserver(_) => SubjectKind::Fileserver,
            Self::Key(_) => SubjectKind::Key,
        }
    }

    /// Parses the [`Display`](std::fmt::Display) form, as stored in `findings.subject`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (kind, rest) = text.split_once(':')?;
        Some(match kind {
            "repository" => Self::Repository(RepositoryId(rest.parse().ok()?)),
            "fileserver" => Self::Fileserver(FileserverId(rest.parse().ok()?)),
            "replica" => {
                let (repository, fileserver) = rest.split_once(':')?;
                Self::Replica(
                    RepositoryId(repository.parse().ok()?),
                    FileserverId(fileserver.parse().ok()?),
                )
            }
            "key" => Self::Key(rest.to_owned()),
            _ => return None,
        })
    }
}

/// Formats as `repository:12`, `replica:12:3`, `fileserver:3` or `key:…`. Unique within a goal.
impl std::fmt::Display for Subject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Repository(id) => write!(f, "repository:{id}"),
            Self::Replica(repository, fileserver) => write!(f, "replica:{repository}:{fileserver}"),
            Self::Fileserver(id) => write!(f, "fileserver:{id}"),
            Self::Key(key) => write!(f, "key:{key}"),
        }
    }
}

/// Hint for a goal that returns the same subject twice.
pub const DUPLICATE_SUBJECT_HINT: &str =
    "return each subject once, using GROUP BY, DISTINCT or EXISTS";

/// The evidence column that gives the `set-replication` step its replication factor.
pub const DESIRED_REPLICAS: &str = "desired_replicas";

/// Returns the [`DESIRED_REPLICAS`] column of a row's evidence, or `None` if it is missing or is
/// not a valid replication factor.
#[must_use]
pub fn desired_replicas(evidence: &serde_json::Map<String, serde_json::Value>) -> Option<u32> {
    let factor = u32::try_from(evidence.get(DESIRED_REPLICAS)?.as_u64()?).ok()?;
    (1..=MAX_REPLICATION_FACTOR).contains(&factor).then_some(factor)
}

/// One row returned by a goal's query, validated against the column contract.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Violation {
    /// The subject that violates the goal.
    pub subject: Subject,
    /// 0 to 999. Higher values run first.
    pub priority: i32,
    /// Short human-readable explanation.
    pub reason: Option<String>,
    /// Planning hints from the optional columns `source_id`, `destination_id`, `bytes` and `path`.
    pub hints: PlanHints,
    /// All other columns, for display.
    #[schema(value_type = Object)]
    pub evidence: serde_json::Map<String, serde_json::Value>,
}

/// Optional hints from a goal for planning a finding's repair.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PlanHints {
    /// The fileserver to copy from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_id: Option<FileserverId>,
    /// The fileserver to copy to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination_id: Option<FileserverId>,
    /// If not empty, the only fileservers that may receive the replica. Set for rebalancing moves.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub destination_ids: Vec<FileserverId>,
    /// Utilization that the destination must stay below, in hundredths of a percent, including
    /// transfers in flight. Set for rebalancing moves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub utilization_limit: Option<u32>,
    /// Bytes that the repair will transfer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<i64>,
    /// Path of the quarantined replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
}

words!(
    /// Repair state of an open finding.
    FindingState, "finding state" {
        /// Backing off, or waiting for the next evaluation after an attempt.
        Waiting = "waiting",
        /// May start as soon as limits allow.
        Ready = "ready",
        /// An attempt is queued or running.
        Running = "running",
        /// Blocked by a circuit breaker or a pause.
        Blocked = "held",
        /// Needs operator intervention.
        Stuck = "stuck",
    }
);

/// An open finding.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Finding {
    /// Finding ID.
    pub id: FindingId,
    /// The violated goal.
    pub goal: String,
    /// The subject that violates the goal.
    pub subject: Subject,
    /// Repair name, or `None` if the finding is only reported.
    pub repair: Option<String>,
    /// The priority class in which the finding is queued.
    pub priority_class: PriorityClass,
    /// 0 to 999. Higher values run first.
    pub priority: i32,
    /// Short human-readable explanation.
    pub reason: Option<String>,
    /// Planning hints from the goal.
    pub hints: PlanHints,
    /// All other columns of the row.
    pub evidence: serde_json::Map<String, serde_json::Value>,
    /// When the goal first returned the subject.
    pub opened_at: Timestamp,
    /// The evaluation that opened the finding.
    pub opened_evaluation: EvaluationId,
    /// Repair state.
    pub state: FindingState,
    /// Why the repair is waiting.
    pub deferral: Option<Deferral>,
    /// Failed attempts since the finding last made progress. Deferrals and pauses do not count.
    pub tries: i32,
    /// Successful attempts after which the finding persisted and the replica count had not grown.
    pub ineffective: i32,
    /// Earliest start time of the next attempt.
    pub next_at: Timestamp,
}

/// The queue in which a finding waits. A class at its limit is skipped, so one busy fileserver
/// cannot starve findings on the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PriorityClass {
    /// Repositories down to their last replica. Other repairs cannot use up this class's limits.
    LastReplica,
    /// Findings not tied to a single fileserver.
    Common,
    /// Findings about one fileserver, or caused by its loss.
    Fileserver(FileserverId),
}

impl PriorityClass {
    /// Returns the database encoding: −1 for last replicas, 0 for common, otherwise the fileserver
    /// ID.
    #[must_use]
    pub const fn to_sql(self) -> i64 {
        match self {
            Self::LastReplica => -1,
            Self::Common => 0,
            Self::Fileserver(id) => id.0,
        }
    }

    /// The inverse of [`PriorityClass::to_sql`].
    #[must_use]
    pub const fn from_sql(value: i64) -> Self {
        match value {
            -1 => Self::LastReplica,
            0 => Self::Common,
            id => Self::Fileserver(FileserverId(id)),
        }
    }
}

/// Eligible work that makes no progress for this long is stalled.
pub const STALLED_AFTER: DurationMs = 600_000;

/// Why a finding's repair cannot start yet. Shown to operators verbatim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(tag = "why", rename_all = "snake_case")]
pub enum Deferral {
    /// Another attempt is running on this repository.
    RepositoryBusy,
    /// Another attempt is running on this fileserver or key.
    SubjectBusy,
    /// The repair has reached its concurrency limit or its limit on starts per minute.
    RepairAtLimit {
        /// Repair name.
        repair: String,
        /// The limit that was reached.
        limit: u32,
        /// Whether the limit is on starts per minute.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        per_minute: bool,
    },
    /// A fileserver has reached its limit on concurrent attempts.
    FileserverAtLimit {
        /// Fileserver name.
        fileserver: String,
        /// The limit that was reached.
        limit: u32,
    },
    /// A rack has reached its limit on concurrent attempts.
    RackAtLimit {
        /// Rack name.
        rack: String,
        /// The limit that was reached.
        limit: u32,
    },
    /// The fleet has reached its concurrency limit or its limit on starts per minute.
    FleetAtLimit {
        /// The limit that was reached.
        limit: u32,
    },
    /// Backing off after an attempt, or waiting for the next evaluation.
    CoolingDown {
        /// End of the backoff, or `None` to wait for the next evaluation.
        until: Option<Timestamp>,
    },
    /// The last attempt could not proceed until something else happens.
    Waiting {
        /// What the attempt reported.
        reason: String,
        /// How long consecutive attempts have waited, in milliseconds.
        waited_ms: DurationMs,
    },
    /// The step would leave too few replicas for a write quorum.
    QuorumAtRisk,
    /// The step would leave fewer verified replicas than the replication factor.
    ReplicaNeeded {
        /// Other countable replicas that are verified, reachable and have the authoritative
        /// checksum.
        others: u32,
        /// The replication factor.
        replication_factor: u32,
    },
    /// No reachable replica has the authoritative checksum.
    NoSource,
    /// No fileserver is eligible for the new replica.
    NoDestination {
        /// Number of excluded candidates by cause.
        causes: Vec<(String, u32)>,
    },
    /// The desired replication factor exceeds the number of fileservers that can store a replica.
    TooFewFileservers {
        /// The desired replication factor.
        replication_factor: u32,
        /// Fileservers that store a countable replica of the repository or accept a new one.
        fileservers: u32,
        /// The placement rules that exclude further fileservers.
        rules: Vec<String>,
    },
    /// The eligible fileservers lack free space.
    NotEnoughSpace {
        /// Bytes needed.
        needed: i64,
        /// Bytes available on the best candidate.
        placeable: i64,
    },
    /// A placement rule cannot be evaluated, so no destination is known to be allowed.
    RuleUnavailable {
        /// Goal name.
        goal: String,
        /// Why the goal cannot be evaluated.
        error: String,
    },
    /// Paused by an operator.
    Paused {
        /// Operator name.
        by: String,
        /// When the pause expires.
        until: Option<Timestamp>,
        /// Reason for the pause.
        reason: String,
    },
    /// Blocked by a circuit breaker.
    BreakerTripped {
        /// Circuit breaker name.
        name: String,
    },
    /// The finding's fileserver is unreachable.
    FileserverDown {
        /// Fileserver name.
        fileserver: String,
    },
    /// Needs operator intervention.
    Stuck {
        /// Why the finding is stuck.
        reason: String,
    },
    /// Another goal reverts this repair. Needs operator intervention.
    Undone {
        /// The other goal.
        by: String,
    },
    /// The goal requires the finding to appear in several consecutive evaluations.
    AwaitingConfirmation {
        /// Number of evaluations required.
        evaluations: i64,
        /// Sequence number of the goal's completed evaluation that ends the wait.
        until: i64,
    },
}

impl Deferral {
    /// The cause in [`Self::NoDestination`] for fileservers that already have a replica.
    pub const HAS_REPLICA: &str = "already storing the repository";

    /// Whether the wait ends by itself, as limits and cooldowns do.
    #[must_use]
    pub const fn is_transient(&self) -> bool {
        if let Self::Waiting { waited_ms, .. } = self {
            return *waited_ms < STALLED_AFTER;
        }
        matches!(
            self,
            Self::RepositoryBusy
                | Self::SubjectBusy
                | Self::RepairAtLimit { .. }
                | Self::FileserverAtLimit { .. }
                | Self::RackAtLimit { .. }
                | Self::FleetAtLimit { .. }
                | Self::CoolingDown { .. }
                | Self::AwaitingConfirmation { .. }
        )
    }

    /// Returns the number of candidate fileservers if every one of them already has a replica.
    #[must_use]
    pub fn occupied_fileservers(&self) -> Option<u32> {
        let Self::NoDestination { causes } = self else { return None };
        match causes.as_slice() {
            [(cause, count)] if cause == Self::HAS_REPLICA => Some(*count),
            _ => None,
        }
    }
}

impl std::fmt::Display for Deferral {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::RepositoryBusy => f.write_str("another attempt is running on this repository"),
            Self::SubjectBusy => f.write_str("another attempt is running on this subject"),
            Self::RepairAtLimit { repair, limit, per_minute: false } => {
                write!(f, "repair {repair} is at its limit of {}", format_count(*limit, "attempt"))
            }
            Self::RepairAtLimit { repair, limit, per_minute: true } => {
                write!(
                    f,
                    "repair {repair} is at its limit of {} a minute",
                    format_count(*limit, "start")
                )
            }
            Self::FileserverAtLimit { fileserver, limit } => {
                write!(
                    f,
                    "fileserver {fileserver} is at its limit of {}",
                    format_count(*limit, "attempt")
                )
            }
            Self::RackAtLimit { rack, limit } => {
                write!(f, "rack {rack} is at its limit of {}", format_count(*limit, "attempt"))
            }
            Self::FleetAtLimit { limit } => {
                write!(f, "the fleet is at its limit of {}", format_count(*limit, "attempt"))
            }
            Self::CoolingDown { until: Some(_) } => f.write_str("backing off after an attempt"),
            Self::CoolingDown { until: None } => {
                f.write_str("attempt finished; waiting for the next evaluation")
            }
            Self::Waiting { reason, .. } if self.is_transient() => f.write_str(reason),
            Self::Waiting { reason, waited_ms } => {
                write!(f, "{reason} (for {})", format_duration(*waited_ms))
            }
            Self::QuorumAtRisk => {
                f.write_str("the step would leave too few replicas for a write quorum")
            }
            Self::ReplicaNeeded { others, replication_factor } => {
                let are = if *others == 1 { "other is" } else { "others are" };
                write!(
                    f,
                    "the replica is needed: {others} {are} known to be healthy, the replication \
                     factor is {replication_factor}"
                )
            }
            Self::NoSource => f.write_str("no reachable replica has the authoritative checksum"),
            Self::NoDestination { causes } => {
                f.write_str("no fileserver is eligible for the replica")?;
                for (i, (cause, count)) in causes.iter().enumerate() {
                    write!(f, "{}{count} {cause}", if i == 0 { ": " } else { ", " })?;
                }
                Ok(())
            }
            Self::TooFewFileservers { replication_factor, fileservers, rules } => {
                write!(
                    f,
                    "replication factor {replication_factor} exceeds the {} that can store a \
                     replica",
                    format_count(*fileservers, "fileserver")
                )?;
                rules
                    .iter()
                    .try_for_each(|rule| write!(f, "; placement rule {rule} excludes others"))
            }
            Self::NotEnoughSpace { needed, placeable } => {
                let (needed, placeable) = format_size_pair(*needed, *placeable);
                write!(f, "needs {needed}, only {placeable} available")
            }
            Self::RuleUnavailable { goal, error } => {
                write!(f, "cannot check destinations against goal {goal}: {error}")
            }
            Self::Paused { by, reason, .. } => write!(f, "paused by {by}: {reason}"),
            Self::BreakerTripped { name } => write!(f, "blocked by circuit breaker {name}"),
            Self::FileserverDown { fileserver } => {
                write!(f, "fileserver {fileserver} is unreachable")
            }
            Self::Stuck { reason } => write!(f, "stuck: {reason}"),
            Self::Undone { by } => {
                write!(f, "stuck: this repair and goal {by} keep reverting each other")
            }
            Self::AwaitingConfirmation { evaluations, until } => write!(
                f,
                "must appear in {evaluations} consecutive evaluations, until evaluation {until} \
                 of its goal"
            ),
        }
    }
}
