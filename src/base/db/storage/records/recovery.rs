//! Writes recovered records into the tables that hold their parts.

use serde_json::json;
use sqlx::types::Json;
use trued_model::id::RepositoryId;
use trued_model::mirror::MirrorHold;
use trued_model::record::RepositoryRecord;
use trued_model::write_gate::{Permit, RecoverRecords};

use super::{LINEAGES, LineageRow, mark_changed, mirror_rows};
use crate::Result;
use crate::engine::transaction::{Transactional, Tx, retry_conflicts};
use crate::engine::values::Ids;
use crate::repository_lock::lock_all;

/// Gives existing repositories the permit's records, apart from their names and removals. Returns
/// those for which this reverts a later change.
pub async fn recover(
    db: &dyn Transactional,
    permit: &Permit<RecoverRecords>,
) -> Result<Vec<RepositoryId>> {
    let records: Vec<_> = permit.target().iter().collect();
    retry_conflicts(|| try_recover(db, &records)).await
}

async fn try_recover(
    db: &dyn Transactional,
    records: &[&RepositoryRecord],
) -> Result<Vec<RepositoryId>> {
    let ids = Ids(records.iter().map(|record| record.repository.0).collect());
    let mut tx = Tx::begin(db).await?;
    let mut rows: Vec<LineageRow> = tx.query(LINEAGES).bind(&ids).fetch_all().await?;
    rows.retain(|(id, _, Json(ancestors))| {
        let Some(last) = ancestors.last() else { return false };
        records.iter().any(|record| record.repository == *id && record.version < *last)
    });
    let reverted: Vec<_> = rows.iter().map(|(id, ..)| *id).collect();

    apply(&mut tx, records).await?;
    if !reverted.is_empty() {
        // The backup store keeps the highest version, which may be the reverted one. For a removed
        // repository, no backup would report that conflict.
        mark_changed(&mut tx, &reverted).await?;
    }
    tx.commit().await?;
    Ok(reverted)
}

/// Gives existing repositories these records. The caller applies names and removals, which can
/// conflict with other repositories. No purge is ever undone.
pub(crate) async fn apply(tx: &mut Tx, records: &[&RepositoryRecord]) -> Result<()> {
    let ids = Ids(records.iter().map(|record| record.repository.0).collect());
    lock_all(tx, &ids).await?;
    apply_columns(tx, &ids, records).await?;
    for sql in [
        r"/* records::clear_labels */
          DELETE FROM repository_labels
           WHERE repository_id {IN $1}",
        r"/* records::clear_mirrors */
          DELETE FROM mirrors
           WHERE repository_id {IN $1}",
    ] {
        tx.query(sql).bind(&ids).execute().await?;
    }
    insert_lists(tx, records).await?;
    // Few repositories have either.
    for record in records {
        insert_mirror(tx, record).await?;
        insert_prune(tx, record).await?;
        set_pending_prunes(tx, record).await?;
    }
    Ok(())
}

/// Also makes a backup due, because the store may have an older record.
async fn apply_columns(tx: &mut Tx, ids: &Ids, records: &[&RepositoryRecord]) -> Result<()> {
    // `+ 0` forces a lookup by the IDs in `$1`.
    let sql = r"/* records::apply_columns */
        UPDATE repositories
           SET record_version = t.version,
               record_ancestors = t.ancestors{postgres: ::jsonb},
               created_at = t.created_at,
               replication_factor = t.replication_factor,
               voter_count = {sqlite: min}{postgres: least}(voter_count, t.replication_factor),
               parent_id = t.parent,
               head_pinned = t.head_pinned,
               description = t.description,
               restriction_id = 0,
               backup_changes = backup_changes + 1,
               backup_due_since = COALESCE(backup_due_since, 0)
          FROM {ROWS $2 AS t (repository BIGINT,
                              version BIGINT,
                              ancestors TEXT,
                              created_at BIGINT,
                              replication_factor BIGINT,
                              parent BIGINT,
                              head_pinned BOOLEAN,
                              description TEXT)}
         WHERE {postgres: repositories.id {IN $1} AND}
               repositories.id {postgres: + 0} = t.repository";
    let row = |record: &&RepositoryRecord| {
        json!({
            "repository": record.repository,
            "version": record.version,
            "ancestors": json!(record.ancestors).to_string(),
            "created_at": record.created_at.as_millis(),
            "replication_factor": record.replication_factor,
            "parent": record.parent,
            "head_pinned": record.head_pinned,
            "description": record.description,
        })
    };
    let rows: Vec<_> = records.iter().map(row).collect();
    tx.query(sql).bind(ids).bind(Json(&rows)).execute().await?;
    Ok(())
}

