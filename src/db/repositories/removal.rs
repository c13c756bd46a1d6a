//! Repository removal, undelete and rename.
//!
//! Removal is one transaction and touches no disk. It frees the name immediately and takes the
//! replicas out of service. The repository can be restored until its retention period, which a goal
//! enforces, ends.
use super::import::ensure_name_unused;
use super::lock;
use crate::purges::tombstone_if_empty;
use crate::removal_markers;
use crate::rows::{self, RepositoryRow};
use crate::transaction::{Tx, retrying, within};
use crate::{Database, DatabaseError, SqlContext, Result, on};
use trued_model::Millis;
use trued_model::fleet::Repository;
use trued_model::id::RepositoryId;

/// How long a lost purge attempt blocks an undelete. Its worker may still be running, and its
/// grants are valid for a minute.
const LOST_PURGE_GRACE_MS: Millis = 120_000;

/// Marks a repository and its replicas as removed, and deletes the rows of unfinished replicas. A
/// repository without replicas becomes a tombstone immediately. Returns its previous state.
///
/// # Errors
/// Fails if the repository does not exist, or on a database error.
pub async fn remove(db: &Database, id: RepositoryId) -> Result<Repository> {
    retrying!(try_remove(db, id).await)
}

async fn try_remove(db: &Database, id: RepositoryId) -> Result<Repository> {
    let context = "removing a repository";
    let mut tx = Tx::begin(db).await?;
    let before = lock(&mut tx, id)
        .await?
        .filter(|row| row.removed_at.is_none())
        .ok_or_else(|| DatabaseError::Rejected(format!("repository {id} does not exist")))?;
    // Otherwise the name would redirect to an earlier, unrelated repository that had it.
    record_former_name(&mut tx, id).await?;
    within!(&mut tx, c => sqlx::query(
        "/* repositories::remove */ UPDATE repositories SET removed_at = (SELECT now FROM clock), \
           removed_name = name, name = '@' || CAST(id AS TEXT) WHERE id = $1",
    )
    .bind(id).execute(c).await.map(drop))
    .sql_context(context)?;
    within!(&mut tx, c => sqlx::query(
        "/* repositories::forget_half_made */ DELETE FROM replicas WHERE repository_id = $1 AND state = 'creating'",
    )
    .bind(id).execute(c).await.map(drop))
    .sql_context(context)?;
    // A replica that was already being removed may be deleted and cannot be used for an undelete.
    within!(&mut tx, c => sqlx::query(
        "/* repositories::maybe_gone */ UPDATE replicas SET in_sync = FALSE, checksum = NULL, checksum_key = NULL \
          WHERE repository_id = $1 AND state = 'removing'",
    )
    .bind(id).execute(c).await.map(drop))
    .sql_context(context)?;
    within!(&mut tx, c => sqlx::query(
        "/* repositories::remove_replicas */ UPDATE replicas SET state = 'removing', \
           state_since = (SELECT now FROM clock) WHERE repository_id = $1 AND state <> 'removing'",
    )
    .bind(id).execute(c).await.map(drop))
    .sql_context(context)?;
    removal_markers::enqueue(&mut tx, id, true).await?;
    tombstone_if_empty(&mut tx, id).await?;
    tx.commit().await?;
    Ok(before)
}

/// Restores a removed repository and all its replicas under `name`, and flags the replicas for
/// verification. A replica that was being purged stays out of sync until it is rebuilt.
///
/// # Errors
/// Fails if the repository is not removed, the name is used by a repository or an import, a purge
/// may be running, or no healthy replica remains, or on a database error.
pub async fn undelete(db: &Database, id: RepositoryId, name: &str) -> Result<Repository> {
    retrying!(try_undelete(db, id, name).await)
}

