//! What routers ask and record when a client reads a mirror.

use trued_model::Timestamp;
use trued_model::id::RepositoryId;
use trued_model::mirror::PullState;

use crate::engine::transaction::Tx;
use crate::{Database, Result};

/// Returns `None` if the repository is no mirror.
pub async fn pull_state(db: &Database, id: RepositoryId) -> Result<Option<PullState>> {
    // A repository is created at version 1.
    let sql = r"/* mirror_reads::pull_state */
        SELECT c.now, m.pulled_at, m.requested_at, m.max_staleness_ms, m.error, m.retry_at,
               CASE
                 WHEN m.awaited_since > COALESCE(m.pulled_at, 0) THEN m.awaited_since
               END AS awaited_since,
               COALESCE((SELECT 'pulls are paused'
                           FROM findings n
                           JOIN exceptions e ON e.kind = 'pause' AND e.target = n.goal
                          WHERE n.repository_id = m.repository_id AND n.repair = 'pull'
                            AND (e.until IS NULL OR e.until > c.now)
                          LIMIT 1),
                        (SELECT 'a storage limit suspends pulls'
                           FROM repository_refusals
                          WHERE repository_id = m.repository_id AND reason IS NOT NULL)) AS obstacle,
               m.pulled_at IS NULL
                 AND (SELECT version FROM repositories WHERE id = m.repository_id) <= 1 AS is_blank
          FROM mirrors m
         CROSS JOIN clock c
         WHERE m.repository_id = $1";
    db.read(sql).bind(id).fetch_optional().await
}

/// Makes a pull due for a reader, and returns the time. A running pull does not satisfy it. The
/// pull of an upstream that is gone is not due before `retry_at`.
pub async fn await_pull(db: &Database, id: RepositoryId) -> Result<Option<Timestamp>> {
    let sql = r"/* mirror_reads::await_pull */
        UPDATE mirrors
           SET generation = generation + 1,
               due_at = (SELECT CASE
                                  WHEN mirrors.due_at < now THEN mirrors.due_at
                                  WHEN mirrors.error IS NOT NULL AND mirrors.retry_at > now
                                  THEN mirrors.retry_at
                                  ELSE now
                                END
                           FROM clock),
               awaited_since = (SELECT CASE
                                         WHEN mirrors.awaited_since > COALESCE(mirrors.pulled_at, 0)
                                          AND mirrors.awaited_since < now
                                         THEN mirrors.awaited_since
                                         ELSE now
                                       END
                                  FROM clock)
         WHERE repository_id = $1
        RETURNING (SELECT now FROM clock)";
    db.write(sql).bind(id).optional_scalar().await
}

/// Repeats a failed pull for a reader, without waiting for the repair's backoff.
pub async fn retry_pull(db: &Database, id: RepositoryId) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    super::make_due(&mut tx, id, false).await?;
    tx.commit().await
}

/// What decides whether the readers of an upstream may read a repository.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct UpstreamState {
    /// `None` if the repository is no mirror.
    pub url: Option<String>,
    /// Whether those readers need not be the readers of the mirror's data.
    pub is_distrusted: bool,
    /// Whether a branch rule keeps refs that the upstream has changed.
    pub keeps_refs: bool,
}

/// Returns `None` if no repository has this name.
pub async fn upstream(db: &Database, name: &str) -> Result<Option<UpstreamState>> {
    let sql = r"/* mirror_reads::upstream */
        SELECT (SELECT m.url FROM mirrors m WHERE m.repository_id = p.id) AS url,
               EXISTS (SELECT 1
                         FROM mirror_holds h
                        WHERE h.repository_id = p.id AND h.kind <> 'rule') AS is_distrusted,
               EXISTS (SELECT 1
                         FROM mirror_holds h
                        WHERE h.repository_id = p.id AND h.kind = 'rule') AS keeps_refs
          FROM repositories p
         WHERE p.name = $1 AND p.removed_at IS NULL";
    db.read(sql).bind(name).fetch_optional().await
}

/// Records whether the router with this name lets anonymous clients read.
pub async fn record_anonymous_reads(db: &Database, router: &str, allows: bool) -> Result<()> {
    let sql = r"/* mirror_reads::record_anonymous_reads */
        UPDATE components
           SET anonymous_reads = $2
         WHERE role = 'router' AND name = $1";
    db.write(sql).bind(router).bind(allows).execute().await.map(drop)
}

/// Whether any router lets anonymous clients read, or has not said that it does not.
pub async fn may_be_anonymous(db: &Database) -> Result<bool> {
    let sql = r"/* mirror_reads::may_be_anonymous */
        SELECT count(*) > 0
          FROM components
         WHERE role = 'router' AND revoked_at IS NULL AND COALESCE(anonymous_reads, TRUE)";
    db.read(sql).scalar().await
}
