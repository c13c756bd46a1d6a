//! Serves a fetch in protocol 0 or 1, whose negotiation is stateful.
//!
//! The bridge keeps the state. Each round is one request with the wants, the haves that are known
//! to be common, and the new haves. Output that the client has already received is removed from the
//! response. See `gitprotocol-pack(5)`.

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};
use futures::{StreamExt as _, stream};
use trued_git::pktline::{self, Packet, PacketError, PktLineReader};
use trued_model::fleet::ObjectFormat;
use trued_model::wire::read::ReadService;
use trued_runtime::body::ByteStream;
use trued_runtime::memory::Reservation;

use super::input::Input;
use super::{Bridge, MAX_ROUNDS, MAX_STATE_BYTES, SessionError, next_packet};
use crate::service::GitResponse;

/// Bytes of memory per byte of a line: the line, its place in a set, and its copy in a request.
const LINE_OVERHEAD: usize = 4;

/// The state of a negotiation.
struct Negotiation {
    /// The client's first message, encoded: wants, shallow commits, depth and filter.
    wants: Bytes,
    /// Whether the client requested `multi_ack` or `multi_ack_detailed`. Otherwise it expects at
    /// most one `ACK` in the whole session.
    multi_ack: bool,
    /// The sorted shallow list, if the fetch deepens. Every response repeats it.
    shallow_list: Option<Vec<Bytes>>,
    /// Object IDs from earlier rounds that are or may be common.
    replayed: BTreeSet<Bytes>,
    /// Whether a client without `multi_ack` has received its `ACK`.
    acknowledged: bool,
    /// Bytes received from the client.
    received: usize,
    memory: Reservation,
}

/// One message of the client after its wants.
struct Round {
    haves: Vec<Bytes>,
    /// Whether it ends with `done`, which requests the pack.
    done: bool,
}

/// Serves everything that follows the advertisement.
pub(super) async fn serve(bridge: &mut Bridge<'_>, mut input: Input) -> Result<(), SessionError> {
    let mut negotiation = Negotiation {
        wants: Bytes::new(),
        multi_ack: false,
        shallow_list: None,
        replayed: BTreeSet::new(),
        acknowledged: false,
        received: 0,
        memory: bridge.session.memory.empty(),
    };
    let deepens = negotiation.read_wants(&mut input).await?;
    if deepens {
        negotiation.send_shallow_list(bridge).await?;
    }

    let mut rounds = 0;
    loop {
        let round = negotiation.read_round(&mut input).await?;
        if round.done {
            return negotiation.exchange(bridge, round).await;
        }
        rounds += 1;
        if rounds <= MAX_ROUNDS && !negotiation.acknowledged {
            negotiation.exchange(bridge, round).await?;
            continue;
        }
        // Git sends only 32 haves per round, so a long unrelated history exceeds the limit. The
        // last request includes these haves, which keeps the pack minimal.
        negotiation.replayed.extend(round.haves);
        if !negotiation.acknowledged {
            bridge.send(b"0008NAK\n").await?;
        }
    }
}

impl Negotiation {
    /// Returns the client's next line, or `None` for a flush packet.
    async fn read_line(&mut self, input: &mut Input) -> Result<Option<Bytes>, SessionError> {
        let line = match input.packet().await? {
            Packet::Data(line) => Some(line),
            Packet::Flush => None,
        };
        let length = pktline::LENGTH_PREFIX_LEN + line.as_ref().map_or(0, Bytes::len);
        self.memory.grow(LINE_OVERHEAD * length)?;
        self.received += length;
        if self.received > MAX_STATE_BYTES {
            return Err(SessionError::InvalidRequest(format!(
                "the negotiation exceeds {} MiB; fetch fewer refs or use Git protocol 2",
                MAX_STATE_BYTES >> 20
            )));
        }
        Ok(line)
    }

    /// Reads the client's first message. Returns whether the client expects a shallow list.
    async fn read_wants(&mut self, input: &mut Input) -> Result<bool, SessionError> {
        let mut wants = BytesMut::new();
        let mut deepens = false;
        while let Some(line) = self.read_line(input).await? {
            deepens |= line.starts_with(b"deepen");
            self.multi_ack |= line.starts_with(b"want ")
                && line
                    .split(u8::is_ascii_whitespace)
                    .any(|word| matches!(word, b"multi_ack" | b"multi_ack_detailed"));
            pktline::encode(&mut wants, &line);
        }
        pktline::flush(&mut wants);
        self.wants = wants.freeze();
        Ok(deepens)
    }

    async fn read_round(&mut self, input: &mut Input) -> Result<Round, SessionError> {
        let mut haves = Vec::new();
        while let Some(line) = self.read_line(input).await? {
            let text = line.trim_ascii_end();
            if text == b"done" {
                return Ok(Round { haves, done: true });
            }
            let oid = text.strip_prefix(b"have ").filter(|oid| has_object_id_length(oid));
            let Some(oid) = oid else {
                return Err(SessionError::InvalidRequest("expected `have` or `done`".to_owned()));
            };
            haves.push(line.slice_ref(oid));
        }
        Ok(Round { haves, done: false })
    }

