//! The outbox of webhooks: one row per subscribed webhook and committed push or notification,
//! until delivery. Notifications have no order, so each is due from the start.
//!
//! The pushes of one webhook and repository form a queue in ID order. Only its first row has a
//! `due_at`, so a blocked queue costs one index entry however long it is. Rows are added and
//! acknowledged under the repository's row lock, which keeps that invariant and makes ID order the
//! commit order. Rows refer to no other table, so they outlive the push log and the repository.

use std::time::Duration;

use sqlx::types::Json;
use trued_model::attempt::Attempt;
use trued_model::event::{EventFinding, FleetEvent, FleetEventKind, GoalFilter};
use trued_model::finding::Deferral;
use trued_model::goal::Severity;
use trued_model::id::RepositoryId;
use trued_model::{Millis, Timestamp};

use crate::engine::transaction::{Tx, retry_conflicts};
use crate::events::FindingEventRow;
use crate::pushes::PushHandle;
use crate::repositories::lock;
use crate::{Database, DatabaseError, Result, SqlContext};

/// Maximum number of ref updates in an event. A push may have 100,000.
const MAX_COMMANDS: i64 = 1_000;

/// The kinds of event that go through the outbox. A webhook subscribes to each separately.
pub const KINDS: [FleetEventKind; 2] = [FleetEventKind::Push, FleetEventKind::Notification];

/// An undelivered event.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct WebhookEvent {
    pub id: i64,
    /// The payload of a notification, as a JSON object. `None` for a push.
    pub notification: Option<String>,
    /// `None` for a notification.
    pub repository_id: Option<RepositoryId>,
    /// Repository name at the time of the push, or the subject of a notification.
    pub repository: String,
    /// Push ID, or `None` for an adoption.
    pub push_id: Option<i64>,
    /// Repository version after the push.
    pub version: i64,
    /// The user who pushed, or an empty string for the server.
    pub pusher: String,
    /// The first ref updates, as a JSON array of `RefCommand`.
    pub commands: String,
    /// Whether `commands` omits any update.
    pub truncated: bool,
    /// Commit time.
    pub created_at: Timestamp,
    pub failures: i64,
}

/// Returns the name of the lease that the controller holds while it delivers to `webhook`.
pub fn lease_name(webhook: &str, kind: FleetEventKind) -> String {
    format!("webhook:{webhook}:{kind}")
}

/// Records events of this kind for `webhook` from now on. A subscription to notifications needs a
/// `filter`, which replaces the previous one. Idempotent.
pub async fn subscribe(
    db: &Database,
    webhook: &str,
    kind: FleetEventKind,
    filter: Option<&GoalFilter>,
) -> Result<()> {
    db.write(
        r"/* webhook_events::subscribe */
          INSERT INTO webhook_subscriptions (webhook, event, goal_filter)
          VALUES ($1, $2, $3)
              ON CONFLICT (webhook, event) DO UPDATE
             SET goal_filter = excluded.goal_filter
           WHERE webhook_subscriptions.goal_filter IS DISTINCT FROM excluded.goal_filter",
    )
    .bind(webhook)
    .bind(kind)
    .bind(filter.map(Json))
    .execute()
    .await
    .sql_context("subscribing a webhook")?;
    Ok(())
}

/// The state of one webhook's subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct SubscriptionStatus {
    /// Whether events are recorded for the webhook.
    pub subscribed: bool,
    /// Whether a controller is delivering them.
    pub active: bool,
    pub undelivered: i64,
}

/// Returns the state of a subscription, which need not exist.
pub async fn status(
    db: &Database,
    webhook: &str,
    kind: FleetEventKind,
) -> Result<SubscriptionStatus> {
    let lease = lease_name(webhook, kind);
    db.read(
        r"/* webhook_events::status */
          SELECT EXISTS (SELECT 1
                           FROM webhook_subscriptions
                          WHERE webhook = $1 AND event = $3) AS subscribed,
                 EXISTS (SELECT 1
                           FROM leases
                          WHERE name = $2 AND until > (SELECT now FROM clock)) AS active,
                 (SELECT count(*)
                    FROM webhook_events
                   WHERE webhook = $1 AND event = $3) AS undelivered",
    )
    .bind(webhook)
    .bind(&lease)
    .bind(kind)
    .fetch_one()
    .await
    .sql_context("reading a webhook's subscription")
}

