//! Records the creation of a repository, its pushes and its removal.
//!
//! The events of one webhook and repository are sent in ID order. Only the first has a `due_at`, so
//! a blocked repository costs one index entry however many events it has. Rows are added and
//! acknowledged under the repository's row lock, which keeps that invariant and makes ID order the
//! commit order.

use trued_model::event::{FleetEvent, FleetEventKind};
use trued_model::id::RepositoryId;

use super::{Audience, insert};
use crate::Result;
use crate::engine::transaction::Tx;

/// Maximum number of ref updates in an event. A push may have 100,000.
const MAX_COMMANDS: i64 = 1_000;

/// Adds events for `push` and the rest of its batch, which must still be in state `batched`. The
/// repository row must be locked.
pub(crate) async fn add_batch(tx: &mut Tx, repository: RepositoryId, push: i64) -> Result<()> {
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
    tx.query(sql).bind(repository).bind(push).bind(MAX_COMMANDS).execute().await?;
    mark_first_due(tx, repository).await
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
    .await?;
    mark_first_due(tx, repository).await
}

/// Adds events for a repository that the transaction has created or undeleted.
pub(crate) async fn add_created(tx: &mut Tx, id: RepositoryId, name: &str) -> Result<()> {
    add_lifecycle(tx, FleetEventKind::RepositoryCreated, id, name, "created").await
}

/// Adds events for a repository that the transaction has removed.
pub(crate) async fn add_removed(tx: &mut Tx, id: RepositoryId, name: &str) -> Result<()> {
    add_lifecycle(tx, FleetEventKind::RepositoryRemoved, id, name, "removed").await
}

async fn add_lifecycle(
    tx: &mut Tx,
    kind: FleetEventKind,
    id: RepositoryId,
    name: &str,
    verb: &str,
) -> Result<()> {
    let Some(audience) = Audience::of(tx, kind, None).await? else { return Ok(()) };
    let event = FleetEvent {
        repository: Some(name.to_owned()),
        repository_id: Some(id),
        ..FleetEvent::new(kind, audience.now, &format!("repository {name} was {verb}"))
    };
    insert(tx, &audience.webhooks, event).await?;
    mark_first_due(tx, id).await
}

/// Makes the first event in each of the repository's queues due, unless it awaits a retry. First
/// attempts are due at time 0: they precede all retries, and a clock step cannot delay them.
pub(super) async fn mark_first_due(tx: &mut Tx, repository: RepositoryId) -> Result<()> {
    tx.query(
        r"/* webhook_events::mark_first_due */
          UPDATE webhook_events
             SET due_at = 0
           WHERE due_at IS NULL
             AND id IN (SELECT (SELECT e.id
                                  FROM webhook_events e
                                 WHERE e.webhook = s.webhook
                                   AND e.queue = 'repository'
                                   AND e.repository_id = $1
                                 ORDER BY e.id
                                 LIMIT 1)
                          FROM webhook_subscriptions s
                         WHERE s.queue = 'repository')",
    )
    .bind(repository)
    .execute()
    .await?;
    Ok(())
}
