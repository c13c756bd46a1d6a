//! Accepts the new disk of a fileserver that has joined with a token created for it.
//!
//! Joining stores the token's name in `fileservers.disk_token`, and adopting any storage root
//! clears it. So an interrupted acceptance is repeated, and a token covers only one disk.

use trued_model::audit::AuditAction;
use trued_model::fleet::Health;
use trued_model::id::FileserverId;

use super::{drains, fileservers};
use crate::access::audit::{self, AuditEvent};
use crate::engine::values::Ids;
use crate::{Database, Result};

/// What [`accept`] did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Acceptance {
    /// The root has not changed, or no token covers the change.
    NotRequested,
    /// This many replicas have no healthy copy anywhere, so an operator must decide.
    Refused(i64),
    /// This many replicas have healthy copies only on unconfirmed fileservers. The token still
    /// covers the change.
    Postponed(i64),
    /// This many replicas will be rebuilt.
    Accepted(u64),
}

/// Counts the fileserver's replicas that no healthy replica on one of `sources` could rebuild.
/// Includes those of removed repositories that an undelete could use.
pub async fn last_replicas(
    db: &Database,
    id: FileserverId,
    sources: &[FileserverId],
) -> Result<i64> {
    // `+ 0` makes SQLite read a repository's few replicas instead of looking up every source.
    let sql = r"/* disk_replacement::last_replicas */
        SELECT count(*)
          FROM replicas r
          JOIN repositories p ON p.id = r.repository_id
         WHERE r.fileserver_id = $1
           AND (r.state IN ('live', 'leaving') OR (p.removed_at IS NOT NULL AND r.in_sync))
           AND NOT EXISTS (SELECT 1
                             FROM replicas o
                            WHERE o.repository_id = r.repository_id
                              AND o.fileserver_id <> r.fileserver_id
                              AND (o.state IN ('live', 'leaving') OR p.removed_at IS NOT NULL)
                              AND o.in_sync
                              AND o.fileserver_id {sqlite: + 0} {IN $2})";
    let sources = Ids::of(sources);
    db.read(sql).bind(id).bind(&sources).scalar().await
}

/// Counts [`last_replicas`] by the recorded health of the other fileservers. That lags a failure by
/// seconds, so it is good only for a warning.
pub async fn estimate_last_replicas(db: &Database, id: FileserverId) -> Result<i64> {
    let mut rows = fileservers::active(db).await?;
    rows.retain(|row| row.health != Health::Offline && row.empty_since.is_none());
    let sources: Vec<_> = rows.iter().map(|row| row.id).collect();
    last_replicas(db, id, &sources).await
}

/// Runs [`drains::accept_empty`] if a token covers the fileserver's changed root, and every replica
/// can be rebuilt from a fileserver that `confirm_sources` returns.
///
/// That future must ask the agents. It is first polled after the token has been read, so their
/// responses are newer than the join.
pub async fn accept(
    db: &Database,
    id: FileserverId,
    confirm_sources: impl Future<Output = Result<Vec<FileserverId>>>,
) -> Result<Acceptance> {
    let requested: Option<(String, String)> = db
        .read(
            r"/* disk_replacement::requested */
              SELECT name, disk_token
                FROM fileservers
               WHERE id = $1
                 AND disk_token IS NOT NULL
                 AND empty_since IS NOT NULL
                 AND seen_root_id <> root_id",
        )
        .bind(id)
        .fetch_optional()
        .await?;
    let Some((name, token)) = requested else { return Ok(Acceptance::NotRequested) };

    // The previous disk may only be unmounted.
    let sources = confirm_sources.await?;
    let unconfirmed = last_replicas(db, id, &sources).await?;
    if unconfirmed > 0 {
        let rows = fileservers::active(db).await?;
        let all: Vec<_> = rows.iter().map(|row| row.id).collect();
        let last = last_replicas(db, id, &all).await?;
        if last == 0 {
            return Ok(Acceptance::Postponed(unconfirmed));
        }
        db.write(
            r"/* disk_replacement::refuse */
              UPDATE fileservers
                 SET disk_token = NULL
               WHERE id = $1 AND disk_token = $2",
        )
        .bind(id)
        .bind(token.as_str())
        .execute()
        .await?;
        return Ok(Acceptance::Refused(last));
    }

    // Write the audit entry first: the change spans many transactions.
    let replicas = drains::replica_usage(db, id).await?.replicas;
    let actor = format!("join-token:{token}");
    let event = AuditEvent {
        actor: &actor,
        action: AuditAction::FileserverAcceptEmpty,
        subject: &name,
        reason: None,
        detail: serde_json::json!({ "replicas": replicas }),
    };
    audit::append(db, &event).await?;
    drains::accept_empty(db, id).await.map(Acceptance::Accepted)
}
