//! The checksum that ends a pack, an index or a bitmap.
//!
//! It only reveals accidents, so SHA-1 needs no detection of collisions, which would halve its
//! speed.

use sha1::Digest as _;

use crate::HashKind;

pub(crate) enum Checksum {
    Sha1(sha1::Sha1),
    Sha256(sha2::Sha256),
}

impl Checksum {
    pub(crate) fn new(hash: HashKind) -> Self {
        match hash {
            HashKind::Sha1 => Self::Sha1(sha1::Sha1::new()),
            HashKind::Sha256 => Self::Sha256(sha2::Sha256::new()),
        }
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        match self {
            Self::Sha1(hasher) => hasher.update(bytes),
            Self::Sha256(hasher) => hasher.update(bytes),
        }
    }

    pub(crate) fn finish(self) -> Vec<u8> {
        match self {
            Self::Sha1(hasher) => hasher.finalize().to_vec(),
            Self::Sha256(hasher) => hasher.finalize().to_vec(),
        }
    }
}

/// Whether a pack, index or similar file ends with the hash of its other bytes.
pub fn has_valid_checksum(file: &[u8], hash: HashKind) -> bool {
    let Some(length) = file.len().checked_sub(hash.id_len()) else { return false };
    let (content, trailer) = file.split_at(length);
    let mut checksum = Checksum::new(hash);
    checksum.update(content);
    checksum.finish() == trailer
}
