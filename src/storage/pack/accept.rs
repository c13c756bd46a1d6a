//! Accepts a small, plainly well-formed push.
//!
//! Whatever is accepted here also passes `git index-pack --strict --fix-thin`, with every fsck
//! message raised to an error, and `git rev-list --objects NEW --not TIPS`.

use serde::{Deserialize, Serialize};

use crate::store::StoreReader;
use crate::{Declined, NewPack, ObjectStore};

mod ancestors;
mod unpack;
mod walk;

/// The largest pack that [`accept`] considers.
pub const MAX_PUSH_BYTES: usize = 1 << 20;

/// The new value of a ref.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    /// A hexadecimal object ID.
    pub new: String,
    /// A branch or `HEAD` must point to a commit.
    pub is_branch: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Push {
    pub updates: Vec<Update>,
    /// The values of some existing refs. Everything that they reach is assumed to be present.
    pub tips: Vec<String>,
    /// The values of further branches. Unlike `tips`, they are read only if the push needs them.
    pub other_tips: Vec<String>,
    /// The limit on one inflated object or delta, in bytes. Zero means no limit.
    pub max_object_size: u64,
    /// The limit on all inflated objects, deltas and bases that a delta names by ID, in bytes. Zero
    /// means no limit.
    pub max_inflated_size: u64,
}

/// Checks a push, and returns its pack with an index and with any bases that it lacked.
///
/// Returns `None` if the push is accepted and `pack` is empty or has no objects.
pub fn accept(
    store: &mut ObjectStore,
    push: &Push,
    pack: &[u8],
) -> Result<Option<NewPack>, Declined> {
    if pack.len() > MAX_PUSH_BYTES {
        return Err(Declined::Limit("the size of a push"));
    }
    let mut reader = StoreReader::new(store);
    if pack.is_empty() {
        walk::check(&mut reader, push, &unpack::Objects::new())?;
        return Ok(None);
    }
    let unpacked = unpack::unpack(&mut reader, push, pack)?;
    walk::check(&mut reader, push, &unpacked.objects)?;
    if unpacked.objects.is_empty() {
        return Ok(None);
    }
    unpacked.complete().map(Some)
}
