//! One entry of the base cache: links to a pack's files, laid out as in a replica, and a record of
//! their sizes and times. Every function blocks.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use trued_model::wire::RpcError;
use trued_pack::connectivity::PeeledTags;

use super::{encode, regular_file, unlink};
use crate::disk::{self, contents_if_readable, durable, pack_files};

/// The file with an entry's [`Record`]: a line with its hash, then JSON.
const RECORD: &str = "record";

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Record {
    files: Vec<Stamp>,
    /// Empty for a base.
    pub(super) peeled: PeeledTags,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Stamp {
    path: PathBuf,
    bytes: u64,
    /// Seconds and nanoseconds.
    modified: [i64; 2],
}

impl Stamp {
    fn read(directory: &Path, path: &Path) -> Result<Option<Self>, RpcError> {
        Ok(regular_file(&directory.join(path))?.map(|metadata| Self {
            path: path.to_owned(),
            bytes: metadata.len(),
            modified: [metadata.mtime(), metadata.mtime_nsec()],
        }))
    }
}

impl Record {
    /// Returns `None` if the entry is missing or damaged, or if one of its files has changed.
    pub(super) fn read(entry: &Path) -> Result<Option<Self>, RpcError> {
        let path = entry.join(RECORD);
        let text = contents_if_readable(fs::read(&path))
            .map_err(|error| disk::io_error("cannot read", &path, &error))?;
        let Some(record) = text.and_then(|text| Self::parse(&text)) else { return Ok(None) };
        for stamp in &record.files {
            if Stamp::read(entry, &stamp.path)?.as_ref() != Some(stamp) {
                return Ok(None);
            }
        }
        Ok(Some(record))
    }

    fn parse(text: &[u8]) -> Option<Self> {
        let (hash, json) = std::str::from_utf8(text).ok()?.split_once('\n')?;
        let is_intact = blake3::hash(json.as_bytes()).to_hex().as_str() == hash;
        serde_json::from_str(json).ok().filter(|_| is_intact)
    }

    pub(super) fn paths(&self) -> Vec<PathBuf> {
        self.files.iter().map(|stamp| stamp.path.clone()).collect()
    }
}

/// Creates a synced entry from a replica's `files`. Returns `false` if they cannot be linked.
pub(super) fn create(
    entry: &Path,
    replica: &Path,
    files: &[PathBuf],
    peeled: &PeeledTags,
) -> Result<bool, RpcError> {
    disk::create_directories_unsynced(entry)?;
    if !link_files(replica, entry, files)? {
        return Ok(false);
    }
    let mut record = Record { files: Vec::new(), peeled: peeled.clone() };
    for file in files {
        record.files.extend(Stamp::read(entry, file)?);
    }
    let json = encode(&record)?;
    let text = [format!("{}\n", blake3::hash(&json)).into_bytes(), json].concat();
    let path = entry.join(RECORD);
    durable::create_unsynced(&path, &text)
        .map_err(|error| disk::io_error("cannot write", &path, &error))?;
    disk::sync_tree(entry)?;
    Ok(true)
}

/// Links all `files` or none, replacing files of the same names. Returns `false` if one is missing,
/// has reached the link limit, or is on a file system that cannot link it.
pub(super) fn link_files(from: &Path, to: &Path, files: &[PathBuf]) -> Result<bool, RpcError> {
    for (index, file) in files.iter().enumerate() {
        let target = to.join(file);
        target.parent().map_or(Ok(()), disk::create_directories_unsynced)?;
        unlink(&target)?;
        let Err(error) = fs::hard_link(from.join(file), &target) else { continue };
        unlink_files(to, &files[..index])?;
        return match error.kind() {
            ErrorKind::NotFound
            | ErrorKind::TooManyLinks
            | ErrorKind::CrossesDevices
            | ErrorKind::PermissionDenied
            | ErrorKind::Unsupported => Ok(false),
            _ => Err(disk::io_error("cannot link", &target, &error)),
        };
    }
    Ok(true)
}

pub(super) fn unlink_files(directory: &Path, files: &[PathBuf]) -> Result<(), RpcError> {
    files.iter().rev().try_for_each(|file| unlink(&directory.join(file)))
}

/// Returns the metadata of an entry's pack, if it has one.
pub(super) fn pack_metadata(entry: &Path) -> Result<Option<fs::Metadata>, RpcError> {
    let names = disk::list_names_if_exists(&entry.join("objects/pack"))?;
    match pack_files::stems_with_extension(&names, "pack").first() {
        Some(pack) => regular_file(&entry.join(super::pack_file(pack, "pack"))),
        None => Ok(None),
    }
}

/// Whether only the cache links this pack, and has since `cutoff` if there is one. Removing a link
/// sets the inode's change time.
pub(super) fn is_unused(pack: &fs::Metadata, cutoff: Option<SystemTime>) -> bool {
    let changed = Duration::from_secs(u64::try_from(pack.ctime()).unwrap_or(0));
    pack.nlink() == 1 && cutoff.is_none_or(|cutoff| SystemTime::UNIX_EPOCH + changed <= cutoff)
}
