//! Backup requests and status.

use crate::ChangeResponse;
use crate::operation::operations;
use serde::{Deserialize, Serialize};
use trued_model::Timestamp;
use utoipa::ToSchema;

operations! {
    enum BackupOperation;

    RequestBackup(name: String) {
        id: "repositories_back_up",
        summary: "Back up now",
        method: Post,
        path: "/repositories/{name}/backup",
        role: Operator,
        request: Json<BackupRequest>,
        response: ChangeResponse,
    }
}

/// Requests a backup of a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupRequest {
    /// Start a new chain with a full backup.
    #[serde(default)]
    pub full: bool,
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// The state of a repository's backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupStatus {
    /// Whether the repository has changed since its last backup, or a backup was requested.
    pub due: bool,
    /// Time of the last backup point; null if there is none.
    pub backed_up_at: Option<Timestamp>,
    /// Repository version at that point.
    pub version: Option<i64>,
    /// When the newest chain last passed a trial restore; null if it has not.
    pub verified_at: Option<Timestamp>,
    /// Why a trial restore failed; null once a chain has passed.
    pub error: Option<String>,
    /// Number of chains that have not expired.
    pub chains: usize,
}
