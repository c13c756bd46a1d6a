//! The audit log: who changed what, and why.

use futures::future::BoxFuture;
use sqlx::types::Json;
use trued_model::Timestamp;
use trued_model::audit::AuditAction;

use crate::engine::transaction::{BegunTransaction, Transactional, Tx};
use crate::{Database, Result};

/// An action to record.
#[derive(Debug, Clone)]
pub struct AuditEvent<'a> {
    pub actor: &'a str,
    pub action: AuditAction,
    /// Name of the affected object.
    pub subject: &'a str,
    pub reason: Option<&'a str>,
    /// Old and new values.
    pub detail: serde_json::Value,
}

impl AuditEvent<'_> {
    pub(crate) async fn insert(&self, tx: &mut Tx) -> Result<()> {
        PendingEntry::from(self).insert(tx).await
    }
}

/// An [`AuditEvent`] that owns its text.
#[derive(Debug)]
struct PendingEntry {
    actor: String,
    action: AuditAction,
    subject: String,
    reason: Option<String>,
    detail: serde_json::Value,
}

impl From<&AuditEvent<'_>> for PendingEntry {
    fn from(event: &AuditEvent<'_>) -> Self {
        Self {
            actor: event.actor.to_owned(),
            action: event.action,
            subject: event.subject.to_owned(),
            reason: event.reason.map(str::to_owned),
            detail: event.detail.clone(),
        }
    }
}

impl PendingEntry {
    async fn insert(&self, tx: &mut Tx) -> Result<()> {
        tx.query(
            r"/* audit::insert */
              INSERT INTO audit_log (at, actor, action, subject, reason, detail)
              SELECT now, $1, $2, $3, $4, $5
                FROM clock",
        )
        .bind(&self.actor)
        .bind(self.action)
        .bind(&self.subject)
        .bind(&self.reason)
        .bind(Json(&self.detail))
        .execute()
        .await?;
        Ok(())
    }
}

/// A database handle whose transaction commits together with its audit entries, or not at all.
#[derive(Debug)]
#[must_use = "nothing is recorded until a change is made through the handle"]
pub struct Audited {
    db: Database,
    entries: Vec<PendingEntry>,
}

impl Audited {
    pub fn new(db: &Database, events: &[AuditEvent<'_>]) -> Self {
        Self { db: db.clone(), entries: events.iter().map(PendingEntry::from).collect() }
    }
}

impl Transactional for Audited {
    fn begin(&self) -> BoxFuture<'_, Result<BegunTransaction>> {
        Box::pin(async {
            let mut tx = Tx::begin(&self.db).await?;
            for entry in &self.entries {
                entry.insert(&mut tx).await?;
            }
            Ok(BegunTransaction(tx))
        })
    }

    fn unaudited(&self) -> &Database {
        &self.db
    }
}

impl Database {
    /// Returns a handle that records `event` with the change that is made through it.
    pub fn with_audit(&self, event: &AuditEvent<'_>) -> Audited {
        Audited::new(self, std::slice::from_ref(event))
    }
}

/// Appends an entry for a change that is not one transaction.
pub async fn append(db: &Database, event: &AuditEvent<'_>) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    event.insert(&mut tx).await?;
    tx.commit().await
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
    /// Not an [`AuditAction`], because another version may have written the entry.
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
    let (first, last): (Option<i64>, Option<i64>) = db
        .read(
            r"/* audit::id_range */
              SELECT (SELECT min(id) FROM audit_log), (SELECT max(id) FROM audit_log)",
        )
        .fetch_one()
        .await?;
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
        .await?;

    let is_full = i64::try_from(rows.len()).is_ok_and(|count| count >= limit);
    // A page that is not full has exhausted its ID range, so the next page starts below it.
    let next = if is_full { rows.last().map_or(from, |row| row.id) } else { from };
    Ok((rows, (next > first).then_some(next)))
}
