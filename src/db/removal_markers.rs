//! Outbox of [`RemovalMarker`]s. A removal or undelete adds one row per replica in its own
//! transaction, and the row is deleted once the agent has stored the marker.

use super::transaction::{Tx, within};
use super::{Database, Result, SqlContext, on, on_writer};
use std::ops::RangeInclusive;
use trued_model::Timestamp;
use trued_model::contents::RemovalMarker;
use trued_model::grant::Endpoint;
use trued_model::id::{FileserverId, RepositoryId};

/// Repositories returned by one call of [`pending`].
const BATCH_SIZE: i64 = 16;

/// A marker that an agent has yet to store.
#[derive(Debug, Clone)]
pub struct PendingMarker {
    /// The repository.
    pub repository: RepositoryId,
    /// The fileserver of the replica.
    pub fileserver: FileserverId,
    /// That fileserver's agent.
    pub agent: Endpoint,
    /// The marker to store.
    pub marker: RemovalMarker,
}

/// Queues a marker for every replica. Call it while `removed_at` is set: after a removal, before an
/// undelete. An undelete is then dated after its removal even if the clock has stepped back.
pub(super) async fn enqueue(tx: &mut Tx, id: RepositoryId, removed: bool) -> Result<()> {
    within!(tx, c => sqlx::query(
        "/* removal_markers::enqueue */ INSERT INTO removal_markers (repository_id, \
         fileserver_id, removed, changed_at, version) \
         SELECT p.id, r.fileserver_id, $2, CASE WHEN $2 THEN p.removed_at WHEN k.now > \
         p.removed_at THEN k.now ELSE p.removed_at + 1 END, p.version \
         FROM clock k, repositories p JOIN replicas r ON r.repository_id = p.id WHERE p.id = $1 \
         ON CONFLICT (repository_id, fileserver_id) DO UPDATE \
         SET removed = excluded.removed, changed_at = excluded.changed_at, version = \
         excluded.version",
    )
    .bind(id).bind(removed).execute(c).await.map(drop))
    .sql_context("queueing removal markers")
}

/// Returns the markers for online fileservers of the first few repositories in `ids` that have any,
/// by repository.
///
/// # Errors
/// Fails on a database error.
pub async fn pending(
    db: &Database,
    ids: RangeInclusive<RepositoryId>,
) -> Result<Vec<PendingMarker>> {
    #[derive(sqlx::FromRow)]
    struct Row {
        repository_id: RepositoryId,
        fileserver_id: FileserverId,
        name: String,
        url: String,
        #[sqlx(flatten)]
        keys: super::rows::KeyColumns,
        removed: bool,
        changed_at: Timestamp,
        version: i64,
    }
    let rows: Vec<Row> = on!(db, p => sqlx::query_as(
        "/* removal_markers::pending */ WITH deliverable AS NOT MATERIALIZED ( \
         SELECT m.repository_id, m.fileserver_id, f.name, f.url, m.removed, m.changed_at, \
         m.version, c.public_key, c.next_public_key \
         FROM removal_markers m JOIN fileservers f ON f.id = m.fileserver_id \
         LEFT JOIN components c ON c.id = f.name AND c.revoked_at IS NULL \
         WHERE m.repository_id BETWEEN $1 AND $2 AND f.health = 'online' \
         AND f.empty_since IS NULL) SELECT * FROM deliverable \
         WHERE repository_id <= (SELECT max(repository_id) FROM (SELECT DISTINCT repository_id \
         FROM deliverable ORDER BY repository_id LIMIT $3) AS batch) ORDER BY repository_id",
    )
    .bind(*ids.start()).bind(*ids.end()).bind(BATCH_SIZE).fetch_all(p).await)
    .sql_context("reading pending removal markers")?;
    let markers = rows.into_iter().map(|row| PendingMarker {
        repository: row.repository_id,
        fileserver: row.fileserver_id,
        agent: Endpoint { name: row.name, url: row.url, keys: row.keys.into() },
        marker: RemovalMarker {
            removed: row.removed,
            changed_at: row.changed_at,
            version: row.version,
        },
    });
    Ok(markers.collect())
}

/// Deletes a delivered marker, unless a newer one has replaced it.
///
/// # Errors
/// Fails on a database error.
pub async fn acknowledge(db: &Database, delivered: &PendingMarker) -> Result<()> {
    on_writer!(db, p => sqlx::query(
        "/* removal_markers::acknowledge */ DELETE FROM removal_markers \
          WHERE repository_id = $1 AND fileserver_id = $2 AND changed_at = $3 AND removed = $4",
    )
    .bind(delivered.repository).bind(delivered.fileserver).bind(delivered.marker.changed_at)
    .bind(delivered.marker.removed).execute(p).await.map(drop))
    .sql_context("acknowledging a removal marker")
}

/// Deletes markers whose replica no longer exists, for example because its fileserver was lost.
///
/// # Errors
/// Fails on a database error.
pub async fn prune(db: &Database) -> Result<()> {
    on_writer!(db, p => sqlx::query(
        "/* removal_markers::prune */ DELETE FROM removal_markers WHERE (SELECT r.state \
         FROM replicas r WHERE r.repository_id = removal_markers.repository_id \
         AND r.fileserver_id = removal_markers.fileserver_id) IS NULL",
    )
    .execute(p).await.map(drop))
    .sql_context("pruning removal markers")
}
