//! An agent's listing of its disk: the replicas that changed, and the quarantined ones.

use serde::{Deserialize, Serialize};

use crate::id::RepositoryId;
use crate::{ByteSize, Timestamp};

/// The inventory record of one replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InventoryEntry {
    pub repository: RepositoryId,
    /// The generation at which the entry last changed.
    pub generation: i64,
    /// Whether the replica exists on disk.
    pub present: bool,
    /// Whether something other than the agent modified the replica since its last verification.
    pub changed: bool,
    /// Bytes on disk, as last measured.
    pub bytes: ByteSize,
    /// The last committed version stored next to the replica, or 0 if unknown.
    #[serde(default)]
    pub version: i64,
    /// The version of the stored repository record, or 0 if it is unknown or has never changed.
    #[serde(default)]
    pub record_version: i64,
}

/// The last version that a replica has committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredVersion {
    pub repository: RepositoryId,
    /// 0 if the replica is absent or its version is unreadable.
    pub version: i64,
    /// See [`InventoryEntry::generation`].
    pub generation: i64,
}

/// One page of inventory entries with a generation above `since`, ordered by repository ID and
/// starting after `after`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InventoryPage {
    /// Start ID of the agent process. Pages with different start IDs must not be combined.
    pub start_id: String,
    /// The generation when the page was produced.
    pub generation: i64,
    pub entries: Vec<InventoryEntry>,
    /// Whether more pages follow.
    pub more: bool,
}

/// A quarantined replica, as described by its metadata file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuarantineEntry {
    pub repository: RepositoryId,
    /// Path relative to the root.
    pub path: String,
    /// When the replica was quarantined.
    pub since: Timestamp,
    /// Why the replica was quarantined.
    pub reason: String,
    /// Bytes on disk at that time.
    pub bytes: ByteSize,
}

/// One page of quarantine entries, ordered bytewise by path and starting after a given path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuarantinePage {
    pub entries: Vec<QuarantineEntry>,
    /// Whether more pages follow.
    pub more: bool,
}
