//! Reads the entries of a tree object, with every mode that git accepts.
//!
//! The `TreeRefIter` of gix is stricter: it rejects `00100644 a` and `644 ab c`.

use gix_hash::oid;
use gix_object::bstr::ByteSlice as _;
use gix_object::tree::{EntryKind, EntryMode};
use trued_model::fleet::ObjectFormat;
use trued_model::wire::content::FileMode;

/// Git accepts a mode of any length, and uses only this many digits at its end.
const MODE_DIGITS: usize = 6;

/// An entry of a tree object.
#[derive(Debug, Clone, Copy)]
pub struct RawEntry<'a> {
    pub mode: FileMode,
    /// The mode as the tree spells it.
    pub octal: &'a [u8],
    pub name: &'a [u8],
    pub id: &'a oid,
}

/// Returns the ID of the tree without entries, which git knows in every repository.
pub fn empty_tree(format: ObjectFormat) -> String {
    let hash = match format {
        ObjectFormat::Sha1 => gix_hash::Kind::Sha1,
        ObjectFormat::Sha256 => gix_hash::Kind::Sha256,
    };
    gix_hash::ObjectId::empty_tree(hash).to_string()
}

/// Returns the first entry and the rest of `tree`, or `None` if the entry is incomplete or
/// malformed.
pub fn split_entry(tree: &[u8], format: ObjectFormat) -> Option<(RawEntry<'_>, &[u8])> {
    let (header, rest) = tree.split_once_str("\0")?;
    let (octal, name) = header.split_once_str(" ")?;
    let (id, rest) = rest.split_at_checked(format.hex_len() / 2)?;
    if octal.is_empty() || !octal.iter().all(|byte| matches!(byte, b'0'..=b'7')) {
        return None;
    }
    let significant = &octal[octal.len().saturating_sub(MODE_DIGITS)..];
    let mode = match EntryMode::from_bytes(significant)?.kind() {
        EntryKind::Blob => FileMode::File,
        EntryKind::BlobExecutable => FileMode::Executable,
        EntryKind::Link => FileMode::Symlink,
        EntryKind::Tree => FileMode::Directory,
        EntryKind::Commit => FileMode::Submodule,
    };
    Some((RawEntry { mode, octal, name, id: oid::try_from_bytes(id).ok()? }, rest))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_mode_keeps_its_spelling_and_meaning(
            octal in "0{0,20}[0-7]{1,9}",
            name in "[ a0]{1,8}",
        ) {
            for format in [ObjectFormat::Sha1, ObjectFormat::Sha256] {
                let id = vec![0; format.hex_len() / 2];
                let bytes = [format!("{octal} {name}\0").as_bytes(), &id].concat();
                let tree = bytes.repeat(2);
                let (entry, rest) = split_entry(&tree, format).unwrap();
                prop_assert_eq!(Some(entry.mode), FileMode::parse(octal.as_bytes()));
                prop_assert_eq!(entry.octal, octal.as_bytes());
                prop_assert_eq!(entry.name, name.as_bytes());
                prop_assert_eq!(rest, &bytes);
                for end in 0..bytes.len() {
                    prop_assert!(split_entry(&bytes[..end], format).is_none());
                }
            }
        }
    }
}
