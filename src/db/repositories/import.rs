//! Repository imports: allocate an ID and fileservers, create the replicas, then create the
//! repository in one transaction.
//!
//! Goals do not see an import before that transaction. An interrupted import leaves a row and
//! staged data on disks, and can be resumed.
use super::{MAX_REPLICATION_FACTOR, lock};
use crate::transaction::{Tx, retrying, within};
use crate::values::{parse_enum, to_u32};
use crate::{Database, DatabaseError, Result, SqlContext, on};
use sqlx::types::Json;
use std::collections::BTreeMap;
use trued_model::checksum::Checksum;
use trued_model::fleet::{ObjectFormat, Repository, quorum};
use trued_model::id::{FileserverId, RepositoryId};

/// An import in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Import {
    /// ID reserved for the repository.
    pub id: RepositoryId,
    /// Repository name.
    pub name: String,
    /// Git object hash algorithm.
    pub object_format: ObjectFormat,
    /// Replication factor.
    pub replication_factor: u32,
    /// Estimated size in bytes.
    pub bytes: i64,
    /// Fileservers chosen for the replicas.
    pub fileservers: Vec<FileserverId>,
}

/// A row of `imports`.
#[derive(sqlx::FromRow)]
struct ImportRow {
    id: RepositoryId,
    name: String,
    object_format: String,
    replication_factor: i64,
    bytes: i64,
    fileserver_ids: Json<Vec<FileserverId>>,
}

impl TryFrom<ImportRow> for Import {
    type Error = DatabaseError;

    fn try_from(row: ImportRow) -> Result<Self> {
        Ok(Self {
            id: row.id,
            name: row.name,
            object_format: parse_enum(&row.object_format)?,
            replication_factor: to_u32(row.replication_factor, "replication factor")?,
            bytes: row.bytes,
            fileservers: row.fileserver_ids.0,
        })
    }
}

/// Records and returns an import with a new ID. If an import of this name is in progress, returns
/// it unchanged.
///
/// # Errors
/// Fails if a repository has this name or the replication factor is out of range, or on a database
/// error.
pub async fn plan_import(
    db: &Database,
    name: &str,
    format: ObjectFormat,
    replication_factor: u32,
    bytes: i64,
    fileservers: &[FileserverId],
) -> Result<Import> {
    if replication_factor == 0 || replication_factor > MAX_REPLICATION_FACTOR {
        return Err(DatabaseError::Rejected(format!(
            "the replication factor must be between 1 and {MAX_REPLICATION_FACTOR}, not \
             {replication_factor}"
        )));
    }
    let context = "planning an import";
    let mut tx = Tx::begin(db).await?;
    // Comes first, because its row lock serializes concurrent imports of one name.
    let id = allocate_id(&mut tx).await?;
    let existing: Option<ImportRow> = within!(&mut tx, c => sqlx::query_as(
        "/* repositories::import_of_name */ \
         SELECT id, name, object_format, replication_factor, bytes, fileserver_ids FROM imports \
         WHERE name = $1",
    )
    .bind(name).fetch_optional(c).await)
    .sql_context(context)?;
    if let Some(row) = existing {
        return Import::try_from(row);
    }
    ensure_name_unused(&mut tx, name).await?;
    within!(&mut tx, c => sqlx::query(
        "/* repositories::plan_import */ INSERT INTO imports \
           (id, name, object_format, replication_factor, bytes, fileserver_ids, created_at) \
         SELECT $1, $2, $3, $4, $5, $6, now FROM clock",
    )
    .bind(id).bind(name).bind(format.as_str()).bind(i64::from(replication_factor)).bind(bytes).bind(Json(fileservers))
    .execute(c).await.map(drop))
    .sql_context(context)?;
    tx.commit().await?;
    let fileservers = fileservers.to_vec();
    Ok(Import {
        id,
        name: name.to_owned(),
        object_format: format,
        replication_factor,
        bytes,
        fileservers,
    })
}

