//! A snapshot of a replica's refs, as listed by its agent.

use super::HEAD;
use crate::checksum::{Checksum, ChecksumBuilder, ChecksumKey, RefTarget};
use crate::object_format::ObjectFormat;
use crate::refname;
use crate::wire::push::{RefCommand, RefName};
use std::collections::BTreeMap;

/// Maximum depth to which git follows symbolic refs.
const MAX_SYMREF_DEPTH: usize = 5;

/// Maximum number of bytes of an invalid line that an error quotes.
const MAX_QUOTED_BYTES: usize = 120;

/// `HEAD` and the refs of a replica: all of them, or those of a
/// [`RefSelection`](crate::wire::push::RefSelection).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefListing {
    pub head: RefTarget,
    /// The refs by name. Symbolic refs are not resolved.
    pub refs: BTreeMap<RefName, RefTarget>,
}

/// A malformed ref listing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot parse the ref listing: {0}")]
pub struct ParseListingError(String);

impl RefListing {
    /// Parses the text format described in [`wire`](crate::wire).
    pub fn parse(text: &[u8], format: ObjectFormat) -> Result<Self, ParseListingError> {
        let body = text
            .strip_suffix(b"\n")
            .ok_or_else(|| ParseListingError("the last line is truncated".to_owned()))?;
        let mut lines = body.split(|byte| *byte == b'\n');

        let first = lines.next().unwrap_or_default();
        let (head, name) = parse_line(first, format).ok_or_else(|| invalid_line(first))?;
        if name.0 != HEAD {
            return Err(ParseListingError("the first line is not HEAD".to_owned()));
        }

        let mut refs = BTreeMap::new();
        for line in lines {
            let (target, name) = parse_line(line, format).ok_or_else(|| invalid_line(line))?;
            if name.0 == HEAD || refs.insert(name, target).is_some() {
                return Err(invalid_line(line));
            }
        }
        Ok(Self { head, refs })
    }

    /// Returns the target of `HEAD` or a ref.
    pub fn get(&self, name: &RefName) -> Option<&RefTarget> {
        if name.0 == HEAD { Some(&self.head) } else { self.refs.get(name) }
    }

    /// Follows symbolic refs and returns the final name, which need not exist. Returns `None` if
    /// the chain is cyclic or too long.
    pub fn resolve(&self, name: &RefName) -> Option<RefName> {
        let mut current = name.clone();
        for _ in 0..=MAX_SYMREF_DEPTH {
            match self.get(&current) {
                Some(RefTarget::Symbolic(to)) => current = RefName(to.clone().into_bytes()),
                _ => return refname::is_valid_ref(&current.0).then_some(current),
            }
        }
        None
    }

    /// Applies commands as a replica would.
    pub fn apply(&mut self, commands: &[RefCommand]) {
        for command in commands {
            match &command.new {
                Some(new) if command.name.0 == HEAD => self.head = new.clone(),
                Some(new) => {
                    self.refs.insert(command.name.clone(), new.clone());
                }
                None => {
                    self.refs.remove(&command.name);
                }
            }
        }
    }

    /// Computes the checksum of a listing of all refs.
    pub fn checksum(&self, key: &ChecksumKey, format: ObjectFormat) -> Checksum {
        let mut builder = ChecksumBuilder::new(key, format);
        builder.add_head(&self.head);
        for (name, target) in &self.refs {
            builder.add_ref(&name.0, target);
        }
        builder.finish()
    }
}

fn invalid_line(line: &[u8]) -> ParseListingError {
    let quoted = &line[..line.len().min(MAX_QUOTED_BYTES)];
    ParseListingError(format!("invalid line \"{}\"", quoted.escape_ascii()))
}

/// Parses a line into its target and name.
fn parse_line(text: &[u8], format: ObjectFormat) -> Option<(RefTarget, RefName)> {
    let space = text.iter().position(|byte| *byte == b' ')?;
    let first = &text[..space];
    let rest = &text[space + 1..];
    // In `HEAD <target>` the name comes first, unlike in other lines.
    if first == HEAD {
        return Some((parse_target(rest, format)?, RefName(HEAD.to_vec())));
    }
    if !refname::is_valid_ref(rest) {
        return None;
    }
    Some((parse_target(first, format)?, RefName(rest.to_vec())))
}

fn parse_target(text: &[u8], format: ObjectFormat) -> Option<RefTarget> {
    let text = std::str::from_utf8(text).ok()?;
    match text.strip_prefix("ref:") {
        Some(to) => refname::is_valid_symref_target(to.as_bytes())
            .then(|| RefTarget::Symbolic(to.to_owned())),
        None => is_object_id(text, format).then(|| RefTarget::Object(text.to_owned())),
    }
}

/// Returns whether `text` is a non-null object ID of this format, in lowercase hexadecimal.
pub fn is_object_id(text: &str, format: ObjectFormat) -> bool {
    text.len() == format.hex_len()
        && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
        && text.bytes().any(|byte| byte != b'0')
}
