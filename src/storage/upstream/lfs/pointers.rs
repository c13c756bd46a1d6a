//! Lists the Git LFS objects that a local repository refers to.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::ensure;
use trued_git::Git;
use trued_git::lfs::{Pointer, visit_pointers};
use trued_object_store::lfs::LfsObject;

/// Maximum number of pointers per search.
const MAX_POINTERS: usize = 5_000_000;

/// Returns the distinct LFS objects whose pointers are reachable from the object IDs `tips` but not
/// from `known`. IDs that the repository lacks are ignored. Calls `on_progress` for each blob read.
/// There is no timeout: drop the future to cancel.
///
/// # Errors
/// Fails if the repository is corrupt or has more than five million pointers.
pub async fn find_pointers(
    git: &Git,
    repository: &Path,
    tips: &[String],
    known: &[String],
    on_progress: &(dyn Fn() + Send + Sync),
) -> anyhow::Result<Vec<LfsObject>> {
    let mut found = BTreeSet::new();
    let mut collect = |pointer: Option<Pointer<'_>>| -> anyhow::Result<()> {
        if let Some(Pointer { oid, size }) = pointer
            && let Ok(oid) = oid.parse()
        {
            found.insert(LfsObject { oid, size });
        }
        ensure!(found.len() <= MAX_POINTERS, "more than {MAX_POINTERS} LFS objects");
        on_progress();
        Ok(())
    };
    visit_pointers(git, repository, tips, known, &mut collect).await?;
    Ok(found.into_iter().collect())
}
