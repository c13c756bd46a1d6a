//! On-demand scrubs.
//!
//! A request sets `replicas.scrubbed_at` to 0. The replica then sorts first in the index that
//! scrub goals already read, and the completed scrub clears the request by recording its time.

use std::collections::BTreeMap;

use trued_model::Timestamp;
use trued_model::id::{FileserverId, RepositoryId};

use super::lfs;
use crate::engine::transaction::{Transactional, Tx, retry_conflicts};
use crate::{Database, Result, repository_lock};

/// The value of `replicas.scrubbed_at` while a requested scrub is pending.
pub const REQUESTED: Timestamp = Timestamp::EPOCH;

/// Marks a repository's live and leaving replicas and its LFS objects as due for a scrub. Returns
/// the number of replicas. `goals` names the goals whose repair is a scrub.
pub async fn request(db: &dyn Transactional, id: RepositoryId, goals: &[String]) -> Result<u64> {
    retry_conflicts(|| try_request(db, id, goals)).await
}

async fn try_request(db: &dyn Transactional, id: RepositoryId, goals: &[String]) -> Result<u64> {
    let mut tx = Tx::begin(db).await?;
    // The lock order is the repository first, then its replicas.
    repository_lock::lock(&mut tx, id).await?;
    let replicas = tx
        .query(
            r"/* scrubs::request */
              UPDATE replicas
                 SET scrubbed_at = $2
               WHERE repository_id = $1 AND state IN ('live', 'leaving')",
        )
        .bind(id)
        .bind(REQUESTED)
        .execute()
        .await?;

    lfs::request_scrub(&mut tx, id).await?;
    clear_backoff(&mut tx, id, goals).await?;
    tx.commit().await?;
    Ok(replicas)
}

/// Resets a repository's findings for these goals after a new request. The finding of an earlier
/// request may still be open, and the next evaluation would count its attempt as ineffective.
pub(crate) async fn clear_backoff(tx: &mut Tx, id: RepositoryId, goals: &[String]) -> Result<()> {
    for goal in goals {
        tx.query(
            r"/* scrubs::clear_backoff */
              UPDATE findings
                 SET state = 'waiting',
                     deferral = NULL,
                     repaired_at = NULL,
                     tries = 0,
                     ineffective = 0,
                     next_at = (SELECT now FROM clock)
               WHERE repository_id = $1
                 AND goal = $2
                 AND state IN ('waiting', 'stuck')
                 AND repair IS NOT NULL",
        )
        .bind(id)
        .bind(goal)
        .execute()
        .await?;
    }
    Ok(())
}

/// Returns the time of each replica's last scrub, or [`REQUESTED`]. Omits replicas that were never
/// scrubbed.
pub async fn last_scrub_times(
    db: &Database,
    id: RepositoryId,
) -> Result<BTreeMap<FileserverId, Timestamp>> {
    let rows: Vec<(FileserverId, Timestamp)> = db
        .read(
            r"/* scrubs::times */
              SELECT fileserver_id, scrubbed_at
                FROM replicas
               WHERE repository_id = $1 AND scrubbed_at IS NOT NULL",
        )
        .bind(id)
        .fetch_all()
        .await?;
    Ok(rows.into_iter().collect())
}
