//! Git's pkt-line format: four hexadecimal digits of length, which includes those digits, followed
//! by the payload.
//!
//! [`decode`] and [`PktLineReader`] read a stream of data and flush packets, and reject anything
//! else. [`split`] and [`packet_length`] only find the boundaries of packets, for code that
//! inspects what git will validate.

use bytes::{Bytes, BytesMut};
use futures::StreamExt as _;
use std::io;
use trued_runtime::body::ByteStream;

/// Maximum packet size: 65,516 bytes of payload plus the length prefix.
pub const MAX_PACKET_SIZE: usize = 65_520;

/// Number of hexadecimal digits with which a packet starts.
pub const LENGTH_PREFIX_LEN: usize = 4;

/// Ends a message.
pub const FLUSH: &[u8] = b"0000";
/// Separates the sections of a protocol 2 command.
pub const DELIMITER: &[u8] = b"0001";
/// An empty side-band packet, which keeps a connection from timing out.
pub const KEEPALIVE: &[u8] = b"0005\x01";

// The first byte of a side-band packet's payload selects a band; see `gitprotocol-pack(5)`.
/// Carries a pack, an archive or the status report of a push.
pub const DATA_BAND: u8 = 1;
/// Carries messages, which git prints after `remote:`.
pub const PROGRESS_BAND: u8 = 2;
/// Carries a fatal error, after which the stream ends.
pub const ERROR_BAND: u8 = 3;

/// One pkt-line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Packet {
    /// A payload, which may be empty.
    Data(Bytes),
    /// The flush packet, `0000`.
    Flush,
}

/// Why pkt-line decoding failed.
#[derive(Debug, thiserror::Error)]
pub enum PacketError {
    #[error("the request is not valid pkt-line data")]
    Malformed,
    #[error("the request ends in the middle of a pkt-line")]
    Truncated,
    #[error("the request was interrupted")]
    Interrupted(#[from] io::Error),
}

/// Removes the first packet from a buffer. Leaves an incomplete one and returns `None`.
pub fn decode(buffer: &mut BytesMut) -> Result<Option<Packet>, PacketError> {
    let Some(digits) = buffer.get(..LENGTH_PREFIX_LEN) else { return Ok(None) };
    let length = parse_length(digits).ok_or(PacketError::Malformed)?;
    match length {
        0 => {
            let _ = buffer.split_to(LENGTH_PREFIX_LEN);
            Ok(Some(Packet::Flush))
        }
        LENGTH_PREFIX_LEN..=MAX_PACKET_SIZE if buffer.len() < length => Ok(None),
        LENGTH_PREFIX_LEN..=MAX_PACKET_SIZE => {
            Ok(Some(Packet::Data(buffer.split_to(length).split_off(LENGTH_PREFIX_LEN).freeze())))
        }
        _ => Err(PacketError::Malformed),
    }
}

/// Returns the total length of the packet that `bytes` starts with, or `None` if its length prefix
/// is incomplete or invalid. The length may exceed [`MAX_PACKET_SIZE`].
pub fn packet_length(bytes: &[u8]) -> Option<usize> {
    match parse_length(bytes.get(..LENGTH_PREFIX_LEN)?)? {
        // Flush, delimiter and response-end packets.
        0..=2 => Some(LENGTH_PREFIX_LEN),
        3 => None,
        length => Some(length),
    }
}

/// Splits off the first packet, length prefix included. Returns `None` if it is incomplete or
/// invalid.
pub fn split(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    bytes.split_at_checked(packet_length(bytes)?)
}

fn parse_length(digits: &[u8]) -> Option<usize> {
    digits
        .iter()
        .try_fold(0, |sum, digit| Some(sum * 16 + char::from(*digit).to_digit(16)? as usize))
}

/// Writes one packet. The payload must not exceed 65,516 bytes.
pub fn encode(out: &mut BytesMut, payload: &[u8]) {
    out.extend_from_slice(format!("{:04x}", payload.len() + LENGTH_PREFIX_LEN).as_bytes());
    out.extend_from_slice(payload);
}

/// Like [`encode`], for a packet that is sent on its own.
pub fn packet(payload: &[u8]) -> Bytes {
    let mut out = BytesMut::new();
    encode(&mut out, payload);
    out.freeze()
}

pub fn flush(out: &mut BytesMut) {
    out.extend_from_slice(FLUSH);
}

/// Reads pkt-lines from the start of a body. The remainder stays available unchanged, because a
/// push's pack follows its commands.
pub struct PktLineReader {
    body: ByteStream,
    buffer: BytesMut,
}

impl std::fmt::Debug for PktLineReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "PktLineReader {{ {} bytes buffered }}", self.buffer.len())
    }
}

