//! Reads one small file of a commit.

use std::rc::Rc;

use gix_hash::ObjectId;
use gix_object::Kind;
use serde::{Deserialize, Serialize};

use crate::object::{Commit, Mode, parse_id, parse_tree};
use crate::store::StoreReader;
use crate::{Declined, ObjectStore, require};

/// The size of the largest file that [`read_file`] returns.
pub const MAX_FILE_BYTES: usize = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlobMode {
    File,
    Executable,
    Symlink,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SmallFile {
    pub mode: BlobMode,
    /// The blob's ID in hexadecimal.
    pub id: String,
    pub content: Vec<u8>,
}

/// Returns the regular file or symbolic link at `path`, and verifies the hash of every object on
/// the way. Declines anything else, a `commit` that is a tag, and a file larger than `max_size` or
/// [`MAX_FILE_BYTES`].
pub fn read_file(
    store: &ObjectStore,
    commit: &str,
    path: &[u8],
    max_size: usize,
) -> Result<SmallFile, Declined> {
    let mut reader = StoreReader::new(store);
    let hash = reader.hash;
    let commit = read(&mut reader, parse_id(commit.as_bytes(), hash)?, Kind::Commit)?;
    let mut id = Commit::parse(&commit, hash)?.tree;
    let mut mode = Mode::Directory;
    let mut is_executable = false;
    for name in path.split(|byte| *byte == b'/') {
        require(mode == Mode::Directory, "a path below a file")?;
        let tree = read(&mut reader, id, Kind::Tree)?;
        let entries = parse_tree(&tree, hash)?;
        let entry = entries.iter().find(|entry| entry.name == name);
        let entry = entry.ok_or(Declined::Unusual("no such path"))?;
        id = entry.id.to_owned();
        mode = entry.mode;
        is_executable = entry.is_executable;
    }
    let mode = match mode {
        Mode::File if is_executable => BlobMode::Executable,
        Mode::File => BlobMode::File,
        Mode::Symlink => BlobMode::Symlink,
        Mode::Directory | Mode::Submodule => {
            return Err(Declined::Unusual("a directory or submodule"));
        }
    };
    if reader.size(id)? > max_size.min(MAX_FILE_BYTES) as u64 {
        return Err(Declined::Limit("file size"));
    }
    let content = read(&mut reader, id, Kind::Blob)?;
    // The reader's cache shares the content, which would then be copied.
    drop(reader);
    Ok(SmallFile { mode, id: id.to_string(), content: Rc::unwrap_or_clone(content) })
}

fn read(reader: &mut StoreReader<'_>, id: ObjectId, kind: Kind) -> Result<Rc<Vec<u8>>, Declined> {
    require(reader.kind(id)? == kind, "an object of another type")?;
    Ok(reader.read(id)?.data)
}
