//! Models a replica's content as the ordered list of pushes applied to it.

use trued_model::checksum::Checksum;

/// Applied pushes: 0 is none, 1 the first, 2 the second, 3 the first then the second, and 4 the
/// reverse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Content(pub u8);

impl Content {
    /// Part of a push is applied.
    pub const MIXTURE: Self = Self(5);

    /// Returns the content after applying a push. Applying it twice has no effect.
    pub fn with(self, push: usize) -> Self {
        if self.has(push) {
            return self;
        }
        match (self.0, push) {
            (0, 0) => Self(1),
            (0, _) => Self(2),
            (1, _) => Self(3),
            _ => Self(4),
        }
    }

    pub fn has(self, push: usize) -> bool {
        match push {
            0 => matches!(self.0, 1 | 3 | 4),
            _ => matches!(self.0, 2..=4),
        }
    }

    pub fn checksum(self) -> Checksum {
        Checksum { key: 1, sum: [self.0; 32] }
    }
}
