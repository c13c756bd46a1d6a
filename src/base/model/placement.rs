//! The interface between creating a repository and choosing its fileservers. The planner implements
//! it, and the process wiring passes it to the code that creates repositories.

use crate::ByteSize;
use crate::finding::Deferral;
use crate::fleet::{Fileserver, ObjectFormat};
use crate::id::FileserverId;

/// A repository that is about to be created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewRepository {
    pub name: String,
    pub object_format: ObjectFormat,
    pub replication_factor: u32,
    /// Estimated size of one replica. 0 for an empty repository.
    pub bytes: ByteSize,
}

/// The fileservers chosen for a new repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Selection {
    /// Best first, and at most as many as the replication factor.
    pub fileservers: Vec<FileserverId>,
    /// Why they are fewer than the replication factor, if they are.
    pub shortfall: Option<Deferral>,
}

/// Chooses where new repositories are stored.
pub trait Placement: std::fmt::Debug + Send + Sync {
    /// Extends `retained` with `eligible` fileservers, up to the replication factor. `seed` breaks
    /// ties.
    fn choose(
        &self,
        repository: &NewRepository,
        eligible: &[&Fileserver],
        retained: Vec<FileserverId>,
        seed: u64,
    ) -> Selection;

    /// Whether the fileserver takes new replicas at all, whatever their size.
    fn accepts_replicas(&self, fileserver: &Fileserver) -> bool;
}
