//! Names the key and grant that admitted a token, so that a derived credential ends with them.

use serde::{Deserialize, Serialize};

/// Why a token had access to one repository. It holds no secret and proves nothing by itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Basis {
    /// From [`grant_digest`].
    pub(crate) grant: String,
    pub(crate) key: KeyName,
}

/// Identifies a public key on every host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyName {
    pub(crate) id: Option<String>,
    pub(crate) fingerprint: String,
}

/// Combines the digests of an entry and of one of its grants with a repository's name.
pub(crate) fn grant_digest(entry: &[u8; 32], grant: &[u8; 32], name: &str) -> String {
    blake3::Hasher::new_keyed(entry).update(grant).update(name.as_bytes()).finalize().to_string()
}

pub(crate) fn digest(value: &serde_json::Value) -> [u8; 32] {
    blake3::hash(value.to_string().as_bytes()).into()
}
