//! Requests and results of the calls that quarantine or purge a replica.

use serde::{Deserialize, Serialize};

use crate::ByteSize;

/// Moves a replica to quarantine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuarantineRequest {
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
    pub bytes: ByteSize,
}

/// Permanently deletes a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeRequest {
    pub target: PurgeTarget,
    /// The highest version known to the database. A replica with a higher version is left
    /// untouched. `None` if the repository was permanently deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<i64>,
    /// Whether the fileserver should have a replica. Its LFS objects then stay, even while that
    /// replica is missing.
    #[serde(default)]
    pub keeps_lfs_objects: bool,
}

/// Selects the replica to purge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PurgeTarget {
    /// The replica at its normal path. It is quarantined first, so a partly deleted replica is
    /// never visible.
    Active { reason: String },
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
    pub bytes: ByteSize,
}
