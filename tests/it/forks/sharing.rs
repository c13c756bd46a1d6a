//! Finds out from inodes what the replicas on a disk share.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// Most disk space that a fork's replica may use beside its base, including its directories.
const MAX_OWN_BYTES: u64 = 200 << 10;

/// The files that a replica shares, by name.
#[derive(Debug, PartialEq, Eq)]
pub struct Base(BTreeMap<OsString, SharedFile>);

#[derive(Debug, PartialEq, Eq)]
struct SharedFile {
    inode: u64,
    length: u64,
    modified: SystemTime,
}

impl Base {
    /// Fails unless the replica shares a pack with its index and bitmap, and has little else.
    pub fn of(replica: &Path) -> Result<Self, String> {
        let mut files = BTreeMap::new();
        let mut own_bytes = 0;
        for (path, metadata) in entries(replica) {
            if is_shared(&metadata) {
                let modified = metadata.modified().unwrap();
                let file = SharedFile { inode: metadata.ino(), length: metadata.len(), modified };
                files.insert(path.file_name().unwrap().to_owned(), file);
            } else {
                own_bytes += metadata.blocks() * 512;
            }
        }
        let has = |extension: &str| {
            files.keys().any(|name| Path::new(name).extension().is_some_and(|e| e == extension))
        };
        if own_bytes >= MAX_OWN_BYTES || !["pack", "idx", "bitmap"].into_iter().all(has) {
            return Err(format!("{} owns {own_bytes} bytes, shares {files:#?}", replica.display()));
        }
        Ok(Self(files))
    }

    pub fn has_inode(&self, inode: u64) -> bool {
        self.0.values().any(|file| file.inode == inode)
    }
}

/// Lists the files of a replica that have other links.
pub fn shared_files(replica: &Path) -> Vec<PathBuf> {
    let shared = entries(replica).into_iter().filter(|(_, metadata)| is_shared(metadata));
    shared.map(|(path, _)| path).collect()
}

fn is_shared(metadata: &Metadata) -> bool {
    metadata.is_file() && metadata.nlink() > 1
}

/// Lists everything below a directory, except what an agent deletes meanwhile.
fn entries(directory: &Path) -> Vec<(PathBuf, Metadata)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let Ok(metadata) = entry.metadata() else { continue };
        if metadata.is_dir() {
            found.extend(entries(&entry.path()));
        }
        found.push((entry.path(), metadata));
    }
    found
}
