//! On-demand scrubs.
//!
//! A request sets `replicas.scrubbed_at` to 0. The replica then sorts first in the index that
//! scrub goals already read, and the completed scrub clears the request by recording its time.

use std::collections::BTreeMap;
use std::time::Duration;

use trued_model::id::{FileserverId, RepositoryId};
use trued_model::{Millis, Timestamp};

use super::lfs;
use super::purges::PendingPurge;
use crate::engine::transaction::{Transactional, Tx, retry_conflicts};
use crate::engine::values::Ids;
use crate::{Database, Result, repository_lock};

/// The value of `replicas.scrubbed_at` while a requested scrub is pending.
pub const REQUESTED: Timestamp = Timestamp::EPOCH;
/// How long before a removal a check may have run. It covers the time from a copy to its removal.
const MAX_EVIDENCE_AGE: Duration = Duration::from_hours(24);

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

/// Returns whether one of the `others` has passed a full check, at most a day before the copy was
/// quarantined or found, or since. Otherwise requests a scrub of one, unless that is pending.
pub async fn require_evidence(
    db: &Database,
    purge: PendingPurge<'_>,
    others: &[FileserverId],
) -> Result<bool> {
    let others = Ids::of(others);
    retry_conflicts(|| try_require_evidence(db, purge, &others)).await
}

async fn try_require_evidence(
    db: &Database,
    purge: PendingPurge<'_>,
    others: &Ids,
) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    repository_lock::lock(&mut tx, purge.repository).await?;
    let has_evidence: bool = tx
        .query(
            r"/* scrubs::has_evidence */
              SELECT EXISTS (
                SELECT 1
                  FROM replicas
                 WHERE repository_id = $1
                   AND fileserver_id {IN $2}
                   AND in_sync
                   AND scrubbed_at > 0
                   AND scrubbed_at + $5 >= COALESCE(
                         (SELECT since
                            FROM quarantine
                           WHERE repository_id = $1 AND fileserver_id = $3 AND path = $4),
                         (SELECT since
                            FROM inventory_drift
                           WHERE repository_id = $1 AND fileserver_id = $3)))",
        )
        .bind(purge.repository)
        .bind(others)
        .bind(purge.fileserver)
        .bind(purge.path)
        .bind(Millis::from(MAX_EVIDENCE_AGE))
        .scalar()
        .await?;
    if !has_evidence {
        tx.query(
            r"/* scrubs::request_one */
              UPDATE replicas
                 SET scrubbed_at = $3
               WHERE repository_id = $1
                 AND fileserver_id = (SELECT o.fileserver_id
                                        FROM replicas o
                                       WHERE o.repository_id = $1 AND o.fileserver_id {IN $2}
                                       ORDER BY COALESCE(o.scrubbed_at, 1), o.fileserver_id
                                       LIMIT 1)",
        )
        .bind(purge.repository)
        .bind(others)
        .bind(REQUESTED)
        .execute()
        .await?;
    }
    tx.commit().await?;
    Ok(has_evidence)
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
