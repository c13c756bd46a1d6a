//! API types for finished attempts, pushes and the audit log.

use super::RefChange;
use trued_db::report::AttemptRow;
use trued_model::Millis;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A page of finished attempts.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FinishedAttemptList {
    /// Time of the request.
    pub now: Millis,
    /// Attempts, by descending ID.
    pub attempts: Vec<AttemptRow>,
    /// Value of `before` for the next page; null on the last page.
    pub next: Option<i64>,
}

/// A page of a repository's pushes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PushList {
    /// Time of the request.
    pub now: Millis,
    /// Pushes, newest first.
    pub pushes: Vec<PushDetails>,
    /// Value of `before` for the next page; null on the last page.
    pub next: Option<i64>,
}

/// A push and its outcome.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PushDetails {
    /// Push ID.
    pub id: i64,
    /// `open`, `committed` or `aborted`.
    pub state: String,
    /// Repository version that the push is based on.
    pub base_version: i64,
    /// The router that handled it.
    pub router: String,
    /// The component that recovered it, if its router did not close it.
    pub recovered_by: Option<String>,
    /// Why it cannot be recovered automatically, if it needs an operator.
    pub undecided: Option<String>,
    /// The first of its ref updates.
    pub refs: Vec<RefChange>,
    /// Total number of ref updates.
    pub changes: i64,
    /// When the push started.
    pub opened_at: Millis,
    /// When the push finished.
    pub closed_at: Option<Millis>,
}

/// A page of the audit log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct AuditList {
    /// Time of the request.
    pub now: Millis,
    /// Entries, newest first. A page may be short even if another follows.
    pub changes: Vec<AuditLogEntry>,
    /// Value of `before` for the next page; null on the last page.
    pub next: Option<i64>,
}

/// An audit log entry.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct AuditLogEntry {
    /// Entry ID.
    pub id: i64,
    /// Time of the change.
    pub at: Millis,
    /// Token name, or `local` for a loopback request without a token.
    pub actor: String,
    /// The action, such as `goal.pause`.
    pub action: String,
    /// Name of the changed object.
    pub subject: String,
    /// Reason given for the change.
    pub reason: Option<String>,
    /// Old and new values.
    pub detail: serde_json::Value,
}
