//! Lists object files and checks their integrity, without parsing objects.
//!
//! There are two levels. The *trailer* check compares each pack's trailer and object count with its
//! index, which detects truncated or mismatched files in a few reads. The *full* check hashes every
//! byte against the trailer and is used after a transfer.

use super::base::{self, LinkedBase};
use super::derived;
use super::file_checksums::verify_checksum;
use super::pack_moves::{self, NewFile};
use crate::disk;
use crate::disk::pack_files::{self, is_lower_hex, is_pack_name};
use crate::errors::corrupt_error;
use std::collections::{BTreeSet, HashSet};
use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use trued_git::io_error::read_error;
use trued_git::pack::PackHeader;
use trued_model::ByteSize;
use trued_model::base::SharedBase;
use trued_model::fleet::ObjectFormat;
use trued_model::wire::{ManifestFile, PackStats, RpcError, RpcErrorCode};
use trued_pack::NewPack;

/// Extensions of the files that belong to a pack and are transferred with it.
pub(crate) const PACK_EXTENSIONS: &[&str] = &["pack", "idx", "rev", "bitmap", "mtimes"];
/// The first bytes of a pack index of version 2. Version 1 has no signature.
const INDEX_SIGNATURE: &[u8] = b"\xfftOc";
/// Offset of the last of the 256 four-byte counters in an index's fan-out table.
const LAST_FANOUT_OFFSET: u64 = 255 * 4;
/// Offset of the sorted object IDs in an index of version 2.
const OBJECT_IDS_OFFSET: usize = 8 + 256 * 4;
/// A top-up with an index of up to this size, some 30,000 objects, is cheap to walk.
const SMALL_INDEX_BYTES: ByteSize = ByteSize::new(1 << 20);

/// The object files of a repository.
#[derive(Debug, Default)]
pub(crate) struct ObjectListing {
    /// Pack names without extension: `pack-<hash>`.
    pub(crate) packs: BTreeSet<String>,
    /// Number of loose objects.
    pub(crate) loose: i64,
    /// Whether both a bitmap and a commit-graph exist.
    indexed: bool,
    /// The packs that a repack has replaced, and that await deletion.
    replaced: BTreeSet<String>,
    pub(crate) base: Option<LinkedBase>,
    /// The packs that have other hard links. Their content and times must not change.
    pub(crate) linked: BTreeSet<String>,
    /// All object files with their sizes, packs first.
    pub(crate) files: Vec<ManifestFile>,
    /// The first entry that cannot be what its name says.
    fault: Option<RpcError>,
}

impl ObjectListing {
    /// Notes corruption, and returns `None` for it.
    fn skip_corrupt<T>(&mut self, result: Result<T, RpcError>) -> Result<Option<T>, RpcError> {
        match result {
            Err(error) if error.code == RpcErrorCode::Corrupt => {
                self.fault.get_or_insert(error);
                Ok(None)
            }
            other => other.map(Some),
        }
    }

    /// Paths of the loose objects, relative to the repository.
    pub(crate) fn loose_paths(&self) -> impl Iterator<Item = &String> {
        self.files.iter().map(|file| &file.path).filter(|path| !path.starts_with("objects/pack/"))
    }

    pub(crate) fn bytes(&self) -> ByteSize {
        self.files.iter().map(|file| file.bytes).sum()
    }

    /// The size of one file of a pack, if it exists.
    pub(crate) fn file_bytes(&self, stem: &str, extension: &str) -> Option<ByteSize> {
        let path = format!("objects/pack/{stem}.{extension}");
        self.files.iter().find(|file| file.path == path).map(|file| file.bytes)
    }

    /// The size of all files of a pack.
    pub(crate) fn pack_bytes(&self, stem: &str) -> ByteSize {
        PACK_EXTENSIONS.iter().filter_map(|extension| self.file_bytes(stem, extension)).sum()
    }