impl PktLineReader {
    pub fn new(body: ByteStream) -> Self {
        // Fuse the stream, because draining may poll it again after it has ended.
        Self { body: body.fuse().boxed(), buffer: BytesMut::new() }
    }

    /// Returns the next packet, or `None` if the body ended between packets.
    pub async fn packet(&mut self) -> Result<Option<Packet>, PacketError> {
        loop {
            if let Some(packet) = decode(&mut self.buffer)? {
                return Ok(Some(packet));
            }
            match self.body.next().await {
                Some(chunk) => self.buffer.extend_from_slice(&chunk?),
                None if self.buffer.is_empty() => return Ok(None),
                None => return Err(PacketError::Truncated),
            }
        }
    }

    /// Returns the unread remainder of the body.
    pub fn rest(self) -> ByteStream {
        let buffered = self.buffer.freeze();
        let first = (!buffered.is_empty()).then_some(Ok(buffered));
        futures::stream::iter(first).chain(self.body).boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn decode_all(mut buffer: BytesMut) -> Vec<Packet> {
        std::iter::from_fn(|| decode(&mut buffer).unwrap()).collect()
    }

    proptest! {
        #[test]
        fn round_trips_across_any_split(
            payloads in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..50), 0..8),
            split in 0usize..200,
        ) {
            let mut text = BytesMut::new();
            for payload in &payloads { encode(&mut text, payload); }
            flush(&mut text);
            let split = split.min(text.len());
            let mut buffer = BytesMut::from(&text[..split]);
            let mut decoded = Vec::new();
            while let Some(packet) = decode(&mut buffer).unwrap() { decoded.push(packet); }
            buffer.extend_from_slice(&text[split..]);
            decoded.extend(decode_all(buffer));
            let data = payloads.into_iter().map(|payload| Packet::Data(payload.into()));
            prop_assert!(decoded.into_iter().eq(data.chain([Packet::Flush])));
        }

        #[test]
        fn decode_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let mut buffer = BytesMut::from(&bytes[..]);
            while let Ok(Some(_)) = decode(&mut buffer) {}
        }
    }

    #[test]
    fn rejects_invalid_length() {
        for text in ["0001", "0003", "zzzz", "+004", "fff1", "PACK"] {
            assert!(decode(&mut BytesMut::from(text)).is_err(), "{text}");
        }
    }

    #[test]
    fn split_accepts_special_packets_but_not_incomplete_ones() {
        for packet in ["0000", "0001", "0002", "0004", "0009done\n"] {
            let text = format!("{packet}rest");
            assert_eq!(split(text.as_bytes()), Some((packet.as_bytes(), &b"rest"[..])));
        }
        for text in ["00", "0003", "zzzz", "+004", "0009do"] {
            assert_eq!(split(text.as_bytes()), None, "{text}");
        }
    }

    #[tokio::test]
    async fn returns_remainder_unchanged() {
        let chunks = ["00", "09hello0000PA", "CK", "more"]
            .map(|text| Ok(Bytes::from_static(text.as_bytes())));
        let mut body = PktLineReader::new(futures::stream::iter(chunks).boxed());
        assert_eq!(body.packet().await.unwrap(), Some(Packet::Data(Bytes::from_static(b"hello"))));
        assert_eq!(body.packet().await.unwrap(), Some(Packet::Flush));
        let rest: Vec<_> = body.rest().map(Result::unwrap).collect().await;
        assert_eq!(rest.concat(), b"PACKmore");
    }

    #[tokio::test]
    async fn detects_truncated_packet() {
        let body = |text: &'static str| {
            PktLineReader::new(
                futures::stream::iter([Ok(Bytes::from_static(text.as_bytes()))]).boxed(),
            )
        };
        assert!(matches!(body("0009he").packet().await, Err(PacketError::Truncated)));
        assert!(matches!(body("").packet().await, Ok(None)));
    }
}
