//! Checks, merges and serves Git packs without running Git.
//!
//! Only success is conclusive. Git accepts some malformed objects and has no limits on its work, so
//! after [`Declined`] the caller must let git decide. Nothing here writes to a repository.
//!
//! [`accept`], [`merge`] and [`peel`] serve pushes and ref listings. [`connectivity`] walks packs
//! that are in memory, [`merge_new`] joins them, and [`PackBuilder`] packs new objects. The formats
//! are described in `gitformat-pack(5)`. [`read_file`] and [`plumbing`] serve the content API,
//! and [`fetch`] clones and fetches.

use serde::{Deserialize, Serialize};

mod accept;
mod ancestry;
mod bitmap;
mod budget;
mod builder;
mod checksum;
pub mod connectivity;
mod decode;
mod delta;
mod encode;
mod entry_crcs;
pub mod fetch;
mod file;
mod fsck;
mod index;
mod index_cache;
mod merge;
mod new_files;
mod object;
pub mod plumbing;
mod reverse_index;
mod store;
mod table;

pub use accept::{MAX_PUSH_BYTES, Push, Update, accept};
pub use ancestry::{CommitPair, are_ancestors};
pub use builder::{ObjectKind, PackBuilder};
pub use entry_crcs::verify_entry_crcs;
pub use file::{BlobMode, MAX_FILE_BYTES, SmallFile, read_file};
pub use gix_hash::ObjectId;
pub use index_cache::IndexCache;
pub use merge::{MAX_MERGE_BYTES, merge, merge_new};
pub use new_files::{FileFilter, TipChange, TipChanges, find_new_files};
pub use store::{ObjectStore, peel};

/// The hash function that names a repository's objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum HashKind {
    Sha1,
    Sha256,
}

impl HashKind {
    const fn gix(self) -> gix_hash::Kind {
        match self {
            Self::Sha1 => gix_hash::Kind::Sha1,
            Self::Sha256 => gix_hash::Kind::Sha256,
        }
    }

    /// The length of an object ID in bytes.
    const fn id_len(self) -> usize {
        self.gix().len_in_bytes()
    }
}

/// Why git must decide. This is never a verdict.
#[derive(Debug, thiserror::Error)]
pub enum Declined {
    #[error("object {0} is missing")]
    Missing(String),
    #[error("the objects exceed the limit on {0}")]
    Limit(&'static str),
    /// The data is malformed, or valid in a way that only git handles.
    #[error("found {0}")]
    Unusual(&'static str),
    #[error("cannot read the objects: {0}")]
    Unreadable(String),
    #[error("the repository is too large to be walked without a bitmap")]
    Unindexed,
    #[error("only git can {0}")]
    Unsupported(&'static str),
}

impl Declined {
    fn unreadable(reason: impl std::fmt::Display) -> Self {
        Self::Unreadable(reason.to_string())
    }
}

impl From<std::io::Error> for Declined {
    fn from(error: std::io::Error) -> Self {
        Self::unreadable(error)
    }
}

/// Declines unless `condition` holds. `found` describes the data that violates it.
fn require(condition: bool, found: &'static str) -> Result<(), Declined> {
    if condition { Ok(()) } else { Err(Declined::Unusual(found)) }
}

/// A pack that contains the bases of all its deltas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewPack {
    /// The stem of both file names: `pack-` and the pack's checksum.
    pub name: String,
    pub pack: Vec<u8>,
    /// The index in version 2, as `git index-pack` writes it.
    pub index: Vec<u8>,
    pub objects: u32,
}

#[cfg(test)]
mod tests;
