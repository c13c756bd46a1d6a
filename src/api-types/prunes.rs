//! API types for purging a repository's unreachable objects and LFS objects.

use serde::{Deserialize, Serialize};
use trued_model::Timestamp;
use utoipa::ToSchema;

/// Request to delete a repository's unreachable objects from every fileserver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PurgeUnreachableRequest {
    /// Reason for the audit log. Required.
    pub reason: String,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Request to permanently delete LFS objects from a repository and its backups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PurgeLfsRequest {
    /// 1 to 1,000 object IDs: SHA-256 hashes in lower-case hexadecimal.
    pub oids: Vec<String>,
    /// Reason for the audit log. Required.
    pub reason: String,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Progress of a repository's latest purge of unreachable objects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PurgeProgress {
    /// Time of the request.
    pub requested_at: Timestamp,
    /// Fileservers that may still store the objects, by name.
    pub remaining: Vec<PendingFileserver>,
    /// Start times of the backup chains that may still store the objects, oldest first.
    pub backup_chains: Vec<i64>,
}

/// A fileserver that has not been purged yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PendingFileserver {
    /// Fileserver name.
    pub fileserver: String,
    /// `queued`, `waiting for repair`, `no healthy replica`, `too few replicas` or `unavailable`.
    pub state: String,
    /// Whether it is known to store a replica, or a quarantined or orphaned one.
    pub has_copy: bool,
}
