//! Lists the replicas of one fileserver.

use trued_model::fleet::ReplicaState;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::{ByteSize, Timestamp};

use crate::{Database, Result};

/// A replica in the list of a fileserver.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct StoredReplica {
    pub repository_id: RepositoryId,
    /// Repository name. That of a removed repository may belong to another by now.
    pub repository: String,
    pub state: ReplicaState,
    /// Whether it had the authoritative checksum when it was last seen.
    pub in_sync: bool,
    /// Size on disk.
    pub bytes: ByteSize,
    /// When it was last verified against the disk.
    pub verified_at: Option<Timestamp>,
}

/// Returns up to `limit` replicas of a fileserver with a repository ID above `after`, in ID order.
pub async fn page(
    db: &Database,
    fileserver: FileserverId,
    after: RepositoryId,
    limit: i64,
) -> Result<Vec<StoredReplica>> {
    // With a join, PostgreSQL may merge the page with an index scan of all repositories.
    db.read(
        r"/* report::replicas::page */
          SELECT r.repository_id,
                 (SELECT COALESCE(p.removed_name, p.name)
                    FROM repositories p
                   WHERE p.id = r.repository_id) AS repository,
                 r.state, r.in_sync, r.bytes, r.verified_at
            FROM replicas r
           WHERE r.fileserver_id = $1 AND r.repository_id > $2
           ORDER BY r.repository_id
           LIMIT $3",
    )
    .bind(fileserver)
    .bind(after)
    .bind(limit)
    .fetch_all()
    .await
}
