//! Limits the work that reading packs and their indexes may take.

use crate::Declined;

/// Bytes that may still be decoded. This limits both time and memory.
pub(crate) struct Budget(u64);

impl Budget {
    /// The budget of one push, merge or listing.
    pub(crate) const DEFAULT_BYTES: u64 = 32 << 20;

    pub(crate) const fn new(bytes: u64) -> Self {
        Self(bytes)
    }

    pub(crate) const fn remaining(&self) -> u64 {
        self.0
    }

    pub(crate) fn charge(&mut self, bytes: u64) -> Result<(), Declined> {
        self.0 = self.0.checked_sub(bytes).ok_or(Declined::Limit("inflated bytes"))?;
        Ok(())
    }

    /// Charges for a buffer, and returns its length.
    pub(crate) fn allocate(&mut self, bytes: u64) -> Result<usize, Declined> {
        self.charge(bytes)?;
        usize::try_from(bytes).map_err(Declined::unreadable)
    }
}