    /// Requests the shallow list, for which the client waits before it sends haves.
    async fn send_shallow_list(&mut self, bridge: &mut Bridge<'_>) -> Result<(), SessionError> {
        let request = self.request(Bytes::new());
        let GitResponse { body, failed, .. } =
            bridge.read(ReadService::UploadPack, request).await?;
        let mut response = PktLineReader::new(body);
        let list = read_shallow_list(bridge, &mut response, &mut self.memory).await?;

        let mut reply = BytesMut::new();
        for line in &list {
            pktline::encode(&mut reply, line);
        }
        pktline::flush(&mut reply);
        bridge.send(&reply).await?;
        self.shallow_list = Some(list);
        bridge
            .relay(GitResponse {
                body: response.rest(),
                length: None,
                failed,
                head: None,
                warning: None,
            })
            .await
    }

    /// Forwards one round. If it is the last, relays the pack too.
    async fn exchange(
        &mut self,
        bridge: &mut Bridge<'_>,
        round: Round,
    ) -> Result<(), SessionError> {
        let request = self.request(self.encode_round(&round));
        let Round { haves, done } = round;
        let GitResponse { body, failed, .. } =
            bridge.read(ReadService::UploadPack, request).await?;
        let mut response = PktLineReader::new(body);

        // The client has already received the shallow list, so the repeated one must match it.
        if let Some(expected) = &self.shallow_list {
            let mut memory = bridge.session.memory.empty();
            if *expected != read_shallow_list(bridge, &mut response, &mut memory).await? {
                return Err(SessionError::ShallowListChanged);
            }
        }

        let mut reply = BytesMut::new();
        let mut common = Vec::new();
        let is_error = loop {
            match response.packet().await {
                Ok(Some(Packet::Data(line))) if is_acknowledgement(&line) => {
                    if self.should_relay(&line, &mut common) {
                        pktline::encode(&mut reply, &line);
                    }
                }
                // The side band has started, or git failed.
                Ok(Some(Packet::Data(line))) => {
                    pktline::encode(&mut reply, &line);
                    break !done || line.starts_with(b"ERR ");
                }
                // Without a side band, the pack is not framed.
                Err(PacketError::Malformed) if done => break false,
                Ok(None) if !done && (self.acknowledged || reply.ends_with(b"NAK\n")) => {
                    // A single `ACK` does not say which of the other haves are common.
                    self.replayed.extend(if self.acknowledged { haves } else { common });
                    break false;
                }
                _ => return Err(SessionError::Incomplete),
            }
        };

        bridge.send(&reply).await?;
        let failed = failed || is_error;
        bridge
            .relay(GitResponse {
                body: response.rest(),
                length: None,
                failed,
                head: None,
                warning: None,
            })
            .await
    }

    fn encode_round(&self, round: &Round) -> Bytes {
        let mut encoded = BytesMut::new();
        for oid in self.replayed.iter().chain(&round.haves) {
            pktline::encode(&mut encoded, &[b"have ".as_slice(), &oid[..], b"\n"].concat());
        }
        if round.done {
            pktline::encode(&mut encoded, b"done\n");
        } else {
            pktline::flush(&mut encoded);
        }
        encoded.freeze()
    }

    fn request(&self, haves: Bytes) -> ByteStream {
        let blocks = [self.wants.clone(), haves].into_iter().filter(|block| !block.is_empty());
        stream::iter(blocks.map(Ok)).boxed()
    }

    /// Returns whether a stateful server would send this `ACK` or `NAK`. Adds a newly acknowledged
    /// object to `common`.
    fn should_relay(&mut self, line: &Bytes, common: &mut Vec<Bytes>) -> bool {
        if !self.multi_ack {
            let is_first = !self.acknowledged;
            self.acknowledged |= line.starts_with(b"ACK ");
            return is_first;
        }
        let mut words = line.trim_ascii_end().split(|byte| *byte == b' ').skip(1);
        // `NAK` and the final `ACK` have no status.
        let (Some(oid), Some(status)) = (words.next(), words.next()) else { return true };
        if self.replayed.contains(oid) {
            return false;
        }
        // `ready` is also sent for objects that the server lacks.
        if status != b"ready" {
            common.push(Bytes::copy_from_slice(oid));
        }
        true
    }
}

fn has_object_id_length(text: &[u8]) -> bool {
    text.len() == ObjectFormat::Sha1.hex_len() || text.len() == ObjectFormat::Sha256.hex_len()
}

fn is_acknowledgement(line: &[u8]) -> bool {
    line.starts_with(b"ACK ") || line.starts_with(b"NAK")
}

/// Reads and sorts the `shallow` and `unshallow` lines that start a response.
async fn read_shallow_list(
    bridge: &mut Bridge<'_>,
    response: &mut PktLineReader,
    memory: &mut Reservation,
) -> Result<Vec<Bytes>, SessionError> {
    let mut list = Vec::new();
    while let Packet::Data(line) = next_packet(response).await? {
        if line.starts_with(b"ERR ") {
            let mut packet = BytesMut::new();
            pktline::encode(&mut packet, &line);
            bridge.send(&packet).await?;
            return Err(SessionError::Reported);
        }
        memory.grow(LINE_OVERHEAD * line.len())?;
        list.push(line);
    }
    // All `shallow` lines still precede the `unshallow` lines, as the protocol requires.
    list.sort();
    Ok(list)
}