async fn try_undelete(db: &Database, id: RepositoryId, name: &str) -> Result<Repository> {
    let context = "restoring a repository";
    let mut tx = Tx::begin(db).await?;
    lock(&mut tx, id)
        .await?
        .filter(|row| row.removed_at.is_some())
        .ok_or_else(|| DatabaseError::Rejected(format!("repository {id} is not removed or was already purged")))?;
    ensure_name_available(&mut tx, name).await?;
    ensure_restorable(&mut tx, id).await?;
    removal_markers::enqueue(&mut tx, id, false).await?;
    record_former_name(&mut tx, id).await?;
    within!(&mut tx, c => sqlx::query(
        "/* repositories::undelete */ UPDATE repositories SET removed_at = NULL, removed_name = NULL, name = $2 \
          WHERE id = $1",
    )
    .bind(id).bind(name).execute(c).await.map(drop))
    .sql_context(context)?;
    within!(&mut tx, c => sqlx::query(
        "/* repositories::undelete_replicas */ UPDATE replicas SET state = 'live', \
           state_since = (SELECT now FROM clock), \
           out_of_sync_since = CASE WHEN in_sync THEN NULL \
                                    ELSE COALESCE(out_of_sync_since, (SELECT now FROM clock)) END \
          WHERE repository_id = $1 AND state = 'removing'",
    )
    .bind(id).execute(c).await.map(drop))
    .sql_context(context)?;
    // Inventory comparisons skipped these replicas while the repository was removed.
    within!(&mut tx, c => sqlx::query(
        "/* repositories::doubt_all */ INSERT INTO inventory (repository_id, fileserver_id, found, generation, since) \
         SELECT r.repository_id, r.fileserver_id, 'changed', f.inventory_generation, (SELECT now FROM clock) \
           FROM replicas r JOIN fileservers f ON f.id = r.fileserver_id WHERE r.repository_id = $1 \
         ON CONFLICT (repository_id, fileserver_id) DO NOTHING",
    )
    .bind(id).execute(c).await.map(drop))
    .sql_context(context)?;
    let after = lock(&mut tx, id).await?;
    tx.commit().await?;
    after.ok_or_else(|| DatabaseError::Rejected(format!("repository {id} no longer exists")))
}

/// Fails if no healthy replica remains or a purge may be running.
async fn ensure_restorable(tx: &mut Tx, id: RepositoryId) -> Result<()> {
    let (healthy, purging, lost): (i64, i64, i64) = within!(tx, c => sqlx::query_as(
        "/* repositories::ensure_restorable */ SELECT \
            (SELECT count(*) FROM replicas WHERE repository_id = $1 AND in_sync), \
            (SELECT count(*) FROM attempts WHERE repository_id = $1 AND state = 'running'), \
            (SELECT count(*) FROM attempt_history WHERE repository_id = $1 AND step = 'purge' AND outcome = 'lost' \
                AND finished_at > (SELECT now FROM clock) - $2)",
    )
    .bind(id).bind(LOST_PURGE_GRACE_MS).fetch_one(c).await)
    .sql_context("checking a removed repository's replicas")?;
    if healthy == 0 {
        return Err(DatabaseError::Rejected(format!("repository {id} has no healthy replica left")));
    }
    if purging + lost > 0 {
        return Err(DatabaseError::Rejected(format!(
            "a replica of repository {id} is being purged; try again in two minutes"
        )));
    }
    Ok(())
}

/// Renames a repository.
///
/// # Errors
/// Fails if the repository does not exist or the name is used by a repository or an import, or on a
/// database error.
pub async fn rename(db: &Database, id: RepositoryId, name: &str) -> Result<()> {
    retrying!(try_rename(db, id, name).await)
}

async fn try_rename(db: &Database, id: RepositoryId, name: &str) -> Result<()> {
    let context = "renaming a repository";
    let mut tx = Tx::begin(db).await?;
    lock(&mut tx, id)
        .await?
        .filter(|row| row.removed_at.is_none())
        .ok_or_else(|| DatabaseError::Rejected(format!("repository {id} does not exist")))?;
    ensure_name_available(&mut tx, name).await?;
    record_former_name(&mut tx, id).await?;
    within!(&mut tx, c => sqlx::query("/* repositories::rename */ UPDATE repositories SET name = $2 WHERE id = $1")
        .bind(id).bind(name).execute(c).await.map(drop))
    .sql_context(context)?;
    // Verification rewrites the name in each replica's metadata, which a database rebuild depends
    // on.
    within!(&mut tx, c => sqlx::query(
        "/* repositories::renamed */ INSERT INTO inventory (repository_id, fileserver_id, found, generation, since) \
         SELECT r.repository_id, r.fileserver_id, 'changed', f.inventory_generation, (SELECT now FROM clock) \
           FROM replicas r JOIN fileservers f ON f.id = r.fileserver_id \
          WHERE r.repository_id = $1 AND r.state IN ('live', 'leaving') \
         ON CONFLICT (repository_id, fileserver_id) DO NOTHING",
    )
    .bind(id).execute(c).await.map(drop))
    .sql_context(context)?;
    tx.commit().await
}

