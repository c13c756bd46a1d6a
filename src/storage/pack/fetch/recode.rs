//! Builds the entries that no pack has in a usable form.

use std::io::Write as _;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::ZlibEncoder;
use gix_hash::ObjectId;
use gix_pack::data::entry::Header;
use serde::{Deserialize, Serialize};

use super::BUDGET_BYTES;
use crate::encode::whole_header;
use crate::store::{ObjectStore, StoreReader};
use crate::{Declined, delta};

/// A batch ends after so many bytes of entries, so that other requests get their turn.
const BATCH_BYTES: usize = 1 << 20;

/// Names an entry: an object, as a delta from `base` if that is smaller. The same recipe always has
/// a valid result, whatever happens to the repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Recipe {
    pub(super) id: ObjectId,
    pub(super) base: Option<ObjectId>,
}

/// Returns the entries of the first recipes, of at least one.
pub fn recode(store: &mut ObjectStore, recipes: &[Recipe]) -> Result<Vec<Bytes>, Declined> {
    store.put_main_pack_first();
    let mut reader = StoreReader::with_budget(store, BUDGET_BYTES);
    let mut deflater = ZlibEncoder::new(Vec::new(), Compression::default());
    let mut entries = Vec::new();
    let mut bytes = 0;
    for recipe in recipes {
        let entry = build(&mut reader, &mut deflater, *recipe)?;
        bytes += entry.len();
        entries.push(entry.into());
        if bytes > BATCH_BYTES || reader.decoder.budget.remaining() < BUDGET_BYTES / 4 * 3 {
            break;
        }
    }
    Ok(entries)
}

fn build(
    reader: &mut StoreReader<'_>,
    deflater: &mut ZlibEncoder<Vec<u8>>,
    Recipe { id, base }: Recipe,
) -> Result<Vec<u8>, Declined> {
    let object = reader.read(id)?;
    let mut compress = |header: Header, data: &[u8]| {
        header.write_to(data.len() as u64, deflater.get_mut())?;
        deflater.write_all(data)?;
        Ok(deflater.reset(Vec::new())?)
    };
    if let Some(base_id) = base {
        let base = reader.read(base_id)?;
        if let Some(delta) =
            delta::encode(&base.data, &object.data).filter(|_| base.kind == object.kind)
        {
            return compress(Header::RefDelta { base_id }, &delta);
        }
    }
    // Reading the object has verified this entry.
    if let Some(place) = reader.locate(id)?
        && !reader.entry(place)?.header.is_delta()
    {
        return Ok(reader.entry_bytes(place)?.to_vec());
    }
    compress(whole_header(object.kind), &object.data)
}
