//! API types for purging a repository's unreachable objects and LFS objects.

use crate::ChangeResponse;
use crate::operation::{mutation_with_required_reason, operations};
use serde::{Deserialize, Serialize};
use trued_db::report::rows::PendingPruneState;
use trued_model::Timestamp;
use utoipa::ToSchema;

operations! {
    enum PurgeOperation;

    PurgeUnreachable(name: String) {
        id: "prunes_request",
        summary: "Permanently delete unreachable objects",
        method: Post,
        path: "/repositories/{name}/purge-unreachable",
        role: Admin,
        request: Json<PurgeUnreachableRequest>,
        response: ChangeResponse,
    }

    GetPurgeProgress(name: String) {
        id: "prunes_progress",
        summary: "Get the progress of the last purge",
        method: Get,
        path: "/repositories/{name}/purge-unreachable",
        role: Viewer,
        response: PurgeProgress,
    }

    PurgeLfs(name: String) {
        id: "lfs_purge",
        summary: "Permanently delete LFS objects",
        method: Post,
        path: "/repositories/{name}/purge-lfs",
        role: Admin,
        request: Json<PurgeLfsRequest>,
        response: PurgeLfsResponse,
    }
}

/// Request to delete a repository's unreachable objects from every fileserver and worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PurgeUnreachableRequest {
    /// Reason for the audit log. Required.
    pub reason: String,
    /// Also delete the earlier backup chains, once the new one is verified.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backups: bool,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

mutation_with_required_reason! {
    /// Request to permanently delete LFS objects from a repository and its backups.
    pub struct PurgeLfsRequest {
        /// 1 to 1,000 object IDs: SHA-256 hashes in lower-case hexadecimal.
        pub oids: Vec<String>,
    }
}

/// Result of a purge of LFS objects. A dry run shows how far an earlier purge has come.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PurgeLfsResponse {
    /// Human-readable description of the result.
    pub message: String,
    /// Whether anything was changed.
    pub changed: bool,
    /// Those of the object IDs that the LFS store or the backup store may still have.
    pub remaining: Vec<String>,
    /// The error of the last attempt to delete them, if that failed.
    pub error: Option<String>,
}

/// Progress of a repository's latest purge of unreachable objects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PurgeProgress {
    /// Time of the request.
    pub requested_at: Timestamp,
    /// Fileservers that may still store the objects, by name.
    pub remaining: Vec<PendingFileserver>,
    /// IDs of up to 1,000 forks that began before the purge and are running or were interrupted.
    /// Their replicas may store the objects until the forks are abandoned.
    pub unfinished_forks: Vec<i64>,
    /// Start times of the backup chains that may still store the objects, oldest first.
    pub backup_chains: Vec<Timestamp>,
    /// The error of the last attempt to delete one of those chains, if that failed.
    #[serde(default)]
    pub backup_error: Option<String>,
    /// Whether those chains are deleted once the new one is verified.
    #[serde(default)]
    pub deletes_backups: bool,
    /// Whether the new chain has yet to be written. `backup_chains` may be incomplete until then.
    #[serde(default)]
    pub awaits_backup: bool,
    /// Workers that may still store the objects, by ID.
    #[serde(default)]
    pub workers: Vec<PendingWorker>,
    /// Up to 1,000 forks, and forks of those. They keep their own objects.
    #[serde(default)]
    pub forks: Vec<UnpurgedFork>,
    /// The breaker of a recovery that the fileservers wait for: `rebuilt` or `recovered`.
    #[serde(default)]
    pub breaker: Option<String>,
}

/// A worker that has not deleted its copies of the repository yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PendingWorker {
    /// Component ID.
    pub worker: String,
    /// `queued` or `unavailable`.
    pub state: PendingPruneState,
}

/// A fork of a purged repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UnpurgedFork {
    /// Repository ID.
    pub id: i64,
    /// Repository name, or its last name if it was removed.
    pub name: String,
    /// Whether it was removed. Its replicas and backups remain for their retention.
    pub removed: bool,
}

/// A fileserver that has not been purged yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PendingFileserver {
    /// Fileserver name.
    pub fileserver: String,
    /// `queued`, `waiting for repair`, `no healthy replica`, `too few replicas` or `unavailable`.
    pub state: PendingPruneState,
    /// Whether it is known to store a replica, a quarantined or orphaned one, or an abandoned fork.
    pub has_copy: bool,
    /// The error of its last attempt, if that failed.
    #[serde(default)]
    pub error: Option<String>,
}
