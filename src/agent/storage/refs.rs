//! HEAD and the refs of all namespaces, including symbolic refs: parsing, formatting and checksums.
//!
//! Refs are read directly from git's files. Git's own listing omits dangling symbolic refs and
//! skips broken refs with a warning, and both must be detected here.

mod read;

use trued_model::checksum::{Checksum, ChecksumKey, ChecksumBuilder, RefTarget};
use trued_model::fleet::ObjectFormat;
use trued_model::refname;
use std::collections::{BTreeSet, HashSet};

/// A ref's name and target.
pub(super) type RefEntry = (Vec<u8>, RefTarget);

/// HEAD and the refs, sorted by name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RefSnapshot {
    /// The target of HEAD.
    pub(super) head: RefTarget,
    /// Sorted bytewise by name, without duplicates.
    pub(super) list: Vec<RefEntry>,
}

impl RefSnapshot {
    /// Parses the text format. Validates every name and target to prevent path traversal.
    pub(super) fn parse(text: &[u8], format: ObjectFormat) -> Result<Self, String> {
        let body = text.strip_suffix(b"\n").ok_or("the ref list ends in the middle of a line")?;
        let mut lines = body.split(|byte| *byte == b'\n');
        let first = lines.next().and_then(|line| line.strip_prefix(b"HEAD "));
        let head = target(first.ok_or("the ref list does not start with HEAD")?, format)?;
        if let RefTarget::Symbolic(to) = &head
            && !refname::is_valid_ref(to.as_bytes())
        {
            return Err(format!("invalid HEAD target {to:?}"));
        }
        let mut list = lines.map(|line| parse_line(line, format)).collect::<Result<Vec<_>, _>>()?;
        list.sort();
        let references = Self { head, list };
        references.check_names()?;
        Ok(references)
    }

    /// Returns the target of HEAD or a ref.
    pub(super) fn get(&self, name: &[u8]) -> Option<&RefTarget> {
        if name == b"HEAD" {
            return Some(&self.head);
        }
        let found = self.list.binary_search_by(|(other, _)| other.as_slice().cmp(name));
        found.ok().map(|index| &self.list[index].1)
    }

    /// Formats HEAD, then one line per ref in sorted order.
    pub(super) fn to_text(&self) -> Vec<u8> {
        let mut text = Vec::with_capacity(64 * (self.list.len() + 1));
        push_target(&mut text, None, &self.head);
        for (name, target) in &self.list {
            push_target(&mut text, Some(name), target);
        }
        text
    }

    /// Computes the ref checksum.
    pub(super) fn checksum(&self, key: &ChecksumKey, format: ObjectFormat) -> Checksum {
        let mut builder = ChecksumBuilder::new(key, format);
        builder.add_head(&self.head);
        for (name, target) in &self.list {
            builder.add_ref(name, target);
        }
        builder.finish()
    }

    /// Returns the distinct object IDs that HEAD and the refs point to.
    pub(super) fn tips(&self) -> Vec<String> {
        let targets = self.list.iter().map(|(_, target)| target).chain([&self.head]);
        let objects = targets.filter_map(|target| match target {
            RefTarget::Object(oid) => Some(oid.as_str()),
            RefTarget::Symbolic(_) => None,
        });
        objects.collect::<BTreeSet<_>>().into_iter().map(str::to_owned).collect()
    }

    /// Returns the number of refs, excluding HEAD.
    pub(super) fn count(&self) -> i64 {
        i64::try_from(self.list.len()).unwrap_or(i64::MAX)
    }

    /// Rejects duplicate names and directory conflicts such as `a` and `a/b`.
    fn check_names(&self) -> Result<(), String> {
        let names: HashSet<&[u8]> = self.list.iter().map(|(name, _)| name.as_slice()).collect();
        if names.len() != self.list.len() {
            return Err("the ref list contains a duplicate name".to_owned());
        }
        for (name, _) in &self.list {
            if let Some(ancestor) = refname::ancestors(name).find(|ancestor| names.contains(ancestor)) {
                return Err(format!("ref {} conflicts with {}", ancestor.escape_ascii(), name.escape_ascii()));
            }
        }
        Ok(())
    }
}

fn parse_line(line: &[u8], format: ObjectFormat) -> Result<RefEntry, String> {
    let space = line.iter().position(|byte| *byte == b' ');
    let (to, name) = line.split_at(space.ok_or("a line in the ref list has no name")?);
    let name = &name[1..];
    if !refname::is_valid_ref(name) {
        return Err(format!("invalid ref name \"{}\"", name.escape_ascii()));
    }
    Ok((name.to_vec(), target(to, format)?))
}

fn target(text: &[u8], format: ObjectFormat) -> Result<RefTarget, String> {
    let invalid = || format!("invalid ref target \"{}\"", text.escape_ascii());
    let value = std::str::from_utf8(text).map_err(|_| invalid())?;
    match value.strip_prefix("ref:") {
        Some(to) if refname::is_valid_symref_target(to.as_bytes()) => Ok(RefTarget::Symbolic(to.to_owned())),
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

fn push_target(text: &mut Vec<u8>, name: Option<&[u8]>, target: &RefTarget) {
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

#[cfg(test)]
mod tests;