/// Ends a subscription and deletes its events in batches. If interrupted, call it again.
pub async fn unsubscribe(db: &Database, webhook: &str, kind: FleetEventKind) -> Result<()> {
    let context = "unsubscribing a webhook";
    let mut tx = Tx::begin(db).await?;
    tx.query(
        r"/* webhook_events::unsubscribe */
          DELETE FROM webhook_subscriptions
           WHERE webhook = $1 AND event = $2",
    )
    .bind(webhook)
    .bind(kind)
    .execute()
    .await
    .sql_context(context)?;
    tx.commit().await?;
    loop {
        // Batches of 5,000 keep each write short. They go in descending order, so that a partly
        // deleted queue keeps its due row.
        let deleted = db
            .write(
                r"/* webhook_events::discard */
                  DELETE FROM webhook_events
                   WHERE id IN (SELECT id
                                  FROM webhook_events
                                 WHERE webhook = $1 AND event = $2
                                 ORDER BY repository_id DESC, id DESC
                                 LIMIT 5000)",
            )
            .bind(webhook)
            .bind(kind)
            .execute()
            .await
            .sql_context(context)?;
        if deleted == 0 {
            return Ok(());
        }
    }
}

/// Adds events for `push` and the rest of its batch, which must still be in state `batched`. The
/// repository row must be locked.
pub(crate) async fn add_batch(tx: &mut Tx, push: PushHandle) -> Result<()> {
    let sql = tx.engine().sql(
        r"/* webhook_events::add_batch, sqlite */
          INSERT INTO webhook_events
                 (webhook, repository_id, repository, push_id, version, pusher, commands,
                  truncated, created_at)
          SELECT s.webhook, p.id,
                 COALESCE(p.removed_name, p.name),
                 u.id,
                 u.base_version + 1,
                 u.pusher,
                 (SELECT json_group_array(json(value))
                    FROM (SELECT value FROM json_each(u.commands) LIMIT $3)),
                 json_array_length(u.commands) > $3,
                 (SELECT now FROM clock)
            FROM pushes u, repositories p, webhook_subscriptions s
           WHERE p.id = $1
             AND s.event = 'push'
             AND u.id IN (SELECT $2
                           UNION ALL
                          SELECT id
                            FROM pushes INDEXED BY pushes_batched
                           WHERE repository_id = $1 AND state = 'batched')
           ORDER BY u.id",
        r"/* webhook_events::add_batch, postgres */
          INSERT INTO webhook_events
                 (webhook, repository_id, repository, push_id, version, pusher, commands,
                  truncated, created_at)
          SELECT s.webhook, p.id,
                 COALESCE(p.removed_name, p.name),
                 u.id,
                 u.base_version + 1,
                 u.pusher,
                 (SELECT COALESCE(CAST(jsonb_agg(value) AS TEXT), '[]')
                    FROM (SELECT value FROM jsonb_array_elements(u.commands) LIMIT $3) listed),
                 jsonb_array_length(u.commands) > $3,
                 (SELECT now FROM clock)
            FROM pushes u, repositories p, webhook_subscriptions s
           WHERE p.id = $1
             AND s.event = 'push'
             AND u.id = ANY(ARRAY(SELECT id
                                    FROM pushes
                                   WHERE repository_id = $1 AND state = 'batched')
                              || CAST($2 AS BIGINT))
           ORDER BY u.id",
    );
    tx.query(sql)
        .bind(push.repository)
        .bind(push.id)
        .bind(MAX_COMMANDS)
        .execute()
        .await
        .sql_context("recording push events")?;
    mark_first_due(tx, push.repository).await
}

/// Adds events for an adoption, whose ref updates are unknown. The repository row must be locked
/// and have its new version.
pub(crate) async fn add_adoption(tx: &mut Tx, repository: RepositoryId) -> Result<()> {
    tx.query(
        r"/* webhook_events::add_adoption */
          INSERT INTO webhook_events
                 (webhook, repository_id, repository, version, pusher, commands, truncated,
                  created_at)
          SELECT s.webhook, p.id, p.name, p.version, '', '[]', TRUE, (SELECT now FROM clock)
            FROM repositories p, webhook_subscriptions s
           WHERE p.id = $1 AND s.event = 'push'",
    )
    .bind(repository)
    .execute()
    .await
    .sql_context("recording push events")?;
    mark_first_due(tx, repository).await
}

