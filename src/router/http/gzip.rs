//! Decompresses the body of a push.

use bytes::Bytes;
use flate2::write::GzDecoder;
use futures::{StreamExt as _, stream};
use std::io::{self, Write as _};
use trued_runtime::body::ByteStream;

/// Compressed bytes to inflate at a time. They expand by a factor of about 1,000 at most.
const INFLATE_CHUNK_SIZE: usize = 4 * 1024;

/// Decompresses a gzip body incrementally, with bounded memory.
pub(super) fn decompress(compressed: ByteStream) -> ByteStream {
    let compressed = compressed.flat_map(|block| {
        let chunks: Vec<io::Result<Bytes>> = match block {
            Ok(block) => {
                let starts = (0..block.len()).step_by(INFLATE_CHUNK_SIZE);
                starts
                    .map(|at| Ok(block.slice(at..block.len().min(at + INFLATE_CHUNK_SIZE))))
                    .collect()
            }
            Err(error) => vec![Err(error)],
        };
        stream::iter(chunks)
    });
    let state = Some((compressed.boxed(), GzDecoder::new(Vec::new())));
    stream::unfold(state, async |state| {
        let (mut compressed, mut gzip) = state?;
        loop {
            let (text, more) = match compressed.next().await {
                Some(Ok(chunk)) => (
                    gzip.write_all(&chunk).map(|()| Bytes::from(std::mem::take(gzip.get_mut()))),
                    true,
                ),
                Some(Err(error)) => (Err(error), false),
                None => {
                    (gzip.try_finish().map(|()| Bytes::from(std::mem::take(gzip.get_mut()))), false)
                }
            };
            let failed = text.is_err();
            if more && !failed && text.as_ref().is_ok_and(Bytes::is_empty) {
                continue;
            }
            return Some((text, (more && !failed).then_some((compressed, gzip))));
        }
    })
    .boxed()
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
