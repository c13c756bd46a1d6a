//! Encodes the status report of a push, on the side band if the client requested one.
//!
//! A response is never empty, because git would wait forever.

use super::commands::Capabilities;
use bytes::{Bytes, BytesMut};
use trued_git::pktline::{DATA_BAND, KEEPALIVE, MAX_PACKET_SIZE, PROGRESS_BAND, encode, flush};
use trued_model::wire::push::RefName;

/// Maximum side-band payload: a packet minus its length prefix and band number.
const MAX_BAND_PAYLOAD: usize = MAX_PACKET_SIZE - 5;

/// Maximum length in bytes of the reason reported for one ref.
const MAX_REASON_BYTES: usize = 1_000;
/// Maximum length of that reason in characters, each of which takes up to four bytes.
const MAX_REASON_CHARS: usize = MAX_REASON_BYTES / 4;
/// Maximum length of one line of a message in characters. It always fits in one packet.
const MAX_MESSAGE_CHARS: usize = MAX_BAND_PAYLOAD / 8;
/// A name fitted in the client's packet, but may not fit in ours together with a reason.
const MAX_NAME_BYTES: usize = MAX_BAND_PAYLOAD - MAX_REASON_BYTES - 8;

/// The status report of a push.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StatusReport {
    /// Why the pack was rejected, or `None` if it was accepted.
    pub unpack: Option<String>,
    /// Each ref with its rejection reason, if any.
    pub refs: Vec<(RefName, Option<String>)>,
}

impl StatusReport {
    /// Builds the report for a rejected pack.
    pub fn unpack_failed(names: impl Iterator<Item = RefName>, reason: &str) -> Self {
        let refs = names.map(|name| (name, Some("unpacker error".to_owned()))).collect();
        Self { unpack: Some(reason.to_owned()), refs }
    }

    /// Builds a report that rejects every ref for the same reason. Without refs, git shows a reason
    /// only if it is that of the pack.
    pub fn rejected(names: impl Iterator<Item = RefName>, reason: &str) -> Self {
        // A hook's reason is much longer than what is sent, and there may be 100,000 copies.
        let reason = sanitize_reason(reason);
        let refs: Vec<_> = names.map(|name| (name, Some(reason.clone()))).collect();
        Self { unpack: refs.is_empty().then_some(reason), refs }
    }

    /// Encodes the end of the response according to the client's capabilities.
    pub fn encode(&self, capabilities: Capabilities) -> Bytes {
        let mut response = BytesMut::new();
        if capabilities.report {
            let lines = self.encode_lines();
            if capabilities.side_band {
                for chunk in lines.chunks(MAX_BAND_PAYLOAD) {
                    encode_band(&mut response, DATA_BAND, chunk);
                }
            } else {
                response.extend_from_slice(&lines);
            }
        }
        if capabilities.side_band || response.is_empty() {
            flush(&mut response);
        }
        response.freeze()
    }

    fn encode_lines(&self) -> BytesMut {
        let mut lines = BytesMut::new();
        let unpack = self.unpack.as_deref().map_or("ok".to_owned(), sanitize_reason);
        encode(&mut lines, format!("unpack {unpack}\n").as_bytes());
        for (name, rejected) in &self.refs {
            let mut line = BytesMut::new();
            line.extend_from_slice(if rejected.is_some() { b"ng " } else { b"ok " });
            line.extend_from_slice(&name.0[..name.0.len().min(MAX_NAME_BYTES)]);
            if let Some(reason) = rejected {
                line.extend_from_slice(b" ");
                line.extend_from_slice(sanitize_reason(reason).as_bytes());
            }
            line.extend_from_slice(b"\n");
            encode(&mut lines, &line);
        }
        flush(&mut lines);
        lines
    }
}

/// Truncates a reason to one short line.
pub(super) fn sanitize_reason(reason: &str) -> String {
    reason
        .trim()
        .chars()
        .map(|ch| if ch.is_control() { ' ' } else { ch })
        .take(MAX_REASON_CHARS)
        .collect()
}

fn encode_band(out: &mut BytesMut, band: u8, payload: &[u8]) {
    let mut packet = BytesMut::with_capacity(payload.len() + 1);
    packet.extend_from_slice(&[band]);
    packet.extend_from_slice(payload);
    encode(out, &packet);
}

