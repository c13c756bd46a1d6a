//! Hashes new objects and writes them to a pack, without deltas.

use std::collections::HashSet;

use gix_hash::ObjectId;
pub use gix_object::Kind as ObjectKind;

use crate::encode::PackWriter;
use crate::{Declined, HashKind};

/// A backstop. The caller limits its input.
const MAX_BUILT_BYTES: usize = 256 << 20;

/// A pack in memory that grows by whole objects. It does not check their content.
pub struct PackBuilder {
    hash: HashKind,
    writer: PackWriter,
    added: HashSet<ObjectId>,
}

impl PackBuilder {
    pub fn new(hash: HashKind) -> Self {
        Self { hash, writer: PackWriter::with_limit(hash, MAX_BUILT_BYTES), added: HashSet::new() }
    }

    /// Adds an object unless the pack has it, and returns its ID in binary. Declines the product of
    /// a collision attack on SHA-1.
    pub fn add(&mut self, kind: ObjectKind, data: &[u8]) -> Result<Vec<u8>, Declined> {
        let id =
            gix_object::compute_hash(self.hash.gix(), kind, data).map_err(Declined::unreadable)?;
        if self.added.insert(id) {
            self.writer.compress_data(id, kind, data)?;
        }
        Ok(id.as_slice().to_vec())
    }

    /// Returns the bytes of the pack.
    pub fn finish(self) -> Result<Vec<u8>, Declined> {
        Ok(self.writer.finish()?.pack)
    }
}
