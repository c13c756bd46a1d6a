//! Requests and results of the calls that check or tidy a replica in place.

use serde::{Deserialize, Serialize};

use crate::base::SharedBase;
use crate::checksum::Checksum;
use crate::{ByteSize, Millis};

/// Requests a checksum, optionally fencing pushes first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChecksumRequest {
    /// Pushes with this epoch or a lower one are rejected from now on.
    pub fence: Option<i64>,
}

/// Requests a check of every object, optionally fencing pushes first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubRequest {
    /// Pushes with this epoch or a lower one are rejected from now on.
    pub fence: Option<i64>,
    /// For a routine scrub, the time since the replica's last one. A base that the agent has read
    /// within that time is not read again, so that its forks together read it once per period.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub period: Option<Millis>,
}

/// A replica's checksum and basic metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChecksumResponse {
    pub checksum: Checksum,
    pub refs: i64,
    /// The highest version in the replica's journal, or 0 if none.
    pub journal_version: i64,
    /// The version of the stored repository record, or 0 if none is readable.
    #[serde(default)]
    pub record_version: i64,
    /// Whether the replica has stored LFS objects, which a database that went back may not know.
    #[serde(default)]
    pub has_lfs_objects: bool,
}

/// The result of a verification or scrub.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifyResponse {
    /// The ref checksum, or `None` if the replica is corrupt or missing. See `problem`.
    pub checksum: Option<Checksum>,
    /// Description of the problem, if any.
    pub problem: Option<String>,
    /// The highest version in the replica's journal, or 0 if none.
    pub journal_version: i64,
    /// Bytes on disk.
    pub bytes: ByteSize,
    pub pack_stats: PackStats,
    /// The inventory generation whose change flag this verification clears.
    pub generation: i64,
    /// Whether every object was checked. If so, `problem` is corruption that only a rebuild can
    /// fix.
    #[serde(default)]
    pub deep: bool,
    /// The number of refs that `checksum` covers.
    #[serde(default)]
    pub refs: Option<i64>,
}

/// A replica's storage statistics after a repack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepackResponse {
    /// Bytes on disk.
    pub bytes: ByteSize,
    pub pack_stats: PackStats,
    pub message: String,
    /// Whether all unreachable objects had expired, and were deleted.
    #[serde(default)]
    pub expired_all: bool,
}

/// Deletes a repository's unreachable objects and leftover copies from a fileserver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PruneRequest {
    /// Object IDs whose history is kept even if no ref reaches it. `None` if the database has no
    /// replica on this fileserver.
    pub keep: Option<Vec<String>>,
}

/// The result of a [`PruneRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PruneResponse {
    /// The replica's statistics, if one was pruned.
    pub repack: Option<RepackResponse>,
    /// Number of quarantined replicas that were deleted.
    pub quarantined: usize,
    /// Whether the fileserver has a replica although the database has none. It is left unchanged.
    pub orphan: bool,
}

/// How a replica's objects are stored, which decides when it is repacked.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackStats {
    /// Number of pack files.
    pub packs: i64,
    /// Number of loose objects.
    pub loose: i64,
    /// Whether the replica has a bitmap and a commit-graph, or no objects that they would cover.
    pub indexed: bool,
    /// Bytes of the packs and loose objects that were added to the main pack: the one with a
    /// bitmap, if there is one. Cruft packs and packs that await deletion do not count.
    /// Neither do a base and a shared top-up, beside which the main pack is the last one repacked.
    pub unpacked_bytes: ByteSize,
    /// Number of packs that a repack has replaced, and that await deletion.
    #[serde(default)]
    pub old_packs: i64,
    /// The base that the replica links. The replica's size includes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<SharedBase>,
}