/// Allocates a repository ID: the milliseconds since `repository_id_origin`.
///
/// A restored or failed-over database does not know the IDs that it forgot, but the clock has moved
/// past them. See `docs/decisions/0017-repository-ids.md`.
async fn allocate_id(tx: &mut Tx) -> Result<RepositoryId> {
    let context = "allocating a repository ID";
    // IDs also exceed every known one, because the clock can stall or step back.
    let id: RepositoryId = within!(&mut *tx, c => sqlx::query_scalar(
        r"/* repositories::next_id */
          UPDATE counters
             SET value = 1 + (
                 SELECT max(taken.id)
                   FROM (SELECT counters.value AS id
                         UNION ALL SELECT (SELECT now FROM clock) - origin.value - 1
                                     FROM counters origin
                                    WHERE origin.name = 'repository_id_origin'
                         UNION ALL SELECT max(id) FROM repositories
                         UNION ALL SELECT max(repository_id) FROM tombstones
                         UNION ALL SELECT max(repository_id) FROM quarantine
                         UNION ALL SELECT max(repository_id) FROM inventory_drift) AS taken)
           WHERE name = 'repository_id'
          RETURNING value",
    )
    .fetch_one(c).await)
    .sql_context(context)?;
    // If the ID is ahead of the clock, the origin follows it. Otherwise IDs would be consecutive
    // until the clock caught up, and a restore in that time would repeat them.
    within!(tx, c => sqlx::query(
        r"/* repositories::move_id_origin */
          UPDATE counters
             SET value = (SELECT now FROM clock) - $1
           WHERE name = 'repository_id_origin'
             AND value > (SELECT now FROM clock) - $1",
    )
    .bind(id).execute(c).await.map(drop))
    .sql_context(context)?;
    Ok(id)
}

pub(super) async fn ensure_name_unused(tx: &mut Tx, name: &str) -> Result<()> {
    let taken: i64 = within!(tx, c => sqlx::query_scalar(
        "/* repositories::name_is_taken */ SELECT count(*) FROM repositories WHERE name = $1",
    )
    .bind(name).fetch_one(c).await)
    .sql_context("checking whether a name is taken")?;
    if taken > 0 {
        Err(DatabaseError::Rejected(format!("repository {name} already exists")))
    } else {
        Ok(())
    }
}

/// Replaces the fileservers of an import in progress.
///
/// # Errors
/// Fails if the import does not exist, or on a database error.
pub async fn replan_import(
    db: &Database,
    id: RepositoryId,
    fileservers: &[FileserverId],
) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    let changed = within!(&mut tx, c => sqlx::query(
        "/* repositories::replan_import */ UPDATE imports SET fileserver_ids = $2 WHERE id = $1",
    )
    .bind(id).bind(Json(fileservers)).execute(c).await.map(|result| result.rows_affected()))
    .sql_context("updating an import's fileservers")?;
    if changed == 1 { tx.commit().await } else { Err(import_not_found(id)) }
}

fn import_not_found(id: RepositoryId) -> DatabaseError {
    DatabaseError::Rejected(format!("no import of repository {id} is in progress"))
}

/// Returns the import in progress with this repository ID.
///
/// # Errors
/// Fails on a database error.
pub async fn find_import(db: &Database, id: RepositoryId) -> Result<Option<Import>> {
    let row: Option<ImportRow> = on!(db, p => sqlx::query_as(
        "/* repositories::import */ SELECT id, name, object_format, replication_factor, bytes, \
         fileserver_ids FROM imports WHERE id = $1",
    )
    .bind(id).fetch_optional(p).await)
    .sql_context("reading an import")?;
    row.map(Import::try_from).transpose()
}

/// Abandons an import and leaves a tombstone. The tombstone identifies published replicas as
/// orphans of the import rather than of a repository that the database lost.
///
/// # Errors
/// Fails on a database error.
pub async fn abandon_import(db: &Database, id: RepositoryId) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    if let Some(name) = delete_import(&mut tx, id).await? {
        within!(&mut tx, c => sqlx::query(
            "/* repositories::tombstone_import */ INSERT INTO tombstones (repository_id, name, \
             removed_at) SELECT $1, $2, now FROM clock",
        )
        .bind(id).bind(&name).execute(c).await.map(drop))
        .sql_context("abandoning an import")?;
    }
    tx.commit().await
}

/// Deletes an import row and returns its name.
async fn delete_import(tx: &mut Tx, id: RepositoryId) -> Result<Option<String>> {
    within!(tx, c => sqlx::query_scalar(
        "/* repositories::abandon_import */ DELETE FROM imports WHERE id = $1 RETURNING name",
    )
    .bind(id).fetch_optional(c).await)
    .sql_context("deleting an import")
}

