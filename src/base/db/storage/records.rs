//! Reads [`RepositoryRecord`]s from the tables that hold their parts, and tracks their changes.
//!
//! Every transaction that changes a part calls [`mark_changed`]. A `record_version` of 0 means that
//! the database lacks the newest record. Such a repository has none until a rebuild recovers it or
//! an admin accepts its state, so its stored copies are never overwritten with missing labels.

use std::collections::{BTreeMap, BTreeSet};

use sqlx::types::Json;
use trued_model::Timestamp;
use trued_model::id::RepositoryId;
use trued_model::labels::Labels;
use trued_model::record::{RecordLineage, RecordedMirror, RecordedPrune, RepositoryRecord};
use trued_model::sql::EngineRow;

use crate::engine::transaction::{Transactional, Tx};
use crate::engine::values::Ids;
use crate::repository_lock::lock_all;
use crate::{Database, Result};

pub(crate) use recovery::apply;
pub use recovery::recover;

pub(crate) mod mirror_rows;
pub mod outbox;
mod recovery;

/// The most former names, and the most purged LFS IDs, in a record. Older purges are recovered from
/// their markers in the stores.
const MAX_LISTED: i64 = 1_000;

/// Reads the labels of the repositories `$1`.
pub(crate) const LABELS: &str = r"/* labels::of_repositories */
    SELECT repository_id, key, value
      FROM repository_labels
     WHERE repository_id {IN $1}";

/// Makes the purge of repository `$1`'s unreachable objects pending on every fileserver.
pub(super) const MARK_PRUNES_PENDING: &str = r"/* prunes::mark_all */
    INSERT INTO pending_prunes (repository_id, fileserver_id)
    SELECT $1, id
      FROM fileservers
     WHERE intent <> 'retire'
        ON CONFLICT DO NOTHING";

/// The same for every worker.
pub(super) const MARK_WORKER_PRUNES_PENDING: &str = r"/* prunes::mark_workers */
    INSERT INTO pending_worker_prunes (worker, repository_id)
    SELECT id, $1
      FROM components
     WHERE role = 'worker' AND revoked_at IS NULL
        ON CONFLICT DO NOTHING";

/// Reads the [`LineageRow`]s of the repositories `$1`.
const LINEAGES: &str = r"/* records::lineages */
    SELECT id, record_version, COALESCE(record_ancestors, '[]')
      FROM repositories
     WHERE id {IN $1}";

type LineageRow = (RepositoryId, i64, Json<Vec<i64>>);

/// A record without its lists.
struct RecordRow(RepositoryRecord);

impl<R: EngineRow> sqlx::FromRow<'_, R> for RecordRow {
    fn from_row(row: &R) -> sqlx::Result<Self> {
        let url: Option<String> = row.read("url")?;
        let mirror = match url {
            Some(_) => Some(RecordedMirror {
                settings: sqlx::FromRow::from_row(row)?,
                created_at: row.read("mirrored_since")?,
                replaced: row.read("replaced")?,
            }),
            None => None,
        };
        let pruned_at: Option<Timestamp> = row.read("pruned_at")?;
        let pruned_version: Option<i64> = row.read("pruned_version")?;
        let ancestors: String = row.read("record_ancestors")?;
        let ancestors =
            serde_json::from_str(&ancestors).map_err(|error| sqlx::Error::Decode(error.into()))?;
        Ok(Self(RepositoryRecord {
            repository: row.read("id")?,
            version: row.read("record_version")?,
            ancestors,
            name: row.read("name")?,
            created_at: row.read("created_at")?,
            replication_factor: row.read_u32("replication_factor")?,
            labels: Labels::default(),
            former_names: BTreeMap::new(),
            parent: row.read("parent_id")?,
            head_pinned: row.read("head_pinned")?,
            description: row.read("description")?,
            mirror,
            purged_lfs: BTreeSet::new(),
            prune: pruned_at
                .zip(pruned_version)
                .map(|(requested_at, version)| RecordedPrune { requested_at, version }),
            pending_prunes: pruned_at.map(|_| BTreeSet::new()),
            removed_at_version: row.read("removed_at_version")?,
        }))
    }
}