    /// The pack besides its base that a fork shares, and that repacks leave in place if they can.
    /// One with many objects, and more than the base, does not count: its fetches need a bitmap.
    pub(crate) fn top_up(&self) -> Option<&str> {
        let base = self.base.as_ref()?;
        let max_index = self.file_bytes(&base.pack, "idx")?.max(SMALL_INDEX_BYTES);
        let shared = self.linked.difference(&self.replaced).map(String::as_str);
        let top_ups = shared.filter(|stem| {
            *stem != base.pack
                && self.file_bytes(stem, "rev").is_some()
                && self.file_bytes(stem, "mtimes").is_none()
                && self.file_bytes(stem, "idx").is_some_and(|bytes| bytes <= max_index)
        });
        top_ups.max_by_key(|stem| self.file_bytes(stem, "pack"))
    }

    /// Whether a fork's own objects are larger than its base, whose bitmap then covers too little.
    pub(crate) fn has_outgrown_base(&self) -> bool {
        self.base.is_some() && self.sizes().own_exceeds_base()
    }

    pub(crate) fn stats(&self) -> PackStats {
        let sizes = self.sizes();
        // A fork that has outgrown its base is due for the repack that ends the sharing.
        let packed = if self.has_outgrown_base() { ByteSize::ZERO } else { sizes.main };
        PackStats {
            packs: i64::try_from(self.packs.len()).unwrap_or(i64::MAX),
            loose: self.loose,
            // No repack would write indexes for a replica that is empty or has only cruft.
            indexed: self.indexed || sizes.base + sizes.own == ByteSize::ZERO,
            unpacked_bytes: sizes.own.saturating_sub(packed),
            old_packs: i64::try_from(self.replaced.len()).unwrap_or(i64::MAX),
            base: self.base.as_ref().map(|base| SharedBase { id: base.id, bytes: base.bytes }),
        }
    }

    fn sizes(&self) -> ObjectSizes {
        let names: BTreeSet<&str> =
            self.files.iter().filter_map(|file| file.path.strip_prefix("objects/pack/")).collect();
        let has = |stem: &str, extension: &str| names.contains(&*format!("{stem}.{extension}"));

        let top_up = self.top_up();
        let mut sizes = ObjectSizes::default();
        // Whether the main pack has a bitmap, and its size.
        let mut main = (false, ByteSize::ZERO);
        for file in &self.files {
            let Some(name) = file.path.strip_prefix("objects/pack/") else {
                sizes.own += file.bytes;
                continue;
            };
            if let Some(stem) = name.strip_suffix(".pack")
                && !has(stem, "mtimes")
                && !self.replaced.contains(stem)
                && top_up != Some(stem)
            {
                if self.base.as_ref().is_some_and(|base| base.pack == stem) {
                    sizes.base = file.bytes;
                    continue;
                }
                sizes.own += file.bytes;
                // A fork's main pack has no bitmap. Unlike a pushed pack, it has a reverse index.
                if self.base.is_none() || has(stem, "rev") {
                    main = main.max((has(stem, "bitmap"), file.bytes));
                }
            }
        }
        // Without a bitmap, every clone walks the whole pack, as if nothing were packed.
        let (has_bitmap, main) = main;
        ObjectSizes {
            main: if has_bitmap || self.base.is_some() { main } else { ByteSize::ZERO },
            ..sizes
        }
    }
}

/// Bytes of packs and loose objects, without a top-up, cruft packs and packs that await deletion.
#[derive(Debug, Default)]
struct ObjectSizes {
    base: ByteSize,
    /// Everything but the base.
    own: ByteSize,
    /// The main pack, which is part of `own`.
    main: ByteSize,
}

impl ObjectSizes {
    fn own_exceeds_base(&self) -> bool {
        self.own > self.base
    }
}

/// Measures how a repository's objects are stored, without reading any of them. Blocks.
pub(crate) fn stats(repository: &Path) -> Result<PackStats, RpcError> {
    Ok(scan(repository)?.stats())
}

