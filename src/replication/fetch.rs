//! The client side of a protocol 2 fetch from a replica, for backups and undo.

use crate::push::pktline::{Packet, PktLineReader};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use std::io;
use trued_model::fleet::ObjectFormat;
use trued_runtime::body::ByteStream;

/// Builds a protocol 2 fetch. With `done`, the response consists of the pack alone.
#[must_use]
pub fn fetch_request(format: ObjectFormat, wants: &[String], haves: &[String]) -> Vec<u8> {
    let packet = |line: &str| format!("{:04x}{line}\n", line.len() + 5);
    let mut request = packet("command=fetch");
    request += &packet(&format!("object-format={format}"));
    request += "0001";
    request.extend(["thin-pack", "ofs-delta", "no-progress"].map(packet));
    request.extend(wants.iter().map(|oid| packet(&format!("want {oid}"))));
    request.extend(haves.iter().map(|oid| packet(&format!("have {oid}"))));
    request += &packet("done");
    request += "0000";
    request.into_bytes()
}

/// Extracts the pack from a fetch response. Fails unless git ends it with a flush packet. A
/// keepalive becomes an empty chunk, which counts as progress.
#[must_use]
pub fn pack_stream(response: ByteStream) -> ByteStream {
    stream::try_unfold(PktLineReader::new(response), |mut reader| async move {
        let line = match reader.packet().await {
            Ok(Some(Packet::Data(line))) => line,
            Ok(Some(Packet::Flush)) => return Ok(None),
            Ok(None) | Err(_) => return Err(io::Error::other("the replica's pack is incomplete")),
        };
        match line.first().copied() {
            Some(1) => Ok(Some((line.slice(1..), reader))),
            band if band == Some(2) || line.starts_with(b"packfile") => {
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
