//! The usage of owners.
//!
//! Triggers append each change of a repository's size or owner to `usage_changes`, in the
//! transaction that makes it. Folding them into `owners` costs the same however many repositories
//! an owner has, and does not change what the view `owner_usage` shows.

use trued_model::ByteSize;
use trued_model::id::RepositoryId;

use crate::engine::transaction::{Tx, retry_conflicts};
use crate::engine::values::Ids;
use crate::{Database, Result};

/// The most changes that one call folds. On SQLite, pushes wait for its transaction.
const BATCH_SIZE: i64 = 10_000;

/// Adds the oldest changes to their owners. Returns whether there were any.
pub async fn fold_changes(db: &Database) -> Result<bool> {
    // Without changes, no write transaction is needed.
    let sql = r"/* owners::has_changes */
        SELECT EXISTS (SELECT 1 FROM usage_changes)";
    let has_changes: bool = db.read(sql).scalar().await?;
    if has_changes {
        retry_conflicts(|| try_fold(db)).await?;
    }
    Ok(has_changes)
}

async fn try_fold(db: &Database) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    // Two controllers must not add the same change.
    let lock = r"/* owners::lock */
        UPDATE counters
           SET value = value
         WHERE name = 'owners'";
    tx.query(lock).execute().await?;

    // A range of IDs would not do: a change with a lower ID may commit between two statements.
    let oldest = r"/* owners::oldest_changes */
        SELECT id
          FROM usage_changes
         ORDER BY id
         LIMIT $1";
    let ids = Ids(tx.query(oldest).bind(BATCH_SIZE).scalars().await?);
    for sql in FOLD_STATEMENTS {
        // The tables may have been tiny when a cached plan was made.
        tx.query(sql).bind(&ids).uncached().execute().await?;
    }
    tx.commit().await
}

/// Statements that add the changes with the IDs `$1`, and delete them and the owners left empty.
const FOLD_STATEMENTS: [&str; 3] = [
    r"/* owners::add_changes */
      INSERT INTO owners
             (owner, repositories, git_bytes, lfs_bytes, shared_bytes, grown_since,
              grown_bytes, last_day_bytes)
      SELECT owner, sum(repositories), sum(git_bytes), sum(lfs_bytes), sum(shared_bytes),
             (SELECT (now / 86400000 - 1) * 86400000 FROM clock),
             sum(git_bytes + lfs_bytes), sum(git_bytes + lfs_bytes)
        FROM usage_changes
       WHERE id {IN $1}
       GROUP BY owner
          ON CONFLICT (owner) DO UPDATE
         SET repositories = owners.repositories + excluded.repositories,
             git_bytes = owners.git_bytes + excluded.git_bytes,
             lfs_bytes = owners.lfs_bytes + excluded.lfs_bytes,
             shared_bytes = owners.shared_bytes + excluded.shared_bytes,
             grown_since = excluded.grown_since,
             grown_bytes = excluded.grown_bytes
                           + CASE excluded.grown_since - owners.grown_since
                               WHEN 0 THEN owners.grown_bytes
                               WHEN 86400000 THEN owners.last_day_bytes
                               ELSE 0
                             END,
             last_day_bytes = excluded.last_day_bytes
                              + CASE excluded.grown_since - owners.grown_since
                                  WHEN 0 THEN owners.last_day_bytes
                                  ELSE 0
                                END",
    r"/* owners::delete_empty */
      DELETE FROM owners
       WHERE owner IN (SELECT owner
                         FROM usage_changes
                        WHERE id {IN $1})
         AND repositories = 0 AND git_bytes = 0 AND lfs_bytes = 0 AND shared_bytes = 0",
    r"/* owners::delete_changes */
      DELETE FROM usage_changes
       WHERE id {IN $1}",
];

/// Returns the owners that have grown most in about the last two days, and by how much.
pub async fn fastest_growing(db: &Database, limit: i64) -> Result<Vec<(String, ByteSize)>> {
    // One branch for the owners that last changed today, and one for yesterday, so that each reads
    // only the end of a range of the index.
    let sql = r"/* owners::fastest_growing */
        SELECT owner, grown_bytes
          FROM (SELECT owner, grown_bytes
                  FROM owners
                 WHERE grown_since = (SELECT (now / 86400000 - 1) * 86400000 FROM clock)
                   AND grown_bytes > 0
                 ORDER BY grown_bytes DESC
                 LIMIT $1) AS today
         UNION ALL
        SELECT owner, grown_bytes
          FROM (SELECT owner, grown_bytes
                  FROM owners
                 WHERE grown_since = (SELECT (now / 86400000 - 2) * 86400000 FROM clock)
                   AND grown_bytes > 0
                 ORDER BY grown_bytes DESC
                 LIMIT $1) AS yesterday
         ORDER BY grown_bytes DESC, owner
         LIMIT $1";
    db.read(sql).bind(limit).fetch_all().await
}

/// Returns what a storage limit counts for an owner: Git and LFS, also of removed repositories.
pub async fn usage(db: &Database, owner: &str) -> Result<ByteSize> {
    let sql = r"/* owners::usage */
        SELECT bytes
          FROM owner_usage
         WHERE owner = $1";
    Ok(db.read(sql).bind(owner).optional_scalar().await?.unwrap_or(ByteSize::ZERO))
}

/// Whether the owner's repositories, removed ones included, take more than `size` in one replica.
/// LFS objects count unless they are in an external store.
pub async fn stores_more_than(db: &Database, owner: &str, size: ByteSize) -> Result<bool> {
    // The exact view may read each repository of the owner, and the table spares large ones that.
    let sql = r"/* owners::stores_more_than */
        SELECT EXISTS (SELECT 1
                         FROM owners
                        WHERE owner = $1
                          AND git_bytes + shared_bytes
                              + CASE lfs_store WHEN 'fileservers' THEN lfs_bytes ELSE 0 END > $2)
            OR EXISTS (SELECT 1
                         FROM owner_usage
                        WHERE owner = $1
                          AND bytes + shared_bytes
                              - CASE lfs_store WHEN 'fileservers' THEN 0 ELSE lfs_bytes END > $2)
          FROM fleet_settings
         WHERE id = 1";
    db.read(sql).bind(owner).bind(size).scalar().await
}

/// Whether a storage limit is in force, and the repository's owner stores more than `size`.
pub async fn lacks_room(db: &Database, id: RepositoryId, size: ByteSize) -> Result<bool> {
    let sql = r"/* owners::limited_owner */
        SELECT owner
          FROM repositories
         WHERE id = $1 AND EXISTS (SELECT 1 FROM storage_limits)";
    let owner: Option<String> = db.read(sql).bind(id).optional_scalar().await?;
    match owner {
        Some(owner) => stores_more_than(db, &owner, size).await,
        None => Ok(false),
    }
}

/// Returns the first 100 owners whose growth a storage limit refuses.
pub async fn refused(db: &Database) -> Result<Vec<String>> {
    db.read(
        r"/* owners::refused */
          SELECT DISTINCT substr(n.subject, 7) AS owner
            FROM storage_limits l
           CROSS JOIN findings n
           WHERE n.goal = l.goal AND n.subject LIKE 'owner:%'
           ORDER BY owner
           LIMIT 100",
    )
    .scalars()
    .await
}