/// Whether a manifest path names a valid object file. Only these and the paths of
/// [`derived::is_index_path`] are ever read or written for a transfer.
pub(crate) fn is_object_path(path: &str) -> bool {
    if let Some(name) = path.strip_prefix("objects/pack/") {
        return name.split_once('.').is_some_and(|(stem, extension)| {
            PACK_EXTENSIONS.contains(&extension) && is_pack_name(stem)
        });
    }
    // A loose object is named by its ID of 40 or 64 digits. The first two form the directory.
    let rest = path.strip_prefix("objects/").and_then(|rest| rest.split_once('/'));
    rest.is_some_and(|(prefix, suffix)| {
        prefix.len() == 2
            && is_lower_hex(prefix)
            && matches!(suffix.len(), 38 | 62)
            && is_lower_hex(suffix)
    })
}

/// Whether a manifest may list this path.
pub(crate) fn is_listable(path: &str) -> bool {
    is_object_path(path) || derived::is_index_path(path)
}

/// Lists the object files with standard names. A symlink or an unreadable one is corruption.
pub(crate) fn scan(repository: &Path) -> Result<ObjectListing, RpcError> {
    let mut objects = scan_readable(repository)?;
    objects.fault.take().map_or(Ok(objects), Err)
}

/// Like [`scan`], but skips the bad entries.
pub(crate) fn scan_readable(repository: &Path) -> Result<ObjectListing, RpcError> {
    let mut objects = ObjectListing::default();
    let root = repository.join("objects");
    let mut fanout_dirs = Vec::new();
    for name in list_object_directory(&root)? {
        if name == "pack" {
            scan_directory(repository, "objects/pack", &mut objects)?;
        } else if name.len() == 2 && is_lower_hex(&name) {
            fanout_dirs.push(format!("objects/{name}"));
        }
    }
    for fanout_dir in fanout_dirs {
        scan_directory(repository, &fanout_dir, &mut objects)?;
    }

    objects.indexed =
        has_commit_graph(&root) && objects.files.iter().any(|file| file.path.ends_with(".bitmap"));
    Ok(objects)
}

/// Whether a pack was written to after the agent last changed the replica, which it does by adding
/// or removing a pack or by rewriting the file `identity`. Packs are immutable, so that suggests
/// damage. It is no proof, because git also touches a pack that has an object that it was to write.
pub(crate) fn was_overwritten(repository: &Path, objects: &ObjectListing, identity: &Path) -> bool {
    let modified = |path: &Path| fs::metadata(path).and_then(|metadata| metadata.modified()).ok();
    let last_change = modified(&repository.join("objects/pack")).max(modified(identity));
    let mut files = objects.files.iter().filter(|file| file.path.starts_with("objects/pack/"));
    files.any(|file| modified(&repository.join(&file.path)) > last_change)
}

/// Whether a single or split commit-graph exists.
pub(crate) fn has_commit_graph(objects: &Path) -> bool {
    ["info/commit-graph", "info/commit-graphs/commit-graph-chain"].iter().any(|name| {
        fs::symlink_metadata(objects.join(name)).is_ok_and(|metadata| metadata.is_file())
    })
}

