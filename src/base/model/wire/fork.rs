//! The request and result of the call that creates a replica from another one on the same disk.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{PackStats, ReplicaIdentity};
use crate::ByteSize;
use crate::base::BaseSpec;
use crate::checksum::{Checksum, RefTarget};
use crate::id::RepositoryId;

/// Creates a replica with these refs and exactly the objects that they reach.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForkRequest {
    pub identity: ReplicaIdentity,
    /// The repository whose replica on this fileserver has the objects.
    pub source: RepositoryId,
    pub head: RefTarget,
    /// All refs as a [ref listing](super), serialized as base64 because names are bytes.
    #[serde(with = "super::import::base64_text")]
    pub refs: Bytes,
    /// An earlier base. It is linked if the refs reach all its tips and a new base would add
    /// little.
    pub base: Option<BaseSpec>,
    /// The source's default branch. A new base has as much of it as the refs reach, and the large
    /// commits of other refs. With `None`, the objects are copied.
    pub fresh: Option<BaseSpec>,
}

/// The result of a [`ForkRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForkResponse {
    pub checksum: Checksum,
    /// Bytes on disk, including those of the base.
    pub bytes: ByteSize,
    pub pack_stats: PackStats,
    /// The base that the replica links.
    pub base: Option<BaseSpec>,
    /// Whether an identical replica already existed.
    pub existed: bool,
}