/// Returns the records that may be stored, ordered by ID. Omits purged and unrecorded repositories.
///
/// The version is read first. If a list is newer, the record is already due again.
pub async fn load(db: &Database, ids: &[RepositoryId]) -> Result<Vec<RepositoryRecord>> {
    let ids = Ids::of(ids);
    let sql = r"/* records::load */
        SELECT p.id, p.record_version, p.created_at, p.replication_factor, p.parent_id,
               p.head_pinned, m.url, m.refs, m.interval_ms, m.max_staleness_ms, m.protected,
               p.description, c.credentials,
               (SELECT h.reason
                  FROM mirror_holds h
                 WHERE h.repository_id = p.id AND h.kind = 'replaced') AS replaced,
               CAST(COALESCE(p.record_ancestors, '[]') AS TEXT) AS record_ancestors,
               COALESCE(p.removed_name, p.name) AS name,
               CASE WHEN p.removed_at IS NOT NULL THEN p.version END AS removed_at_version,
               m.created_at AS mirrored_since,
               n.requested_at AS pruned_at,
               n.version AS pruned_version
          FROM repositories p
          LEFT JOIN mirrors m ON m.repository_id = p.id
          LEFT JOIN mirror_credentials c ON c.repository_id = p.id
          LEFT JOIN prune_requests n ON n.repository_id = p.id
         WHERE p.id {IN $1} AND p.record_version <> 0";
    let rows: Vec<RecordRow> = db.read(sql).bind(&ids).fetch_all().await?;
    let mut records: BTreeMap<_, _> =
        rows.into_iter().map(|RecordRow(record)| (record.repository, record)).collect();

    let labels: Vec<(RepositoryId, String, String)> =
        db.read(LABELS).bind(&ids).fetch_all().await?;
    for (id, key, value) in labels {
        if let Some(record) = records.get_mut(&id) {
            record.labels.0.insert(key, value);
        }
    }

    let sql = r"/* records::former_names */
        SELECT repository_id, name, generation
          FROM (SELECT repository_id, name, generation,
                       row_number() OVER (PARTITION BY repository_id ORDER BY name) AS place
                  FROM former_names
                 WHERE repository_id {IN $1}) AS listed
         WHERE place <= $2";
    let names: Vec<(RepositoryId, String, i64)> =
        db.read(sql).bind(&ids).bind(MAX_LISTED).fetch_all().await?;
    for (id, name, generation) in names {
        if let Some(record) = records.get_mut(&id) {
            record.former_names.insert(name, generation);
        }
    }

    let sql = r"/* records::purged_lfs */
        SELECT repository_id, oid
          FROM (SELECT repository_id, oid,
                       row_number() OVER (PARTITION BY repository_id
                                              ORDER BY state DESC, checked_at DESC, oid) AS place
                  FROM lfs_objects
                 WHERE repository_id {IN $1} AND state IN ('purging', 'purged')) AS listed
         WHERE place <= $2";
    let purged: Vec<(RepositoryId, String)> =
        db.read(sql).bind(&ids).bind(MAX_LISTED).fetch_all().await?;
    for (id, oid) in purged {
        if let Some(record) = records.get_mut(&id) {
            record.purged_lfs.insert(oid);
        }
    }
    load_pending_prunes(db, &mut records).await?;
    Ok(records.into_values().collect())
}

async fn load_pending_prunes(
    db: &Database,
    records: &mut BTreeMap<RepositoryId, RepositoryRecord>,
) -> Result<()> {
    // Few repositories were ever purged.
    for (id, record) in records {
        let Some(pending) = &mut record.pending_prunes else { continue };
        let sql = r"/* records::pending_prunes */
            SELECT f.name
              FROM pending_prunes n
              JOIN fileservers f ON f.id = n.fileserver_id
             WHERE n.repository_id = $1";
        let names: Vec<String> = db.read(sql).bind(*id).scalars().await?;
        pending.extend(names);
    }
    Ok(())
}

