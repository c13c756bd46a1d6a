//! Records the one notification of a finding whose repair is `notify`.

use sqlx::types::Json;
use trued_model::Timestamp;
use trued_model::attempt::Attempt;
use trued_model::event::{EventFinding, FleetEvent, GoalFilter};
use trued_model::finding::Deferral;
use trued_model::goal::Severity;

use super::insert;
use crate::engine::transaction::{Tx, retry_conflicts};
use crate::{Database, DatabaseError, Result};

/// A webhook that is subscribed to notifications.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct Recipient {
    pub webhook: String,
    #[sqlx(json)]
    pub goal_filter: GoalFilter,
}

pub async fn recipients(db: &Database) -> Result<Vec<Recipient>> {
    db.read(
        r"/* webhook_events::recipients */
          SELECT webhook, goal_filter
            FROM webhook_subscriptions
           WHERE event = 'notification'
           ORDER BY webhook",
    )
    .fetch_all()
    .await
}

/// Records a notification of the attempt's finding for each of `webhooks`, unless the finding has
/// had one. Returns whether it did. Either way the finding leaves the backlog: without a repair,
/// nothing retries it or waits for it to close.
///
/// # Errors
/// Returns [`DatabaseError::Rejected`] if the finding is closed or the attempt no longer runs it.
pub async fn notify(
    db: &Database,
    attempt: &Attempt,
    severity: Severity,
    webhooks: &[String],
) -> Result<bool> {
    let now = db.now().await?;
    retry_conflicts(|| try_notify(db, attempt, severity, webhooks, now)).await
}

#[derive(sqlx_macros::FromRow)]
struct NotifiedFindingRow {
    notified_by: Option<String>,
    #[sqlx(flatten)]
    finding: EventFinding,
}

async fn try_notify(
    db: &Database,
    attempt: &Attempt,
    severity: Severity,
    webhooks: &[String],
    now: Timestamp,
) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    let row: Option<NotifiedFindingRow> = tx
        .query(
            r"/* webhook_events::finding */
              SELECT n.notified_by, n.id, n.subject, COALESCE(r.removed_name, r.name) AS repository,
                     f.name AS fileserver, n.reason
                FROM findings n
                LEFT JOIN repositories r ON r.id = n.repository_id
                LEFT JOIN fileservers f ON f.id = n.fileserver_id
               WHERE n.id = $1",
        )
        .bind(attempt.finding_id)
        .fetch_optional()
        .await?;
    // Of two workers that believe they own the attempt, only one finds the finding running.
    let marked = tx
        .query(
            r"/* webhook_events::mark_notified */
              UPDATE findings
                 SET notified_by = $2,
                     repair = NULL,
                     state = 'waiting',
                     deferral = $3,
                     tries = 0,
                     waited_ms = 0
               WHERE id = $1
                 AND state = 'running'
                 AND EXISTS (SELECT 1
                               FROM attempts a
                              WHERE a.id = $4 AND a.epoch = $5 AND a.state = 'running')",
        )
        .bind(attempt.finding_id)
        .bind(&attempt.repair)
        .bind(Json(Deferral::Notified))
        .bind(attempt.id)
        .bind(attempt.epoch)
        .execute()
        .await?;
    let Some(row) = row.filter(|_| marked == 1) else {
        let reason = "the finding no longer awaits this notification";
        return Err(DatabaseError::Rejected(reason.to_owned()));
    };

    let is_first = row.notified_by.is_none();
    if is_first {
        let event = FleetEvent::notification(&attempt.goal, severity, row.finding, now);
        insert(&mut tx, webhooks, event).await?;
    }
    tx.commit().await?;
    Ok(is_first)
}
