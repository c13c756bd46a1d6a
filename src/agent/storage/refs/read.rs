//! Reads refs from a repository's files. Anything that git would skip with a warning is treated as
//! corruption.

use super::super::disk;
use super::{RefEntry, RefSnapshot, parse_oid};
use trued_model::checksum::RefTarget;
use trued_model::fleet::ObjectFormat;
use trued_model::refname;
use trued_model::wire::{RpcError, RpcErrorCode};
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

/// Maximum bytes read from a loose ref or HEAD.
const MAX_LOOSE_SIZE: u64 = 8 * 1024;
/// Maximum size of `packed-refs`: about twelve million refs.
const MAX_PACKED_SIZE: u64 = 1024 * 1024 * 1024;

type RefMap = BTreeMap<Vec<u8>, RefTarget>;

impl RefSnapshot {
    /// Reads all refs. Loose refs are read first, so that one that is packed concurrently is found
    /// in `packed-refs`.
    pub(in crate::storage) fn read(repository: &Path, format: ObjectFormat) -> Result<Self, RpcError> {
        let head = read_target(&repository.join("HEAD"), "HEAD", format)?
            .ok_or_else(|| corrupt("HEAD is missing".to_owned()))?;
        if let RefTarget::Symbolic(to) = &head
            && !refname::is_valid_ref(to.as_bytes())
        {
            return Err(corrupt(format!("HEAD points to invalid ref name {to:?}")));
        }
        let mut loose = RefMap::new();
        walk(&repository.join("refs"), &mut b"refs/".to_vec(), &mut loose, format)?;
        let packed = read_packed(&repository.join("packed-refs"), format)?;
        let list = if loose.is_empty() {
            packed
        } else {
            let mut all: RefMap = packed.into_iter().collect();
            all.append(&mut loose);
            all.into_iter().collect()
        };
        Ok(Self { head, list })
    }
}

fn corrupt(message: String) -> RpcError {
    RpcError::new(RpcErrorCode::Corrupt, message)
}

fn unreadable(path: &Path, error: &io::Error) -> RpcError {
    disk::read_error(&format!("cannot read {}", path.display()), error)
}

fn walk(
    directory: &Path,
    prefix: &mut Vec<u8>,
    into: &mut RefMap,
    format: ObjectFormat,
) -> Result<(), RpcError> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        // Git removes empty directories, but never `refs/` itself.
        Err(error) if error.kind() == io::ErrorKind::NotFound && prefix.as_slice() != b"refs/" => {
            return Ok(());
        }
        Err(error) => return Err(unreadable(directory, &error)),
    };
    for entry in entries {
        let entry = entry.map_err(|error| unreadable(directory, &error))?;
        let name = entry.file_name();
        let name = name.as_bytes();
        if name.starts_with(b".") || name.ends_with(b".lock") {
            continue;
        }
        let length = prefix.len();
        prefix.extend_from_slice(name);
        let kind = entry.file_type().map_err(|error| unreadable(directory, &error))?;
        if kind.is_dir() {
            prefix.push(b'/');
            walk(&entry.path(), prefix, into, format)?;
        } else {
            add_loose(&entry.path(), prefix, into, format)?;
        }
        prefix.truncate(length);
    }
    Ok(())
}

fn add_loose(path: &Path, name: &[u8], into: &mut RefMap, format: ObjectFormat) -> Result<(), RpcError> {
    let display_name = name.escape_ascii().to_string();
    if !refname::is_valid_ref(name) {
        return Err(corrupt(format!("invalid ref name \"{display_name}\"")));
    }
    if let Some(target) = read_target(path, &display_name, format)? {
        into.insert(name.to_vec(), target);
    }
    Ok(())
}

/// Reads the target of a loose ref or HEAD. Returns `None` if the file does not exist.
fn read_target(path: &Path, name: &str, format: ObjectFormat) -> Result<Option<RefTarget>, RpcError> {
    let kind = match fs::symlink_metadata(path) {
        Ok(metadata) => metadata.file_type(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(unreadable(path, &error)),
    };
    if !kind.is_file() {
        return Err(corrupt(format!("{name} is not a regular file")));
    }
    let mut content = Vec::new();
    let read = fs::File::open(path).and_then(|file| file.take(MAX_LOOSE_SIZE).read_to_end(&mut content));
    match read {
        Ok(_) => parse_loose(&content, format).map(Some).ok_or_else(|| {
            let start = content[..content.len().min(80)].escape_ascii();
            corrupt(format!("{name} is corrupt: it contains \"{start}\""))
        }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(unreadable(path, &error)),
    }
}

fn parse_loose(content: &[u8], format: ObjectFormat) -> Option<RefTarget> {
    let content = content.trim_ascii_end();
    if let Some(to) = content.strip_prefix(b"ref:") {
        let to = to.trim_ascii_start();
        return refname::is_valid_symref_target(to)
            .then(|| std::str::from_utf8(to).ok())
            .flatten()
            .map(|to| RefTarget::Symbolic(to.to_owned()));
    }
    parse_oid(content, format).map(RefTarget::Object)
}

fn read_packed(path: &Path, format: ObjectFormat) -> Result<Vec<RefEntry>, RpcError> {
    let metadata = match fs::symlink_metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(unreadable(path, &error)),
    };
    if !metadata.is_file() || metadata.len() > MAX_PACKED_SIZE {
        return Err(corrupt("packed-refs is too large or not a regular file".to_owned()));
    }
    let content = fs::read(path).map_err(|error| unreadable(path, &error))?;
    parse_packed(&content, format).map_err(|message| corrupt(format!("packed-refs is corrupt: {message}")))
}

fn parse_packed(content: &[u8], format: ObjectFormat) -> Result<Vec<RefEntry>, String> {
    if content.is_empty() {
        return Ok(Vec::new());
    }
    let body = content.strip_suffix(b"\n").ok_or("it ends in the middle of a line")?;
    let mut list: Vec<RefEntry> = Vec::new();
    for line in body.split(|byte| *byte == b'\n') {
        match line.first() {
            Some(b'#') if list.is_empty() => {}
            // A peeled value is not a ref, but must be well-formed.
            Some(b'^') if !list.is_empty() && parse_oid(&line[1..], format).is_some() => {}
            _ => list.push(packed_line(line, format)?),
        }
    }
    // Git trusts a `sorted` header and would miss misplaced refs. Without the header, it sorts the
    // file first.
    if !has_sorted_header(body) {
        list.sort_by(|previous, next| previous.0.cmp(&next.0));
    }
    if !list.is_sorted_by(|previous, next| previous.0 < next.0) {
        return Err("a name is duplicated or out of order".to_owned());
    }
    Ok(list)
}

fn has_sorted_header(packed: &[u8]) -> bool {
    let first = packed.split(|byte| *byte == b'\n').next().unwrap_or_default();
    first.starts_with(b"#") && first.split(|byte| b": ".contains(byte)).any(|word| word == b"sorted")
}

fn packed_line(line: &[u8], format: ObjectFormat) -> Result<RefEntry, String> {
    let invalid = || format!("invalid line \"{}\"", line[..line.len().min(120)].escape_ascii());
    let (oid, name) = line.split_at_checked(format.hex_len()).ok_or_else(invalid)?;
    let name = name.strip_prefix(b" ").filter(|name| refname::is_valid_ref(name)).ok_or_else(invalid)?;
    let oid = parse_oid(oid, format).ok_or_else(invalid)?;
    Ok((name.to_vec(), RefTarget::Object(oid)))
}
