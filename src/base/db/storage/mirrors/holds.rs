//! Where pulls have found that a mirror no longer is what its upstream has.

use trued_model::Millis;
use trued_model::id::RepositoryId;
use trued_model::mirror::{MirrorHold, WAIT_LIMIT};

use crate::access::forge_readers;
use crate::engine::transaction::Tx;
use crate::storage::records;
use crate::{Database, Result};

/// Sets a hold, or ends it for `None`. Does nothing if the repository is no mirror.
pub async fn set(
    db: &Database,
    id: RepositoryId,
    kind: MirrorHold,
    reason: Option<&str>,
) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    let changed = if let Some(reason) = reason {
        records::mirror_rows::insert_hold(&mut tx, id, kind, reason).await?
    } else {
        let sql = r"/* mirror_holds::delete */
            DELETE FROM mirror_holds
             WHERE repository_id = $1 AND kind = $2";
        tx.query(sql).bind(id).bind(kind).execute().await?
    };
    if changed > 0 && kind == MirrorHold::Replaced {
        records::mark_changed(&mut tx, &[id]).await?;
        forge_readers::clear_repository(&mut tx, id).await?;
    }
    tx.commit().await
}

/// Records that the upstream has served a client although it had refused a pull. The repository may
/// be back, so a pull is due, at most every 10 s. Returns whether it is.
pub async fn record_relay(db: &Database, name: &str) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    let sql = r"/* mirror_holds::record_relay */
        UPDATE mirror_holds
           SET relayed_at = (SELECT now FROM clock)
         WHERE repository_id = (SELECT id FROM repositories WHERE name = $1)
           AND kind IN ('gone', 'denied')
           AND COALESCE(relayed_at, 0) < (SELECT now FROM clock) - 10000
        RETURNING repository_id";
    let held: Vec<RepositoryId> = tx.query(sql).bind(name).scalars().await?;
    if let Some(id) = held.first() {
        super::make_due(&mut tx, *id, false).await?;
    }
    tx.commit().await?;
    Ok(!held.is_empty())
}

/// Returns the name and a reason for the first mirrors that have a hold, and for the first whose
/// readers are served old refs.
pub async fn examples(db: &Database) -> Result<Vec<(String, String)>> {
    let sql = r"/* mirror_holds::examples */
        SELECT name, reason
          FROM (SELECT p.name, h.reason
                  FROM (SELECT repository_id, reason FROM mirror_holds LIMIT 1000) h
                 CROSS JOIN repositories p
                 WHERE p.id = h.repository_id AND p.removed_at IS NULL
                 LIMIT 5) AS held
         UNION ALL
        SELECT name, reason
          FROM (SELECT p.name,
                       'reads may get old data: '
                           || COALESCE(m.error, 'no pull has finished in time') AS reason
                  FROM (SELECT repository_id, error, awaited_since, pulled_at
                          FROM mirrors
                         WHERE due_at <= (SELECT now FROM clock)
                         ORDER BY due_at
                         LIMIT 1000) m
                 CROSS JOIN repositories p
                 WHERE p.id = m.repository_id AND p.removed_at IS NULL
                   AND m.awaited_since > COALESCE(m.pulled_at, 0)
                   AND (m.error IS NOT NULL OR m.awaited_since <= (SELECT now FROM clock) - $1)
                 LIMIT 5) AS behind";
    db.read(sql).bind(Millis::from(WAIT_LIMIT)).fetch_all().await
}
