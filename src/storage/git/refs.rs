//! HEAD and the refs of all namespaces, including symbolic refs: parsing, formatting and checksums.
//!
//! Refs are read directly from git's files. Git's own listing omits dangling symbolic refs and
//! skips broken refs with a warning, but both must be detected here. A broken ref is reported as
//! corruption.

mod file_stamp;
mod packed;
mod view;

pub use file_stamp::FileStamp;
pub use packed::is_any_packed;
pub use view::RefView;
pub use view::listing::{ListedRef, Peeled, RefLister};

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use trued_model::checksum::{Checksum, ChecksumBuilder, ChecksumKey, RefTarget};
use trued_model::fleet::ObjectFormat;
use trued_model::refname;
use trued_model::wire::{RpcError, RpcErrorCode};

use crate::io_error::read_error;
use packed::PackedRefs;

/// Maximum bytes read from a loose ref or HEAD.
const MAX_LOOSE_SIZE: u64 = 8 * 1024;
/// Maximum bytes of a corrupt ref that an error quotes.
const MAX_QUOTED_LEN: usize = 80;
/// Estimated bytes per line of the text format, for preallocation.
const TYPICAL_LINE_LEN: usize = 64;

type RefMap = BTreeMap<Vec<u8>, RefTarget>;

/// A ref's name and target.
pub type RefEntry = (Vec<u8>, RefTarget);

/// HEAD and the refs, sorted by name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefSnapshot {
    pub head: RefTarget,
    /// Sorted bytewise by name, without duplicates.
    pub list: Vec<RefEntry>,
}

/// Why a ref list in the text format is invalid.
#[derive(Debug, thiserror::Error)]
pub enum RefListError {
    #[error("{0}")]
    Malformed(&'static str),
    #[error("invalid HEAD target {0:?}")]
    InvalidHead(String),
    #[error("invalid ref name \"{}\"", .0.escape_ascii())]
    InvalidName(Vec<u8>),
    /// A target is neither an object ID nor a valid symbolic target.
    #[error("invalid ref target \"{}\"", .0.escape_ascii())]
    InvalidTarget(Vec<u8>),
    /// The first ref's name is a parent directory of the second's.
    #[error("ref {} conflicts with {}", .0.escape_ascii(), .1.escape_ascii())]
    Conflict(Vec<u8>, Vec<u8>),
}

impl RefSnapshot {
    /// Reads all refs. Loose refs are read first, so that one that is packed concurrently is found
    /// in `packed-refs`. Blocks.
    ///
    /// # Errors
    /// Returns `Corrupt`, naming the unreadable file or ref, or `Busy` for a transient error.
    pub fn read(repository: &Path, format: ObjectFormat) -> Result<Self, RpcError> {
        let head = read_head(repository, format)?;
        let mut loose = read_loose(repository, format)?;
        let packed = PackedRefs::open(repository, format)?.read_all()?;
        let list = if loose.is_empty() {
            packed
        } else {
            let mut all: RefMap = packed.into_iter().collect();
            // A loose ref overrides a packed one of the same name.
            all.append(&mut loose);
            all.into_iter().collect()
        };
        Ok(Self { head, list })
    }

    /// Reads what remains of damaged refs, which only a checksum can confirm. Skips each damaged
    /// file and line, and replaces a damaged HEAD with `refs/heads/main`. Blocks.
    ///
    /// # Errors
    /// Returns `Busy` for a transient error.
    pub fn read_remains(repository: &Path, format: ObjectFormat) -> Result<Self, RpcError> {
        let head = skip_damage(read_head(repository, format).map(Some))?
            .unwrap_or_else(|| RefTarget::Symbolic("refs/heads/main".to_owned()));
        let packed = PackedRefs::open(repository, format).and_then(|file| file.read_valid_lines());
        let mut all: RefMap = skip_damage(packed)?.into_iter().collect();
        let directory = repository.join("refs");
        let mut prefix = b"refs/".to_vec();
        skip_damage(read_loose_refs(&directory, &mut prefix, &mut all, format, skip_damage))?;
        Ok(Self { head, list: all.into_iter().collect() })
    }

    /// Parses the text format. Validates every name and target to prevent path traversal.
    pub fn parse(text: &[u8], format: ObjectFormat) -> Result<Self, RefListError> {
        let body = text
            .strip_suffix(b"\n")
            .ok_or(RefListError::Malformed("the ref list ends in the middle of a line"))?;
        let mut lines = body.split(|byte| *byte == b'\n');
        let head = lines
            .next()
            .and_then(|line| line.strip_prefix(b"HEAD "))
            .ok_or(RefListError::Malformed("the ref list does not start with HEAD"))?;
        let head = parse_target(head, format)?;
        if let RefTarget::Symbolic(to) = &head
            && !refname::is_valid_ref(to.as_bytes())
        {
            return Err(RefListError::InvalidHead(to.clone()));
        }

        let mut list = lines.map(|line| parse_line(line, format)).collect::<Result<Vec<_>, _>>()?;
        list.sort();
        let refs = Self { head, list };
        refs.check_names()?;
        Ok(refs)
    }

