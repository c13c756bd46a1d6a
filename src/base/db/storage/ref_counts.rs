//! Records the counts from which the view `ref_counts` starts.

use trued_model::id::RepositoryId;

use crate::{Database, Result};

/// Records that the repository has `refs` at `version`, unless it has moved on.
pub async fn record(db: &Database, id: RepositoryId, version: i64, refs: i64) -> Result<()> {
    db.write(
        r"/* ref_counts::record */
          UPDATE repositories
             SET counted_refs = $3,
                 counted_version = $2
           WHERE id = $1
             AND version = $2
             AND (counted_version IS NULL OR counted_version <> $2 OR counted_refs <> $3)",
    )
    .bind(id)
    .bind(version)
    .bind(refs)
    .execute()
    .await?;
    Ok(())
}