fn scan_directory(
    repository: &Path,
    directory: &str,
    into: &mut ObjectListing,
) -> Result<(), RpcError> {
    let listed = into.skip_corrupt(list_object_directory(&repository.join(directory)))?;
    let files = listed.unwrap_or_default();
    let incomplete = pack_moves::incomplete(&files);
    into.replaced.append(&mut pack_files::stems_with_extension(&files, pack_moves::REPLACED));
    // Most replicas have no `.keep` file. The length of a pack's name gives the object format.
    let kept = pack_files::stems_with_extension(&files, "keep");
    if let Some(stem) = kept.iter().find(|stem| is_pack_name(stem)) {
        let is_sha1 = stem.len() == "pack-".len() + ObjectFormat::Sha1.hex_len();
        let format = if is_sha1 { ObjectFormat::Sha1 } else { ObjectFormat::Sha256 };
        let found = into.skip_corrupt(base::of_replica(repository, format))?.flatten();
        into.base = found.filter(|base| !into.replaced.contains(&base.pack));
    }
    for name in files {
        if name.split_once('.').is_some_and(|(stem, _)| incomplete.contains(stem)) {
            continue;
        }
        let path = format!("{directory}/{name}");
        if !is_object_path(&path) {
            continue;
        }

        let full = repository.join(&path);
        let metadata = match fs::symlink_metadata(&full) {
            Ok(metadata) if metadata.is_file() => Ok(metadata),
            Ok(_) => Err(corrupt_error(format!("{path} is not a regular file"))),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            Err(error) => Err(read_error(&format!("cannot inspect {path}"), &error)),
        };
        let Some(metadata) = into.skip_corrupt(metadata)? else { continue };

        match path.strip_prefix("objects/pack/").and_then(|name| name.split_once('.')) {
            // Either file counts, so that the trailer check notices if the other is missing.
            Some((stem, extension @ ("pack" | "idx"))) => {
                if extension == "pack" && metadata.nlink() > 1 {
                    into.linked.insert(stem.to_owned());
                }
                into.packs.insert(stem.to_owned());
            }
            Some(_) => {}
            None => into.loose += 1,
        }
        into.files.push(ManifestFile { path, bytes: ByteSize::new(metadata.len()) });
    }
    Ok(())
}

/// Unlike [`disk::list_names`], reports a permanent error as corruption of the replica.
fn list_object_directory(directory: &Path) -> Result<Vec<String>, RpcError> {
    disk::read_names(directory)
        .map_err(|error| read_error(&format!("cannot list {}", directory.display()), &error))
}

/// Verifies each index's checksum and compares each pack's trailer with its index.
pub(crate) fn check_trailers(
    repository: &Path,
    packs: &BTreeSet<String>,
    format: ObjectFormat,
) -> Result<(), RpcError> {
    for stem in packs {
        check_pack_against_index(&repository.join("objects/pack"), stem, format)
            .map_err(|error| with_subject(&format!("{stem}:"), &error))?;
    }
    Ok(())
}

/// Returns the pack's trailer.
pub(crate) fn check_pack_against_index(
    directory: &Path,
    stem: &str,
    format: ObjectFormat,
) -> Result<Vec<u8>, RpcError> {
    let hash_len = format.hex_len() / 2;
    let index_path = directory.join(format!("{stem}.idx"));
    verify_checksum(&index_path, format).map_err(|failure| with_subject("the index", &failure))?;
    let index = read_index(&index_path, hash_len)
        .map_err(|error| read_error("cannot read the index", &error))?;

    let pack = directory.join(format!("{stem}.pack"));
    let PackEnds { header, trailer } =
        read_pack(&pack, hash_len).map_err(|error| read_error("cannot read the pack", &error))?;
    let Some(header) = PackHeader::parse(&header).filter(|header| header.is_supported()) else {
        return Err(corrupt_error("invalid pack header".to_owned()));
    };

    if header.objects != index.objects {
        return Err(corrupt_error(
            "the pack and its index have different object counts".to_owned(),
        ));
    }
    if trailer != index.pack_checksum {
        return Err(corrupt_error(
            "the pack trailer does not match the index: the pack is truncated or was replaced"
                .to_owned(),
        ));
    }
    Ok(trailer)
}

/// Creates a temporary directory with a pack and its index. Syncs only the files, because they must
/// still be installed.
pub(crate) fn write_synced(directory: &Path, new: &NewPack) -> Result<(), RpcError> {
    let created = crate::disk::durable::private_directory().recursive(true).create(directory);
    created.map_err(|error| disk::io_error("cannot write a pack to", directory, &error))?;
    write_files(new, &file_names(new).map(|name| NewFile { path: directory.join(&name), name }))
}

/// Returns the names of the pack and its index.
pub(crate) fn file_names(new: &NewPack) -> [String; 2] {
    ["pack", "idx"].map(|extension| format!("{}.{extension}", new.name))
}

