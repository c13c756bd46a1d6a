//! Finds the end of a push request, because many clients keep their side of the session open.
//!
//! A pack does not state its compressed length, so every object is inflated and discarded. Memory
//! use is constant. Validation is left to the service and the replicas. See `gitformat-pack(5)`.

use bytes::BytesMut;
use flate2::{Decompress, FlushDecompress, Status};
use trued_git::pack::{EntryHeaderParser, PackHeader};
use trued_git::pktline::{self, Packet, PacketError};
use trued_model::ByteSize;
use trued_model::fleet::ObjectFormat;

/// Size of the buffer for discarded output.
const SCRATCH_SIZE: usize = 32 * 1024;

/// Tells the inflater that each object starts with a zlib header.
const HAS_ZLIB_HEADER: bool = true;

/// Why the end of a request cannot be found.
#[derive(Debug, thiserror::Error)]
pub(super) enum ScanError {
    #[error(transparent)]
    Packet(#[from] PacketError),
    #[error("the pack is corrupt: {0}")]
    Corrupt(&'static str),
    #[error("the objects of the push are larger than push.max_inflated_size ({0} bytes)")]
    TooLarge(u64),
}

/// The part of the request that the next byte belongs to. Lengths are remaining bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Commands,
    Options,
    PackHeader,
    ObjectHeader,
    ObjectData,
    Trailer(usize),
    Complete,
}

/// The effect of scanning one part of a request.
struct Advance {
    /// Bytes of input that belong to the part.
    consumed: usize,
    next: State,
}

/// Incremental parser for the framing of a push request.
pub(super) struct PushScanner {
    state: State,
    /// An incomplete packet or pack header.
    pending: BytesMut,
    /// Bytes in an object ID, or 0 before the first command.
    hash_len: usize,
    has_options: bool,
    has_pack: bool,
    /// Objects that have not started yet.
    objects: u32,
    headers: EntryHeaderParser,
    inflater: Decompress,
    scratch: Vec<u8>,
    inflated: u64,
    /// Zero means no limit.
    max_inflated: u64,
}

impl PushScanner {
    pub(super) fn new(max_inflated: ByteSize) -> Self {
        Self {
            state: State::Commands,
            pending: BytesMut::new(),
            hash_len: 0,
            has_options: false,
            has_pack: false,
            objects: 0,
            headers: EntryHeaderParser::new(0),
            inflater: Decompress::new(HAS_ZLIB_HEADER),
            scratch: vec![0; SCRATCH_SIZE],
            inflated: 0,
            max_inflated: max_inflated.as_u64(),
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.state == State::Complete
    }

    pub(super) fn has_commands(&self) -> bool {
        self.hash_len > 0
    }

    pub(super) fn has_pack_started(&self) -> bool {
        self.has_pack && !matches!(self.state, State::Commands | State::Options | State::PackHeader)
    }

    /// Consumes the next block. Returns how many of its bytes belong to the request.
    pub(super) fn scan(&mut self, block: &[u8]) -> Result<usize, ScanError> {
        let mut used = 0;
        while let Some(&byte) = block.get(used) {
            let rest = &block[used..];
            let Advance { consumed, next } = match self.state {
                State::Commands | State::Options => self.scan_packets(rest)?,
                State::PackHeader => self.scan_pack_header(rest)?,
                State::ObjectHeader => {
                    Advance { consumed: 1, next: self.scan_object_header(byte)? }
                }
                State::ObjectData => self.inflate(rest)?,
                State::Trailer(1) => Advance { consumed: 1, next: State::Complete },
                State::Trailer(remaining) => {
                    Advance { consumed: 1, next: State::Trailer(remaining - 1) }
                }
                State::Complete => break,
            };
            used += consumed;
            self.state = next;
        }
        Ok(used)
    }

    /// Consumes commands or options up to their flush packet.
    fn scan_packets(&mut self, bytes: &[u8]) -> Result<Advance, ScanError> {
        self.pending.extend_from_slice(bytes);
        while let Some(packet) = pktline::decode(&mut self.pending)? {
            match packet {
                Packet::Data(line) if self.state == State::Commands => self.scan_command(&line),
                Packet::Data(_) => {}
                Packet::Flush => {
                    let consumed = bytes.len() - self.pending.len();
                    self.pending.clear();
                    let next = match self.state {
                        State::Commands if self.has_options => State::Options,
                        _ if self.has_pack => State::PackHeader,
                        _ => State::Complete,
                    };
                    return Ok(Advance { consumed, next });
                }
            }
        }
        Ok(Advance { consumed: bytes.len(), next: self.state })
    }

    /// Scans `<old> <new> <name>`. The first command also has a NUL byte and the capabilities.
    fn scan_command(&mut self, line: &[u8]) {
        if line.starts_with(b"shallow ") {
            return;
        }
        let mut parts = line.splitn(2, |byte| *byte == 0);
        let command = parts.next().unwrap_or_default();
        let new_id = command.split(|byte| *byte == b' ').nth(1).unwrap_or_default();
        // A push that only deletes refs has no pack.
        self.has_pack |= new_id.iter().any(|digit| *digit != b'0');

        if !self.has_commands() {
            let is_sha256 = new_id.len() == ObjectFormat::Sha256.hex_len();
            let format = if is_sha256 { ObjectFormat::Sha256 } else { ObjectFormat::Sha1 };
            self.hash_len = format.hex_len() / 2;
            self.headers = EntryHeaderParser::new(self.hash_len);
            let mut capabilities = parts.next().unwrap_or_default().split(u8::is_ascii_whitespace);
            self.has_options = capabilities.any(|word| word == b"push-options");
        }
    }

    fn scan_pack_header(&mut self, bytes: &[u8]) -> Result<Advance, ScanError> {
        let consumed = bytes.len().min(PackHeader::LEN - self.pending.len());
        self.pending.extend_from_slice(&bytes[..consumed]);
        if self.pending.len() < PackHeader::LEN {
            return Ok(Advance { consumed, next: State::PackHeader });
        }
        let header = PackHeader::parse(&self.pending);
        self.objects = header.ok_or(ScanError::Corrupt("invalid signature"))?.objects;
        Ok(Advance { consumed, next: self.next_object() })
    }

    fn next_object(&mut self) -> State {
        let Some(remaining) = self.objects.checked_sub(1) else {
            return State::Trailer(self.hash_len);
        };
        self.objects = remaining;
        self.inflater.reset(HAS_ZLIB_HEADER);
        State::ObjectHeader
    }

    fn scan_object_header(&mut self, byte: u8) -> Result<State, ScanError> {
        match self.headers.push(byte) {
            Ok(Some(_)) => Ok(State::ObjectData),
            Ok(None) => Ok(State::ObjectHeader),
            Err(_) => Err(ScanError::Corrupt("an object has an invalid header")),
        }
    }

    fn inflate(&mut self, bytes: &[u8]) -> Result<Advance, ScanError> {
        let read_before = self.inflater.total_in();
        let written_before = self.inflater.total_out();
        let status = self.inflater.decompress(bytes, &mut self.scratch, FlushDecompress::None);
        let consumed =
            usize::try_from(self.inflater.total_in() - read_before).unwrap_or(bytes.len());
        let produced = self.inflater.total_out() - written_before;

        self.inflated += produced;
        if self.max_inflated > 0 && self.inflated > self.max_inflated {
            return Err(ScanError::TooLarge(self.max_inflated));
        }
        match status {
            Ok(Status::StreamEnd) => Ok(Advance { consumed, next: self.next_object() }),
            Ok(_) if consumed > 0 || produced > 0 => {
                Ok(Advance { consumed, next: State::ObjectData })
            }
            _ => Err(ScanError::Corrupt("an object has invalid zlib data")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::Compression;
    use flate2::write::ZlibEncoder;
    use std::io::Write as _;

    /// Encodes lines, of which an empty one is a flush packet.
    fn packets(lines: &[&str]) -> Vec<u8> {
        let mut encoded = BytesMut::new();
        for line in lines {
            if line.is_empty() {
                pktline::flush(&mut encoded);
            } else {
                pktline::encode(&mut encoded, line.as_bytes());
            }
        }
        encoded.to_vec()
    }

    fn command(new: &str, hash_len: usize, capabilities: &str) -> String {
        format!("{} {} refs/heads/a{capabilities}", "1".repeat(hash_len * 2), new.repeat(hash_len))
    }

    /// Builds a pack from the header and the uncompressed data of each object.
    fn pack(objects: &[(Vec<u8>, Vec<u8>)], hash_len: usize) -> Vec<u8> {
        let mut pack = b"PACK\0\0\0\x02".to_vec();
        pack.extend(u32::try_from(objects.len()).unwrap().to_be_bytes());
        for ((header, data), level) in objects.iter().zip([6, 0, 9].into_iter().cycle()) {
            pack.extend_from_slice(header);
            let mut encoder = ZlibEncoder::new(Vec::new(), Compression::new(level));
            encoder.write_all(data).unwrap();
            pack.extend(encoder.finish().unwrap());
        }
        pack.extend(vec![0xff; hash_len]);
        pack
    }

    fn assert_finds_end(request: &[u8]) {
        let input = [request, b"0000PACK"].concat();
        for split in 0..=input.len() {
            let mut scanner = PushScanner::new(ByteSize::ZERO);
            let first = scanner.scan(&input[..split]).unwrap();
            assert_eq!(scanner.is_complete(), split >= request.len(), "{split}");
            assert_eq!(first + scanner.scan(&input[split..]).unwrap(), request.len(), "{split}");
            assert!(scanner.is_complete(), "{split}");
        }
        let mut scanner = PushScanner::new(ByteSize::ZERO);
        let used: usize = input.chunks(1).map(|byte| scanner.scan(byte).unwrap()).sum();
        assert_eq!(used, request.len());
    }

    #[test]
    fn finds_the_end_at_every_split() {
        for hash_len in [20, 32] {
            let objects = [
                (vec![0xb0, 0xa0, 0x22], vec![7; 70_144]),
                (vec![0x34], b"PACK".to_vec()),
                (vec![0x30], Vec::new()),
                (vec![0xe4, 0x01, 0x81, 0x05], vec![1; 20]),
                ([vec![0x73], vec![0x80; hash_len]].concat(), vec![1, 2, 3]),
            ];
            let shallow = format!("shallow {}", "2".repeat(hash_len * 2));
            let plain = command("a0", hash_len, "\0 report-status");
            let update = command("a0", hash_len, "");
            let delete = command("00", hash_len, "\0 report-status");
            let options = command("00", hash_len, "\0 push-options\n");
            for request in [
                [packets(&[&plain, ""]), pack(&objects, hash_len)].concat(),
                [packets(&[&shallow, &options, &update, "", "a b", ""]), pack(&[], hash_len)]
                    .concat(),
                packets(&[&shallow, &delete, ""]),
                packets(&[&options, "", "a b", ""]),
                packets(&[&shallow, ""]),
            ] {
                assert_finds_end(&request);
            }
        }
    }

    #[test]
    fn rejects_corrupt_and_oversized_packs() {
        let commands = packets(&[&command("a0", 20, ""), ""]);
        let scan = |pack: &[u8], limit| {
            PushScanner::new(ByteSize::new(limit)).scan(&[&commands[..], pack].concat())
        };
        let blob = (vec![0xb0, 0x40], vec![0; 1_024]);
        let valid = pack(&[blob.clone(), blob], 20);
        assert!(scan(&valid, 2_048).is_ok());
        assert!(matches!(scan(&valid, 2_047), Err(ScanError::TooLarge(2_047))));
        for position in [0, PackHeader::LEN + 2] {
            let mut corrupt = valid.clone();
            corrupt[position] ^= 1;
            assert!(matches!(scan(&corrupt, 0), Err(ScanError::Corrupt(_))), "{position}");
        }
        assert!(matches!(
            PushScanner::new(ByteSize::ZERO).scan(b"PACK"),
            Err(ScanError::Packet(_))
        ));
    }
}
