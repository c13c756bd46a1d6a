//! What the lookups in both kinds of store share.

use std::collections::HashMap;

use tokio::time::timeout;
use trued_db::storage::lfs::LfsRecord;
use trued_model::ByteSize;
use trued_model::lfs::LfsOid;
use trued_runtime::telemetry::with_causes;

use crate::lfs::DATABASE_TIMEOUT;

pub(super) type Records = HashMap<LfsOid, LfsRecord>;

/// Whether a repository has an object.
#[derive(Debug, Clone, Copy)]
pub(super) enum Availability {
    /// It has the object, with this size.
    Stored(ByteSize),
    /// It should have the object, but the stored copy is missing or corrupt.
    Damaged,
    /// It never had the object.
    Absent,
    Purged,
}

/// Returns `None` if the database fails or is slow. Scheduled checks find what goes unrecorded.
pub(super) async fn best_effort<T>(query: impl Future<Output = trued_db::Result<T>>) -> Option<T> {
    let result = timeout(DATABASE_TIMEOUT, query).await.ok()?;
    if let Err(error) = &result {
        tracing::debug!(error = with_causes(error), "LFS records are unavailable");
    }
    result.ok()
}
