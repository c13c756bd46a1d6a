//! Operations for the audit log, and pagination of lists that start with the newest entry.

use super::error::AdminError;
use super::state::Admin;
use serde::Deserialize;
use trued_api_types::{AuditList, AuditLogEntry};
use trued_db::audit::{self, AuditFilter, AuditRecord};
use utoipa::ToSchema;

/// Default page size.
const DEFAULT_PAGE_SIZE: i64 = 20;
const MAX_PAGE_SIZE: i64 = 10_000;

/// Pagination parameters of a newest-first list.
#[derive(Debug, Clone, Copy, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HistoryQuery {
    /// Return only entries with an ID below this one.
    pub(super) before: Option<i64>,
    /// Maximum number of entries to return.
    pub(super) limit: Option<i64>,
}

impl HistoryQuery {
    /// Returns the exclusive upper bound on IDs.
    #[must_use]
    pub fn before(self) -> i64 {
        self.before.unwrap_or(i64::MAX)
    }

    /// Returns the page size, clamped to the allowed range.
    #[must_use]
    pub fn limit(self) -> i64 {
        self.limit.unwrap_or(DEFAULT_PAGE_SIZE).clamp(1, MAX_PAGE_SIZE)
    }
}

/// Filter and pagination parameters of the audit log.
#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AuditQuery {
    /// Filter by user.
    #[serde(default)]
    actor: String,
    /// Filter by action, such as `goal.pause`.
    #[serde(default)]
    action: String,
    /// Filter by subject name.
    #[serde(default)]
    subject: String,
    /// Return only entries with an ID below this one.
    before: Option<i64>,
    /// Maximum number of entries to return.
    limit: Option<i64>,
}

/// Lists audit log entries, newest first.
///
/// # Errors
/// Fails on a database error.
pub async fn changes(admin: &Admin, query: AuditQuery) -> Result<AuditList, AdminError> {
    let limit = HistoryQuery { before: None, limit: query.limit }.limit();
    let filter = AuditFilter { actor: query.actor, action: query.action, subject: query.subject };
    let (rows, next) = audit::page(&admin.db, &filter, query.before, limit).await?;
    Ok(AuditList {
        now: admin.db.now().await?,
        changes: rows.into_iter().map(audit_entry).collect(),
        next,
    })
}

fn audit_entry(row: AuditRecord) -> AuditLogEntry {
    let detail = row.detail.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default();
    AuditLogEntry {
        id: row.id,
        at: row.at,
        actor: row.actor,
        action: row.action,
        subject: row.subject,
        reason: row.reason,
        detail,
    }
}
