//! Reads the links of commits, tags and trees. Git can walk whatever parses here, but the objects
//! of a push must also pass [`crate::fsck`].

use gix_hash::{ObjectId, oid};
use gix_object::Kind;

use crate::{Declined, HashKind};

/// Parses an object ID in lower-case hexadecimal.
pub(crate) fn parse_id(hex: &[u8], hash: HashKind) -> Result<ObjectId, Declined> {
    let is_plain = hex.len() == 2 * hash.id_len() && !hex.iter().any(u8::is_ascii_uppercase);
    let id = ObjectId::from_hex(hex).ok().filter(|_| is_plain);
    id.ok_or(Declined::Unusual("a malformed object ID"))
}

pub(crate) fn split_once(bytes: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let position = bytes.iter().position(|byte| *byte == separator)?;
    Some((&bytes[..position], &bytes[position + 1..]))
}

/// Consumes the next line if it starts with `key`, and returns the rest of that line.
pub(crate) fn take_header<'a>(text: &mut &'a [u8], key: &str) -> Option<&'a [u8]> {
    let (value, rest) = split_once(text.strip_prefix(key.as_bytes())?, b'\n')?;
    *text = rest;
    Some(value)
}

pub(crate) struct Commit<'a> {
    pub(crate) tree: ObjectId,
    pub(crate) parents: Vec<ObjectId>,
    pub(crate) author: &'a [u8],
    pub(crate) committer: &'a [u8],
    /// Further headers and the message.
    pub(crate) rest: &'a [u8],
}

impl<'a> Commit<'a> {
    pub(crate) fn parse(mut rest: &'a [u8], hash: HashKind) -> Result<Self, Declined> {
        let malformed = || Declined::Unusual("a malformed commit");
        let tree = parse_id(take_header(&mut rest, "tree ").ok_or_else(malformed)?, hash)?;
        let mut parents = Vec::new();
        while let Some(parent) = take_header(&mut rest, "parent ") {
            parents.push(parse_id(parent, hash)?);
        }
        let author = take_header(&mut rest, "author ").ok_or_else(malformed)?;
        let committer = take_header(&mut rest, "committer ").ok_or_else(malformed)?;
        Ok(Self { tree, parents, author, committer, rest })
    }

    /// Seconds since 1970 according to the committer, or zero. It only orders a search.
    pub(crate) fn time(&self) -> u64 {
        let digits = self.committer.rsplit(|byte| *byte == b' ').nth(1);
        digits.and_then(|digits| str::from_utf8(digits).ok()?.parse().ok()).unwrap_or(0)
    }
}

pub(crate) struct Tag<'a> {
    pub(crate) target: ObjectId,
    pub(crate) target_kind: Kind,
    pub(crate) name: &'a [u8],
    /// Further headers and the message.
    pub(crate) rest: &'a [u8],
}

impl<'a> Tag<'a> {
    pub(crate) fn parse(mut rest: &'a [u8], hash: HashKind) -> Result<Self, Declined> {
        let malformed = || Declined::Unusual("a malformed tag");
        let target = parse_id(take_header(&mut rest, "object ").ok_or_else(malformed)?, hash)?;
        let kind = take_header(&mut rest, "type ").and_then(|kind| Kind::from_bytes(kind).ok());
        let target_kind = kind.ok_or_else(malformed)?;
        // Git refuses the shortest tags, which end after a name of at most one byte.
        let name = take_header(&mut rest, "tag ").filter(|name| name.len() + rest.len() > 1);
        Ok(Self { target, target_kind, name: name.ok_or_else(malformed)?, rest })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    File,
    Symlink,
    Directory,
    /// Names a commit in another repository.
    Submodule,
}

pub(crate) struct TreeEntry<'a> {
    pub(crate) mode: Mode,
    pub(crate) is_executable: bool,
    pub(crate) name: &'a [u8],
    pub(crate) id: &'a oid,
}

/// Declines a tree unless every entry has a name and one of the modes that git writes today.
pub(crate) fn parse_tree(mut tree: &[u8], hash: HashKind) -> Result<Vec<TreeEntry<'_>>, Declined> {
    let mut entries = Vec::new();
    while !tree.is_empty() {
        entries.push(take_entry(&mut tree, hash).ok_or(Declined::Unusual("a malformed tree"))?);
    }
    Ok(entries)
}

fn take_entry<'a>(tree: &mut &'a [u8], hash: HashKind) -> Option<TreeEntry<'a>> {
    let (mode, rest) = split_once(tree, b' ')?;
    let is_executable = mode == b"100755";
    let mode = match mode {
        b"100644" | b"100755" => Mode::File,
        b"120000" => Mode::Symlink,
        b"40000" => Mode::Directory,
        b"160000" => Mode::Submodule,
        _ => return None,
    };
    let (name, rest) = split_once(rest, 0).filter(|(name, _)| !name.is_empty())?;
    let (id, rest) = rest.split_at_checked(hash.id_len())?;
    *tree = rest;
    Some(TreeEntry { mode, is_executable, name, id: oid::try_from_bytes(id).ok()? })
}
