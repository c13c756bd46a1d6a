//! RPC types for quarantining replicas, listing the quarantine and purging.

use crate::Millis;
use crate::id::RepositoryId;
use serde::{Deserialize, Serialize};

/// Moves a replica to quarantine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuarantineRequest {
    /// Human-readable reason.
    pub reason: String,
    /// The highest version known to the database. A replica with a higher version is left
    /// untouched.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<i64>,
}

/// The location of a quarantined replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuarantineResponse {
    /// Path relative to the root. If there is no active replica, this is the most recently
    /// quarantined one, which makes the request idempotent. `None` if neither exists.
    pub path: Option<String>,
    /// Bytes on disk.
    pub bytes: i64,
}

/// A quarantined replica, as described by its metadata file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuarantineEntry {
    /// Repository ID.
    pub repository: RepositoryId,
    /// Path relative to the root.
    pub path: String,
    /// When the replica was quarantined.
    pub since: Millis,
    /// Why the replica was quarantined.
    pub reason: String,
    /// Bytes on disk at that time.
    pub bytes: i64,
}

/// One page of quarantine entries, ordered bytewise by path and starting after a given path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuarantinePage {
    /// The entries on this page.
    pub entries: Vec<QuarantineEntry>,
    /// Whether more pages follow.
    pub more: bool,
}

/// Permanently deletes a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeRequest {
    /// The replica to delete.
    #[serde(rename = "what")]
    pub target: PurgeTarget,
    /// The highest version known to the database. A replica with a higher version is left
    /// untouched. `None` if the repository was permanently deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<i64>,
}

/// Selects the replica to purge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PurgeTarget {
    /// The replica at its normal path. It is quarantined first, so a partly deleted replica is
    /// never visible.
    Place {
        /// Human-readable reason.
        reason: String,
    },
    /// A quarantined replica.
    Quarantined {
        /// Path relative to the root.
        path: String,
    },
}

/// The result of a purge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeResponse {
    /// Whether the replica existed.
    pub existed: bool,
    /// Bytes freed.
    pub bytes: i64,
}
