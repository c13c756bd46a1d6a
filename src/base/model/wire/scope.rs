//! What a call applies to. Each call declares one of these types, or a bare repository ID, so a
//! caller cannot forget an epoch or a source.

use crate::grant::Endpoint;
use crate::id::RepositoryId;
use crate::lfs::LfsOid;

/// The values that a call's path and grant contain.
#[derive(Debug, Default)]
pub struct Scope {
    pub repository: Option<RepositoryId>,
    /// The ingest, pin, file or LFS object that the path names.
    pub item: Option<String>,
    pub epoch: Option<i64>,
    pub source: Option<Endpoint>,
}

impl From<RepositoryId> for Scope {
    fn from(repository: RepositoryId) -> Self {
        Self { repository: Some(repository), ..Self::default() }
    }
}

/// The agent's fileserver as a whole.
#[derive(Debug, Clone, Copy)]
pub struct Fileserver;

impl From<Fileserver> for Scope {
    fn from(_: Fileserver) -> Self {
        Self::default()
    }
}

/// A replica, under the epoch of a repair attempt or of a push recovery.
#[derive(Debug, Clone, Copy)]
pub struct Epoch {
    pub repository: RepositoryId,
    pub epoch: i64,
}

impl From<Epoch> for Scope {
    fn from(scope: Epoch) -> Self {
        Self { epoch: Some(scope.epoch), ..Self::from(scope.repository) }
    }
}

/// Like [`Epoch`], and lets the agent read the repository from `source`.
#[derive(Debug, Clone)]
pub struct Transfer {
    pub repository: RepositoryId,
    pub epoch: i64,
    pub source: Endpoint,
}

impl From<Transfer> for Scope {
    fn from(scope: Transfer) -> Self {
        Self {
            epoch: Some(scope.epoch),
            source: Some(scope.source),
            ..Self::from(scope.repository)
        }
    }
}

/// Stands for the pack of an import in the calls that relay an index.
pub const IMPORT_INGEST: &str = "import";

/// The objects of one push on one replica.
#[derive(Debug, Clone)]
pub struct Ingest {
    pub repository: RepositoryId,
    pub ingest: String,
}

impl From<Ingest> for Scope {
    fn from(scope: Ingest) -> Self {
        Self { item: Some(scope.ingest), ..Self::from(scope.repository) }
    }
}

/// An ingest, under the epoch of the push that is open in the database.
#[derive(Debug, Clone)]
pub struct OpenPush {
    pub repository: RepositoryId,
    pub ingest: String,
    pub epoch: i64,
}

impl From<OpenPush> for Scope {
    fn from(scope: OpenPush) -> Self {
        Self { item: Some(scope.ingest), epoch: Some(scope.epoch), ..Self::from(scope.repository) }
    }
}

/// The pin of a [`Manifest`](super::Manifest).
#[derive(Debug, Clone)]
pub struct Pin {
    pub repository: RepositoryId,
    pub pin: String,
}

impl From<Pin> for Scope {
    fn from(scope: Pin) -> Self {
        Self { item: Some(scope.pin), ..Self::from(scope.repository) }
    }
}

/// A file that a [`Manifest`](super::Manifest) lists.
#[derive(Debug, Clone)]
pub struct File {
    pub repository: RepositoryId,
    pub path: String,
}

impl From<File> for Scope {
    fn from(scope: File) -> Self {
        Self { item: Some(scope.path), ..Self::from(scope.repository) }
    }
}

/// One of a repository's LFS objects.
#[derive(Debug, Clone, Copy)]
pub struct LfsObject {
    pub repository: RepositoryId,
    pub oid: LfsOid,
}

impl From<LfsObject> for Scope {
    fn from(scope: LfsObject) -> Self {
        Self { item: Some(scope.oid.to_string()), ..Self::from(scope.repository) }
    }
}
