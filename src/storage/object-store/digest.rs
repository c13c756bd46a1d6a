//! Verifies the size and hash of an object while it is streamed.

use crate::StoreError;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use std::io;
use trued_model::digest::{Digest, DigestBuilder};
use trued_runtime::body::ByteStream;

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
            if digest.size() < expected.size {
                return Ok(Some((chunk, Some((body, digest)))));
            }
            if digest.size() > expected.size {
                return Err(mismatch(format!("the content is longer than {size} bytes")));
            }
            if !chunk.is_empty() {
                last = chunk;
            }
        }

        digest.finish().check(expected).map_err(mismatch)?;
        Ok(Some((last, None)))
    });
    chunks.boxed()
}

fn mismatch(message: String) -> io::Error {
    io::Error::other(StoreError::Mismatch(message))
}
