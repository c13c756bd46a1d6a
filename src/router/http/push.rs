//! The HTTP layer of a push: decodes the request body and holds the concurrency permit.

use super::responses;
use axum::body::Body;
use axum::extract::Request;
use axum::http::header;
use axum::response::Response;
use bytes::Bytes;
use flate2::write::GzDecoder;
use futures::{StreamExt as _, stream};
use std::io::{self, Write as _};
use std::sync::Arc;
use trued_replication::push::{self, PushContext, PushCoordinator, PushError, PushResult};
use trued_runtime::body::{ByteStream, into_stream};
use trued_runtime::fair_share::FairPermit;

/// Compressed bytes to inflate at a time. They expand by a factor of about 1,000 at most.
const INFLATE_CHUNK_SIZE: usize = 4 * 1024;

/// Handles an authorized push, or reports why pushes are unavailable. Holds the concurrency permit
/// until the response ends.
pub(super) async fn receive(
    coordinator: &Arc<PushCoordinator>,
    context: Result<PushContext, String>,
    request: Request,
    permit: FairPermit,
) -> Response {
    let run = |body| async move {
        match context {
            Ok(context) => push::receive_pack(coordinator, &context, body).await,
            Err(reason) => push::reject_unavailable(coordinator, &reason, body).await,
        }
    };
    receive_with(request, permit, run).await
}

/// Decodes the body of a push and passes it to `run`.
pub(super) async fn receive_with<F: Future<Output = Result<PushResult, PushError>>>(
    request: Request,
    permit: FairPermit,
    run: impl FnOnce(ByteStream) -> F,
) -> Response {
    let (parts, body) = request.into_parts();
    let header_value =
        |name| parts.headers.get(name).map(|value| value.to_str().unwrap_or("unreadable"));
    if header_value(header::CONTENT_TYPE) != Some("application/x-git-receive-pack-request") {
        return responses::bad_request("invalid Content-Type for a Git request");
    }
    let decoded = into_stream(body);
    let decoded = match header_value(header::CONTENT_ENCODING) {
        None | Some("identity") => decoded,
        Some("gzip" | "x-gzip") => decompress_gzip(decoded),
        Some(_) => {
            return responses::unsupported("unsupported Content-Encoding; only gzip is supported");
        }
    };
    let result = run(decoded).await;
    hold_permit(responses::push_result(result), permit)
}

/// Holds the concurrency permit until the response body is dropped.
pub(super) fn hold_permit(response: Response, permit: FairPermit) -> Response {
    response.map(|body| {
        Body::from_stream(body.into_data_stream().map(move |block| {
            let _permit = &permit;
            block
        }))
    })
}

/// Decompresses a gzip body incrementally, with bounded memory.
fn decompress_gzip(compressed: ByteStream) -> ByteStream {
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
        let mut text = decompress_gzip(stream::iter(blocks).boxed());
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