/// Gives the records new versions, and makes them due on the replicas and in the backup store.
///
/// It requests a backup but leaves `backup_changes`, so that the backup adds no point.
pub(crate) async fn mark_changed(tx: &mut Tx, ids: &[RepositoryId]) -> Result<()> {
    let locked = Ids::of(ids);
    lock_all(tx, &locked).await?;
    let sql = r"/* records::mark_changed */
        UPDATE repositories
           SET record_version = {sqlite: max}{postgres: greatest}(record_version + 1,
                                                                  (SELECT now FROM clock)),
               record_ancestors =
                 {sqlite: json_remove(json_insert(COALESCE(record_ancestors, '[]'),
                                                  '$[#]', record_version), '$[#-17]')}
                 {postgres: (COALESCE(record_ancestors, '[]') || to_jsonb(record_version)) - (-17)},
               backup_due_since = CASE
                                    WHEN backup_due_since < 0 THEN backup_due_since - 1
                                    ELSE -1
                                  END
         WHERE id {IN $1} AND record_version <> 0";
    tx.query(sql).bind(&locked).execute().await?;
    outbox::enqueue(tx, ids).await
}

/// Omits purged and unrecorded repositories.
///
/// Read a stored copy first. A version is committed before it is delivered, so the lineage then
/// includes the copy unless the database has lost it.
pub async fn lineages(
    db: &Database,
    ids: &[RepositoryId],
) -> Result<BTreeMap<RepositoryId, RecordLineage>> {
    let rows: Vec<LineageRow> = db.read(LINEAGES).bind(Ids::of(ids)).fetch_all().await?;
    Ok(rows
        .into_iter()
        .filter(|(_, version, _)| *version != 0)
        .map(|(id, version, Json(ancestors))| (id, RecordLineage { version, ancestors }))
        .collect())
}

/// Records that a disk has the record version `found`, unless the database includes it. Until it is
/// recovered, the repository only serves reads. The database's version stays as its only ancestor.
pub async fn mark_unrecorded(db: &Database, id: RepositoryId, found: i64) -> Result<()> {
    let ids = Ids::of(&[id]);
    let mut tx = Tx::begin(db).await?;
    lock_all(&mut tx, &ids).await?;
    let row: Option<LineageRow> = tx.query(LINEAGES).bind(&ids).fetch_optional().await?;
    let Some((_, version, Json(ancestors))) = row else { return Ok(()) };
    let lineage = RecordLineage { version, ancestors };
    if version == 0 || lineage.includes(found) {
        return Ok(());
    }
    let sql = r"/* records::mark_unrecorded */
        UPDATE repositories
           SET record_version = 0,
               record_ancestors = {sqlite: json_array}{postgres: jsonb_build_array}(record_version)
         WHERE id = $1";
    tx.query(sql).bind(id).execute().await?;
    tx.commit().await
}

/// Returns the version that the record of each unrecorded repository had before it was found lost.
pub async fn last_known_versions(
    db: &Database,
    ids: &[RepositoryId],
) -> Result<BTreeMap<RepositoryId, i64>> {
    let mut rows: Vec<LineageRow> = db.read(LINEAGES).bind(Ids::of(ids)).fetch_all().await?;
    rows.retain(|(_, version, _)| *version == 0);
    Ok(rows
        .into_iter()
        .filter_map(|(id, _, Json(ancestors))| Some((id, *ancestors.last()?)))
        .collect())
}

/// Makes the database's state the record of those repositories that have none. It supersedes all
/// earlier ones.
pub async fn accept_unrecorded(db: &dyn Transactional, ids: &[RepositoryId]) -> Result<()> {
    let ids = Ids::of(ids);
    let mut tx = Tx::begin(db).await?;
    lock_all(&mut tx, &ids).await?;
    let sql = r"/* records::accept_unrecorded */
        UPDATE repositories
           SET record_version = (SELECT now FROM clock), record_ancestors = NULL
         WHERE id {IN $1} AND record_version = 0
        RETURNING id";
    let accepted: Vec<RepositoryId> = tx.query(sql).bind(&ids).scalars().await?;
    if !accepted.is_empty() {
        mark_changed(&mut tx, &accepted).await?;
        tx.commit().await?;
    }
    Ok(())
}

/// Returns the names of the first few repositories without a record.
pub async fn unrecorded(db: &Database) -> Result<Vec<String>> {
    let sql = r"/* records::unrecorded */
        SELECT COALESCE(removed_name, name)
          FROM repositories
         WHERE record_version = 0
         ORDER BY id
         LIMIT 3";
    db.read(sql).scalars().await
}