    /// Returns the target of HEAD or a ref.
    pub fn get(&self, name: &[u8]) -> Option<&RefTarget> {
        if name == b"HEAD" {
            return Some(&self.head);
        }
        let found = self.list.binary_search_by(|(other, _)| other.as_slice().cmp(name));
        found.ok().map(|index| &self.list[index].1)
    }

    /// Formats HEAD, then one line per ref in sorted order.
    pub fn to_text(&self) -> Vec<u8> {
        let mut text = Vec::with_capacity(TYPICAL_LINE_LEN * (self.list.len() + 1));
        append_line(&mut text, None, &self.head);
        for (name, target) in &self.list {
            append_line(&mut text, Some(name), target);
        }
        text
    }

    pub fn checksum(&self, key: &ChecksumKey, format: ObjectFormat) -> Checksum {
        let mut builder = ChecksumBuilder::new(key, format);
        builder.add_head(&self.head);
        for (name, target) in &self.list {
            builder.add_ref(name, target);
        }
        builder.finish()
    }

    /// Returns the distinct object IDs that HEAD and the refs point to.
    pub fn tips(&self) -> Vec<String> {
        let targets = self.list.iter().map(|(_, target)| target).chain([&self.head]);
        let objects = targets.filter_map(|target| match target {
            RefTarget::Object(oid) => Some(oid.as_str()),
            RefTarget::Symbolic(_) => None,
        });
        objects.collect::<BTreeSet<_>>().into_iter().map(str::to_owned).collect()
    }

    /// Returns the number of refs, excluding HEAD.
    pub fn count(&self) -> i64 {
        i64::try_from(self.list.len()).unwrap_or(i64::MAX)
    }

    /// Rejects duplicate names and directory conflicts such as `a` and `a/b`.
    fn check_names(&self) -> Result<(), RefListError> {
        let names: HashSet<&[u8]> = self.list.iter().map(|(name, _)| name.as_slice()).collect();
        if names.len() != self.list.len() {
            return Err(RefListError::Malformed("the ref list contains a duplicate name"));
        }
        for (name, _) in &self.list {
            if let Some(ancestor) =
                refname::ancestors(name).find(|ancestor| names.contains(ancestor))
            {
                return Err(RefListError::Conflict(ancestor.to_vec(), name.clone()));
            }
        }
        Ok(())
    }
}

fn parse_line(line: &[u8], format: ObjectFormat) -> Result<RefEntry, RefListError> {
    let space = line
        .iter()
        .position(|byte| *byte == b' ')
        .ok_or(RefListError::Malformed("a line in the ref list has no name"))?;
    let target = &line[..space];
    let name = &line[space + 1..];
    if !refname::is_valid_ref(name) {
        return Err(RefListError::InvalidName(name.to_vec()));
    }
    Ok((name.to_vec(), parse_target(target, format)?))
}

fn parse_target(text: &[u8], format: ObjectFormat) -> Result<RefTarget, RefListError> {
    let invalid = || RefListError::InvalidTarget(text.to_vec());
    let value = std::str::from_utf8(text).map_err(|_| invalid())?;
    match value.strip_prefix("ref:") {
        Some(to) if refname::is_valid_symref_target(to.as_bytes()) => {
            Ok(RefTarget::Symbolic(to.to_owned()))
        }
        None => parse_oid(value.as_bytes(), format).map(RefTarget::Object).ok_or_else(invalid),
        Some(_) => Err(invalid()),
    }
}

/// Parses an object ID of this format into lower case. Rejects the null ID.
fn parse_oid(text: &[u8], format: ObjectFormat) -> Option<String> {
    let hex = text.len() == format.hex_len() && text.iter().all(u8::is_ascii_hexdigit);
    let null = text.iter().all(|byte| *byte == b'0');
    (hex && !null).then(|| String::from_utf8_lossy(text).to_ascii_lowercase())
}

/// Appends one line of the text format. A `name` of `None` means HEAD.
fn append_line(text: &mut Vec<u8>, name: Option<&[u8]>, target: &RefTarget) {
    if name.is_none() {
        text.extend_from_slice(b"HEAD ");
    }
    match target {
        RefTarget::Object(oid) => text.extend_from_slice(oid.as_bytes()),
        RefTarget::Symbolic(to) => {
            text.extend_from_slice(b"ref:");
            text.extend_from_slice(to.as_bytes());
        }
    }
    if let Some(name) = name {
        text.push(b' ');
        text.extend_from_slice(name);
    }
    text.push(b'\n');
}

fn read_head(repository: &Path, format: ObjectFormat) -> Result<RefTarget, RpcError> {
    let head = read_target(&repository.join("HEAD"), "HEAD", format)?
        .ok_or_else(|| corrupt_error("HEAD is missing".to_owned()))?;
    if let RefTarget::Symbolic(to) = &head
        && !refname::is_valid_ref(to.as_bytes())
    {
        return Err(corrupt_error(format!("HEAD points to invalid ref name {to:?}")));
    }
    Ok(head)
}

fn read_loose(repository: &Path, format: ObjectFormat) -> Result<RefMap, RpcError> {
    let mut loose = RefMap::new();
    let mut prefix = b"refs/".to_vec();
    read_loose_refs(&repository.join("refs"), &mut prefix, &mut loose, format, |read| read)?;
    Ok(loose)
}

fn skip_damage<T: Default>(read: Result<T, RpcError>) -> Result<T, RpcError> {
    match read {
        Err(error) if error.code == RpcErrorCode::Corrupt => Ok(T::default()),
        read => read,
    }
}

fn corrupt_error(message: String) -> RpcError {
    RpcError::new(RpcErrorCode::Corrupt, message)
}

fn unreadable_error(path: &Path, error: &io::Error) -> RpcError {
    read_error(&format!("cannot read {}", path.display()), error)
}

/// Recursively adds the loose refs under `directory`, whose ref name prefix is `prefix`. `check`
/// decides whether the failure to read an entry is an error.
fn read_loose_refs(
    directory: &Path,
    prefix: &mut Vec<u8>,
    into: &mut RefMap,
    format: ObjectFormat,
    check: fn(Result<(), RpcError>) -> Result<(), RpcError>,
) -> Result<(), RpcError> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        // Git removes empty directories, but never `refs/` itself.
        Err(error) if error.kind() == io::ErrorKind::NotFound && prefix.as_slice() != b"refs/" => {
            return Ok(());
        }
        Err(error) => return Err(unreadable_error(directory, &error)),
    };

    for entry in entries {
        let entry = entry.map_err(|error| unreadable_error(directory, &error))?;
        let name = entry.file_name();
        let name = name.as_bytes();
        // Git does not treat these files as refs either.
        if name.starts_with(b".") || name.ends_with(b".lock") {
            continue;
        }

        let length = prefix.len();
        prefix.extend_from_slice(name);
        let kind = entry.file_type().map_err(|error| unreadable_error(directory, &error))?;
        if kind.is_dir() {
            prefix.push(b'/');
            check(read_loose_refs(&entry.path(), prefix, into, format, check))?;
        } else {
            check(add_loose(&entry.path(), prefix, into, format))?;
        }
        prefix.truncate(length);
    }
    Ok(())
}

