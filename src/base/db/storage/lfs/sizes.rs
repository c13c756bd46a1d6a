//! The space that LFS objects take on the fileservers.

use std::collections::BTreeMap;

use trued_model::ByteSize;
use trued_model::id::RepositoryId;

use crate::engine::values::Ids;
use crate::{Database, Result};

/// Returns what each replica stores besides its Git data. Omits repositories for which that is
/// nothing, as it always is with an external store.
pub async fn of(db: &Database, ids: &[RepositoryId]) -> Result<BTreeMap<RepositoryId, ByteSize>> {
    if ids.is_empty() {
        return Ok(BTreeMap::new());
    }
    let sql = r"/* lfs::sizes */
        SELECT repository_id, bytes
          FROM lfs_sizes
         WHERE repository_id {IN $1}";
    let rows: Vec<_> = db.read(sql).bind(Ids::of(ids)).fetch_all().await?;
    Ok(rows.into_iter().collect())
}
