//! A base as it appears in a replica. [`trued_model::base`] has the concept.
//!
//! The base's pack, index, reverse index and bitmap are hard links in `objects/pack`. A `.keep`
//! file next to them marks the pack as a base and holds its ID and tips. The base's commit-graph is
//! `objects/info/commit-graph`: git changes the times of the layers of a split graph.
//!
//! A replica with a base has no commit-graph of its own, because it would count as part of the
//! base. All these files may have other links, so they are only ever read or unlinked.

mod cache;
mod entry;

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use trued_model::ByteSize;
use trued_model::base::{BaseId, BaseSpec};
use trued_model::fleet::ObjectFormat;
use trued_model::wire::{RpcError, RpcErrorCode};

pub(crate) use self::cache::BaseCache;
pub(crate) use self::cache::TopUp;
use crate::disk::{self, contents_if_readable, durable, pack_files};

/// The base's commit-graph, relative to the replica.
pub(crate) const COMMIT_GRAPH: &str = "objects/info/commit-graph";
/// The files of a pack in the order of linking. Git discovers a pack by its index.
const EXTENSIONS: [&str; 5] = ["keep", "pack", "rev", "bitmap", "idx"];
/// Exceeds the size of a `.keep` file with the most tips.
const MAX_KEEP_BYTES: u64 = 128 * 1024;

/// The git command that lists the commits and tags which only the tips of a base reach, from input
/// of the form of [`range`](super::git::range). Skewed commit dates can make git list a commit that
/// is reachable, but never the reverse.
pub(crate) const LIST_UNREACHED: [&str; 5] =
    ["rev-list", "--objects", "--no-object-names", "--filter=tree:0", "--stdin"];

/// The base of a replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LinkedBase {
    pub id: BaseId,
    pub spec: BaseSpec,
    /// The pack's name without extension: `pack-<hash>`.
    pub pack: String,
    /// The files that exist, relative to the replica, including the `.keep` file.
    pub files: Vec<PathBuf>,
    /// The total size of `files`.
    pub bytes: ByteSize,
}

/// The content of a `.keep` file. The ID serves as its checksum.
#[derive(Serialize, Deserialize)]
struct KeepFile {
    id: BaseId,
    spec: BaseSpec,
}

/// Returns a replica's base. A pack whose `.keep` file is damaged is an ordinary pack. Blocks.
pub(crate) fn of_replica(
    replica: &Path,
    format: ObjectFormat,
) -> Result<Option<LinkedBase>, RpcError> {
    find(replica, &[format])
}

/// Like [`of_replica`], for a replica in any of these formats.
fn find(replica: &Path, formats: &[ObjectFormat]) -> Result<Option<LinkedBase>, RpcError> {
    let names = disk::list_names_if_exists(&replica.join("objects/pack"))?;
    for pack in pack_files::stems_with_extension(&names, "keep") {
        let exists = |extension: &str| names.contains(&format!("{pack}.{extension}"));
        let is_pack = pack.strip_prefix("pack-").is_some_and(pack_files::is_hash);
        if !is_pack || !exists("pack") || !exists("idx") {
            continue;
        }
        let Some(KeepFile { id, spec }) = read_keep(&replica.join(pack_file(&pack, "keep")))?
        else {
            continue;
        };
        if formats.iter().any(|format| spec.is_valid(*format) && spec.id(*format) == id) {
            return describe(replica, id, spec, pack).map(Some);
        }
    }
    Ok(None)
}

/// Links a pack of the `source` into a staged replica, and returns the links. Returns `None` if
/// that is impossible, or if the pack has other links already: two entries of the cache that shared
/// a file would each take the other for a replica, and keep purged objects. Blocks.
pub(crate) fn link_pack(
    source: &Path,
    staged: &Path,
    pack: &str,
) -> Result<Option<Vec<PathBuf>>, RpcError> {
    let extensions = EXTENSIONS.iter().filter(|extension| **extension != "keep");
    let files: Vec<_> = extensions.map(|extension| pack_file(pack, extension)).collect();
    if !entry::link_files(source, staged, &files)? {
        return Ok(None);
    }
    if regular_file(&staged.join(pack_file(pack, "pack")))?.is_none_or(|file| file.nlink() != 2) {
        entry::unlink_files(staged, &files)?;
        return Ok(None);
    }
    Ok(Some(files.iter().map(|file| staged.join(file)).collect()))
}

/// Makes `pack` the base of a staged replica, without syncing. The caller has verified that the
/// pack and the commit-graph hold exactly what the tips reach. Blocks.
pub(crate) fn mark(
    replica: &Path,
    pack: &str,
    spec: &BaseSpec,
    format: ObjectFormat,
) -> Result<LinkedBase, RpcError> {
    let keep = KeepFile { id: spec.id(format), spec: spec.clone() };
    let path = replica.join(pack_file(pack, "keep"));
    unlink(&path)?;
    durable::create_unsynced(&path, &encode(&keep)?)
        .map_err(|error| disk::io_error("cannot write", &path, &error))?;
    describe(replica, keep.id, keep.spec, pack.to_owned())
}

fn describe(
    replica: &Path,
    id: BaseId,
    spec: BaseSpec,
    pack: String,
) -> Result<LinkedBase, RpcError> {
    let mut files = Vec::new();
    let mut bytes = ByteSize::ZERO;
    let pack_files = EXTENSIONS.map(|extension| pack_file(&pack, extension));
    for file in pack_files.into_iter().chain([PathBuf::from(COMMIT_GRAPH)]) {
        if let Some(metadata) = regular_file(&replica.join(&file))? {
            bytes += ByteSize::new(metadata.len());
            files.push(file);
        }
    }
    Ok(LinkedBase { id, spec, pack, files, bytes })
}

fn read_keep(path: &Path) -> Result<Option<KeepFile>, RpcError> {
    if regular_file(path)?.is_none() {
        return Ok(None);
    }
    let read = || -> io::Result<Vec<u8>> {
        let mut json = Vec::new();
        File::open(path)?.take(MAX_KEEP_BYTES).read_to_end(&mut json)?;
        Ok(json)
    };
    let json = contents_if_readable(read())
        .map_err(|error| disk::io_error("cannot read", path, &error))?;
    Ok(json.and_then(|json| serde_json::from_slice(&json).ok()))
}

/// Returns the path of one of a pack's files, relative to the replica.
pub(crate) fn pack_file(pack: &str, extension: &str) -> PathBuf {
    format!("objects/pack/{pack}.{extension}").into()
}

/// Returns `None` if the path is missing or is not a regular file.
fn regular_file(path: &Path) -> Result<Option<fs::Metadata>, RpcError> {
    match fs::symlink_metadata(path) {
        Ok(metadata) => Ok(metadata.is_file().then_some(metadata)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(disk::io_error("cannot inspect", path, &error)),
    }
}

/// Removes a file if it exists, without syncing.
fn unlink(path: &Path) -> Result<(), RpcError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(disk::io_error("cannot remove", path, &error))
        }
        _ => Ok(()),
    }
}

fn encode(value: &impl Serialize) -> Result<Vec<u8>, RpcError> {
    serde_json::to_vec(value).map_err(|error| {
        RpcError::new(RpcErrorCode::Failed, format!("cannot encode the record of a base: {error}"))
    })
}
