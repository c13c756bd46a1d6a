//! Operation that lists the audit log.

use crate::error::AdminError;
use crate::state::Admin;
use trued_api_types::{AuditList, AuditLogEntry, AuditQuery, HistoryQuery};
use trued_db::access::audit::{self, AuditFilter, AuditRecord};

/// Lists audit log entries, newest first.
pub async fn list(admin: &Admin, query: AuditQuery) -> Result<AuditList, AdminError> {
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
    // An invalid detail must not hide the rest of the entry.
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
