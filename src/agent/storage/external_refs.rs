//! Reads the refs of an external repository for import, with the same validation as for replicas.

use super::refs::RefSnapshot;
use trued_model::checksum::RefTarget;
use trued_model::fleet::ObjectFormat;
use trued_model::wire::RpcError;
use std::path::Path;

/// HEAD and all refs of an external repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExternalRefs {
    /// The target of HEAD.
    pub head: RefTarget,
    /// HEAD and refs in the text format of [`wire`](trued_model::wire).
    pub text: Vec<u8>,
    /// The distinct object IDs that they point to.
    pub tips: Vec<String>,
}

/// Reads the refs from the files in a Git directory. Blocks.
///
/// # Errors
/// Returns `Corrupt`, naming the unreadable file or ref.
pub fn read_external_refs(git_directory: &Path, format: ObjectFormat) -> Result<ExternalRefs, RpcError> {
    RefSnapshot::read(git_directory, format).map(ExternalRefs::from_refs)
}

/// Parses refs that git has listed in the text format, for repositories that do not store refs in
/// files.
///
/// # Errors
/// Returns a description of the invalid ref.
pub fn parse_external_refs(text: &[u8], format: ObjectFormat) -> Result<ExternalRefs, String> {
    RefSnapshot::parse(text, format).map(ExternalRefs::from_refs)
}

impl ExternalRefs {
    fn from_refs(references: RefSnapshot) -> Self {
        Self { text: references.to_text(), tips: references.tips(), head: references.head }
    }
}
