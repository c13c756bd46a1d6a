//! Decodes a read request, passes it to git, and validates it if git fails.

use super::packet_length;
use crate::git::Git;
use trued_runtime::body::{ByteStream, drain, with_idle_timeout};
use axum::body::Body;
use flate2::write::GzDecoder;
use futures::StreamExt as _;
use std::ffi::OsString;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio_util::sync::CancellationToken;

/// Maximum request size in bytes, before and after decompression: over a million wants and haves.
const MAX_REQUEST: usize = 128 << 20;
/// Maximum size in bytes of a request that is recorded for validation.
const MAX_RECORDED: usize = 1 << 20;
/// Bytes decompressed at a time. They expand by a factor of about 1,000 at most.
const CHUNK_SIZE: usize = 4 * 1024;
/// Maximum pause in a request body. Longer than the router's limit for its client.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(15);
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a request body could not be decoded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum BodyError {
    #[error("the request body is incomplete")]
    Incomplete,
    #[error("the request body is too large")]
    TooLarge,
    #[error("the request body is not valid gzip")]
    Gzip,
}

/// Writes the decoded request to git and closes git's input. Returns the request unless it exceeds
/// [`MAX_RECORDED`].
pub(super) async fn feed(
    body: Body,
    gzip: bool,
    stdin: impl AsyncWrite + Unpin,
) -> Result<Option<Vec<u8>>, BodyError> {
    let mut blocks = with_idle_timeout(body.into_data_stream(), RECEIVE_TIMEOUT);
    let result = copy(&mut blocks, gzip, stdin, MAX_REQUEST).await;
    // Closing a connection with unread input resets it, and the caller would lose the response.
    drain(blocks).await;
    result
}

async fn copy(
    blocks: &mut ByteStream,
    gzip: bool,
    mut stdin: impl AsyncWrite + Unpin,
    limit: usize,
) -> Result<Option<Vec<u8>>, BodyError> {
    let mut decoder = gzip.then(|| GzDecoder::new(Vec::new()));
    let (mut recorded, mut size) = (Vec::new(), 0);
    while let Some(block) = blocks.next().await {
        for chunk in block.map_err(|_| BodyError::Incomplete)?.chunks(CHUNK_SIZE) {
            let plain = match &mut decoder {
                None => chunk.to_vec(),
                Some(decoder) => {
                    decoder.write_all(chunk).map_err(|_| BodyError::Gzip)?;
                    std::mem::take(decoder.get_mut())
                }
            };
            size += plain.len().max(chunk.len());
            if size > limit {
                return Err(BodyError::TooLarge);
            }
            // A write fails when git has exited. Its exit status carries the reason.
            let written = stdin.write_all(&plain).await;
            if size <= MAX_RECORDED {
                recorded.extend(plain);
            } else if written.is_err() {
                return Ok(None);
            }
        }
    }
    let tail = decoder.map_or(Ok(Vec::new()), GzDecoder::finish).map_err(|_| BodyError::Gzip)?;
    let _ = stdin.write_all(&tail).await;
    recorded.extend(tail);
    Ok((size <= MAX_RECORDED).then_some(recorded))
}

/// Returns `true` if the request provably fails on every replica: it is not a sequence of
/// pkt-lines, or its `deepen-since` excludes every wanted commit. `false` means unknown.
///
/// This only avoids retries on other replicas. It runs after git has failed, so it cannot reject a
/// request that git accepts.
pub(super) async fn is_invalid(
    git: &Git,
    replica: &Path,
    request: &[u8],
    cancel: &CancellationToken,
) -> bool {
    let Some(lines) = text_lines(request) else { return true };
    let since = lines.iter().rev().find_map(|line| line.strip_prefix("deepen-since ")?.parse::<u64>().ok());
    let Some(since) = since else { return false };
    let wants: String = lines
        .iter()
        .filter_map(|line| line.strip_prefix("want ")?.split(' ').next())
        .filter(|id| id.bytes().all(|digit| digit.is_ascii_hexdigit()))
        .flat_map(|id| [id, "\n"])
        .collect();
    let max_age = format!("--max-age={since}");
    // A corrupt commit-graph could supply wrong dates.
    let arguments = ["-c", "core.commitGraph=false", "rev-list", "--max-count=1", &max_age, "--stdin"];
    let command = git.command(Some(replica), arguments.map(OsString::from).to_vec());
    let selected = command.run(wants.as_bytes(), 1024, VALIDATION_TIMEOUT, cancel).await;
    selected.is_ok_and(|output| output.ok() && output.stdout.is_empty())
}

/// Returns the payloads that are valid UTF-8, or `None` if the pkt-line framing is invalid.
fn text_lines(mut request: &[u8]) -> Option<Vec<&str>> {
    let mut lines = Vec::new();
    while !request.is_empty() {
        let (packet, rest) = request.split_at_checked(packet_length(request)?)?;
        lines.extend(std::str::from_utf8(&packet[4..]).map(str::trim_end));
        request = rest;
    }
    Some(lines)
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::Compression;
    use flate2::write::GzEncoder;

    fn compress(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    async fn inflate(body: &[u8]) -> Result<Vec<u8>, BodyError> {
        let mut blocks: ByteStream = futures::stream::iter([Ok(body.to_vec().into())]).boxed();
        let mut written = Vec::new();
        let recorded = copy(&mut blocks, true, &mut written, 1 << 20).await?;
        assert_eq!(recorded.as_ref(), Some(&written));
        Ok(written)
    }

    #[tokio::test]
    async fn gzip_requests_are_decompressed_up_to_the_size_limit() {
        let request = b"0032want 0123456789012345678901234567890123456789\n".repeat(1_000);
        assert_eq!(inflate(&compress(&request)).await.unwrap(), request);
        assert_eq!(inflate(&compress(&vec![0; 16 << 20])).await, Err(BodyError::TooLarge));
        assert_eq!(inflate(b"this is plain text, not gzip").await, Err(BodyError::Gzip));
        assert_eq!(inflate(&compress(&request)[..40]).await, Err(BodyError::Gzip));
    }

    #[test]
    fn invalid_framing_is_detected() {
        assert_eq!(text_lines(b"00010009done\n0000").unwrap(), ["", "done", ""]);
        for request in ["00", "0003", "zzzz", "0009do", "0000x"] {
            assert_eq!(text_lines(request.as_bytes()), None, "{request}");
        }
    }
}
