//! The records of a fork while it is created.
//!
//! A fork is an [import](super::Import) that nobody can resume. Its row is named after its ID, so a
//! retry, a first push or an import of the same name gets another ID, and never sees the objects of
//! a fork that failed. The name is taken only by the transaction that finishes the fork.
//!
//! Only its coordinator or an admin abandons a fork. Age proves nothing: a restored database
//! shows an acknowledged fork exactly as it shows one that a crash interrupted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sqlx::types::Json;
use trued_model::ByteSize;
use trued_model::base::BaseSpec;
use trued_model::checksum::Checksum;
use trued_model::fleet::Repository;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::placement::NewRepository;
use trued_model::wire::PackStats;
use trued_model::write_gate::{Create, Permit};

use super::import::{self, Import, allocate_id, import_not_found};
use super::{check_replication_factor, ensure_name_available};
use crate::engine::transaction::{Transactional, Tx, retry_conflicts};
use crate::engine::values::Ids;
use crate::repository_lock::lock_live;
use crate::route_leases::RouteChange;
use crate::storage::lfs;
use crate::{Database, DatabaseError, Result, pack_stats};

/// The longest that a fork may take.
pub const TIMEOUT: Duration = Duration::from_hours(12);

/// What a fork needs to know about its source, beyond its refs and replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceDetails {
    /// The base that the last fork of the same branches linked, or else the newest of any branch,
    /// or else the source's own.
    pub base: Option<BaseSpec>,
    pub has_lfs_objects: bool,
    /// Roughly how many forks are related to it: up to 100 of its own, those being created, and
    /// those that link its base.
    pub relatives: u64,
}

/// Returns `None` if the source does not exist. `branch` is empty for a fork of all branches.
pub async fn source_details(
    db: &Database,
    source: RepositoryId,
    branch: &str,
) -> Result<Option<SourceDetails>> {
    let row: Option<(Option<Json<BaseSpec>>, bool, i64)> = db
        .read(
            r"/* forking::source_details */
              SELECT COALESCE((SELECT b.spec
                                 FROM bases b
                                WHERE b.source_id = $1 AND b.branch = $2
                                ORDER BY b.fork_id DESC
                                LIMIT 1),
                              (SELECT b.spec
                                 FROM bases b
                                WHERE b.source_id = $1
                                ORDER BY b.fork_id DESC
                                LIMIT 1),
                              (SELECT b.spec
                                 FROM bases b
                                WHERE b.id = (SELECT max(r.base_id)
                                                FROM replicas r
                                               WHERE r.repository_id = $1)
                                LIMIT 1)),
                     p.lfs_verified_at IS NOT NULL,
                     (SELECT count(*)
                        FROM (SELECT 1
                                FROM repositories
                               WHERE parent_id BETWEEN $1 AND $1 AND parent_id IS NOT NULL
                               ORDER BY parent_id
                               LIMIT 100) AS forks)
                       + (SELECT count(*) FROM imports WHERE fork_source_id = $1)
                       + (SELECT COALESCE(max(l.links), 0)
                            FROM fileserver_bases l
                           WHERE l.base_id = (SELECT max(r.base_id)
                                                FROM replicas r
                                               WHERE r.repository_id = $1))
                FROM repositories p
               WHERE p.id = $1",
        )
        .bind(source)
        .bind(branch)
        .fetch_optional()
        .await?;
    Ok(row.map(|(base, has_lfs_objects, relatives)| SourceDetails {
        base: base.map(|Json(spec)| spec),
        has_lfs_objects,
        relatives: relatives.unsigned_abs(),
    }))
}

/// The recent forks of a new fork's source. A *twin* is one that started with the same refs as the
/// new fork, and so probably has its objects.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Siblings {
    pub count: usize,
    /// The newest twin that has a healthy replica on each fileserver.
    pub twins: BTreeMap<FileserverId, RepositoryId>,
    /// The fileserver of each replica without a base. Those that started with the same refs on one
    /// fileserver count once, because only the first was transferred.
    pub copies: Vec<FileserverId>,
}

