//! Writes a pack and its index.

use flate2::{Compress, Compression, FlushCompress, Status};
use gix_hash::ObjectId;
use gix_object::Kind;
use gix_pack::data::entry::Header;

use crate::decode::{Object, PACK_HEADER_LEN, PACK_SIGNATURE, checksum};
use crate::{Declined, HashKind, NewPack, index, require};

/// The default for the largest pack that is written.
const MAX_PACK_BYTES: usize = 8 << 20;

/// The fastest level that adapts its codes to the data.
const LEVEL: Compression = Compression::new(2);

struct IndexEntry {
    id: ObjectId,
    offset: usize,
    crc: u32,
}

pub(crate) struct PackWriter {
    hash: HashKind,
    max_bytes: usize,
    pack: Vec<u8>,
    entries: Vec<IndexEntry>,
    /// Created on first use, because its tables are larger than most packs.
    deflater: Option<Compress>,
}

impl PackWriter {
    pub(crate) fn new(hash: HashKind) -> Self {
        Self::with_limit(hash, MAX_PACK_BYTES)
    }

    /// `max_bytes` must fit 31 bits, as all offsets in the index do.
    pub(crate) fn with_limit(hash: HashKind, max_bytes: usize) -> Self {
        let mut pack = PACK_SIGNATURE.to_vec();
        pack.resize(PACK_HEADER_LEN, 0);
        Self { hash, max_bytes, pack, entries: Vec::new(), deflater: None }
    }

    /// The offset of the next entry.
    pub(crate) fn offset(&self) -> usize {
        self.pack.len()
    }

    /// Appends an entry whose data is already compressed. `size` is its inflated size.
    pub(crate) fn copy(
        &mut self,
        id: ObjectId,
        header: Header,
        size: u64,
        compressed: &[u8],
    ) -> Result<(), Declined> {
        let offset = self.offset();
        if offset + compressed.len() > self.max_bytes {
            return Err(Declined::Limit("the size of a new pack"));
        }
        header.write_to(size, &mut self.pack)?;
        self.pack.extend_from_slice(compressed);
        self.entries.push(IndexEntry { id, offset, crc: crc32fast::hash(&self.pack[offset..]) });
        Ok(())
    }

    /// Appends a whole object.
    pub(crate) fn compress(&mut self, id: ObjectId, object: &Object) -> Result<(), Declined> {
        self.compress_data(id, object.kind, &object.data)
    }

    pub(crate) fn compress_data(
        &mut self,
        id: ObjectId,
        kind: Kind,
        data: &[u8],
    ) -> Result<(), Declined> {
        let deflater = self.deflater.take().map(|mut used| {
            used.reset();
            used
        });
        let mut deflater = deflater.unwrap_or_else(|| Compress::new(LEVEL, true));
        // Deflate adds at most one bit to each byte, and some headers.
        let size = data.len();
        let mut compressed = Vec::with_capacity(size + size / 4 + 512);
        let status = deflater.compress_vec(data, &mut compressed, FlushCompress::Finish);
        require(matches!(status, Ok(Status::StreamEnd)), "an object that cannot be compressed")?;
        self.deflater = Some(deflater);

        self.copy(id, whole_header(kind), size as u64, &compressed)
    }

    pub(crate) fn finish(self) -> Result<NewPack, Declined> {
        let Self { hash, mut pack, mut entries, .. } = self;
        let number = |value: usize| u32::try_from(value).map_err(Declined::unreadable);
        entries.sort_unstable_by_key(|entry| entry.id);
        require(entries.is_sorted_by(|one, next| one.id < next.id), "a duplicate object")?;

        let objects = number(entries.len())?;
        pack[PACK_SIGNATURE.len()..PACK_HEADER_LEN].copy_from_slice(&objects.to_be_bytes());
        let pack_checksum = checksum(&pack, hash)?;
        pack.extend_from_slice(pack_checksum.as_slice());

        let mut index = index::SIGNATURE.to_vec();
        for byte in 0..=u8::MAX {
            let count = entries.partition_point(|entry| entry.id.first_byte() <= byte);
            index.extend(number(count)?.to_be_bytes());
        }
        index.extend(entries.iter().flat_map(|entry| entry.id.as_slice()));
        index.extend(entries.iter().flat_map(|entry| entry.crc.to_be_bytes()));
        for entry in &entries {
            index.extend(number(entry.offset)?.to_be_bytes());
        }
        index.extend_from_slice(pack_checksum.as_slice());
        let index_checksum = checksum(&index, hash)?;
        index.extend_from_slice(index_checksum.as_slice());
        Ok(NewPack { name: format!("pack-{pack_checksum}"), pack, index, objects })
    }
}

pub(crate) const fn whole_header(kind: Kind) -> Header {
    match kind {
        Kind::Commit => Header::Commit,
        Kind::Tree => Header::Tree,
        Kind::Blob => Header::Blob,
        Kind::Tag => Header::Tag,
    }
}
