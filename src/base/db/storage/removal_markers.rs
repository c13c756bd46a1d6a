//! Outbox of [`RemovalMarker`]s. A removal or undelete adds one row per replica in its own
//! transaction, and the row is deleted once the agent has stored the marker.

use std::ops::RangeInclusive;

use trued_model::Timestamp;
use trued_model::contents::RemovalMarker;
use trued_model::grant::Endpoint;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::sql::AgentKeys;

use crate::engine::transaction::Tx;
use crate::{Database, Result};

/// Repositories returned by one call of [`pending`].
const BATCH_SIZE: i64 = 16;

/// A marker that an agent has yet to store.
#[derive(Debug, Clone)]
pub struct PendingMarker {
    pub repository: RepositoryId,
    pub fileserver: FileserverId,
    pub agent: Endpoint,
    pub marker: RemovalMarker,
}

/// The change that a marker announces.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MarkerKind {
    Removed,
    Undeleted,
}

/// Queues a marker for every replica. Call it while `removed_at` is set: after a removal, before an
/// undelete. An undelete is then dated after its removal even if the clock has stepped back.
pub(crate) async fn enqueue(tx: &mut Tx, id: RepositoryId, kind: MarkerKind) -> Result<()> {
    tx.query(
        r"/* removal_markers::enqueue */
          INSERT INTO removal_markers (repository_id, fileserver_id, removed, changed_at, version)
          SELECT p.id, r.fileserver_id, $2,
                 CASE
                   WHEN $2 THEN p.removed_at
                   WHEN k.now > p.removed_at THEN k.now
                   ELSE p.removed_at + 1
                 END,
                 p.version
            FROM clock k, repositories p
            JOIN replicas r ON r.repository_id = p.id
           WHERE p.id = $1
              ON CONFLICT (repository_id, fileserver_id) DO UPDATE
             SET removed = excluded.removed,
                 changed_at = excluded.changed_at,
                 version = excluded.version",
    )
    .bind(id)
    .bind(kind == MarkerKind::Removed)
    .execute()
    .await?;
    Ok(())
}

/// A row of `removal_markers` with the endpoint of its agent.
#[derive(sqlx_macros::FromRow)]
struct MarkerRow {
    repository_id: RepositoryId,
    fileserver_id: FileserverId,
    name: String,
    url: String,
    #[sqlx(flatten)]
    keys: AgentKeys,
    removed: bool,
    changed_at: Timestamp,
    version: i64,
}

/// Returns the markers for online fileservers of the first few repositories in `ids` that have any,
/// by repository.
pub async fn pending(
    db: &Database,
    ids: RangeInclusive<RepositoryId>,
) -> Result<Vec<PendingMarker>> {
    let rows: Vec<MarkerRow> = db
        .read(
            r"/* removal_markers::pending */
              WITH deliverable AS NOT MATERIALIZED (
                SELECT m.repository_id, m.fileserver_id, f.name, f.url, m.removed, m.changed_at,
                       m.version, c.public_key, c.next_public_key
                  FROM removal_markers m
                  JOIN fileservers f ON f.id = m.fileserver_id
                  LEFT JOIN components c ON c.id = f.name AND c.revoked_at IS NULL
                 WHERE m.repository_id BETWEEN $1 AND $2
                   AND f.health = 'online'
                   AND f.empty_since IS NULL
              )
              SELECT *
                FROM deliverable
               WHERE repository_id <= (
                       SELECT max(repository_id)
                         FROM (SELECT DISTINCT repository_id
                                 FROM deliverable
                                ORDER BY repository_id
                                LIMIT $3) AS batch)
               ORDER BY repository_id",
        )
        .bind(*ids.start())
        .bind(*ids.end())
        .bind(BATCH_SIZE)
        .fetch_all()
        .await?;
    let markers = rows.into_iter().map(|row| PendingMarker {
        repository: row.repository_id,
        fileserver: row.fileserver_id,
        agent: Endpoint { name: row.name, url: row.url, keys: row.keys.0 },
        marker: RemovalMarker {
            removed: row.removed,
            changed_at: row.changed_at,
            version: row.version,
        },
    });
    Ok(markers.collect())
}

/// Deletes a delivered marker, unless a newer one has replaced it.
pub async fn acknowledge(db: &Database, delivered: &PendingMarker) -> Result<()> {
    db.write(
        r"/* removal_markers::acknowledge */
          DELETE FROM removal_markers
           WHERE repository_id = $1
             AND fileserver_id = $2
             AND changed_at = $3
             AND removed = $4",
    )
    .bind(delivered.repository)
    .bind(delivered.fileserver)
    .bind(delivered.marker.changed_at)
    .bind(delivered.marker.removed)
    .execute()
    .await?;
    Ok(())
}

/// Deletes markers whose replica no longer exists, for example because its fileserver was lost.
pub async fn delete_orphaned(db: &Database) -> Result<()> {
    db.write(
        r"/* removal_markers::delete_orphaned */
          DELETE FROM removal_markers
           WHERE (SELECT r.state
                    FROM replicas r
                   WHERE r.repository_id = removal_markers.repository_id
                     AND r.fileserver_id = removal_markers.fileserver_id) IS NULL",
    )
    .execute()
    .await?;
    Ok(())
}
