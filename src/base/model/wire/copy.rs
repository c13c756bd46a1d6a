//! Requests and results of the calls that copy a replica from one fileserver to another.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::PackStats;
use crate::base::BaseSpec;
use crate::checksum::Checksum;
use crate::id::RepositoryId;
use crate::object_format::ObjectFormat;
use crate::{ByteSize, Timestamp};

/// Metadata stored next to a replica. Sufficient to rebuild the database from the disks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaIdentity {
    pub repository: RepositoryId,
    /// Repository name at the time of writing.
    pub name: String,
    /// Hash algorithm of the object IDs.
    pub object_format: ObjectFormat,
    pub replication_factor: u32,
    /// The highest version committed on this replica.
    pub version: i64,
}

/// Updates an existing replica from the source named in the grant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResyncRequest {
    pub identity: ReplicaIdentity,
    /// Pushes with this epoch or a lower one are rejected from now on.
    pub fence: Option<i64>,
    /// Bandwidth limit. 0 means unlimited.
    pub bytes_per_second: i64,
    /// Whether to quarantine the replica and copy it in full instead of updating it in place.
    pub rebuild: bool,
    /// Checks connectivity only down to the replica's current refs. Set for catch-up passes, which
    /// follow a full check in the same attempt.
    #[serde(default)]
    pub incremental: bool,
    /// The checksum that the replica had when it was last in sync. If it still has it and the agent
    /// suspects no damage, it has only missed pushes, and is checked as with `incremental`.
    #[serde(default)]
    pub last_in_sync: Option<Checksum>,
    /// Former ref targets that an undo needs. Their history is fetched too, if the source has it.
    #[serde(default)]
    pub keep: Vec<String>,
}

/// Rebuilds a replica from the valid objects of several corrupt replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SalvageRequest {
    /// The repository and its version in the database.
    pub identity: ReplicaIdentity,
    /// The authoritative checksum, which the result must match.
    pub checksum: Checksum,
    /// Pushes of this epoch or lower are rejected from now on.
    pub fence: i64,
    /// Download limit for all sources together; 0 means unlimited.
    pub bytes_per_second: i64,
    /// One signed repair grant per other replica, naming that replica as its source.
    pub source_grants: Vec<String>,
    /// The [ref listing](super) of a backup point, or nothing. It may be outdated. With it, the
    /// uploaded backup packs are a source, but only of reachable objects: others may be purged.
    #[serde(default, with = "super::import::base64_text")]
    pub backup_refs: Bytes,
}

/// Creates a new replica from the source named in the grant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicateRequest {
    pub identity: ReplicaIdentity,
    /// Bandwidth limit. 0 means unlimited.
    pub bytes_per_second: i64,
}

/// The result of copying to a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyResponse {
    /// The replica's resulting checksum.
    pub checksum: Checksum,
    /// Bytes transferred.
    pub moved: ByteSize,
    /// Bytes on disk.
    pub bytes: ByteSize,
    pub pack_stats: PackStats,
    /// Number of refs created, updated or deleted.
    pub refs_changed: i64,
    /// Whether the replica was quarantined and rebuilt.
    pub rebuilt: bool,
    /// The inventory generation of this change. For a new or rebuilt replica, change flags up to it
    /// are cleared.
    #[serde(default)]
    pub generation: i64,
    pub message: String,
}

/// The files needed to copy a replica, temporarily pinned against deletion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub pin: String,
    /// When the pin expires unless it is renewed.
    pub until: Timestamp,
    /// Hash algorithm of the object IDs.
    pub object_format: ObjectFormat,
    /// The commit-graph and multi-pack index, which are not pinned, and then the packs with their
    /// related files and the loose objects. Excludes `shallow`.
    pub files: Vec<ManifestFile>,
    /// The base that the replica links. The destination verifies this claim before it shares.
    /// Agents of 0.2.0 must not see it: they take every tip for a commit, so their purges would
    /// keep a deleted tag. They copy the replica in full instead.
    #[serde(rename = "shared_base", default, skip_serializing_if = "Option::is_none")]
    pub base: Option<ManifestBase>,
}

/// The part of a manifest that the destination may already have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestBase {
    pub spec: BaseSpec,
    /// The name of its pack, without an extension. The commit-graph belongs to the base too.
    pub pack: String,
}

/// One file of a manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestFile {
    /// Path relative to the repository, for example `objects/pack/pack-….pack`.
    pub path: String,
    pub bytes: ByteSize,
}
