//! The client side of a protocol 2 fetch from a replica, for backups and undo.

use bytes::{Bytes, BytesMut};
use futures::{StreamExt as _, stream};
use std::io;
use trued_git::pktline::{self, DATA_BAND, PROGRESS_BAND, Packet, PktLineReader};
use trued_model::fleet::ObjectFormat;
use trued_runtime::body::ByteStream;
use trued_runtime::telemetry::with_causes;

/// Builds a protocol 2 fetch. With `done`, the response consists of the pack alone.
pub fn fetch_request(format: ObjectFormat, wants: &[String], haves: &[String]) -> Vec<u8> {
    let mut request = BytesMut::new();
    pktline::encode(&mut request, b"command=fetch\n");
    pktline::encode(&mut request, format!("object-format={format}\n").as_bytes());
    request.extend_from_slice(pktline::DELIMITER);
    for option in ["thin-pack\n", "ofs-delta\n", "no-progress\n"] {
        pktline::encode(&mut request, option.as_bytes());
    }
    for oid in wants {
        pktline::encode(&mut request, format!("want {oid}\n").as_bytes());
    }
    for oid in haves {
        pktline::encode(&mut request, format!("have {oid}\n").as_bytes());
    }
    pktline::encode(&mut request, b"done\n");
    pktline::flush(&mut request);
    request.into()
}

/// Extracts the pack from a fetch response. Fails unless git ends it with a flush packet. A
/// keepalive becomes an empty chunk, which counts as progress.
pub fn pack_stream(response: ByteStream) -> ByteStream {
    stream::try_unfold(PktLineReader::new(response), |mut reader| async move {
        let line = match reader.packet().await {
            Ok(Some(Packet::Data(line))) => line,
            Ok(Some(Packet::Flush)) => return Ok(None),
            Ok(None) => return Err(io::Error::other("the replica's pack is incomplete")),
            Err(error) => {
                tracing::debug!(error = with_causes(&error), "cannot read the replica's pack");
                return Err(io::Error::other("the replica's pack is incomplete"));
            }
        };
        match line.first().copied() {
            Some(DATA_BAND) => Ok(Some((line.slice(1..), reader))),
            band if band == Some(PROGRESS_BAND) || line.starts_with(b"packfile") => {
                Ok(Some((Bytes::new(), reader)))
            }
            _ => {
                let message = String::from_utf8_lossy(&line);
                let message = message.trim_matches(char::is_control);
                Err(io::Error::other(format!("git failed on the replica: {message}")))
            }
        }
    })
    .boxed()
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::TryStreamExt as _;

    async fn pack(response: &'static str) -> io::Result<Vec<u8>> {
        let response = stream::iter([Ok(Bytes::from_static(response.as_bytes()))]).boxed();
        Ok(pack_stream(response).try_collect::<Vec<_>>().await?.concat())
    }

    #[tokio::test]
    async fn only_a_complete_response_yields_a_pack() {
        let complete = "000dpackfile\n0005\x010007\x01PA0006\x02.0007\x01CK0000";
        assert_eq!(pack(complete).await.unwrap(), b"PACK");
        for broken in ["000dpackfile\n0007\x01PA", "000dpackfile\n0007\x03no0000", "000aERR no0000"]
        {
            assert!(pack(broken).await.is_err(), "{broken:?}");
        }
    }
}
