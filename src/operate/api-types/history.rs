//! API types for events, finished attempts, pushes and the audit log.

use crate::operation::operations;
use crate::{HistoryQuery, RefChange};
use serde::{Deserialize, Serialize};
use trued_db::report::events::EventRow;
use trued_db::report::rows::{AttemptRow, PushState};
use trued_model::Timestamp;
use trued_model::event::EventKind;
use trued_model::id::RepositoryId;
use utoipa::ToSchema;

operations! {
    enum HistoryOperation;

    ListAuditLog {
        id: "history_changes",
        summary: "List the audit log, newest first",
        method: Get,
        path: "/audit",
        role: Viewer,
        request: Query<AuditQuery>,
        response: AuditList,
    }

    ListEvents {
        id: "events_list",
        summary: "List the fleet's history, newest first",
        method: Get,
        path: "/events",
        role: Viewer,
        request: Query<EventQuery>,
        response: EventList,
    }

    ListFinishedAttempts {
        id: "work_ended",
        summary: "List finished attempts, newest first",
        method: Get,
        path: "/attempts/ended",
        role: Viewer,
        request: Query<HistoryQuery>,
        response: FinishedAttemptList,
    }

    ListRepositoryPushes(name: String) {
        id: "push_log_list",
        summary: "List a repository's pushes, newest first",
        method: Get,
        path: "/repositories/{name}/pushes",
        role: Viewer,
        request: Query<PushLogQuery>,
        response: PushList,
    }

    ListPushes {
        id: "push_log_list_all",
        summary: "List the pushes to all repositories",
        method: Get,
        path: "/pushes",
        role: Viewer,
        request: Query<PushLogQuery>,
        response: PushList,
    }

    UndoPush(name: String) {
        id: "push_log_undo",
        summary: "Revert a push",
        method: Post,
        path: "/repositories/{name}/undo",
        role: Operator,
        request: Json<UndoPushRequest>,
        response: UndoPushResponse,
    }

    UndoPushes {
        id: "push_log_undo_many",
        summary: "Revert pushes to any repositories",
        method: Post,
        path: "/pushes/undo",
        role: Operator,
        request: Json<UndoPushesRequest>,
        response: UndoPushesResponse,
    }
}

pub const DEFAULT_EVENTS: u16 = 100;
pub const MAX_EVENTS: u16 = 10_000;

/// Selects events of the fleet's history.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct EventQuery {
    /// Return only events that lasted until this time or later, in Unix milliseconds.
    pub since: Option<Timestamp>,
    /// Return only events that began before this time, in Unix milliseconds.
    pub until: Option<Timestamp>,
    /// Return only events of this kind.
    pub kind: Option<EventKind>,
    /// Return only the events of the subject with this name.
    pub subject: Option<String>,
    /// Maximum number of events: 100 by default, and at most 10,000.
    pub limit: Option<u16>,
}

/// Events of the fleet's history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EventList {
    /// Time of the request.
    pub now: Timestamp,
    /// Events, from the latest start backwards.
    pub events: Vec<EventRow>,
    /// Whether the limit left out earlier events.
    pub truncated: bool,
}

/// A page of finished attempts.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FinishedAttemptList {
    /// Time of the request.
    pub now: Timestamp,
    /// Attempts, by descending ID.
    pub attempts: Vec<AttemptRow>,
    /// Value of `before` for the next page; null on the last page.
    pub next: Option<i64>,
}

/// A page of a repository's pushes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PushList {
    /// Time of the request.
    pub now: Timestamp,
    /// Pushes, newest first. A filtered page may be short even if another follows.
    pub pushes: Vec<PushDetails>,
    /// Value of `before` for the next page; null on the last page.
    pub next: Option<i64>,
}

/// A push and its outcome.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PushDetails {
    /// Push ID.
    pub id: i64,
    /// ID of the repository.
    pub repository_id: RepositoryId,
    /// Its current name, or `@ID` if it was removed.
    pub repository: String,
    /// `open`, `committed` or `aborted`.
    pub state: PushState,
    /// Repository version that the push is based on.
    pub base_version: i64,
    /// The router that handled it.
    pub router: String,
    /// The user who pushed, or the operator who changed the refs.
    pub pusher: String,
    /// The client's IP address; null for an operator's change or a mirror's pull.
    pub address: Option<String>,
    /// The name of the client's Git token, or the fingerprint of its SSH key, if it used one.
    pub credential: Option<String>,
    /// The component that recovered it, if its router did not close it.
    pub recovered_by: Option<String>,
    /// Why the push needs manual recovery; null if it does not.
    pub undecided: Option<String>,
    /// The ref updates, truncated for a large push. `changes` is the full count.
    pub refs: Vec<LoggedRefChange>,
    /// Total number of ref updates.
    pub changes: i64,
    /// When the push started.
    pub opened_at: Timestamp,
    /// When the push finished.
    pub closed_at: Option<Timestamp>,
}

