//! Accepts the new disk of a fileserver that has joined with a token created for it.
//!
//! Joining stores the token's name in `fileservers.disk_token`, and adopting any storage root
//! clears it. So an interrupted acceptance is repeated, and a token covers only one disk.

use trued_model::id::FileserverId;

use crate::audit::{self, AuditEvent};
use crate::{Database, Result, SqlContext, drains};

/// What [`accept`] did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Acceptance {
    /// The root has not changed, or no token covers the change.
    NotRequested,
    /// The previous disk has this many [`last_replicas`], so an operator must decide.
    Refused(i64),
    /// This many replicas will be rebuilt.
    Accepted(u64),
}

/// Counts the fileserver's replicas that no reachable, healthy replica could rebuild.
pub async fn last_replicas(db: &Database, id: FileserverId) -> Result<i64> {
    db.read(
        r"/* disk_replacement::last_replicas */
          SELECT count(*)
            FROM replicas r
            JOIN repositories p ON p.id = r.repository_id
           WHERE r.fileserver_id = $1
             AND r.state IN ('live', 'leaving')
             AND p.removed_at IS NULL
             AND NOT EXISTS (SELECT 1
                               FROM replicas o
                               JOIN fileservers f ON f.id = o.fileserver_id
                              WHERE o.repository_id = r.repository_id
                                AND o.fileserver_id <> r.fileserver_id
                                AND o.state IN ('live', 'leaving')
                                AND o.in_sync
                                AND f.health <> 'offline'
                                AND f.empty_since IS NULL)",
    )
    .bind(id)
    .scalar()
    .await
    .sql_context("counting a fileserver's last replicas")
}

/// Runs [`drains::accept_empty`] if a token covers the fileserver's changed root.
pub async fn accept(db: &Database, id: FileserverId) -> Result<Acceptance> {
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
        .await
        .sql_context("checking for a disk replacement")?;
    let Some((name, token)) = requested else { return Ok(Acceptance::NotRequested) };

    // The previous disk may only be unmounted.
    let last = last_replicas(db, id).await?;
    if last > 0 {
        db.write(
            r"/* disk_replacement::refuse */
              UPDATE fileservers
                 SET disk_token = NULL
               WHERE id = $1 AND disk_token = $2",
        )
        .bind(id)
        .bind(token.as_str())
        .execute()
        .await
        .sql_context("refusing a disk replacement")?;
        return Ok(Acceptance::Refused(last));
    }

    // Write the audit entry first: the change spans many transactions.
    let replicas = drains::replica_usage(db, id).await?.replicas;
    let actor = format!("join-token:{token}");
    let event = AuditEvent {
        actor: &actor,
        action: "fileserver.accept-empty",
        subject: &name,
        reason: None,
        detail: serde_json::json!({ "replicas": replicas }),
    };
    audit::append(db, &event).await?;
    drains::accept_empty(db, id).await.map(Acceptance::Accepted)
}
