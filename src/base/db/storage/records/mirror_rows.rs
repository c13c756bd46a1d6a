//! Writes the rows that hold the part of a record which describes a mirror.

use trued_model::Timestamp;
use trued_model::id::RepositoryId;
use trued_model::mirror::{MirrorHold, MirrorSettings};

use crate::Result;
use crate::engine::transaction::Tx;

/// `created_at` applies only if the repository is not a mirror yet.
pub(crate) async fn store(
    tx: &mut Tx,
    id: RepositoryId,
    settings: &MirrorSettings,
    created_at: Timestamp,
) -> Result<()> {
    tx.query(
        r"/* mirrors::set */
          INSERT INTO mirrors
                 (repository_id, url, refs, interval_ms, max_staleness_ms, protected, created_at,
                  due_at)
          VALUES ($1, $2, $3, $4, $5, $6, $7, (SELECT now FROM clock))
              ON CONFLICT (repository_id) DO UPDATE
             SET url = excluded.url,
                 refs = excluded.refs,
                 interval_ms = excluded.interval_ms,
                 max_staleness_ms = excluded.max_staleness_ms,
                 protected = excluded.protected,
                 generation = mirrors.generation + 1,
                 requested_at = excluded.due_at,
                 retry_at = 0,
                 due_at = CASE
                            WHEN mirrors.due_at < excluded.due_at THEN mirrors.due_at
                            ELSE excluded.due_at
                          END",
    )
    .bind(id)
    .bind(&settings.url)
    .bind(settings.refs.as_str())
    .bind(settings.interval_ms)
    .bind(settings.max_staleness_ms)
    .bind(settings.protected)
    .bind(created_at)
    .execute()
    .await?;

    if let Some(credentials) = &settings.credentials {
        tx.query(
            r"/* mirrors::set_credentials */
              INSERT INTO mirror_credentials (repository_id, credentials)
              VALUES ($1, $2)
                  ON CONFLICT (repository_id) DO UPDATE
                 SET credentials = excluded.credentials",
        )
        .bind(id)
        .bind(&credentials.0)
        .execute()
        .await?;
    } else {
        tx.query(
            r"/* mirrors::delete_credentials */
              DELETE FROM mirror_credentials
               WHERE repository_id = $1",
        )
        .bind(id)
        .execute()
        .await?;
    }
    Ok(())
}

/// Returns the number of changed rows.
pub(crate) async fn insert_hold(
    tx: &mut Tx,
    id: RepositoryId,
    kind: MirrorHold,
    reason: &str,
) -> Result<u64> {
    let sql = r"/* mirror_holds::insert */
        INSERT INTO mirror_holds (repository_id, kind, reason)
        SELECT repository_id, $2, $3
          FROM mirrors
         WHERE repository_id = $1
            ON CONFLICT (repository_id, kind) DO UPDATE
           SET reason = excluded.reason
         WHERE mirror_holds.reason <> excluded.reason";
    tx.query(sql).bind(id).bind(kind).bind(reason).execute().await
}
