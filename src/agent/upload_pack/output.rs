//! Tracks the pkt-line structure of git's output, to determine how far git got before it failed.

use bytes::Bytes;
use trued_model::wire::read::{FailureKind, ReadService};

/// Bytes inspected of each packet: the length and the first four bytes of the payload.
const PREFIX_LEN: usize = 8;
/// Characters of git's reason that fit in the smallest side-band packet, 1,000 bytes.
const MAX_REASON_CHARS: usize = 240;

/// Parses the four hexadecimal digits that start a pkt-line into its total length, header included.
pub(super) fn packet_length(header: &[u8]) -> Option<usize> {
    let digit = |sum: usize, digit: &u8| Some(sum * 16 + char::from(*digit).to_digit(16)? as usize);
    match header.get(..4)?.iter().try_fold(0, digit)? {
        // Flush, delimiter and response-end packets.
        0..=2 => Some(4),
        3 => None,
        length => Some(length),
    }
}

/// The furthest stage that git's output has reached.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    #[default]
    Negotiation,
    /// The side band has carried only messages.
    SideBand,
    /// The side band has carried pack or archive data.
    Data,
    /// A pack without pkt-line framing.
    RawPack,
}

/// Incremental parser for git's output. Uses constant memory.
#[derive(Debug, Default)]
pub(super) struct OutputScanner {
    phase: Phase,
    error_sent: bool,
    prefix: Vec<u8>,
    /// Bytes of the current packet that remain after its prefix.
    skip: usize,
}

impl OutputScanner {
    /// Consumes the next block of output. Blocks may split packets anywhere.
    pub(super) fn scan(&mut self, mut block: &[u8]) {
        while self.phase != Phase::RawPack {
            let skipped = self.skip.min(block.len());
            self.skip -= skipped;
            let Some((byte, rest)) = block[skipped..].split_first() else { return };
            block = rest;
            self.prefix.push(*byte);
            match packet_length(&self.prefix) {
                None if self.prefix.len() == 4 => self.phase = Phase::RawPack,
                Some(length) if self.prefix.len() == length.min(PREFIX_LEN) => {
                    let payload = &self.prefix[4..];
                    self.error_sent |= matches!(payload, b"ERR " | [3, ..]);
                    self.phase = self.phase.max(match payload {
                        [1, ..] => Phase::Data,
                        [2 | 3, ..] => Phase::SideBand,
                        _ => Phase::Negotiation,
                    });
                    self.skip = length - self.prefix.len();
                    self.prefix.clear();
                }
                _ => {}
            }
        }
    }

    /// Returns whether git has written an `ERR` packet or a fatal side-band message.
    pub(super) fn contains_error(&self) -> bool {
        self.error_sent
    }

    /// Returns whether the pack or archive has started.
    pub(super) fn has_data(&self) -> bool {
        self.phase >= Phase::Data
    }

    /// Returns whether a packet can be inserted after the scanned output.
    pub(super) fn is_at_packet_boundary(&self) -> bool {
        self.skip == 0 && self.prefix.is_empty()
    }

    /// Records that the client now expects side-band packets, although git has sent none.
    pub(super) fn enter_side_band(&mut self) {
        self.phase = self.phase.max(Phase::SideBand);
    }

    /// Classifies a non-zero exit that followed the scanned output.
    pub(super) fn failure_kind(&self, service: ReadService) -> FailureKind {
        // upload-archive opens the side band before it parses the request; upload-pack opens it
        // afterwards.
        let accepted =
            if service == ReadService::UploadArchive { Phase::Data } else { Phase::SideBand };
        if self.phase >= accepted {
            FailureKind::Transfer
        } else if self.error_sent {
            FailureKind::Rejected
        } else {
            FailureKind::Other
        }
    }

    /// Builds a packet that makes the client print `reason` and fail. Returns `None` if git already
    /// sent an error or the output does not end at a packet boundary.
    pub(super) fn error_packet(&self, reason: &str) -> Option<Bytes> {
        if self.error_sent || !self.is_at_packet_boundary() {
            return None;
        }
        let marker = if self.phase == Phase::Negotiation { "ERR " } else { "\x03" };
        let reason: String =
            reason.trim_start_matches("fatal: ").chars().take(MAX_REASON_CHARS).collect();
        Some(format!("{:04x}{marker}{reason}", 4 + marker.len() + reason.len()).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use FailureKind::{Other, Rejected, Transfer};
    use ReadService::{UploadArchive, UploadPack};

    #[test]
    fn failures_are_classified_by_protocol_phase_for_any_block_size() {
        for (service, output, kind, appended) in [
            (UploadPack, "", Other, Some("000aERR no")),
            (UploadPack, "0011shallow-info\n0001", Other, Some("000aERR no")),
            (UploadPack, "0011shallow", Other, None),
            (UploadPack, "000aERR no", Rejected, None),
            (UploadPack, "0008NAK\n000f\x01000aERR no", Transfer, Some("0007\x03no")),
            (UploadPack, "0008NAK\n0007\x03no", Transfer, None),
            (UploadPack, "0008NAK\nPACK0000", Transfer, None),
            (UploadArchive, "0008ACK\n00000007\x02no0007\x03no", Rejected, None),
            (UploadArchive, "0008ACK\n00000008\x01tar0007\x03no", Transfer, None),
        ] {
            for size in [1, 3, 100] {
                let mut scanner = OutputScanner::default();
                output.as_bytes().chunks(size).for_each(|block| scanner.scan(block));
                assert_eq!(scanner.failure_kind(service), kind, "{output:?}");
                assert_eq!(
                    scanner.error_packet("fatal: no"),
                    appended.map(Bytes::from),
                    "{output:?}"
                );
            }
        }
    }
}