/// Writes and syncs a pack and its index, read-only like those that git writes. Replaces leftovers.
pub(crate) fn write_files(new: &NewPack, [pack, index]: &[NewFile; 2]) -> Result<(), RpcError> {
    let create = |path: &Path, content: &[u8]| -> std::io::Result<File> {
        let open = || File::options().write(true).create_new(true).mode(0o444).open(path);
        let mut file = match open() {
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {
                fs::remove_file(path).and_then(|()| open())?
            }
            opened => opened?,
        };
        file.write_all(content)?;
        Ok(file)
    };
    let write = || -> std::io::Result<()> {
        // Both are written first, so that one commit of the file system's journal covers them.
        let files = [create(&pack.path, &new.pack)?, create(&index.path, &new.index)?];
        files.iter().try_for_each(File::sync_all)
    };
    write().map_err(|error| disk::io_error("cannot write", &pack.path, &error))
}

/// What an index records about its pack.
struct IndexSummary {
    pack_checksum: Vec<u8>,
    objects: u32,
}

struct PackEnds {
    header: [u8; PackHeader::LEN],
    trailer: Vec<u8>,
}

fn read_index(path: &Path, hash_len: usize) -> std::io::Result<IndexSummary> {
    let mut file = File::open(path)?;
    let mut start = [0; 8];
    file.read_exact(&mut start)?;

    // Version 2 has an 8-byte header. In both versions, the last fan-out entry is the object count.
    let fanout_start = if start.starts_with(INDEX_SIGNATURE) { 8 } else { 0 };
    let mut count = [0; 4];
    file.seek(SeekFrom::Start(fanout_start + LAST_FANOUT_OFFSET))?;
    file.read_exact(&mut count)?;

    // An index ends with the pack's checksum, followed by its own.
    let mut pack_checksum = vec![0; hash_len];
    file.seek(SeekFrom::End(-2 * i64::try_from(hash_len).unwrap_or(0)))?;
    file.read_exact(&mut pack_checksum)?;
    Ok(IndexSummary { pack_checksum, objects: u32::from_be_bytes(count) })
}

/// Returns the object IDs in an index, or `None` if it is not a whole index of version 2.
pub(crate) fn object_ids(
    path: &Path,
    format: ObjectFormat,
) -> Result<Option<HashSet<String>>, RpcError> {
    let unreadable = |error: std::io::Error| read_error("cannot read an index", &error);
    let hash_len = format.hex_len() / 2;
    let count = read_index(path, hash_len).map_err(unreadable)?.objects as usize;
    let index = fs::read(path).map_err(unreadable)?;
    let to_hex = |id: &[u8]| {
        let mut hex = String::with_capacity(format.hex_len());
        for byte in id {
            let _ = write!(hex, "{byte:02x}");
        }
        hex
    };
    let table = index.get(OBJECT_IDS_OFFSET..OBJECT_IDS_OFFSET + count * hash_len);
    let table = table.filter(|_| index.starts_with(INDEX_SIGNATURE));
    Ok(table.map(|table| table.chunks_exact(hash_len).map(to_hex).collect()))
}

/// Reads a pack's trailer of `hash_len` bytes and its header.
fn read_pack(path: &Path, hash_len: usize) -> std::io::Result<PackEnds> {
    let mut file = File::open(path)?;
    let mut header = [0; PackHeader::LEN];
    file.read_exact(&mut header)?;
    let mut trailer = vec![0; hash_len];
    file.seek(SeekFrom::End(-i64::try_from(hash_len).unwrap_or(0)))?;
    file.read_exact(&mut trailer)?;
    Ok(PackEnds { header, trailer })
}

/// Deletes corrupt derived files, verifies the checksums of all other pack files, and compares
/// packs with their indexes.
pub(crate) fn verify_pack_files(
    repository: &Path,
    format: ObjectFormat,
) -> Result<ObjectListing, RpcError> {
    verify_pack_files_except(repository, format, &[])
}

