//! Pull mirrors: their upstreams, credentials, schedules and last results.

pub mod holds;
pub mod lookups;
pub mod prefixes;
pub mod reads;

use std::time::Duration;

use trued_model::attempt::Attempt;
use trued_model::id::RepositoryId;
use trued_model::mirror::{MirrorSettings, RefPatterns};
use trued_model::recovery_key::Sealed;
use trued_model::write_gate::{MirrorWrite, Permit};
use trued_model::{Millis, Timestamp};

use super::records;
use crate::engine::transaction::{Transactional, Tx};
use crate::{Database, Result};

/// A mirror, without its credentials.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct Mirror {
    pub repository_id: RepositoryId,
    pub name: String,
    pub url: String,
    pub refs: RefPatterns,
    pub interval_ms: Millis,
    pub max_staleness_ms: Option<Millis>,
    /// Whether pulls obey the branch rules against rewriting and deletion.
    pub protected: bool,
    /// Whether an admin lets the next pull ignore the mirror's holds.
    pub accepted: bool,
    /// The reasons of those holds.
    pub holds: Option<String>,
    pub due_at: Timestamp,
    /// When an operator or a webhook last requested a pull.
    pub requested_at: Option<Timestamp>,
    /// Raised by each change and each requested pull.
    pub generation: i64,
    /// When the repository became a mirror.
    pub created_at: Timestamp,
    /// Start of the last successful pull.
    pub pulled_at: Option<Timestamp>,
    /// Why the last pull failed.
    pub error: Option<String>,
    /// Describes LFS objects that could not be copied.
    pub lfs_warning: Option<String>,
    /// Scans of the whole history in a row that have left LFS objects missing.
    pub lfs_retries: i64,
    /// When a scheduled pull may scan for them again.
    pub lfs_retry_at: Timestamp,
    /// The name that the repository has at its upstream, if that is another one.
    pub renamed_to: Option<String>,
    /// The reason of the storage limit that suspends its pulls.
    pub growth_refusal: Option<String>,
    /// When this row was read, by the database clock.
    pub now: Timestamp,
}

impl Mirror {
    pub fn settings(&self, credentials: Option<Sealed>) -> MirrorSettings {
        MirrorSettings {
            url: self.url.clone(),
            refs: self.refs.clone(),
            interval_ms: self.interval_ms,
            max_staleness_ms: self.max_staleness_ms,
            protected: self.protected,
            credentials,
        }
    }
}

/// Returns a repository's mirror settings, or `None` if it is not a mirror or was removed.
pub async fn by_id(db: &Database, id: RepositoryId) -> Result<Option<Mirror>> {
    db.read(
        r"/* mirrors::by_id */
          SELECT m.repository_id, p.name, m.url, m.refs, m.interval_ms, m.due_at, m.generation,
                 m.created_at, m.pulled_at, m.error, m.lfs_warning, m.lfs_retries, m.lfs_retry_at,
                 m.max_staleness_ms, m.protected, m.accepted, m.requested_at, m.renamed_to,
                 (SELECT string_agg(reason, '; ')
                    FROM mirror_holds
                   WHERE repository_id = m.repository_id) AS holds,
                 (SELECT reason
                    FROM repository_refusals
                   WHERE repository_id = m.repository_id) AS growth_refusal,
                 (SELECT now FROM clock) AS now
            FROM mirrors m
            JOIN repositories p ON p.id = m.repository_id
           WHERE p.removed_at IS NULL AND m.repository_id = $1",
    )
    .bind(id)
    .fetch_optional()
    .await
}

