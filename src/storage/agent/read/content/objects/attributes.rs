//! Checks out `.gitattributes` files, because git 2.39 cannot read attributes from a commit.
//!
//! Attributes select among git's built-in merge drivers. Any other driver or filter would need a
//! definition in the configuration, which a replica does not have.

use std::collections::HashSet;

use trued_model::wire::content::{FileMode, GitBytes, TreeEntry, TreePath, is_attribute_file};

use super::budget::Budget;
use super::process::{Process, unexpected_output};
use super::reader::{Kind, ObjectReader};
use super::scratch::{AttributeFiles, invalid_path};
use super::{MAX_PATH_LEN, QueryContext, QueryError, Stop, components};

/// Maximum number of files in a commit that is merged or patched, that copies files, or whose
/// attributes are edited.
const MAX_FILES: usize = 2_000_000;
const MAX_ATTRIBUTE_FILES: usize = 1_000;
/// Maximum number of directories above them. A tree that repeats a subtree has any number.
const MAX_DIRECTORIES: usize = 4 * MAX_ATTRIBUTE_FILES;
/// Maximum total size of the attribute files.
const MAX_BYTES: usize = 4 << 20;
/// Maximum length of an attribute file's path, in bytes and in components.
const MAX_ATTRIBUTE_PATH_LEN: usize = 2 << 10;
const MAX_DEPTH: usize = 32;
const TOO_LARGE: Stop = Stop::TooLarge("the .gitattributes files exceed a limit; use git and push");

/// Returns the attribute files of the base, or `None` if neither side has any.
pub(super) async fn of_merge(
    context: QueryContext<'_>,
    budget: &mut Budget,
    base: &str,
    head: &str,
) -> Result<Option<AttributeFiles>, Stop> {
    // Git also looks for attributes along the paths of the head, so they must be valid too.
    let of_head = list(context, budget, head).await?;
    let mut files = list(context, budget, base).await?;
    if files.is_empty() {
        return Ok((!of_head.is_empty()).then(Vec::new));
    }

    // A merge ignores an attribute file that is a symlink.
    files.retain(|file| file.mode.is_regular());
    let mut reader = ObjectReader::new(context);
    let files = read(&mut reader, budget, &files, Vec::new()).await?;
    reader.finish().await?;
    Ok(Some(files))
}

/// Adds the `stored` attribute files to `files`, if all of them together can be checked out.
pub(super) async fn read(
    reader: &mut ObjectReader,
    budget: &mut Budget,
    stored: &[TreeEntry],
    mut files: AttributeFiles,
) -> Result<AttributeFiles, Stop> {
    if stored.len() > MAX_ATTRIBUTE_FILES {
        return Err(TOO_LARGE);
    }
    check_paths(stored.iter().map(|file| &file.path).chain(files.iter().map(|(path, _)| path)))?;
    let mut room = MAX_BYTES;
    for file in stored {
        let size = reader.info(&file.id).await?.size.as_usize();
        room = room.checked_sub(size).ok_or(TOO_LARGE)?;
        budget.add_data(size)?;
        files.push((file.path.clone(), reader.prefix(&file.id, Kind::Blob, size).await?));
    }
    Ok(files)
}

/// Checks all paths of a tree, and returns its attribute files. They include symlinks, whose blobs
/// a clone reads from its index as if they were attributes.
pub(super) async fn list(
    context: QueryContext<'_>,
    budget: &mut Budget,
    tree: &str,
) -> Result<Vec<TreeEntry>, Stop> {
    let mut git = start_listing(context, tree)?;
    let mut files = Vec::new();
    for _ in 0..=MAX_FILES {
        let Some(file) = next_file(&mut git).await? else { return Ok(files) };
        if file.mode == FileMode::Submodule || !is_attribute_file(&file.path) {
            continue;
        }
        if files.len() == MAX_ATTRIBUTE_FILES {
            return Err(TOO_LARGE);
        }
        check_limits(&file.path)?;
        budget.add_data(file.path.0.len() + file.id.len())?;
        files.push(file);
    }
    Err(Stop::TooLarge("a commit has too many files; use git and push"))
}

/// Starts a listing for [`next_file`].
pub(super) fn start_listing(context: QueryContext<'_>, tree: &str) -> Result<Process, QueryError> {
    context.start("ls-tree -r -z --end-of-options", &[tree])
}

/// Returns `None` once git has succeeded.
pub(super) async fn next_file(git: &mut Process) -> Result<Option<TreeEntry>, QueryError> {
    let Some(header) = git.next_text(b'\t').await? else {
        git.finish().await?;
        return Ok(None);
    };
    let path = git.field(0, MAX_PATH_LEN).await?;
    components(&path).ok_or_else(invalid_path)?;
    let mut fields = header.split(' ');
    let mode = fields.next().and_then(|octal| FileMode::parse(octal.as_bytes()));
    let (mode, id) = mode.zip(fields.nth(1)).ok_or_else(|| unexpected_output("ls-tree"))?;
    Ok(Some(TreeEntry { path: GitBytes(path), mode, id: id.to_owned(), size: None }))
}

fn check_paths<'a>(paths: impl Iterator<Item = &'a TreePath>) -> Result<(), Stop> {
    let mut directories = HashSet::new();
    for path in paths {
        check_limits(path)?;
        let slashes = path.0.iter().enumerate().filter(|(_, byte)| **byte == b'/');
        directories.extend(slashes.map(|(end, _)| &path.0[..end]));
        if directories.len() > MAX_DIRECTORIES {
            return Err(TOO_LARGE);
        }
    }
    Ok(())
}

fn check_limits(path: &TreePath) -> Result<(), Stop> {
    let depth = components(&path.0).ok_or_else(invalid_path)?.len();
    if path.0.len() > MAX_ATTRIBUTE_PATH_LEN || depth > MAX_DEPTH { Err(TOO_LARGE) } else { Ok(()) }
}
