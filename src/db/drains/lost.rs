//! Deletes the replica rows of lost fileservers once they have been replaced.
use super::{BATCH_SIZE, repositories_page};
use crate::purges::tombstone_if_empty;
use crate::transaction::{Tx, retrying, within};
use crate::values::Ids;
use crate::{Database, SqlContext, Result, on, repositories};
use trued_model::id::{FileserverId, RepositoryId};
use std::collections::BTreeSet;

/// Deletes replica rows of lost fileservers for one batch of repositories with IDs above `after`. A
/// row is deleted only if the repository was removed, or if its replication factor is met by live,
/// in-sync, verified replicas on countable online fileservers. Returns the number deleted and the
/// next cursor (`None` to start over).
///
/// # Errors
/// Fails on a database error.
pub async fn delete_lost_replicas(db: &Database, after: RepositoryId) -> Result<(u64, Option<RepositoryId>)> {
    let lost: Vec<FileserverId> = on!(db, p => sqlx::query_scalar(
        "/* drains::lost */ SELECT id FROM fileservers WHERE lost_at IS NOT NULL AND intent = 'evacuate'",
    )
    .fetch_all(p).await)
    .sql_context("listing lost fileservers")?;
    // Query each fileserver separately: a single query scanned all replicas, even though usually no
    // fileserver is lost.
    let mut stored = BTreeSet::new();
    for id in lost {
        stored.extend(repositories_page(db, id, after).await?);
    }
    let batch_size = usize::try_from(BATCH_SIZE).unwrap_or(usize::MAX);
    let window: Vec<RepositoryId> = stored.into_iter().take(batch_size).collect();
    let Some(end) = window.last().copied() else { return Ok((0, None)) };
    let ids = select_deletable(db, &Ids(window.iter().map(|id| id.0).collect())).await?;
    let deleted = if ids.0.is_empty() { 0 } else { retrying!(try_delete(db, &ids).await)? };
    Ok((deleted, (window.len() >= batch_size).then_some(end)))
}

/// Selects, without locking, the repositories whose lost replica appears deletable. After a large
/// loss few qualify for days. Locking them all on every pass would delay pushes and write a row per
/// lock.
async fn select_deletable(db: &Database, ids: &Ids) -> Result<Ids> {
    let sql = db.engine().sql(
        "/* drains::select_deletable, sqlite */ SELECT p.id FROM repositories p WHERE p.id IN (SELECT value FROM json_each($1)) \
            AND (p.removed_at IS NOT NULL \
              OR p.wanted <= (SELECT count(*) FROM replicas o JOIN fileservers g ON g.id = o.fileserver_id \
                      WHERE o.repository_id = p.id AND o.state = 'live' AND o.in_sync AND o.verified_at IS NOT NULL \
                        AND g.counts AND g.health = 'online'))",
        "/* drains::select_deletable, postgres */ SELECT p.id FROM repositories p WHERE p.id = ANY($1) \
            AND (p.removed_at IS NOT NULL \
              OR p.wanted <= (SELECT count(*) FROM replicas o JOIN fileservers g ON g.id = o.fileserver_id \
                      WHERE o.repository_id = p.id AND o.state = 'live' AND o.in_sync AND o.verified_at IS NOT NULL \
                        AND g.counts AND g.health = 'online'))",
    );
    on!(db, p => sqlx::query_scalar(sql).bind(ids).fetch_all(p).await)
        .sql_context("selecting replaced replicas of lost fileservers")
        .map(Ids)
}

async fn try_delete(db: &Database, ids: &Ids) -> Result<u64> {
    let mut tx = Tx::begin(db).await?;
    repositories::lock_all(&mut tx, ids).await?;
    let sql = tx.engine().sql(
        "/* drains::forget, sqlite */ DELETE FROM replicas WHERE repository_id IN (SELECT value FROM json_each($1)) \
            AND fileserver_id IN (SELECT id FROM fileservers WHERE lost_at IS NOT NULL AND intent = 'evacuate' AND health <> 'online') \
            AND (EXISTS (SELECT 1 FROM repositories p WHERE p.id = replicas.repository_id AND p.removed_at IS NOT NULL) \
              OR (NOT EXISTS (SELECT 1 FROM pushes u WHERE u.repository_id = replicas.repository_id AND u.state = 'open') \
                AND (SELECT count(*) FROM replicas o JOIN fileservers g ON g.id = o.fileserver_id \
                      WHERE o.repository_id = replicas.repository_id AND o.state = 'live' AND o.in_sync AND o.verified_at IS NOT NULL \
                        AND g.counts AND g.health = 'online') \
                 >= (SELECT p.wanted FROM repositories p WHERE p.id = replicas.repository_id)))",
        "/* drains::forget, postgres */ DELETE FROM replicas WHERE repository_id = ANY($1) \
            AND fileserver_id IN (SELECT id FROM fileservers WHERE lost_at IS NOT NULL AND intent = 'evacuate' AND health <> 'online') \
            AND (EXISTS (SELECT 1 FROM repositories p WHERE p.id = replicas.repository_id AND p.removed_at IS NOT NULL) \
              OR (NOT EXISTS (SELECT 1 FROM pushes u WHERE u.repository_id = replicas.repository_id AND u.state = 'open') \
                AND (SELECT count(*) FROM replicas o JOIN fileservers g ON g.id = o.fileserver_id \
                      WHERE o.repository_id = replicas.repository_id AND o.state = 'live' AND o.in_sync AND o.verified_at IS NOT NULL \
                        AND g.counts AND g.health = 'online') \
                 >= (SELECT p.wanted FROM repositories p WHERE p.id = replicas.repository_id)))",
    );
    let deleted =
        within!(&mut tx, c => sqlx::query(sql).bind(ids).execute(c).await.map(|result| result.rows_affected()))
            .sql_context("deleting replicas of lost fileservers")?;
    if deleted > 0 {
        tombstone_empty_repositories(&mut tx, ids).await?;
    }
    tx.commit().await?;
    Ok(deleted)
}

/// Replaces removed repositories that have no replicas left with tombstones, as a purge does.
async fn tombstone_empty_repositories(tx: &mut Tx, ids: &Ids) -> Result<()> {
    let sql = tx.engine().sql(
        "/* drains::emptied, sqlite */ SELECT p.id FROM repositories p WHERE p.id IN (SELECT value FROM json_each($1)) \
            AND p.removed_at IS NOT NULL AND NOT EXISTS (SELECT 1 FROM replicas r WHERE r.repository_id = p.id)",
        "/* drains::emptied, postgres */ SELECT p.id FROM repositories p WHERE p.id = ANY($1) \
            AND p.removed_at IS NOT NULL AND NOT EXISTS (SELECT 1 FROM replicas r WHERE r.repository_id = p.id)",
    );
    let emptied: Vec<RepositoryId> =
        within!(&mut *tx, c => sqlx::query_scalar(sql).bind(ids).fetch_all(c).await)
            .sql_context("selecting removed repositories without replicas")?;
    for id in emptied {
        tombstone_if_empty(tx, id).await?;
    }
    Ok(())
}
