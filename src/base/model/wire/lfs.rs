//! The requests and responses about a replica's copies of LFS objects.

use serde::{Deserialize, Serialize};

use crate::id::RepositoryId;
use crate::lfs::{LfsObject, LfsOid};
use crate::{ByteSize, keyword_enum};

keyword_enum!(
    /// What a fileserver knows of its copy of an object, without reading it.
    CopyState, "LFS copy state" {
        /// It matched its ID when it was last read or written, and has not been modified since.
        Intact = "intact",
        /// It was modified outside the agent, or a read found a bad block.
        Unverified = "unverified",
        /// It does not match its ID.
        Corrupt = "corrupt",
        /// A marker says that the object was purged. One fileserver's marker proves nothing.
        Purged = "purged",
    }
);

/// A file that a fileserver has for an object. It may have both a copy and a purge marker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LfsCopy {
    pub oid: LfsOid,
    pub size: ByteSize,
    pub state: CopyState,
}

/// Which of a repository's objects to list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LfsSelection {
    All,
    Only(Vec<LfsOid>),
}

/// Identifies the file that one upload created, and no later copy of the same object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadReceipt {
    pub oid: LfsOid,
    pub inode: u64,
    /// The inode's change time, in seconds and nanoseconds.
    pub changed: [i64; 2],
}

/// A copy that is verified and durable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredCopy {
    /// `None` if the upload replaced a copy, which must not be discarded.
    pub receipt: Option<UploadReceipt>,
    pub has_purge_marker: bool,
    /// See [`crate::storage_limit::Room::scarce_space`].
    pub scarce_space: Option<ByteSize>,
}

/// Objects to copy from the source of a transfer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyLfsRequest {
    pub objects: Vec<LfsObject>,
    /// 0 for no limit.
    pub bytes_per_second: i64,
}

/// Objects to share with another repository on the same fileserver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkLfsRequest {
    pub source: RepositoryId,
    pub oids: Vec<LfsOid>,
}