async fn insert_lists(tx: &mut Tx, records: &[&RepositoryRecord]) -> Result<()> {
    let mut labels = Vec::new();
    let mut names = Vec::new();
    let mut purged = Vec::new();
    for record in records {
        let id = record.repository;
        for (key, value) in &record.labels.0 {
            labels.push(json!({ "id": id, "label": key, "content": value }));
        }
        for (name, generation) in &record.former_names {
            names.push(json!({ "id": id, "name": name, "generation": generation }));
        }
        for oid in &record.purged_lfs {
            purged.push(json!({ "id": id, "oid": oid }));
        }
    }

    let insert_labels = r"/* records::insert_labels */
        INSERT INTO repository_labels (repository_id, key, value)
        SELECT t.id, t.label, t.content
          FROM {ROWS $1 AS t (id BIGINT, label TEXT, content TEXT)}";
    let insert_names = r"/* records::insert_former_names */
        INSERT INTO former_names (repository_id, name, generation)
        SELECT t.id, t.name, t.generation
          FROM {ROWS $1 AS t (id BIGINT, name TEXT, generation BIGINT)}
         WHERE true
            ON CONFLICT (repository_id, name) DO UPDATE
           SET generation = excluded.generation";
    let insert_purged = r"/* records::insert_purged_lfs */
        INSERT INTO lfs_objects (repository_id, oid, bytes, state, checked_at, replicated)
        SELECT t.id, t.oid, 0, 'purging', (SELECT now FROM clock),
               EXISTS (SELECT 1 FROM fleet_settings WHERE lfs_store = 'fileservers')
          FROM {ROWS $1 AS t (id BIGINT, oid TEXT)}
         WHERE true
            ON CONFLICT (repository_id, oid) DO UPDATE
           SET state = 'purging', checked_at = excluded.checked_at
         WHERE lfs_objects.state <> 'purged'";
    for (sql, rows) in [(insert_labels, labels), (insert_names, names), (insert_purged, purged)] {
        if !rows.is_empty() {
            tx.query(sql).bind(Json(&rows)).execute().await?;
        }
    }
    Ok(())
}

async fn insert_mirror(tx: &mut Tx, record: &RepositoryRecord) -> Result<()> {
    let Some(mirror) = &record.mirror else { return Ok(()) };
    mirror_rows::store(tx, record.repository, &mirror.settings, mirror.created_at).await?;
    if let Some(reason) = &mirror.replaced {
        mirror_rows::insert_hold(tx, record.repository, MirrorHold::Replaced, reason).await?;
    }
    Ok(())
}

/// Leaves the record's purge pending only where it has not finished. Repeating it would delete the
/// objects that have become unreachable since.
async fn set_pending_prunes(tx: &mut Tx, record: &RepositoryRecord) -> Result<()> {
    let (Some(prune), Some(names)) = (record.prune, &record.pending_prunes) else { return Ok(()) };
    // Both leave a later request alone.
    let clear = r"/* records::clear_pending_prunes */
        DELETE FROM pending_prunes
         WHERE repository_id = $1
           AND EXISTS (SELECT 1
                         FROM prune_requests
                        WHERE repository_id = $1 AND requested_at = $2)";
    tx.query(clear).bind(record.repository).bind(prune.requested_at).execute().await?;

    let insert = r"/* records::insert_pending_prunes */
        INSERT INTO pending_prunes (repository_id, fileserver_id)
        SELECT $1, f.id
          FROM {ROWS $3 AS t (name TEXT)}
          JOIN fileservers f ON f.name = t.name
         WHERE f.intent <> 'retire'
           AND EXISTS (SELECT 1
                         FROM prune_requests
                        WHERE repository_id = $1 AND requested_at = $2)
            ON CONFLICT DO NOTHING";
    let rows: Vec<_> = names.iter().map(|name| json!({ "name": name })).collect();
    let query = tx.query(insert).bind(record.repository).bind(prune.requested_at);
    query.bind(Json(&rows)).execute().await?;
    Ok(())
}

/// Inserts a purge of unreachable objects that the database lacks, as pending everywhere.
async fn insert_prune(tx: &mut Tx, record: &RepositoryRecord) -> Result<()> {
    let Some(prune) = record.prune else { return Ok(()) };
    let written = tx
        .query(
            r"/* records::insert_prune */
              INSERT INTO prune_requests (repository_id, requested_at, version, backup_changes)
              SELECT id, $2, $3, backup_changes
                FROM repositories
               WHERE id = $1
                  ON CONFLICT (repository_id) DO UPDATE
                 SET requested_at = excluded.requested_at,
                     version = excluded.version,
                     backup_changes = excluded.backup_changes
               WHERE prune_requests.requested_at < excluded.requested_at",
        )
        .bind(record.repository)
        .bind(prune.requested_at)
        .bind(prune.version)
        .execute()
        .await?;
    if written == 0 {
        return Ok(());
    }

    for sql in [
        r"/* records::restart_chain */
          UPDATE repositories
             SET full_backup_from = backup_changes
           WHERE id = $1",
        super::MARK_PRUNES_PENDING,
        super::MARK_WORKER_PRUNES_PENDING,
    ] {
        tx.query(sql).bind(record.repository).execute().await?;
    }
    Ok(())
}