/// Describes the latest 256 forks of `source`, for a new fork with this checksum.
pub async fn siblings(
    db: &Database,
    source: RepositoryId,
    checksum: &Checksum,
) -> Result<Siblings> {
    // With `=`, PostgreSQL may search the primary key for the forks of a large family.
    let sql = r"/* forking::siblings */
        SELECT id, fork_checksum
          FROM (SELECT id, fork_checksum, removed_at
                  FROM repositories
                 WHERE parent_id BETWEEN $1 AND $1 AND parent_id IS NOT NULL
                 ORDER BY parent_id DESC, id DESC
                 LIMIT 256) AS latest
         WHERE fork_checksum IS NOT NULL AND removed_at IS NULL";
    let forks: Vec<(RepositoryId, Vec<u8>)> = db.read(sql).bind(source).fetch_all().await?;
    let forks: BTreeMap<_, _> = forks.into_iter().collect();
    let ids: Vec<RepositoryId> = forks.keys().copied().collect();
    let sql = r"/* forking::sibling_replicas */
        SELECT repository_id, fileserver_id, base_id IS NULL
          FROM replicas
         WHERE repository_id {IN $1} AND state = 'live' AND corruption IS NULL";
    let mut replicas: Vec<(RepositoryId, FileserverId, bool)> =
        db.read(sql).bind(Ids::of(&ids)).fetch_all().await?;
    // A newer twin must replace an older one.
    replicas.sort_unstable();

    let mut found = Siblings { count: ids.len(), ..Siblings::default() };
    let mut seen = BTreeSet::new();
    for (id, fileserver, is_copy) in replicas {
        let Some(started_with) = forks.get(&id) else { continue };
        if started_with.as_slice() == checksum.sum.as_slice() {
            found.twins.insert(fileserver, id);
        }
        if is_copy && seen.insert((fileserver, started_with)) {
            found.copies.push(fileserver);
        }
    }
    Ok(found)
}

/// Reserves an ID for a fork. Returns `None` if a repository or an import has the name.
/// The refs of the source were read at `source_version`.
pub async fn begin(
    db: &Database,
    source: RepositoryId,
    source_version: i64,
    repository: &NewRepository,
    fileservers: &[FileserverId],
) -> Result<Option<RepositoryId>> {
    check_replication_factor(repository.replication_factor)?;
    let mut tx = Tx::begin(db).await?;
    let id = allocate_id(&mut tx).await?;
    if !is_name_available(&mut tx, &repository.name).await? {
        return Ok(None);
    }
    tx.query(
        r"/* forking::begin */
          INSERT INTO imports
                 (id, name, fork_name, object_format, replication_factor, bytes, fileserver_ids,
                  labels, fork_source_id, fork_source_version, created_at, active_at)
          SELECT $1, $2, $3, $4, $5, $6, $7, $8, $9, $10, now, now
            FROM clock",
    )
    .bind(id)
    .bind(format!("@{id}"))
    .bind(&repository.name)
    .bind(repository.object_format)
    .bind(i64::from(repository.replication_factor))
    .bind(repository.bytes)
    .bind(Json(fileservers))
    .bind(Json(&repository.labels))
    .bind(source)
    .bind(source_version)
    .execute()
    .await?;
    tx.commit().await?;
    Ok(Some(id))
}

async fn is_name_available(tx: &mut Tx, name: &str) -> Result<bool> {
    match ensure_name_available(tx, name).await {
        Ok(()) => Ok(true),
        Err(DatabaseError::Rejected(_)) => Ok(false),
        Err(error) => Err(error),
    }
}

/// A replica that an agent has written for a fork.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForkReplica {
    pub fileserver: FileserverId,
    pub bytes: ByteSize,
    /// `None` if it is unknown how its objects are stored, and which of them it links.
    pub pack_stats: Option<PackStats>,
    pub base: Option<BaseSpec>,
}

/// A fork whose replicas and LFS objects are stored.
#[derive(Debug, Clone, Copy)]
pub struct WrittenFork<'a> {
    pub id: RepositoryId,
    pub permit: &'a Permit<Create>,
    pub source: RepositoryId,
    /// The version of the source that the refs were read at.
    pub source_version: i64,
    /// Empty for a fork of all branches.
    pub branch: &'a str,
    pub checksum: Checksum,
    pub replicas: &'a [ForkReplica],
    /// The LFS objects that were copied.
    pub lfs_oids: &'a [String],
    /// Whether they were copied to the replicas, and not within an external store.
    pub is_lfs_replicated: bool,
}

/// The result of [`finish`]. Only `Created` changes anything.
#[derive(Debug, Clone, PartialEq)]
pub enum ForkOutcome {
    Created(Box<Repository>),
    NameTaken,
    SourceRemoved,
    /// The fork may hold objects that were purged from the source, or found damaged, meanwhile.
    SourceChanged,
}