/// Makes the first event in each of the repository's queues due, unless it awaits a retry. First
/// attempts are due at time 0: they precede all retries, and a clock step cannot delay them.
async fn mark_first_due(tx: &mut Tx, repository: RepositoryId) -> Result<()> {
    tx.query(
        r"/* webhook_events::mark_first_due */
          UPDATE webhook_events
             SET due_at = 0
           WHERE due_at IS NULL
             AND id IN (SELECT (SELECT e.id
                                  FROM webhook_events e
                                 WHERE e.webhook = s.webhook
                                   AND e.event = 'push'
                                   AND e.repository_id = $1
                                 ORDER BY e.id
                                 LIMIT 1)
                          FROM webhook_subscriptions s
                         WHERE s.event = 'push')",
    )
    .bind(repository)
    .execute()
    .await
    .sql_context("scheduling push events")?;
    Ok(())
}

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
           WHERE event = 'notification' AND goal_filter IS NOT NULL
           ORDER BY webhook",
    )
    .fetch_all()
    .await
    .sql_context("reading the webhooks that get notifications")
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
    finding: FindingEventRow,
}

async fn try_notify(
    db: &Database,
    attempt: &Attempt,
    severity: Severity,
    webhooks: &[String],
    now: Timestamp,
) -> Result<bool> {
    let context = "recording a notification";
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
        .await
        .sql_context(context)?;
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
        .await
        .sql_context(context)?;
    let Some(row) = row.filter(|_| marked == 1) else {
        let reason = "the finding no longer awaits this notification";
        return Err(DatabaseError::Rejected(reason.to_owned()));
    };

    let is_first = row.notified_by.is_none();
    if is_first {
        let finding = EventFinding::from(row.finding);
        let subject = finding.display_name();
        let event = FleetEvent::notification(&attempt.goal, severity, finding, now);
        let payload = serde_json::json!(event).to_string();
        for webhook in webhooks {
            tx.query(
                r"/* webhook_events::add_notification */
                  INSERT INTO webhook_events
                         (webhook, event, repository, notification, created_at, due_at)
                  VALUES ($1, 'notification', $2, $3, $4, 0)",
            )
            .bind(webhook)
            .bind(&subject)
            .bind(&payload)
            .bind(now)
            .execute()
            .await
            .sql_context(context)?;
        }
    }
    tx.commit().await?;
    Ok(is_first)
}

/// Returns up to `limit` events that are due for `webhook`, with at most one push per repository.
pub async fn due(
    db: &Database,
    webhook: &str,
    kind: FleetEventKind,
    limit: u8,
) -> Result<Vec<WebhookEvent>> {
    db.read(
        r"/* webhook_events::due */
          SELECT id, repository_id, repository, push_id, version, pusher, commands, truncated,
                 notification, created_at, failures
            FROM webhook_events
           WHERE webhook = $1 AND event = $3 AND due_at <= (SELECT now FROM clock)
           ORDER BY due_at, id
           LIMIT $2",
    )
    .bind(webhook)
    .bind(i64::from(limit))
    .bind(kind)
    .fetch_all()
    .await
    .sql_context("reading due webhook events")
}

/// Deletes a delivered event and makes the next one of its repository due. Idempotent.
pub async fn acknowledge(db: &Database, event: &WebhookEvent) -> Result<()> {
    retry_conflicts(|| try_acknowledge(db, event)).await
}

async fn try_acknowledge(db: &Database, event: &WebhookEvent) -> Result<()> {
    // Pushes must not wait for this commit's sync. Losing it only repeats a delivery.
    let mut tx = Tx::begin_non_durable(db).await?;
    if let Some(repository) = event.repository_id {
        lock(&mut tx, repository).await?;
    }
    tx.query(
        r"/* webhook_events::acknowledge */
          DELETE FROM webhook_events
           WHERE id = $1 AND created_at = $2",
    )
    .bind(event.id)
    .bind(event.created_at)
    .execute()
    .await
    .sql_context("deleting a delivered event")?;
    if let Some(repository) = event.repository_id {
        mark_first_due(&mut tx, repository).await?;
    }
    tx.commit().await
}

/// Records a failed delivery and makes the event due again after `delay`.
pub async fn defer(
    db: &Database,
    event: &WebhookEvent,
    error: &str,
    delay: Duration,
) -> Result<()> {
    db.write(
        r"/* webhook_events::defer */
          UPDATE webhook_events
             SET failures = failures + 1,
                 error = $2,
                 due_at = (SELECT now FROM clock) + $3
           WHERE id = $1 AND due_at IS NOT NULL",
    )
    .bind(event.id)
    .bind(error)
    .bind(Millis::from(delay))
    .execute()
    .await
    .sql_context("recording a failed delivery")?;
    Ok(())
}
