//! The hash algorithms that Git has for object IDs.

use crate::keyword_enum;

keyword_enum!(
    /// The hash algorithm of a repository's object IDs.
    ObjectFormat, "object format" {
        /// 20 bytes; Git's default.
        Sha1 = "sha1",
        /// 32 bytes.
        Sha256 = "sha256",
    }
);

impl ObjectFormat {
    /// Returns the length of an object ID in hexadecimal digits.
    pub const fn hex_len(self) -> usize {
        match self {
            Self::Sha1 => 40,
            Self::Sha256 => 64,
        }
    }
}
