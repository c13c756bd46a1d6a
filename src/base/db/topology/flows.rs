//! In-flight bytes per fileserver, derived on demand from attempts and replicas.
//!
//! There is no counter that could drift: the `fileserver_flows` view sums current rows using small
//! indexes.

use trued_model::ByteSize;
use trued_model::id::FileserverId;

use crate::{Database, Result};

/// Data moving to and from one fileserver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct FileserverFlow {
    pub fileserver_id: FileserverId,
    /// Bytes that live attempts may transfer there.
    pub arriving: ByteSize,
    /// Bytes of replicas completed in the last two minutes that its last status report may not
    /// include yet.
    pub landed: ByteSize,
    /// Bytes of replicas that no longer count or that live attempts are moving away, and of
    /// quarantined ones that its reported usage still includes.
    pub leaving: ByteSize,
    /// Estimated inodes of the arriving and landed replicas.
    pub inodes_in: i64,
    /// Estimated inodes of the leaving ones.
    pub inodes_out: i64,
}

/// Returns the flows of all fileservers, ordered by ID.
pub async fn all(db: &Database) -> Result<Vec<FileserverFlow>> {
    db.read(
        r"/* flows::all */
          SELECT fileserver_id, arriving, landed, leaving, inodes_in, inodes_out
            FROM fileserver_flows
           ORDER BY fileserver_id",
    )
    .fetch_all()
    .await
}

/// Returns only the `landed` bytes of each fileserver. Cheaper than [`all`].
pub async fn unreported_bytes(db: &Database) -> Result<Vec<(FileserverId, ByteSize)>> {
    // The conditions must match those of `landed` in the `fileserver_flows` view. An agent samples
    // its disk every two seconds, so a report can miss a transfer that finished just before it:
    // 3000 ms is the margin for that. Transfers older than 120000 ms (two minutes) never count,
    // which bounds the history read for a fileserver that has stopped reporting.
    db.read(
        r"/* flows::unreported_bytes */
          SELECT g.id,
                 CAST(COALESCE((SELECT sum(h.bytes)
                                  FROM attempt_history h
                                 WHERE h.destination_id = g.id
                                   AND h.finished_at > g.seen_at - 3000
                                   AND h.finished_at > (SELECT now FROM clock) - 120000
                                   AND h.outcome = 'succeeded'
                                   AND h.step IN (SELECT name FROM steps WHERE places_copy)),
                               0) AS BIGINT) AS landed
            FROM fileservers g
           ORDER BY g.id",
    )
    .fetch_all()
    .await
}