/// Completes an import in one transaction. Creates the repository at version 1 and a live, in-sync,
/// verified replica for each `(fileserver, bytes)` in `replica_sizes`, and deletes the import row.
/// The repository's size is that of the largest replica.
///
/// # Errors
/// Fails if the import does not exist or fewer than a quorum of replicas are given, or on a
/// database error.
pub async fn finish_import(
    db: &Database,
    id: RepositoryId,
    checksum: &Checksum,
    replica_sizes: &[(FileserverId, i64)],
) -> Result<Repository> {
    let replica_sizes: BTreeMap<FileserverId, i64> = replica_sizes.iter().copied().collect();
    retrying!(try_finish(db, id, checksum, &replica_sizes).await)
}

async fn try_finish(
    db: &Database,
    id: RepositoryId,
    checksum: &Checksum,
    replica_sizes: &BTreeMap<FileserverId, i64>,
) -> Result<Repository> {
    let context = "finishing an import";
    let mut tx = Tx::begin(db).await?;
    let row: Option<ImportRow> = within!(&mut tx, c => sqlx::query_as(
        "/* repositories::end_import */ DELETE FROM imports WHERE id = $1 \
         RETURNING id, name, object_format, replication_factor, bytes, fileserver_ids",
    )
    .bind(id).fetch_optional(c).await)
    .sql_context(context)?;
    let import = Import::try_from(row.ok_or_else(|| import_not_found(id))?)?;
    let needed = quorum(import.replication_factor);
    if replica_sizes.len() < needed as usize {
        return Err(DatabaseError::Rejected(format!(
            "only {} of {} replicas are complete; {needed} are required to create {}",
            replica_sizes.len(),
            import.replication_factor,
            import.name
        )));
    }
    ensure_name_unused(&mut tx, &import.name).await?;
    let bytes = replica_sizes.values().copied().max().unwrap_or_default();
    within!(&mut tx, c => sqlx::query(
        "/* repositories::create */ INSERT INTO repositories (id, name, object_format, bytes, \
         replication_factor, voter_count, version, checksum, checksum_key, created_at) \
         SELECT $1, $2, $3, $4, $5, $5, 1, $6, $7, now FROM clock",
    )
    .bind(id).bind(&import.name).bind(import.object_format.as_str()).bind(bytes)
    .bind(i64::from(import.replication_factor)).bind(checksum.sum.to_vec()).bind(checksum.key)
    .execute(c).await.map(drop))
    .sql_context(context)?;
    insert_replicas(&mut tx, id, checksum, replica_sizes).await?;
    let created = lock(&mut tx, id).await?.ok_or_else(|| import_not_found(id))?;
    tx.commit().await?;
    Ok(created)
}

/// Inserts the initial replicas and clears inventory flags raised before they were known.
async fn insert_replicas(
    tx: &mut Tx,
    id: RepositoryId,
    checksum: &Checksum,
    replica_sizes: &BTreeMap<FileserverId, i64>,
) -> Result<()> {
    let context = "finishing an import";
    let replica_sizes: Vec<_> = replica_sizes
        .iter()
        .map(|(id, bytes)| serde_json::json!({ "id": id, "bytes": bytes }))
        .collect();
    let sql = tx.engine().sql(
        "/* repositories::initial_replicas, sqlite */ INSERT INTO replicas (repository_id, \
         fileserver_id, state, version, checksum, checksum_key, in_sync, bytes, verified_at, \
         state_since) SELECT $1, value->>'id', 'live', 1, $3, $4, TRUE, value->>'bytes', now, now \
         FROM json_each($2), clock",
        "/* repositories::initial_replicas, postgres */ INSERT INTO replicas (repository_id, \
         fileserver_id, state, version, checksum, checksum_key, in_sync, bytes, verified_at, \
         state_since) SELECT $1, h.id, 'live', 1, $3, $4, TRUE, h.bytes, now, now \
         FROM jsonb_to_recordset($2) AS h (id BIGINT, bytes BIGINT), clock",
    );
    within!(&mut *tx, c => sqlx::query(sql)
        .bind(id).bind(Json(&replica_sizes)).bind(checksum.sum.to_vec()).bind(checksum.key)
        .execute(c).await.map(drop))
    .sql_context(context)?;
    within!(tx, c => sqlx::query(
        "/* repositories::no_flags */ DELETE FROM inventory_drift WHERE repository_id = $1",
    )
    .bind(id).execute(c).await.map(drop))
    .sql_context(context)
}
