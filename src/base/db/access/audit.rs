//! The audit log: who changed what, and why.

use sqlx::types::Json;
use trued_model::Timestamp;
use trued_model::circuit_breaker::CircuitBreaker;

use crate::engine::transaction::Tx;
use crate::{Database, Result, SqlContext};

/// An operator action to record.
#[derive(Debug, Clone)]
pub struct AuditEvent<'a> {
    pub actor: &'a str,
    /// The action, for example `fileserver.quiesce`.
    pub action: &'a str,
    /// Name of the affected object.
    pub subject: &'a str,
    pub reason: Option<&'a str>,
    /// Old and new values.
    pub detail: serde_json::Value,
}

/// An audit entry to be written in the same transaction as its change.
#[derive(Debug)]
pub(crate) struct PendingAuditEntry {
    actor: String,
    action: String,
    subject: String,
    reason: Option<String>,
    detail: serde_json::Value,
}

impl From<&AuditEvent<'_>> for PendingAuditEntry {
    fn from(event: &AuditEvent<'_>) -> Self {
        Self {
            actor: event.actor.to_owned(),
            action: event.action.to_owned(),
            subject: event.subject.to_owned(),
            reason: event.reason.map(str::to_owned),
            detail: event.detail.clone(),
        }
    }
}

impl PendingAuditEntry {
    /// Records that a circuit breaker tripped or reset automatically. The breaker's row is deleted
    /// soon after a reset, so only this entry explains why repairs stopped.
    pub(crate) fn for_breaker(breaker: &CircuitBreaker) -> Self {
        let (action, reason) = if breaker.tripped {
            ("breaker.hold", breaker.reason.as_str())
        } else {
            ("breaker.clear", "its cause has cleared")
        };
        Self {
            actor: "trued".to_owned(),
            action: action.to_owned(),
            subject: breaker.name.clone(),
            reason: Some(reason.to_owned()),
            detail: serde_json::json!({ "since": breaker.since }),
        }
    }

    pub(crate) async fn insert(&self, tx: &mut Tx) -> Result<()> {
        tx.query(
            r"/* audit::insert */
              INSERT INTO audit_log (at, actor, action, subject, reason, detail)
              SELECT now, $1, $2, $3, $4, $5
                FROM clock",
        )
        .bind(&self.actor)
        .bind(&self.action)
        .bind(&self.subject)
        .bind(&self.reason)
        .bind(Json(&self.detail))
        .execute()
        .await
        .sql_context("writing the audit log")?;
        Ok(())
    }
}

/// Appends an entry for a change that has already been made.
pub async fn append(db: &Database, event: &AuditEvent<'_>) -> Result<()> {
    db.write(
        r"/* audit::append */
          INSERT INTO audit_log (at, actor, action, subject, reason, detail)
          SELECT now, $1, $2, $3, $4, $5
            FROM clock",
    )
    .bind(event.actor)
    .bind(event.action)
    .bind(event.subject)
    .bind(event.reason)
    .bind(Json(&event.detail))
    .execute()
    .await
    .sql_context("appending to the audit log")?;
    Ok(())
}

/// Maximum ID range scanned per page. A selective filter may need several pages.
const MAX_SCAN_ROWS: i64 = 20_000;

#[derive(Debug, Clone, Default)]
pub struct AuditFilter {
    /// The actor; empty matches all.
    pub actor: String,
    /// The action; empty matches all.
    pub action: String,
    /// The affected object; empty matches all.
    pub subject: String,
}

#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct AuditRecord {
    pub id: i64,
    pub at: Timestamp,
    pub actor: String,
    pub action: String,
    /// Name of the affected object.
    pub subject: String,
    pub reason: Option<String>,
    /// Old and new values, as JSON.
    pub detail: Option<String>,
}

/// Returns up to `limit` entries with IDs below `before`, newest first, and the cursor for the next
/// page (`None` at the end).
pub async fn page(
    db: &Database,
    filter: &AuditFilter,
    before: Option<i64>,
    limit: i64,
) -> Result<(Vec<AuditRecord>, Option<i64>)> {
    let context = "reading the audit log";
    let (first, last): (Option<i64>, Option<i64>) = db
        .read(
            r"/* audit::id_range */
              SELECT (SELECT min(id) FROM audit_log), (SELECT max(id) FROM audit_log)",
        )
        .fetch_one()
        .await
        .sql_context(context)?;
    let (Some(first), Some(last)) = (first, last) else { return Ok((Vec::new(), None)) };

    let before = before.unwrap_or(i64::MAX).min(last + 1);
    let from = before.saturating_sub(MAX_SCAN_ROWS);
    let rows: Vec<AuditRecord> = db
        .read(
            r"/* audit::page */
              SELECT id, at, actor, action, subject, reason, CAST(detail AS TEXT) AS detail
                FROM audit_log
               WHERE id >= $1
                 AND id < $2
                 AND ($3 = '' OR actor = $3)
                 AND ($4 = '' OR action = $4)
                 AND ($5 = '' OR subject = $5)
               ORDER BY id DESC
               LIMIT $6",
        )
        .bind(from)
        .bind(before)
        .bind(&filter.actor)
        .bind(&filter.action)
        .bind(&filter.subject)
        .bind(limit)
        .fetch_all()
        .await
        .sql_context(context)?;

    let is_full = i64::try_from(rows.len()).is_ok_and(|count| count >= limit);
    // A page that is not full has exhausted its ID range, so the next page starts below it.
    let next = if is_full { rows.last().map_or(from, |row| row.id) } else { from };
    Ok((rows, (next > first).then_some(next)))
}
