//! Requests and results of the calls that create a replica from a client's pack.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::ReplicaIdentity;
use crate::ByteSize;
use crate::checksum::{Checksum, RefTarget};

/// The result of uploading an import pack. The pack stays in staging until the import finishes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackResponse {
    /// Bytes received.
    pub bytes: ByteSize,
    pub objects: i64,
}

/// Finishes an import: writes `HEAD` and the refs, and publishes the replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportRequest {
    pub identity: ReplicaIdentity,
    pub head: RefTarget,
    /// All refs as a [ref listing](super), serialized as base64 because names are bytes.
    #[serde(with = "base64_text")]
    pub refs: Bytes,
}

/// Bytes of the ref list that are encoded at a time. A multiple of three needs no padding.
const REFS_PER_CHUNK: usize = 3 << 14;

impl ImportRequest {
    /// Returns the JSON form in chunks, so that a long ref list is never copied as a whole.
    pub fn json_chunks(&self) -> impl Iterator<Item = String> + use<> {
        let mut others = serde_json::json!(self.without_refs());
        if let Some(fields) = others.as_object_mut() {
            fields.remove("refs");
        }
        let end = others.to_string().replacen('{', r#"","#, 1);

        let mut unsent = self.refs.clone();
        let refs = std::iter::from_fn(move || {
            let chunk = unsent.split_to(unsent.len().min(REFS_PER_CHUNK));
            (!chunk.is_empty()).then(|| STANDARD.encode(chunk))
        });
        std::iter::once(r#"{"refs":""#.to_owned()).chain(refs).chain([end])
    }

    /// Returns a copy with an empty ref list.
    pub fn without_refs(&self) -> Self {
        Self { refs: Bytes::new(), ..self.clone() }
    }
}

/// The result of an import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportResponse {
    pub checksum: Checksum,
    /// Bytes on disk.
    pub bytes: ByteSize,
}

/// Serializes bytes as base64.
pub(super) mod base64_text {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use bytes::Bytes;
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(bytes: &Bytes, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&STANDARD.encode(bytes))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Bytes, D::Error> {
        STANDARD.decode(String::deserialize(from)?).map(Bytes::from).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::RepositoryId;
    use crate::object_format::ObjectFormat;

    #[test]
    fn chunks_are_bounded_and_form_the_request() {
        for length in [0, 1, REFS_PER_CHUNK - 1, REFS_PER_CHUNK, 3 * REFS_PER_CHUNK + 1] {
            let identity = ReplicaIdentity {
                repository: RepositoryId(1),
                name: "a".to_owned(),
                object_format: ObjectFormat::Sha1,
                replication_factor: 3,
                version: 1,
            };
            let head = RefTarget::Symbolic("refs/heads/{\"".to_owned());
            let refs = (0..=u8::MAX).cycle().take(length).collect();
            let request = ImportRequest { identity, head, refs };
            assert!(request.json_chunks().all(|chunk| chunk.len() < 2 * REFS_PER_CHUNK));
            let json: String = request.json_chunks().collect();
            assert_eq!(serde_json::from_str::<ImportRequest>(&json).unwrap(), request);
        }
    }
}
