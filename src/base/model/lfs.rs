//! The state of a Git LFS object.

use crate::keyword_enum;

keyword_enum!(
    /// What is known about an LFS object.
    LfsState, "LFS object state" {
        /// The LFS store has it.
        Intact = "intact",
        /// The LFS store lacks it. The backup has not been tried yet.
        Missing = "missing",
        /// Its stored content is wrong. The backup has not been tried yet.
        Corrupt = "corrupt",
        /// It is missing or corrupt, and no backup has an intact copy.
        Lost = "lost",
        /// An operator has purged it, but a store may still have a copy.
        Purging = "purging",
        /// An operator has purged it, and all copies are deleted.
        Purged = "purged",
    }
);

impl LfsState {
    /// Returns whether the object should exist, but the LFS store has no intact copy.
    pub const fn is_damaged(self) -> bool {
        matches!(self, Self::Missing | Self::Corrupt | Self::Lost)
    }

    /// Returns whether the object must never be stored or served again.
    pub const fn is_purged(self) -> bool {
        matches!(self, Self::Purging | Self::Purged)
    }
}
