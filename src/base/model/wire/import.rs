//! Requests and results of the calls that create a replica from a client's pack.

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
    /// All refs as a [ref listing](super), base64-encoded because names are bytes.
    pub refs: String,
}

/// The result of an import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportResponse {
    pub checksum: Checksum,
    /// Bytes on disk.
    pub bytes: ByteSize,
}