/// A ref update in the push log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LoggedRefChange {
    /// Full ref name, or `HEAD`.
    pub name: String,
    /// Value before the push; null if the push created the ref.
    pub old: Option<String>,
    /// Value after the push; null if the push deleted the ref.
    pub new: Option<String>,
    /// Whether the update rewrote history or moved a tag; null if unknown or for a symbolic ref.
    pub forced: Option<bool>,
}

/// Request to revert a push.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UndoPushRequest {
    /// Push ID. Defaults to the latest committed push, unless that is an undo.
    #[serde(default)]
    pub push: Option<i64>,
    /// Revert the other refs even if some have moved since the push.
    #[serde(default)]
    pub skip_moved: bool,
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Report the change without applying it.
    #[serde(default)]
    pub dry_run: bool,
}

/// The result or preview of an undo.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UndoPushResponse {
    /// Human-readable summary.
    pub message: String,
    /// Whether any ref was changed.
    pub changed: bool,
    /// ID of the reverted push.
    pub push: i64,
    /// Its user.
    pub pusher: String,
    /// When it started.
    pub pushed_at: Timestamp,
    /// The updates that revert it.
    pub refs: Vec<RefChange>,
    /// Refs that are left unchanged because they have moved since.
    pub skipped: Vec<String>,
}

/// Request to revert pushes to any repositories.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UndoPushesRequest {
    /// IDs of up to 1,000 pushes to up to 100 repositories. The pushes to one repository are
    /// reverted together, so send them in one request.
    pub pushes: Vec<i64>,
    /// Revert a repository's other refs even if some have moved since.
    #[serde(default)]
    pub skip_moved: bool,
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Report the outcomes without applying them.
    #[serde(default)]
    pub dry_run: bool,
}

impl UndoPushesRequest {
    /// Maximum number of pushes in a request.
    pub const MAX_PUSHES: usize = 1_000;
    /// Maximum number of repositories in a request.
    pub const MAX_REPOSITORIES: usize = 100;
}

/// The result or preview of undoing several pushes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UndoPushesResponse {
    /// Whether any ref was changed.
    pub changed: bool,
    /// One entry per push, grouped by repository and newest first within it.
    pub pushes: Vec<PushUndoResult>,
}

/// What an undo did to one push, or would do in a dry run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PushUndoResult {
    /// Push ID.
    pub push: i64,
    /// Repository name; null if the log has no such push.
    pub repository: Option<String>,
    /// The outcome.
    pub outcome: UndoOutcome,
    /// The refs that were reverted or skipped, or the cause of the failure.
    pub message: String,
}

/// The outcome of undoing one push among several.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum UndoOutcome {
    /// All of its refs are reverted.
    Reverted,
    /// Its refs already have their earlier values.
    Unchanged,
    /// Some or all of its refs have moved since and are left alone. The others are reverted.
    Skipped,
    /// The undo was refused or could not be confirmed. Repeating it is safe.
    Failed,
}

/// A page of the audit log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct AuditList {
    /// Time of the request.
    pub now: Timestamp,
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
    pub at: Timestamp,
    /// Token name, or `local` for `admin.token`, direct access to the database or trusted loopback.
    pub actor: String,
    /// The action, such as `exception.add`.
    pub action: String,
    /// Name of the changed object.
    pub subject: String,
    /// Reason given for the change.
    pub reason: Option<String>,
    /// Old and new values.
    pub detail: serde_json::Value,
}

/// Filter and pagination parameters of the audit log.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AuditQuery {
    /// Filter by user.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub actor: String,
    /// Filter by action, such as `exception.add`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub action: String,
    /// Filter by subject name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub subject: String,
    /// Return only entries with an ID below this one.
    pub before: Option<i64>,
    /// Maximum number of entries to return.
    pub limit: Option<i64>,
}

/// Filter and pagination parameters of the push log.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PushLogQuery {
    /// Return only updates of this ref: a branch, a full ref name or `HEAD`.
    #[serde(rename = "ref")]
    pub ref_name: Option<String>,
    /// Return only the pushes of this user.
    pub user: Option<String>,
    /// Return only pushes that finished at or after this time, in Unix milliseconds.
    pub since: Option<Timestamp>,
    /// Return only pushes that finished before this time, in Unix milliseconds.
    pub until: Option<Timestamp>,
    /// Return only deletions and updates that were forced or could not be checked.
    #[serde(default)]
    pub forced: bool,
    /// Return only this push, with all of its ref updates.
    pub push: Option<i64>,
    /// Return only pushes older than the one with this ID.
    pub before: Option<i64>,
    /// Maximum number of pushes to return.
    pub limit: Option<i64>,
}
