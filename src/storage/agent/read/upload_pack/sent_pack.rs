//! Follows a pack from git on its way to a client, for the
//! [pack verifier](crate::read::pack_verifier).

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use trued_git::pack::PackHeader;
use trued_git::pktline::{self, DATA_BAND, LENGTH_PREFIX_LEN};
use trued_model::ByteSize;
use trued_model::fleet::ObjectFormat;
use trued_model::wire::RpcError;
use trued_model::wire::push::IngestLimits;
use trued_model::wire::read::{FailureKind, GitFailure};

use super::ParsedRead;
use crate::replica::fetch_cache::SpoolItem;
use crate::replica::object_sizes::ObjectSizeCheck;
use crate::replica::store::ReplicaStore;
use crate::replica::store::check_queue::PackResponse;

/// An inspection ends once it has inflated this multiple of the response, plus [`FREE_BYTES`].
/// Otherwise it could cost a thousand times as much as sending the pack.
const MAX_INFLATION: u64 = 16;
const FREE_BYTES: u64 = 4 << 20;

pub(super) struct SentPack {
    store: Arc<ReplicaStore>,
    response: PackResponse,
    /// Whether the client may be retrying after a corrupt pack.
    is_retry: bool,
    inspection: Option<Box<Inspection>>,
}

impl SentPack {
    pub(super) fn new(store: &Arc<ReplicaStore>, read: &ParsedRead) -> Self {
        let response = PackResponse {
            repository: read.id,
            request: read.summary.canonical.map(|request| request.hash),
            bytes: ByteSize::ZERO,
            is_from_disk: false,
            has_ended: false,
        };
        let is_retry = store.pack_checks.take_retry(&response);
        let inspection = is_retry.then(|| Box::new(Inspection::new(read.source.format)));
        Self { store: Arc::clone(store), response, is_retry, inspection }
    }

    /// Records that git produces the response, and not the cache.
    pub(super) const fn mark_from_disk(&mut self) {
        self.response.is_from_disk = true;
    }

    /// Takes note of an item before it is sent. Fails and flags the replica if it is corrupt.
    pub(super) async fn observe(&mut self, item: &SpoolItem) -> Result<(), GitFailure> {
        match item {
            SpoolItem::Data(block) => {
                self.response.bytes += ByteSize::from_usize(block.len());
                self.inspect(block.clone()).await?;
            }
            SpoolItem::Exit(_) => self.response.has_ended = true,
            SpoolItem::Notice(_) => {}
        }
        Ok(())
    }

    async fn inspect(&mut self, block: Bytes) -> Result<(), GitFailure> {
        let Some(mut inspection) = self.inspection.take() else { return Ok(()) };
        let inspected =
            trued_runtime::blocking::run(move || inspection.update(&block).map(|()| inspection));
        match inspected.await {
            Ok(Ok(inspection)) => {
                let allowed = self.response.bytes.as_u64() * MAX_INFLATION + FREE_BYTES;
                let inflated = inspection.objects.as_ref().map_or(0, ObjectSizeCheck::inflated);
                self.inspection = (inflated <= allowed).then_some(inspection);
                Ok(())
            }
            Ok(Err(error)) => {
                let id = self.response.repository;
                tracing::warn!(repository.id = id.0, "git sent a corrupt pack; replica flagged");
                self.store.inventory.flag_corrupt(id);
                Err(GitFailure { kind: FailureKind::Transfer, reason: error.message })
            }
            // The thread was aborted, which says nothing about the pack.
            Err(_) => Ok(()),
        }
    }

    /// Reports the response to the verifier.
    pub(super) fn finish(self) {
        let checks = &self.store.pack_checks;
        let response = &self.response;
        let size = self.store.inventory.bytes(response.repository);
        // The check outruns the client's retries only if they are about as large as the replica.
        let is_covered = checks.credit(&self.store.check_budget, response, size)
            && response.bytes + response.bytes >= size;
        if !response.has_ended || (response.is_from_disk && !self.is_retry && !is_covered) {
            checks.expect_retry(response);
        }
    }
}

/// Inflates the objects in the output of `upload-pack`, which verifies their zlib checksums.
struct Inspection {
    format: ObjectFormat,
    /// The start of a packet.
    unparsed: BytesMut,
    /// Whether the pack has started without a side band.
    is_raw: bool,
    /// The start of the pack, until `objects` is set.
    header: Vec<u8>,
    objects: Option<ObjectSizeCheck>,
}

impl Inspection {
    fn new(format: ObjectFormat) -> Self {
        Self { format, unparsed: BytesMut::new(), is_raw: false, header: Vec::new(), objects: None }
    }

    /// Consumes the next block of output, which may split packets anywhere. Blocks.
    fn update(&mut self, block: &[u8]) -> Result<(), RpcError> {
        self.unparsed.extend_from_slice(block);
        while !self.is_raw && self.unparsed.len() >= LENGTH_PREFIX_LEN {
            match pktline::packet_length(&self.unparsed) {
                Some(length) if length > self.unparsed.len() => break,
                Some(length) => {
                    let packet = self.unparsed.split_to(length);
                    if let [DATA_BAND, data @ ..] = &packet[LENGTH_PREFIX_LEN..] {
                        self.update_pack(data)?;
                    }
                }
                None => self.is_raw = true,
            }
        }
        if self.is_raw {
            let data = self.unparsed.split();
            self.update_pack(&data)?;
        }
        Ok(())
    }

    fn update_pack(&mut self, data: &[u8]) -> Result<(), RpcError> {
        let missing = PackHeader::LEN - self.header.len();
        let (start, entries) = data.split_at(missing.min(data.len()));
        self.header.extend_from_slice(start);
        let Some(header) = PackHeader::parse(&self.header) else { return Ok(()) };
        let begin = || ObjectSizeCheck::new(IngestLimits::default(), self.format, header.objects);
        self.objects.get_or_insert_with(begin).update(entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::io::Write as _;
    use trued_git::pack::{EntryHeader, EntryKind};

    proptest! {
        #[test]
        fn only_a_flipped_bit_fails_an_inspection_however_the_pack_is_framed(
            flip in prop::option::of(100..900_usize),
            packet_size in prop::option::of(1..300_usize),
            block_size in 1..300_usize,
        ) {
            let mut pack = PackHeader { version: 2, objects: 1 }.encode();
            pack.extend(EntryHeader { kind: EntryKind::Object(3), size: 1_000 }.encode());
            let mut encoder = flate2::write::ZlibEncoder::new(pack, flate2::Compression::none());
            encoder.write_all(&[b'0'; 1_000]).unwrap();
            let mut pack = encoder.finish().unwrap();
            if let Some(offset) = flip {
                pack[offset] ^= 1;
            }
            let mut output = b"0008NAK\n".to_vec();
            if let Some(size) = packet_size {
                for data in pack.chunks(size) {
                    output.extend(b"0005\x010007\x025%");
                    output.extend(pktline::packet(&[&[DATA_BAND], data].concat()));
                }
            } else {
                output.extend(pack);
            }
            let mut inspection = Inspection::new(ObjectFormat::Sha1);
            let result = output.chunks(block_size).try_for_each(|block| inspection.update(block));
            prop_assert_eq!(result.is_err(), flip.is_some());
        }
    }
}
