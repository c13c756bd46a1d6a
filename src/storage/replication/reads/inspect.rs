//! Inspects the start of a read request, for hedging, diagnosis and debug rules. Agents validate
//! requests.

use std::io::Read as _;

use trued_git::pktline;
use trued_model::debug_rule::ReadKind;
use trued_model::wire::content::ContentQuery;
use trued_model::wire::read::ReadService;
use trued_rpc::GitReadOptions;

use super::SMALL_REQUEST_BYTES;
use crate::diagnosis::Workload;
use crate::replay::ReplayableBody;

/// Decoded bytes needed to find the command, which precedes all arguments.
const COMMAND_BYTES: usize = 1 << 10;
/// Maximum decoded bytes of a request to log.
const LOGGED_BYTES: usize = 16 << 10;

/// Returns the kind of a read. A request with a body is a listing only if the body is small and
/// completely buffered, so that it can be sent twice.
pub(super) fn kind(request: &GitReadOptions, body: Option<&ReplayableBody>) -> ReadKind {
    let Some(body) = body else { return ReadKind::List };
    match request.service {
        ReadService::UploadArchive => return ReadKind::Archive,
        ReadService::Content => return ReadKind::Content,
        ReadService::UploadPack => {}
    }
    let is_listing = request.protocol == Some("version=2")
        && !body.is_streamed()
        && body.buffered().iter().map(bytes::Bytes::len).sum::<usize>() <= SMALL_REQUEST_BYTES
        && packets(&decode(request, body, COMMAND_BYTES))
            .find_map(|packet| packet.strip_prefix(b"command="))
            .is_some_and(|command| command == b"ls-refs");
    if is_listing { ReadKind::List } else { ReadKind::Fetch }
}

pub(super) fn workload(kind: ReadKind, body: Option<&ReplayableBody>) -> Workload {
    if kind == ReadKind::Content
        && let Some(json) = body.and_then(|body| body.buffered().first())
        && let Ok(ContentQuery::Objects(query)) = serde_json::from_slice(json)
    {
        return Workload::Objects(std::mem::discriminant(&query));
    }
    Workload::Other(kind)
}

/// Returns the start of a request's packets as text. Server options may contain credentials, so
/// their values are omitted.
pub(super) fn describe(request: &GitReadOptions, body: Option<&ReplayableBody>) -> Vec<String> {
    let decoded = body.map(|body| decode(request, body, LOGGED_BYTES)).unwrap_or_default();
    packets(&decoded)
        .map(|packet| {
            if packet.starts_with(b"server-option") {
                "server-option=[redacted]".to_owned()
            } else {
                String::from_utf8_lossy(packet).into_owned()
            }
        })
        .collect()
}

/// Returns up to `limit` bytes of the body, inflated if necessary.
fn decode(request: &GitReadOptions, body: &ReplayableBody, limit: usize) -> Vec<u8> {
    let start: Vec<u8> = body.buffered().iter().flatten().take(limit).copied().collect();
    if !request.gzip {
        return start;
    }
    let mut inflated = Vec::new();
    // The input is truncated, so an error is expected. The output before it is kept.
    let _ = flate2::read::GzDecoder::new(&*start).take(limit as u64).read_to_end(&mut inflated);
    inflated
}

/// Splits bytes into packets without their newlines, up to the first invalid or incomplete one. A
/// flush, delimiter or response end appears as its four digits.
fn packets(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (packet, rest) = pktline::split(bytes)?;
        bytes = rest;
        let is_marker = matches!(packet, b"0000" | b"0001" | b"0002");
        let payload = if is_marker { packet } else { &packet[pktline::LENGTH_PREFIX_LEN..] };
        Some(payload.strip_suffix(b"\n").unwrap_or(payload))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_runtime::body::BodyDeadline;
    use trued_runtime::memory::Account;

    #[tokio::test]
    async fn server_options_are_not_logged() {
        let sent = b"0014command=ls-refs\n0019server-option=secret\n00010009peel\n000000";
        let block = Ok::<_, std::io::Error>(bytes::Bytes::from_static(sent));
        let request = GitReadOptions::default();
        let blocks = futures::stream::iter([block]);
        let deadline = BodyDeadline::default();
        let body =
            ReplayableBody::buffer(Box::pin(blocks), Account::default().empty(), 99, deadline);
        assert_eq!(
            describe(&request, Some(&body.await.unwrap())),
            ["command=ls-refs", "server-option=[redacted]", "0001", "peel", "0000"]
        );
    }
}