fn add_loose(
    path: &Path,
    name: &[u8],
    into: &mut RefMap,
    format: ObjectFormat,
) -> Result<(), RpcError> {
    let display_name = name.escape_ascii().to_string();
    if !refname::is_valid_ref(name) {
        return Err(corrupt_error(format!("invalid ref name \"{display_name}\"")));
    }
    if let Some(target) = read_target(path, &display_name, format)? {
        into.insert(name.to_vec(), target);
    }
    Ok(())
}

/// Reads the target of a loose ref or HEAD. Returns `None` if the file does not exist.
fn read_target(
    path: &Path,
    name: &str,
    format: ObjectFormat,
) -> Result<Option<RefTarget>, RpcError> {
    let kind = match fs::symlink_metadata(path) {
        Ok(metadata) => metadata.file_type(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(unreadable_error(path, &error)),
    };
    if !kind.is_file() {
        return Err(corrupt_error(format!("{name} is not a regular file")));
    }

    // With room for a typical ref, the first read returns all of it.
    let mut content = Vec::with_capacity(2 * TYPICAL_LINE_LEN);
    let read =
        fs::File::open(path).and_then(|file| file.take(MAX_LOOSE_SIZE).read_to_end(&mut content));
    match read {
        Ok(_) => parse_loose(&content, format).map(Some).ok_or_else(|| {
            let start = content[..content.len().min(MAX_QUOTED_LEN)].escape_ascii();
            corrupt_error(format!("{name} is corrupt: it contains \"{start}\""))
        }),
        // Git may have packed or deleted the ref since it was inspected.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(unreadable_error(path, &error)),
    }
}

fn parse_loose(content: &[u8], format: ObjectFormat) -> Option<RefTarget> {
    let content = content.trim_ascii_end();
    if let Some(to) = content.strip_prefix(b"ref:") {
        let to = to.trim_ascii_start();
        let to = std::str::from_utf8(to).ok().filter(|_| refname::is_valid_symref_target(to))?;
        return Some(RefTarget::Symbolic(to.to_owned()));
    }
    parse_oid(content, format).map(RefTarget::Object)
}

#[cfg(test)]
mod tests;
