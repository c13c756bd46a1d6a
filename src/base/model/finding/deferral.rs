//! The reasons why a finding's repair is waiting, and their messages.

use serde::{Deserialize, Serialize};
use std::time::Duration;

use crate::humanize::{format_count, format_duration, format_size, format_size_pair};
use crate::{ByteSize, Millis, Timestamp};

/// Eligible work that makes no progress for this long is stalled.
pub const STALLED_AFTER: Duration = Duration::from_mins(10);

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
    /// The attempts in flight leave too little of the repair's `bytes_per_fileserver`.
    BytesAtLimit {
        /// Where the limit applies, such as `fileserver fs-07`, `rack a` or `repair spread`.
        scope: String,
        /// The limit in that scope.
        limit: ByteSize,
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
        waited_ms: Millis,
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
    /// A strict placement rule does not allow the replica, but too few allowed ones replace it.
    AllowedReplicasNeeded {
        /// The rule's name.
        goal: String,
        /// Other healthy, verified replicas that every strict rule allows.
        allowed: u32,
        /// The replication factor.
        replication_factor: u32,
    },
    /// The step would remove a zone's only replica, although another zone has several.
    LastInZone,
    /// A rebuild found no record of the repository, so its labels are unknown.
    Unrecorded,
    /// No reachable replica has the authoritative checksum.
    NoSource,
    /// No fileserver is eligible for the new replica.
    NoDestination {
        /// Number of excluded fileservers by cause.
        #[schema(value_type = Vec<(String, u32)>)]
        causes: Vec<(Ineligibility, u32)>,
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
        needed: ByteSize,
        /// Bytes available on the best destination.
        placeable: ByteSize,
    },
    /// A placement rule cannot be evaluated, so no destination is known to be allowed.
    RuleUnavailable {
        /// Goal name.
        goal: String,
        /// Why the goal cannot be evaluated.
        error: String,
    },
    /// No webhook accepts notifications from the finding's goal.
    NoWebhook,
    /// The notification was sent. Nothing more happens until the goal stops returning the subject.
    Notified,
    /// Paused by an operator.
    Paused {
        /// Operator name.
        by: String,
        /// When the pause expires.
        until: Option<Timestamp>,
        /// Reason for the pause.
        reason: String,
    },
    /// An operator cancelled the finding's attempts for a time.
    Cancelled {
        /// Operator name.
        by: String,
        /// When attempts may start again.
        until: Timestamp,
        /// The operator's reason.
        reason: String,
    },
    /// The goal's maintenance window is closed.
    OutsideWindow {
        /// The window, such as `01:00-05:00 Europe/Berlin`.
        window: String,
        /// When it opens next.
        opens_at: Timestamp,
    },
    /// Blocked by a circuit breaker.
    BreakerTripped {
        /// Circuit breaker name.
        name: String,
    },
    /// The repair is destructive, and its goal has no budget left.
    OverBudget {
        /// Goal name.
        goal: String,
        /// The goal's daily budget, or `None` if no admin has confirmed the goal.
        per_day: Option<u64>,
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
}

/// Why some fileservers are no destination. Stored as its text, so a reworded cause would no longer
/// be recognized in existing rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum Ineligibility {
    /// The placement rule with this name forbids them.
    Rule(String),
    HasReplica,
    /// A cause that is only shown, such as `not online`.
    Other(String),
}

impl Ineligibility {
    const RULE_PREFIX: &str = "excluded by goal ";
    const HAS_REPLICA: &str = "already storing the repository";

    pub fn other(text: impl Into<String>) -> Self {
        Self::Other(text.into())
    }

    /// Returns the name of the placement rule, if the cause is one.
    pub fn rule(&self) -> Option<&str> {
        if let Self::Rule(goal) = self { Some(goal.as_str()) } else { None }
    }
}

impl std::fmt::Display for Ineligibility {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Rule(goal) => write!(f, "{}{goal}", Self::RULE_PREFIX),
            Self::HasReplica => f.write_str(Self::HAS_REPLICA),
            Self::Other(text) => f.write_str(text),
        }
    }
}

impl From<Ineligibility> for String {
    fn from(cause: Ineligibility) -> Self {
        cause.to_string()
    }
}

impl From<String> for Ineligibility {
    fn from(text: String) -> Self {
        if let Some(goal) = text.strip_prefix(Self::RULE_PREFIX) {
            return Self::Rule(goal.to_owned());
        }
        if text == Self::HAS_REPLICA { Self::HasReplica } else { Self::Other(text) }
    }
}

impl Deferral {
    /// Whether the wait ends by itself, as limits and cooldowns do.
    pub fn is_transient(&self) -> bool {
        if let Self::Waiting { waited_ms, .. } = self {
            return waited_ms.to_duration() < STALLED_AFTER;
        }
        matches!(
            self,
            Self::RepositoryBusy
                | Self::SubjectBusy
                | Self::RepairAtLimit { .. }
                | Self::FileserverAtLimit { .. }
                | Self::RackAtLimit { .. }
                | Self::BytesAtLimit { .. }
                | Self::FleetAtLimit { .. }
                | Self::CoolingDown { .. }
        )
    }