/// Like [`verify_pack_files`], without hashing the files whose names start as in `checked`.
pub(super) fn verify_pack_files_except(
    repository: &Path,
    format: ObjectFormat,
    checked: &[String],
) -> Result<ObjectListing, RpcError> {
    derived::remove_corrupt(repository, format)?;
    let objects = scan(repository)?;
    let is_due = |name: &str| !checked.iter().any(|start| name.starts_with(start));
    for file in &objects.files {
        if !file.path.strip_prefix("objects/pack/").is_some_and(is_due) {
            continue;
        }
        verify_checksum(&repository.join(&file.path), format)
            .map_err(|error| with_subject(&file.path, &error))?;
    }
    check_trailers(repository, &objects.packs, format)?;
    Ok(objects)
}

/// Sums the object counts in a repository's pack headers.
pub(crate) fn count_packed(repository: &Path) -> Result<i64, RpcError> {
    let mut count = 0;
    for stem in scan(repository)?.packs {
        let path = repository.join(format!("objects/pack/{stem}.pack"));
        let PackEnds { header, .. } =
            read_pack(&path, 0).map_err(|error| disk::io_error("cannot read", &path, &error))?;
        // The count is still usable if the signature is corrupt.
        count += header.last_chunk().map_or(0, |objects| i64::from(u32::from_be_bytes(*objects)));
    }
    Ok(count)
}

/// Prefixes an error's message with the file that it concerns.
fn with_subject(text: &str, error: &RpcError) -> RpcError {
    RpcError::new(error.code, format!("{text} {}", error.message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_with_only_cruft_needs_no_indexes() {
        let temp = tempfile::tempdir().unwrap();
        let directory = temp.path().join("objects/pack");
        fs::create_dir_all(&directory).unwrap();
        for (extension, indexed) in [("pack", false), ("mtimes", true)] {
            fs::write(directory.join(format!("pack-{:040}.{extension}", 1)), "x").unwrap();
            assert_eq!(stats(temp.path()).unwrap().indexed, indexed);
        }
    }

    #[test]
    fn unpacked_bytes_exclude_the_main_cruft_and_replaced_packs() {
        let temp = tempfile::tempdir().unwrap();
        let write = |path: String, bytes: usize| {
            let path = temp.path().join("objects").join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, vec![0; bytes]).unwrap();
            stats(temp.path()).unwrap().unpacked_bytes.as_u64()
        };
        let file = |number: u8, extension: &str| format!("pack/pack-{number:040}.{extension}");
        assert_eq!(write(file(1, "pack"), 1_000), 1_000, "a main pack needs a bitmap");
        assert_eq!(write(file(2, "pack"), 100), 1_100);
        assert_eq!(write(file(2, "idx"), 50), 1_100);
        assert_eq!(write(format!("ab/{:038}", 0), 7), 1_107);
        assert_eq!(write(file(2, "bitmap"), 1), 1_007);
        assert_eq!(write(file(1, pack_moves::REPLACED), 0), 7);
        assert_eq!(write(file(3, "pack"), 500), 507);
        assert_eq!(write(file(3, "mtimes"), 1), 7);
    }

    #[test]
    fn accepts_only_object_file_paths() {
        let hash = "0123456789abcdef0123456789abcdef01234567";
        for good in [
            format!("objects/pack/pack-{hash}.pack"),
            format!("objects/pack/pack-{hash}.idx"),
            format!("objects/ab/{}", &hash[2..]),
        ] {
            assert!(is_object_path(&good), "{good}");
        }
        let bad = [
            "config".to_owned(),
            "hooks/post-update".to_owned(),
            "objects/info/alternates".to_owned(),
            format!("objects/pack/../../pack-{hash}.pack"),
            format!("objects/pack/pack-{hash}.keep"),
            format!("objects/pack/pack-{hash}.pack/x"),
            format!("/objects/ab/{}", &hash[2..]),
            format!("objects/../{}", &hash[2..]),
            format!("objects/AB/{}", &hash[2..]),
        ];
        for bad in bad {
            assert!(!is_object_path(&bad), "{bad}");
        }
    }
}