/// Encodes an error message for the side band, if the client has one. As in git, `quiet` does not
/// suppress errors.
pub fn side_band_message(text: &str, capabilities: Capabilities) -> Option<Bytes> {
    if !capabilities.side_band {
        return None;
    }
    let mut packet = BytesMut::new();
    for line in text.lines() {
        let line: String =
            line.chars().filter(|ch| !ch.is_control()).take(MAX_MESSAGE_CHARS).collect();
        encode_band(&mut packet, PROGRESS_BAND, format!("{line}\n").as_bytes());
    }
    (!packet.is_empty()).then(|| packet.freeze())
}

/// Returns an empty side-band packet that keeps the connection from timing out.
pub fn keepalive(capabilities: Capabilities) -> Option<Bytes> {
    capabilities.side_band.then(|| Bytes::from_static(KEEPALIVE))
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_git::pktline::{Packet, decode};

    fn capabilities(report: bool, side_band: bool) -> Capabilities {
        Capabilities { report, side_band, ..Capabilities::default() }
    }

    fn name(text: &str) -> RefName {
        RefName(text.as_bytes().to_vec())
    }

    fn report() -> StatusReport {
        let refs =
            vec![(name("refs/heads/a"), None), (name("refs/heads/b"), Some("stale\ninfo".into()))];
        StatusReport { unpack: None, refs }
    }

    /// Returns each packet's payload, with `0000` for a flush.
    fn payloads(text: &[u8]) -> Vec<Vec<u8>> {
        let mut buffer = BytesMut::from(text);
        let packets: Vec<_> = std::iter::from_fn(|| decode(&mut buffer).unwrap()).collect();
        assert!(buffer.is_empty());
        let payload = |packet| match packet {
            Packet::Data(bytes) => bytes.to_vec(),
            Packet::Flush => b"0000".to_vec(),
        };
        packets.into_iter().map(payload).collect()
    }

    const LINES: [&str; 4] =
        ["unpack ok\n", "ok refs/heads/a\n", "ng refs/heads/b stale info\n", "0000"];

    #[test]
    fn reports_status_of_each_ref() {
        assert_eq!(
            payloads(&report().encode(capabilities(true, false))),
            LINES.map(|line| line.as_bytes().to_vec())
        );
        let failed = StatusReport::unpack_failed(
            [name("refs/heads/a")].into_iter(),
            "index-pack abnormal exit",
        );
        let packets = payloads(&failed.encode(capabilities(true, false)));
        assert_eq!(packets[0], b"unpack index-pack abnormal exit\n");
        assert_eq!(packets[1], b"ng refs/heads/a unpacker error\n");
    }

    #[test]
    fn side_band_wraps_report_and_adds_flush() {
        let packets = payloads(&report().encode(capabilities(true, true)));
        assert_eq!(packets.len(), 2);
        assert_eq!(packets[0][0], 1);
        assert_eq!(packets[1].as_slice(), &b"0000"[..]);
        assert_eq!(payloads(&packets[0][1..]), LINES.map(|line| line.as_bytes().to_vec()));
    }

    #[test]
    fn splits_long_report_into_valid_packets() {
        let refs =
            (0..5_000).map(|number| (name(&format!("refs/heads/{number:030}")), None)).collect();
        let many = StatusReport { unpack: None, refs };
        let packets = payloads(&many.encode(capabilities(true, true)));
        assert!(
            packets.len() > 3 && packets.iter().all(|packet| packet.len() <= MAX_PACKET_SIZE - 4)
        );
        let inner: Vec<u8> =
            packets[..packets.len() - 1].iter().flat_map(|packet| packet[1..].to_vec()).collect();
        assert_eq!(payloads(&inner).len(), 5_002);
    }

    #[test]
    fn response_is_never_empty() {
        for (report_wanted, side_band) in
            [(false, false), (false, true), (true, false), (true, true)]
        {
            assert!(!report().encode(capabilities(report_wanted, side_band)).is_empty());
        }
        assert_eq!(report().encode(capabilities(false, false)), "0000");
    }

    #[test]
    fn error_messages_need_a_side_band() {
        assert_eq!(
            side_band_message("one\ntwo", capabilities(true, true)).unwrap(),
            "0009\x02one\n0009\x02two\n"
        );
        assert_eq!(side_band_message("one", capabilities(true, false)), None);
        assert_eq!(keepalive(capabilities(true, false)), None);
    }
}