    /// Returns the placement rules that exclude some destinations, if no other is left.
    pub fn excluding_rules(&self) -> impl Iterator<Item = &str> {
        let causes = if let Self::NoDestination { causes } = self { &causes[..] } else { &[] };
        causes.iter().filter_map(|(cause, _)| cause.rule())
    }

    /// Returns the number of possible destinations if every one of them already has a replica.
    pub fn occupied_fileservers(&self) -> Option<u32> {
        let Self::NoDestination { causes } = self else { return None };
        match causes.as_slice() {
            [(Ineligibility::HasReplica, count)] => Some(*count),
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
            Self::BytesAtLimit { scope, limit } => {
                write!(f, "{scope} is at its limit of {} in flight", format_size(*limit))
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
                write!(f, "{reason} (for {})", format_duration(waited_ms.to_duration()))
            }
            Self::QuorumAtRisk => {
                f.write_str("the step would leave too few replicas for a write quorum")
            }
            Self::ReplicaNeeded { others, replication_factor } => {
                let others_are = if *others == 1 { "other is" } else { "others are" };
                write!(
                    f,
                    "the replica is needed: {others} {others_are} known to be healthy, the \
                     replication factor is {replication_factor}"
                )
            }
            Self::AllowedReplicasNeeded { goal, allowed, replication_factor } => write!(
                f,
                "goal {goal} does not allow the replica, but it is needed: strict rules allow {}, \
                 the replication factor is {replication_factor}",
                format_count(*allowed, "healthy replica")
            ),
            Self::Unrecorded => f.write_str(crate::record::UNRECORDED_REFUSAL),
            Self::LastInZone => f.write_str("it is its zone's only replica; another zone has more"),
            Self::NoSource => f.write_str("no reachable replica has the authoritative checksum"),
            Self::NoDestination { causes } => write_no_destination(f, causes),
            Self::TooFewFileservers { replication_factor, fileservers, rules } => {
                write!(
                    f,
                    "replication factor {replication_factor} exceeds the {} that can store a \
                     replica",
                    format_count(*fileservers, "fileserver")
                )?;
                for rule in rules {
                    write!(f, "; placement rule {rule} excludes others")?;
                }
                Ok(())
            }
            Self::NotEnoughSpace { needed, placeable } => {
                let (needed, placeable) = format_size_pair(*needed, *placeable);
                write!(f, "needs {needed}, only {placeable} available")
            }
            Self::RuleUnavailable { goal, error } => {
                write!(f, "cannot check destinations against goal {goal}: {error}")
            }
            Self::NoWebhook => f.write_str("no webhook accepts notifications from this goal"),
            Self::Notified => f.write_str("notified"),
            Self::Paused { by, reason, .. } => write!(f, "paused by {by}: {reason}"),
            Self::Cancelled { by, until, reason } => {
                write!(f, "cancelled by {by} until a retry or {}: {reason}", utc(*until))
            }
            Self::OutsideWindow { window, opens_at } => {
                write!(f, "waiting for the window {window}, which opens at {}", utc(*opens_at))
            }
            Self::BreakerTripped { name } => write!(f, "blocked by circuit breaker {name}"),
            Self::OverBudget { goal, per_day } => write_over_budget(f, goal, *per_day),
            Self::FileserverDown { fileserver } => {
                write!(f, "fileserver {fileserver} is unreachable")
            }
            Self::Stuck { reason } => write!(f, "stuck: {reason}"),
            Self::Undone { by } => {
                write!(f, "stuck: this repair and goal {by} keep reverting each other")
            }
        }
    }
}

fn utc(time: Timestamp) -> impl std::fmt::Display {
    let time = chrono::DateTime::from_timestamp_millis(time.as_millis());
    time.unwrap_or(chrono::DateTime::<chrono::Utc>::MAX_UTC).format("%Y-%m-%d %H:%M UTC")
}

fn write_no_destination(
    f: &mut std::fmt::Formatter<'_>,
    causes: &[(Ineligibility, u32)],
) -> std::fmt::Result {
    f.write_str("no fileserver is eligible for the replica")?;
    for (index, (cause, count)) in causes.iter().enumerate() {
        let separator = if index == 0 { ": " } else { ", " };
        write!(f, "{separator}{count} {cause}")?;
    }
    Ok(())
}

fn write_over_budget(
    f: &mut std::fmt::Formatter<'_>,
    goal: &str,
    per_day: Option<u64>,
) -> std::fmt::Result {
    match per_day {
        Some(limit) => write!(f, "the budget for destructive repairs ({limit} a day) is spent")?,
        None => f.write_str("no admin has confirmed this destructive repair")?,
    }
    write!(f, "; see `trued goal approve {goal}`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn causes_are_stored_as_their_text() {
        let stored = serde_json::json!({
            "why": "no_destination",
            "causes": [
                ["excluded by goal eu", 2],
                ["already storing the repository", 3],
                ["not online", 1]
            ]
        });
        let deferral = Deferral::NoDestination {
            causes: vec![
                (Ineligibility::Rule("eu".to_owned()), 2),
                (Ineligibility::HasReplica, 3),
                (Ineligibility::other("not online"), 1),
            ],
        };
        assert_eq!(serde_json::to_value(&deferral).unwrap(), stored);
        assert_eq!(serde_json::from_value::<Deferral>(stored).unwrap(), deferral);
    }
}
