//! Checks out the `.gitattributes` files of a merge's base, because git 2.39 reads the attributes
//! of a merge only from a work tree.
//!
//! Attributes select among git's built-in merge drivers. Any other driver or filter would need a
//! definition in the configuration, which a replica does not have.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::{fs, io};

use trued_model::wire::read::FailureKind;

use super::budget::Budget;
use super::process::{Process, interrupted, unexpected_output};
use super::reader::{Kind, ObjectReader};
use super::{MAX_PATH_LEN, QueryContext, QueryError, Stop, components};

/// Maximum number of files in a commit that is merged.
const MAX_FILES: usize = 2_000_000;
const MAX_ATTRIBUTE_FILES: usize = 1_000;
/// Maximum total size of the attribute files.
const MAX_BYTES: usize = 4 << 20;
/// Maximum length of an attribute file's path, in bytes and in components.
const MAX_ATTRIBUTE_PATH_LEN: usize = 2 << 10;
const MAX_DEPTH: usize = 32;
const TOO_LARGE: Stop =
    Stop::TooLarge("the .gitattributes files exceed a limit; merge with git and push");

struct AttributeFile {
    path: Vec<u8>,
    id: String,
}

/// Writes the attribute files of the base to `work_tree`. It gets only directories and regular
/// files, so no path leads out of it.
pub(super) async fn check_out(
    context: QueryContext<'_>,
    budget: &mut Budget,
    [base, head]: &[String; 2],
    work_tree: &Path,
) -> Result<(), Stop> {
    // Git also looks for attributes along the paths of the head, so they must be valid too.
    list(context, budget, head).await?;
    let files = list(context, budget, base).await?;
    if files.is_empty() {
        return Ok(());
    }

    let mut reader = ObjectReader::start(context)?;
    let mut room = MAX_BYTES;
    for file in files {
        let size = reader.info(&file.id).await?.size.as_usize();
        room = room.checked_sub(size).ok_or(TOO_LARGE)?;
        budget.add_data(size)?;
        let text = reader.prefix(&file.id, Kind::Blob, size).await?;
        // On another thread, this could recreate the directory of a cancelled query.
        write(&work_tree.join(OsStr::from_bytes(&file.path)), &text).map_err(
            |error| match error.kind() {
                io::ErrorKind::InvalidFilename
                | io::ErrorKind::IsADirectory
                | io::ErrorKind::NotADirectory
                | io::ErrorKind::AlreadyExists => invalid_path(),
                _ => interrupted(format!("cannot write the attributes of a merge: {error}")),
            },
        )?;
    }
    Ok(reader.finish().await?)
}

/// Checks all paths of a commit, and returns its attribute files.
async fn list(
    context: QueryContext<'_>,
    budget: &mut Budget,
    commit: &str,
) -> Result<Vec<AttributeFile>, Stop> {
    let command = context.command("ls-tree -r -z --end-of-options", [commit]);
    let mut git = Process::start(context, command)?;
    let mut files = Vec::new();
    for _ in 0..=MAX_FILES {
        let Some(header) = git.next_text(b'\t').await? else {
            git.finish().await?;
            return Ok(files);
        };
        let path = git.field(0, MAX_PATH_LEN).await?;
        let names = components(&path).ok_or_else(invalid_path)?;
        // Git ignores an attribute file that is a symlink.
        if !header.starts_with("100") || !path_is_attributes(&path) {
            continue;
        }
        if files.len() == MAX_ATTRIBUTE_FILES
            || path.len() > MAX_ATTRIBUTE_PATH_LEN
            || names.len() > MAX_DEPTH
        {
            return Err(TOO_LARGE);
        }
        let (_, id) = header.rsplit_once(' ').ok_or_else(|| unexpected_output("ls-tree"))?;
        budget.add_data(path.len() + id.len())?;
        files.push(AttributeFile { path, id: id.to_owned() });
    }
    Err(Stop::TooLarge("a commit has too many files; merge with git and push"))
}

fn path_is_attributes(path: &[u8]) -> bool {
    path == b".gitattributes" || path.ends_with(b"/.gitattributes")
}

fn write(file: &Path, content: &[u8]) -> io::Result<()> {
    if let Some(directory) = file.parent() {
        fs::create_dir_all(directory)?;
    }
    fs::write(file, content)
}

fn invalid_path() -> QueryError {
    QueryError::new(FailureKind::InvalidRequest, "a commit has a path that cannot be checked out")
}
