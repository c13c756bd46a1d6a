//! API types for Git LFS objects.

use crate::ChangeResponse;
use crate::operation::operations;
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
