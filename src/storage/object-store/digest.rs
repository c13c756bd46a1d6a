//! The size and SHA-256 hash of an object, and their verification while it is streamed.

use crate::StoreError;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::str::FromStr;
use std::{fmt, io};
use trued_model::ByteSize;
use trued_runtime::body::ByteStream;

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
}

/// Computes a [`Digest`] incrementally.
#[derive(Default)]
pub(crate) struct DigestBuilder {
    hasher: Sha256,
    size: ByteSize,
}

impl DigestBuilder {
    pub(crate) fn update(&mut self, chunk: &[u8]) {
        self.hasher.update(chunk);
        self.size += ByteSize::from_usize(chunk.len());
    }

    pub(crate) fn finish(self) -> Digest {
        Digest { sha256: Sha256Hash(self.hasher.finalize().into()), size: self.size }
    }
}

/// Passes `body` through, and ends it with a wrapped [`StoreError::Mismatch`] if it differs from
/// `expected`. The last bytes are withheld until they are verified, so a consumer that knows the
/// size never receives a complete but wrong object.
pub fn verify(body: ByteStream, expected: Digest) -> ByteStream {
    let size = expected.size.as_u64();
    // The state becomes `None` once the last chunk has been released.
    let start = Some((body, DigestBuilder::default()));
    let chunks = stream::try_unfold(start, move |state| async move {
        let Some((mut body, mut digest)) = state else { return Ok(None) };
        let mut last = bytes::Bytes::new();
        while let Some(chunk) = body.try_next().await? {
            digest.update(&chunk);
            if digest.size < expected.size {
                return Ok(Some((chunk, Some((body, digest)))));
            }
            if digest.size > expected.size {
                return Err(mismatch(format!("the content is longer than {size} bytes")));
            }
            if !chunk.is_empty() {
                last = chunk;
            }
        }

        check_digest(digest.finish(), expected)?;
        Ok(Some((last, None)))
    });
    chunks.boxed()
}

fn check_digest(actual: Digest, expected: Digest) -> io::Result<()> {
    if actual.size != expected.size {
        return Err(mismatch(format!(
            "the content has {} bytes, expected {}",
            actual.size.as_u64(),
            expected.size.as_u64()
        )));
    }
    if actual.sha256 != expected.sha256 {
        return Err(mismatch(format!(
            "the content has SHA-256 hash {}, expected {}",
            actual.sha256, expected.sha256
        )));
    }
    Ok(())
}

fn mismatch(message: String) -> io::Error {
    io::Error::other(StoreError::Mismatch(message))
}