/// Returns up to `limit` mirrors with repository IDs above `after`, ordered by ID.
pub async fn page(db: &Database, after: RepositoryId, limit: i64) -> Result<Vec<Mirror>> {
    db.read(
        r"/* mirrors::page */
          SELECT m.repository_id, p.name, m.url, m.refs, m.interval_ms, m.due_at, m.generation,
                 m.created_at, m.pulled_at, m.error, m.lfs_warning, m.lfs_retries, m.lfs_retry_at,
                 m.max_staleness_ms, m.protected, m.accepted, m.requested_at, m.renamed_to,
                 (SELECT string_agg(reason, '; ')
                    FROM mirror_holds
                   WHERE repository_id = m.repository_id) AS holds,
                 (SELECT reason
                    FROM repository_refusals
                   WHERE repository_id = m.repository_id) AS growth_refusal,
                 (SELECT now FROM clock) AS now
            FROM mirrors m
            JOIN repositories p ON p.id = m.repository_id
           WHERE p.removed_at IS NULL AND m.repository_id > $1
           ORDER BY m.repository_id
           LIMIT $2",
    )
    .bind(after)
    .bind(limit)
    .fetch_all()
    .await
}

/// Returns a mirror's credentials, if any. Returns `None` if the URL has changed since `mirror`
/// was read, so that new credentials are never sent to a previous upstream.
pub async fn credentials(db: &Database, mirror: &Mirror) -> Result<Option<Sealed>> {
    db.read(
        r"/* mirrors::credentials */
          SELECT c.credentials
            FROM mirror_credentials c
            JOIN mirrors m ON m.repository_id = c.repository_id
           WHERE c.repository_id = $1 AND m.url = $2",
    )
    .bind(mirror.repository_id)
    .bind(&mirror.url)
    .optional_scalar()
    .await
}

/// Makes a repository a mirror or changes its settings. A pull is due at once.
pub async fn set(
    db: &dyn Transactional,
    permit: Permit<MirrorWrite>,
    settings: &MirrorSettings,
) -> Result<()> {
    let id = permit.id();
    let mut tx = Tx::begin(db).await?;
    records::mark_changed(&mut tx, &[id]).await?;
    let now = tx.now().await?;
    records::mirror_rows::store(&mut tx, id, settings, now).await?;
    end_backoff(&mut tx, id).await?;
    tx.commit().await
}

/// Makes a pull due now. A pull that is already running does not satisfy the request. If
/// `accepts` is set, the pull ignores the mirror's holds.
pub async fn request_pull(
    db: &dyn Transactional,
    permit: Permit<MirrorWrite>,
    accepts: bool,
) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    make_due(&mut tx, permit.id(), accepts).await?;
    tx.commit().await
}

async fn make_due(tx: &mut Tx, id: RepositoryId, accepts: bool) -> Result<()> {
    tx.query(
        r"/* mirrors::request_pull */
          UPDATE mirrors
             SET generation = generation + 1,
                 requested_at = (SELECT now FROM clock),
                 accepted = accepted OR $2,
                 due_at = (SELECT CASE WHEN mirrors.due_at < now THEN mirrors.due_at ELSE now END
                             FROM clock)
           WHERE repository_id = $1",
    )
    .bind(id)
    .bind(accepts)
    .execute()
    .await?;
    end_backoff(tx, id).await
}

/// Lets the next pull start now, however many have failed.
async fn end_backoff(tx: &mut Tx, id: RepositoryId) -> Result<()> {
    let sql = r"/* mirrors::end_backoff */
        UPDATE findings
           SET next_at = (SELECT now FROM clock)
         WHERE repository_id = $1 AND repair = 'pull' AND state = 'waiting' AND tries > 0";
    tx.query(sql).bind(id).execute().await.map(drop)
}

/// Stops mirroring and deletes the credentials.
pub async fn remove(db: &dyn Transactional, permit: Permit<MirrorWrite>) -> Result<()> {
    let id = permit.id();
    let mut tx = Tx::begin(db).await?;
    records::mark_changed(&mut tx, &[id]).await?;
    tx.query(
        r"/* mirrors::remove */
          DELETE FROM mirrors
           WHERE repository_id = $1",
    )
    .bind(id)
    .execute()
    .await?;
    tx.commit().await
}

