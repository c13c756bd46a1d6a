//! Decompresses the body of a push or a fetch.

use bytes::{Buf as _, Bytes};
use flate2::write::GzDecoder;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use std::io::{self, Write as _};
use trued_runtime::body::ByteStream;

/// Decompresses a gzip body incrementally, in blocks of about 32 KiB.
pub fn decompress(compressed: ByteStream) -> ByteStream {
    let inflater =
        Inflater { compressed, pending: Bytes::new(), decoder: GzDecoder::new(Vec::new()) };
    let blocks = stream::try_unfold(Some(inflater), |inflater| async move {
        match inflater {
            Some(inflater) => inflater.next_block().await.map(Some),
            None => Ok(None),
        }
    });
    blocks.fuse().boxed()
}

struct Inflater {
    compressed: ByteStream,
    /// Input that the decoder has not consumed yet.
    pending: Bytes,
    decoder: GzDecoder<Vec<u8>>,
}

impl Inflater {
    /// Returns the next block and, unless it is the last, the inflater.
    async fn next_block(mut self) -> io::Result<(Bytes, Option<Self>)> {
        while self.decoder.get_ref().is_empty() {
            if self.pending.is_empty() {
                let Some(block) = self.compressed.try_next().await? else {
                    return Ok((self.decoder.finish()?.into(), None));
                };
                self.pending = block;
                continue;
            }
            // One write fills the decoder's buffer once. `write_all` would inflate the whole block,
            // to a thousand times its size.
            match self.decoder.write(&self.pending)? {
                0 => return Err(io::Error::other("data follows the end of the gzip stream")),
                consumed => self.pending.advance(consumed),
            }
        }
        // A small request can inflate for seconds without ever waiting for the network. A few of
        // them would delay other tasks until their database calls time out.
        tokio::task::yield_now().await;
        let block = Bytes::from(std::mem::take(self.decoder.get_mut()));
        Ok((block, Some(self)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::Compression;
    use flate2::write::GzEncoder;

    async fn inflate(compressed: Vec<u8>, block: usize) -> io::Result<Vec<u8>> {
        let blocks: Vec<_> =
            compressed.chunks(block).map(|bytes| Ok(Bytes::copy_from_slice(bytes))).collect();
        let mut all = Vec::new();
        let mut text = decompress(stream::iter(blocks).boxed());
        while let Some(chunk) = text.next().await {
            all.extend_from_slice(&chunk?);
        }
        Ok(all)
    }

    #[tokio::test]
    async fn bomb_is_inflated_in_small_blocks() {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(&vec![0; 8 << 20]).unwrap();
        let body = stream::iter([Ok(Bytes::from(encoder.finish().unwrap()))]).boxed();
        let sizes: Vec<_> = decompress(body).map(|block| block.unwrap().len()).collect().await;
        assert_eq!(sizes.iter().sum::<usize>(), 8 << 20);
        assert!(sizes.iter().all(|size| *size <= 128 << 10), "{sizes:?}");
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn inflates_any_chunking_and_rejects_corrupt_gzip() {
        let text: Vec<u8> = (0..200_000_u32).flat_map(u32::to_le_bytes).collect();
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(&text).unwrap();
        let compressed = encoder.finish().unwrap();
        for block in [1, 1_000, 100_000, compressed.len()] {
            assert_eq!(inflate(compressed.clone(), block).await.unwrap(), text, "{block}");
        }
        assert!(
            inflate(compressed[..compressed.len() / 2].to_vec(), 1_000).await.is_err(),
            "truncated input"
        );
        assert!(inflate(b"this is not gzip, to be sure".to_vec(), 7).await.is_err());
    }
}
