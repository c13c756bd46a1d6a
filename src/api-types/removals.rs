//! API types for removing, restoring and renaming repositories, and for quarantined and adopted
//! replicas.

use serde::{Deserialize, Serialize};
use trued_model::Timestamp;
use utoipa::ToSchema;

/// Request to remove a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoveRepositoryRequest {
    /// Reason for the audit log. Required.
    pub reason: String,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Request to restore a removed repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UndeleteRepositoryRequest {
    /// Name to restore it under. Defaults to its former name.
    #[serde(default)]
    pub name: Option<String>,
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Request to rename a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RenameRepositoryRequest {
    /// The new name.
    pub name: String,
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// A quarantined replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QuarantinedReplicaDetails {
    /// Name of the fileserver that stores it.
    pub fileserver: String,
    /// Path relative to the agent's storage root.
    pub path: String,
    /// When it was quarantined.
    pub since: Timestamp,
    /// Why it was quarantined.
    pub reason: String,
    /// Bytes on disk.
    pub bytes: i64,
}

/// Request to make one replica authoritative.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AdoptReplicaRequest {
    /// Name of the fileserver that stores the replica.
    pub from: String,
    /// Reason for the audit log. Required.
    pub reason: String,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}
