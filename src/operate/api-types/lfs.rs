//! API types for Git LFS objects.

use crate::ChangeResponse;
use crate::operation::{mutation_with_required_reason, operations};
use serde::{Deserialize, Serialize};
use trued_model::ByteSize;
use utoipa::ToSchema;

operations! {
    enum LfsOperation;

    UploadLfsObject(name: String) {
        id: "lfs_upload",
        summary: "Store a Git LFS object",
        method: Put,
        path: "/repositories/{name}/lfs-objects",
        role: Operator,
        request: Upload<LfsUploadQuery>,
        response: ChangeResponse,
    }

    FindMissingLfsObjects(name: String) {
        id: "lfs_missing",
        summary: "Select the Git LFS objects that are not stored",
        method: Post,
        path: "/repositories/{name}/lfs-objects/missing",
        role: Operator,
        request: Json<LfsOidList>,
        response: LfsOidList,
    }

    GetLfsStore {
        id: "lfs_store_get",
        summary: "Get the fleet's choice of a store for Git LFS objects",
        method: Get,
        path: "/lfs/store",
        role: Viewer,
        response: LfsStoreStatus,
    }

    SetLfsStore {
        id: "lfs_store_set",
        summary: "Move Git LFS objects to the fileservers, or turn Git LFS on or off",
        method: Put,
        path: "/lfs/store",
        role: Admin,
        request: Json<SetLfsStoreRequest>,
        response: ChangeResponse,
    }
}

/// Where a fleet stores its Git LFS objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum LfsStoreState {
    Off,
    External,
    Moving,
    Fileservers,
}

/// The fleet's choice of a store, and the progress of a move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LfsStoreStatus {
    pub store: LfsStoreState,
    /// The external store that the fleet uses, is leaving or has left.
    pub url: Option<String>,
    /// Objects that the move has left. 0 without a move.
    pub objects_left: i64,
    /// Their total size.
    pub bytes_left: ByteSize,
    /// Repositories that the move has yet to compare with the external store.
    pub repositories_left: i64,
    /// Whether any object has no intact copy. The former store may then still be needed.
    pub has_lost_objects: bool,
    /// Whether the move cannot end before a recovery of the database has been approved.
    pub awaits_recovery: bool,
}

/// What an admin can choose. An external store is chosen by the controllers' `lfs.url`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum LfsStoreTarget {
    Fileservers,
    Off,
}

mutation_with_required_reason! {
    /// Request to change where the fleet stores its Git LFS objects.
    pub struct SetLfsStoreRequest {
        pub store: LfsStoreTarget,
    }
}

/// Git LFS objects that a client could upload, or those of them that a repository lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LfsOidList {
    /// At most 500 SHA-256 hashes in lower-case hexadecimal.
    pub oids: Vec<String>,
}

impl LfsOidList {
    /// Maximum length of [`Self::oids`].
    pub const MAX_LEN: usize = 500;
}

/// Query parameters that describe the request body.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LfsUploadQuery {
    /// SHA-256 hash of the body, in lower-case hexadecimal.
    pub oid: String,
    /// Length of the body in bytes.
    pub size: ByteSize,
    /// ID of the repository whose backup has the object. Its purges apply too, because they may not
    /// have reached the backup yet.
    pub restored_from: Option<i64>,
}
