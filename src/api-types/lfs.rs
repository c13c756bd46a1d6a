//! API types for Git LFS objects.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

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