/// Records a successful pull that began when `mirror` was read. The mirror stays due if it was
/// changed or a pull was requested since then.
pub async fn record_pull(db: &Database, mirror: &Mirror) -> Result<()> {
    db.write(
        r"/* mirrors::record_pull */
          UPDATE mirrors
             SET pulled_at = $2,
                 error = NULL,
                 accepted = accepted AND NOT $5,
                 due_at = CASE
                            WHEN generation = $3 AND created_at = $4
                            THEN (SELECT now FROM clock) + interval_ms
                            ELSE $2
                          END
           WHERE repository_id = $1",
    )
    .bind(mirror.repository_id)
    .bind(mirror.now)
    .bind(mirror.generation)
    .bind(mirror.created_at)
    .bind(mirror.accepted)
    .execute()
    .await?;
    Ok(())
}

/// Sets or clears the description of LFS objects that could not be copied.
pub async fn set_lfs_warning(db: &Database, id: RepositoryId, text: Option<&str>) -> Result<()> {
    db.write(
        r"/* mirrors::set_lfs_warning */
          UPDATE mirrors
             SET lfs_warning = $2
           WHERE repository_id = $1",
    )
    .bind(id)
    .bind(text)
    .execute()
    .await?;
    Ok(())
}

/// Keeps scheduled pulls from scanning for missing LFS objects until `delay` has passed.
pub async fn delay_lfs_retry(
    db: &Database,
    id: RepositoryId,
    retries: i64,
    delay: Duration,
) -> Result<()> {
    db.write(
        r"/* mirrors::delay_lfs_retry */
          UPDATE mirrors
             SET lfs_retries = $2, lfs_retry_at = (SELECT now FROM clock) + $3
           WHERE repository_id = $1",
    )
    .bind(id)
    .bind(retries)
    .bind(Millis::from(delay))
    .execute()
    .await?;
    Ok(())
}

/// Records why a pull failed that began when `mirror` was read. The mirror stays due, but no reader
/// causes a pull during `pause`. An acceptance ends, because it must not cover what the upstream
/// does later.
pub async fn record_error(
    db: &Database,
    mirror: &Mirror,
    error: &str,
    pause: Duration,
) -> Result<()> {
    db.write(
        r"/* mirrors::record_error */
          UPDATE mirrors
             SET error = $2,
                 accepted = accepted AND NOT $3,
                 retry_at = (SELECT now FROM clock) + $4
           WHERE repository_id = $1",
    )
    .bind(mirror.repository_id)
    .bind(error)
    .bind(mirror.accepted)
    .bind(Millis::from(pause))
    .execute()
    .await?;
    Ok(())
}

/// Postpones the next scheduled pull of a mirror whose upstream is gone.
pub async fn postpone(db: &Database, mirror: &Mirror, delay: Duration) -> Result<()> {
    let sql = r"/* mirrors::postpone */
        UPDATE mirrors
           SET due_at = (SELECT now FROM clock) + $2, awaited_since = NULL
         WHERE repository_id = $1";
    db.write(sql).bind(mirror.repository_id).bind(Millis::from(delay)).execute().await.map(drop)
}

/// The record's new version stops routers without the database from using an older route.
pub async fn set_renamed_to(db: &Database, id: RepositoryId, name: Option<&str>) -> Result<()> {
    let sql = r"/* mirrors::set_renamed_to */
        UPDATE mirrors
           SET renamed_to = $2
         WHERE repository_id = $1";
    let mut tx = Tx::begin(db).await?;
    records::mark_changed(&mut tx, &[id]).await?;
    tx.query(sql).bind(id).bind(name).execute().await?;
    tx.commit().await
}

/// Returns the upstream of each pull that began before `attempt` and has not ended.
pub async fn earlier_upstreams(db: &Database, attempt: &Attempt) -> Result<Vec<String>> {
    db.read(
        r"/* mirrors::earlier_upstreams */
          SELECT COALESCE((SELECT m.url FROM mirrors m WHERE m.repository_id = a.repository_id),
                          (SELECT min(x.url)
                             FROM mirrored_prefixes x
                            WHERE substr(a.subject, 5, length(x.prefix)) = x.prefix),
                          '')
            FROM attempts a
           WHERE a.repair = $1 AND a.id < $2",
    )
    .bind(&attempt.repair)
    .bind(attempt.id)
    .scalars()
    .await
}
