//! Walks the trees of a directory store. Every function blocks.

use super::{STAGED, if_exists, open_directory};
use crate::StoredObject;
use rustix::fs::{self as at, AtFlags, Dir, FileType, Stat};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use trued_model::ByteSize;

/// Deeper directories are ignored, because each level holds descriptors. No key has half as many.
const MAX_DEPTH: usize = 16;
/// Entries that one call examines, so that a listing that is dropped early costs little.
const PAGE_SIZE: usize = 256;

/// The names in one directory. Skips those that are not UTF-8, which no key is.
pub(super) struct Names(Dir);

pub(super) fn names(directory: &File) -> io::Result<Names> {
    Ok(Names(Dir::read_from(directory)?))
}

impl Iterator for Names {
    type Item = io::Result<String>;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.find_map(|entry| match entry {
            Ok(entry) => {
                let name = entry.file_name().to_str().ok()?;
                (!matches!(name, "." | "..")).then(|| Ok(name.to_owned()))
            }
            Err(error) => Some(Err(error.into())),
        })
    }
}

/// A listing in progress: the open directories from the prefix down.
pub(super) struct Listing(Vec<Level>);

struct Level {
    directory: File,
    names: Names,
    prefix: String,
}

impl Level {
    fn new(directory: File, prefix: String) -> io::Result<Self> {
        Ok(Self { names: names(&directory)?, directory, prefix })
    }
}

impl Listing {
    pub(super) fn new(directory: File, prefix: &str) -> io::Result<Self> {
        Ok(Self(vec![Level::new(directory, prefix.to_owned())?]))
    }

    /// Returns some objects, and the rest of the listing unless it has ended.
    pub(super) fn next_page(mut self) -> io::Result<(Vec<StoredObject>, Option<Self>)> {
        let mut page = Vec::new();
        for _ in 0..PAGE_SIZE {
            let depth = self.0.len();
            let Some(Level { directory, names, prefix }) = self.0.last_mut() else {
                return Ok((page, None));
            };
            let Some(name) = names.next().transpose()? else {
                self.0.pop();
                continue;
            };
            let Some(status) = status(directory, &name)? else { continue };
            let key = if prefix.is_empty() { name.clone() } else { format!("{prefix}/{name}") };
            if let Some(size) = object_size(&name, &status) {
                page.push(StoredObject { key, size });
            } else if is_directory(&status)
                && depth < MAX_DEPTH
                && let Some(child) = if_exists(open_directory(directory, &name))?
            {
                self.0.push(Level::new(child, key)?);
            }
        }
        Ok((page, Some(self)))
    }
}

/// Deletes an entry and everything below it. Returns the size of the objects among that.
pub(super) fn remove_tree(parent: &File, name: &str) -> io::Result<ByteSize> {
    remove_to_depth(parent, name, MAX_DEPTH)
}

fn remove_to_depth(parent: &File, name: &str, depth: usize) -> io::Result<ByteSize> {
    let Some(status) = status(parent, name)? else { return Ok(ByteSize::ZERO) };
    let mut bytes = object_size(name, &status).unwrap_or_default();
    let mut flags = AtFlags::empty();
    if is_directory(&status) {
        flags = AtFlags::REMOVEDIR;
        if depth > 0
            && let Some(directory) = if_exists(open_directory(parent, name))?
        {
            for child in names(&directory)? {
                bytes += remove_to_depth(&directory, &child?, depth - 1)?;
            }
        }
    }
    match at::unlinkat(parent, name, flags) {
        // What remains is new, or else no object.
        Ok(()) | Err(Errno::NOENT | Errno::NOTEMPTY) => Ok(bytes),
        Err(error) => Err(error.into()),
    }
}

fn status(parent: &File, name: &str) -> io::Result<Option<Stat>> {
    if_exists(at::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW).map_err(Into::into))
}

fn is_directory(status: &Stat) -> bool {
    FileType::from_raw_mode(status.st_mode) == FileType::Directory
}

fn object_size(name: &str, status: &Stat) -> Option<ByteSize> {
    let is_regular = FileType::from_raw_mode(status.st_mode) == FileType::RegularFile;
    (is_regular && !name.contains(STAGED)).then(|| ByteSize::new(status.st_size.cast_unsigned()))
}
