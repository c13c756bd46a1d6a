//! Checks a tree that a small request can make arbitrarily large, by what the tree contains.

use trued_git::new_file::{MAX_PATH_BYTES, check_link, check_path};
use trued_git::tree::empty_tree;
use trued_model::wire::content::{FileMode, NewObjects};

use super::budget::Budget;
use super::raw_diff::{self, Change};
use super::reader::{Kind, ObjectReader};
use super::workspace::Workspace;
use super::{QueryContext, QueryError, Stop, clean_clone};

/// Checks the tree of a commit that the router has built.
pub(super) async fn check(
    context: QueryContext<'_>,
    budget: &mut Budget,
    parent: Option<String>,
    tree: &str,
    objects: &NewObjects,
) -> Result<(), Stop> {
    let workspace = Workspace::create(context, Vec::new()).await?;
    workspace.limit(async { Ok(workspace.add(&objects.pack).await?) }).await?;
    let context = workspace.context();
    let base = parent.unwrap_or_else(|| empty_tree(context.format));

    let mut reader = ObjectReader::new(context);
    let mut changes = raw_diff::between(context, &base, tree)?;
    while let Some(change) = raw_diff::next(&mut changes).await? {
        check_change(&mut reader, &change).await?;
    }
    reader.finish().await?;
    // This also limits the number of files.
    clean_clone::check_result(context, budget, &base, None, tree, &objects.blobs).await
}

/// Refuses a file that the client could not have written by its path and content.
pub(super) async fn check_change(reader: &mut ObjectReader, change: &Change) -> Result<(), Stop> {
    let Some(new) = &change.new else { return Ok(()) };
    check_path(&change.path).map_err(QueryError::refused)?;
    if new.mode == FileMode::Symlink {
        let target = reader.prefix(&new.id, Kind::Blob, MAX_PATH_BYTES + 1).await?;
        check_link(&change.path, &target).map_err(QueryError::refused)?;
    }
    Ok(())
}
