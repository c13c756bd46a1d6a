//! Lists a tree with the sizes of its blobs.

use std::io::Write as _;

use gix_hash::ObjectId;
use gix_object::Kind;

use super::{MAX_OUTPUT_BYTES, TOO_LARGE};
use crate::object::{Mode, parse_tree};
use crate::store::StoreReader;
use crate::{Declined, require};

/// Bounds the stack.
const MAX_DEPTH: usize = 256;
/// The least that a line has besides its path.
const MIN_LINE_BYTES: usize = 62;

struct Entry {
    mode: &'static str,
    kind: Kind,
    id: ObjectId,
    path: Vec<u8>,
}

#[derive(Default)]
struct Listing {
    entries: Vec<Entry>,
    bytes: usize,
}

pub(super) fn list(
    reader: &mut StoreReader<'_>,
    id: ObjectId,
    is_recursive: bool,
    out: &mut Vec<u8>,
) -> Result<(), Declined> {
    let mut listing = Listing::default();
    listing.add(reader, id, b"", is_recursive.then_some(0))?;
    reader.store.expect_lookups(listing.entries.len());
    out.reserve(listing.bytes);
    for Entry { mode, kind, id, path } in listing.entries {
        if kind == Kind::Blob {
            write!(out, "{mode} blob {id} {:>7}\t", reader.size(id)?)?;
        } else {
            write!(out, "{mode} {kind} {id}       -\t")?;
        }
        out.extend(path);
        out.push(0);
    }
    if out.len() > MAX_OUTPUT_BYTES { Err(TOO_LARGE) } else { Ok(()) }
}

impl Listing {
    /// `depth` is `None` unless subtrees are listed too.
    fn add(
        &mut self,
        reader: &mut StoreReader<'_>,
        id: ObjectId,
        prefix: &[u8],
        depth: Option<usize>,
    ) -> Result<(), Declined> {
        if depth == Some(MAX_DEPTH) {
            return Err(Declined::Limit("the depth of trees"));
        }
        let tree = reader.read(id)?;
        require(tree.kind == Kind::Tree, "an object of another type")?;
        for entry in parse_tree(&tree.data, reader.hash)? {
            let id = entry.id.to_owned();
            let (mode, kind) = match entry.mode {
                Mode::File if entry.is_executable => ("100755", Kind::Blob),
                Mode::File => ("100644", Kind::Blob),
                Mode::Symlink => ("120000", Kind::Blob),
                Mode::Directory => ("040000", Kind::Tree),
                Mode::Submodule => ("160000", Kind::Commit),
            };
            let path = [prefix, entry.name].concat();
            self.bytes += MIN_LINE_BYTES + path.len();
            if self.bytes > MAX_OUTPUT_BYTES {
                return Err(TOO_LARGE);
            }
            self.entries.push(Entry { mode, kind, id, path });
            if let Some(depth) = depth.filter(|_| kind == Kind::Tree) {
                self.add(reader, id, &[prefix, entry.name, b"/"].concat(), Some(depth + 1))?;
            }
        }
        Ok(())
    }
}
