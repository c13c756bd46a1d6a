//! The size and SHA-256 hash of an object.

use crate::ByteSize;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::fmt;
use std::str::FromStr;

/// A SHA-256 hash. Its text form is 64 lowercase hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Sha256Hash([u8; 32]);

impl FromStr for Sha256Hash {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut hash = [0; 32];
        let is_lowercase = !text.bytes().any(|byte| byte.is_ascii_uppercase());
        if is_lowercase && hex::decode_to_slice(text, &mut hash).is_ok() {
            return Ok(Self(hash));
        }
        Err("expected a SHA-256 hash of 64 lowercase hexadecimal digits".to_owned())
    }
}

impl TryFrom<String> for Sha256Hash {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Sha256Hash> for String {
    fn from(hash: Sha256Hash) -> Self {
        hash.to_string()
    }
}

impl fmt::Display for Sha256Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for Sha256Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Identifies the content of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    pub sha256: Sha256Hash,
    pub size: ByteSize,
}

impl Digest {
    pub fn of(content: &[u8]) -> Self {
        let mut builder = DigestBuilder::default();
        builder.update(content);
        builder.finish()
    }

    /// Fails with a description of the difference.
    pub fn check(self, expected: Self) -> Result<(), String> {
        if self.size != expected.size {
            return Err(format!(
                "the content has {} bytes, expected {}",
                self.size.as_u64(),
                expected.size.as_u64()
            ));
        }
        if self.sha256 != expected.sha256 {
            return Err(format!(
                "the content has SHA-256 hash {}, expected {}",
                self.sha256, expected.sha256
            ));
        }
        Ok(())
    }
}

/// Computes a [`Digest`] incrementally.
#[derive(Debug, Default)]
pub struct DigestBuilder {
    hasher: Sha256,
    size: ByteSize,
}

impl DigestBuilder {
    pub fn update(&mut self, chunk: &[u8]) {
        self.hasher.update(chunk);
        self.size += ByteSize::from_usize(chunk.len());
    }

    pub const fn size(&self) -> ByteSize {
        self.size
    }

    pub fn finish(self) -> Digest {
        Digest { sha256: Sha256Hash(self.hasher.finalize().into()), size: self.size }
    }
}
