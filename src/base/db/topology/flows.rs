//! In-flight bytes per fileserver, derived on demand from attempts and replicas.
//!
//! There is no counter that could drift: the `fileserver_flows` view sums current rows using small
//! indexes.

use trued_model::ByteSize;
use trued_model::id::FileserverId;

use crate::{Database, Result, SqlContext};

/// Data moving to and from one fileserver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct FileserverFlow {
    pub fileserver_id: FileserverId,
    /// Bytes of replicas that live attempts are creating there.
    pub arriving: ByteSize,
    /// Bytes of completed replicas that its last status report does not include yet.
    pub landed: ByteSize,
    /// Bytes of replicas that no longer count or that live attempts are moving away.
    pub leaving: ByteSize,
}

/// Returns the flows of all fileservers, at most a few hundred rows.
pub async fn all(db: &Database) -> Result<Vec<FileserverFlow>> {
    db.read(
        r"/* flows::all */
          SELECT fileserver_id, arriving, landed, leaving
            FROM fileserver_flows
           ORDER BY fileserver_id",
    )
    .fetch_all()
    .await
    .sql_context("summing in-flight bytes")
}

/// Returns only the `landed` bytes of each fileserver. Cheaper than [`all`].
pub async fn unreported_bytes(db: &Database) -> Result<Vec<(FileserverId, ByteSize)>> {
    // The conditions repeat those of `landed` in the `fileserver_flows` view. Both intervals are in
    // milliseconds.
    db.read(
        r"/* flows::unreported_bytes */
          SELECT g.id,
                 CAST(COALESCE((SELECT sum(h.bytes)
                                  FROM attempt_history h
                                 WHERE h.destination_id = g.id
                                   AND h.finished_at > g.seen_at - 3000
                                   AND h.finished_at > (SELECT now FROM clock) - 120000
                                   AND h.outcome = 'succeeded'
                                   AND h.step IN ('replicate', 'move')),
                               0) AS BIGINT) AS landed
            FROM fileservers g
           ORDER BY g.id",
    )
    .fetch_all()
    .await
    .sql_context("summing recently replicated bytes")
}
