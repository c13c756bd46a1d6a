//! Small helpers for the packs that writes push.

use bytes::Bytes;
use futures::StreamExt as _;
use trued_model::fleet::ObjectFormat;
use trued_runtime::body::ByteStream;

use super::ContentError;

pub(super) fn one_block(pack: Bytes) -> ByteStream {
    futures::stream::iter([Ok(pack)]).boxed()
}

pub(super) fn format_of(id: &str) -> Result<ObjectFormat, ContentError> {
    let format = ObjectFormat::ALL.iter().find(|format| format.hex_len() == id.len());
    format.copied().ok_or_else(ContentError::unexpected_answer)
}