/// Fails if a repository or an import in progress uses the name. Taking an import's name would
/// prevent it from finishing.
async fn ensure_name_available(tx: &mut Tx, name: &str) -> Result<()> {
    ensure_name_unused(tx, name).await?;
    let importing: i64 = within!(tx, c => sqlx::query_scalar(
        "/* repositories::name_is_coming */ SELECT count(*) FROM imports WHERE name = $1",
    )
    .bind(name).fetch_one(c).await)
    .sql_context("checking for an import with the same name")?;
    if importing > 0 {
        return Err(DatabaseError::Rejected(format!("an import of {name} is in progress")));
    }
    Ok(())
}

/// Records the current name as a former name, for redirects and to recognize replicas that still
/// store it. A removed repository released its name earlier, so it does not become the name's
/// latest owner again.
async fn record_former_name(tx: &mut Tx, id: RepositoryId) -> Result<()> {
    within!(tx, c => sqlx::query(
        "/* repositories::record_former_name */ INSERT INTO former_names (repository_id, name, generation) \
         SELECT r.id, COALESCE(r.removed_name, r.name), \
                COALESCE((SELECT max(n.generation) + 1 FROM former_names n WHERE n.name = r.name), 0) \
           FROM repositories r WHERE r.id = $1 \
         ON CONFLICT (repository_id, name) DO UPDATE SET generation = excluded.generation \
          WHERE excluded.generation > former_names.generation",
    )
    .bind(id).execute(c).await.map(drop))
    .sql_context("recording a former repository name")
}

/// Returns whether the repository formerly had this name.
///
/// # Errors
/// Fails on a database error.
pub async fn had_name(db: &Database, id: RepositoryId, name: &str) -> Result<bool> {
    let known: i64 = on!(db, p => sqlx::query_scalar(
        "/* repositories::had_name */ SELECT count(*) FROM former_names WHERE repository_id = $1 AND name = $2",
    )
    .bind(id).bind(name).fetch_one(p).await)
    .sql_context("reading former repository names")?;
    Ok(known > 0)
}

/// Returns the removed repositories that had this name, most recently removed first, each under
/// that name.
///
/// # Errors
/// Fails on a database error.
pub async fn removed_by_name(db: &Database, name: &str) -> Result<Vec<Repository>> {
    let found: Vec<RepositoryRow> = on!(db, p => sqlx::query_as(
        "/* repositories::removed_by_name */ SELECT id, removed_name AS name, object_format, bytes, wanted, seats, \
                version, checksum, checksum_key, push_epoch, repair_epoch, write_lock_until, removed_at \
           FROM repositories WHERE removed_name = $1 AND removed_at IS NOT NULL ORDER BY removed_at DESC LIMIT 100",
    )
    .bind(name).fetch_all(p).await)
    .sql_context("looking up removed repositories")?;
    rows::convert_all(found)
}

/// Returns a page of removed repositories with IDs above `after`, each under its last name.
///
/// # Errors
/// Fails on a database error.
pub async fn removed_page(db: &Database, after: RepositoryId, limit: i64) -> Result<Vec<Repository>> {
    let found: Vec<RepositoryRow> = on!(db, p => sqlx::query_as(
        "/* repositories::removed_page */ SELECT id, COALESCE(removed_name, name) AS name, object_format, bytes, \
                wanted, seats, version, checksum, checksum_key, push_epoch, repair_epoch, write_lock_until, removed_at \
           FROM repositories WHERE removed_at IS NOT NULL AND id > $1 ORDER BY id LIMIT $2",
    )
    .bind(after).bind(limit).fetch_all(p).await)
    .sql_context("listing removed repositories")?;
    rows::convert_all(found)
}