/// Makes a fork visible, in one transaction.
///
/// # Errors
/// Fails if the fork was abandoned or has fewer replicas than a quorum.
pub async fn finish(db: &dyn Transactional, fork: &WrittenFork<'_>) -> Result<ForkOutcome> {
    retry_conflicts(|| try_finish(db, fork)).await
}

async fn try_finish(db: &dyn Transactional, fork: &WrittenFork<'_>) -> Result<ForkOutcome> {
    let mut tx = RouteChange::begin(db, fork.id).await?;
    // Purges take this lock too, so each either finds the fork listed or makes it fail.
    if lock_live(&mut tx, fork.source).await?.is_none() {
        return Ok(ForkOutcome::SourceRemoved);
    }
    let was_pruned: bool = tx
        .query(
            r"/* forking::was_pruned */
              SELECT EXISTS (SELECT 1
                               FROM prune_requests
                              WHERE repository_id = $1 AND version > $2)",
        )
        .bind(fork.source)
        .bind(fork.source_version)
        .scalar()
        .await?;
    if was_pruned {
        return Ok(ForkOutcome::SourceChanged);
    }

    let plan: Option<Import> = tx
        .query(
            r"/* forking::end */
              DELETE FROM imports
               WHERE id = $1 AND fork_name IS NOT NULL
              RETURNING id, name, object_format, replication_factor, bytes, fileserver_ids, labels",
        )
        .bind(fork.id)
        .fetch_optional()
        .await?;
    let plan = plan.ok_or_else(|| import_not_found(fork.id))?;
    let plan = Import { name: fork.permit.name().to_owned(), ..plan };
    if !is_name_available(&mut tx, &plan.name).await? {
        return Ok(ForkOutcome::NameTaken);
    }

    let sizes: BTreeMap<_, _> =
        fork.replicas.iter().map(|replica| (replica.fileserver, replica.bytes)).collect();
    let created = import::create(&mut tx, &plan, &fork.checksum, &sizes).await?;
    tx.query(
        r"/* forking::set_parent */
          UPDATE repositories
             SET parent_id = $2, fork_checksum = checksum
           WHERE id = $1",
    )
    .bind(fork.id)
    .bind(fork.source)
    .execute()
    .await?;
    record_bases(&mut tx, &plan, fork).await?;
    if !lfs::copy_records(&mut tx, fork.source, fork.id, fork.lfs_oids, fork.is_lfs_replicated)
        .await?
    {
        return Ok(ForkOutcome::SourceChanged);
    }
    tx.commit().await?;
    Ok(ForkOutcome::Created(Box::new(created)))
}

async fn record_bases(tx: &mut Tx, plan: &Import, fork: &WrittenFork<'_>) -> Result<()> {
    let reports =
        fork.replicas.iter().filter_map(|replica| Some((replica.fileserver, replica.pack_stats?)));
    pack_stats::record(tx, fork.id, &reports.collect::<Vec<_>>(), ByteSize::ZERO).await?;

    let specs = fork.replicas.iter().filter_map(|replica| replica.base.as_ref());
    let specs: BTreeMap<_, _> = specs.map(|spec| (spec.id(plan.object_format), spec)).collect();
    for (id, spec) in specs {
        // A fork that links what the last one of its branch linked writes nothing.
        tx.query(
            r"/* forking::record_base */
              INSERT INTO bases (id, spec, source_id, branch, fork_id)
              VALUES ($1, $2, $3, $4, $5)
                  ON CONFLICT (id, source_id, branch) DO UPDATE
                 SET fork_id = excluded.fork_id
               WHERE bases.fork_id < (SELECT max(b.fork_id)
                                        FROM bases b
                                       WHERE b.source_id = $3 AND b.branch = $4)",
        )
        .bind(id)
        .bind(Json(spec))
        .bind(fork.source)
        .bind(fork.branch)
        .bind(fork.id)
        .execute()
        .await?;
    }
    Ok(())
}

/// Gives up a fork, so that its replicas are deleted as orphans. Returns `false` if it has finished
/// or was given up before.
pub async fn abandon(db: &Database, id: RepositoryId) -> Result<bool> {
    import::abandon(db, id).await
}

/// Forgets up to 1,000 bases that no replica links.
pub async fn forget_unused_bases(db: &Database) -> Result<()> {
    db.write(
        r"/* forking::forget_bases */
          DELETE FROM bases
           WHERE id IN (SELECT b.id
                          FROM bases b
                         WHERE NOT EXISTS (SELECT 1 FROM fileserver_bases l WHERE l.base_id = b.id)
                         LIMIT 1000)",
    )
    .execute()
    .await?;
    Ok(())
}
