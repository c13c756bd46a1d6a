//! Lists the replicas of one fileserver.

use super::super::values::parse_enum;
use super::super::{Database, Result, SqlContext, on};
use trued_model::Timestamp;
use trued_model::fleet::ReplicaState;
use trued_model::id::{FileserverId, RepositoryId};

/// A replica in the list of a fileserver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredReplica {
    /// Repository ID.
    pub repository_id: RepositoryId,
    /// Repository name, which is `@ID` for a removed repository.
    pub repository: String,
    /// Lifecycle state.
    pub state: ReplicaState,
    /// Whether it had the authoritative checksum when it was last seen.
    pub in_sync: bool,
    /// Size on disk.
    pub bytes: i64,
    /// When it was last verified against the disk.
    pub verified_at: Option<Timestamp>,
}

/// Returns up to `limit` replicas of a fileserver with a repository ID above `after`, in ID order.
///
/// # Errors
/// Fails on a database error or an unknown state.
pub async fn page(
    db: &Database,
    fileserver: FileserverId,
    after: RepositoryId,
    limit: i64,
) -> Result<Vec<StoredReplica>> {
    // With a join, PostgreSQL may merge the page with an index scan of all repositories.
    let rows: Vec<(RepositoryId, String, String, bool, i64, Option<Timestamp>)> =
        on!(db, p => sqlx::query_as(
            "/* report::replicas::page */ SELECT r.repository_id, \
             (SELECT p.name FROM repositories p WHERE p.id = r.repository_id), \
             r.state, r.in_sync, r.bytes, r.verified_at FROM replicas r \
             WHERE r.fileserver_id = $1 AND r.repository_id > $2 \
             ORDER BY r.repository_id LIMIT $3",
        )
        .bind(fileserver).bind(after).bind(limit).fetch_all(p).await)
        .sql_context("listing the replicas of a fileserver")?;
    rows.into_iter()
        .map(|(repository_id, repository, state, in_sync, bytes, verified_at)| {
            let state = parse_enum(&state)?;
            Ok(StoredReplica { repository_id, repository, state, in_sync, bytes, verified_at })
        })
        .collect()
}
