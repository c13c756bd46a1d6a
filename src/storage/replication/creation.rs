//! Creates repositories, for imports and for first pushes.
//!
//! A creation has three phases. Its fileservers are chosen and recorded as the name's only import.
//! The replicas are then written: by the client of an import, or empty by [`RepositoryCreator`].
//! Finally, one transaction makes the repository visible once a quorum has the same checksum.
//! Whoever finds an unfinished import of the name continues it.

mod on_push;
mod quota;

pub use on_push::{CreateError, RepositoryCreator};
pub use quota::CreationQuota;

use trued_db::Database;
use trued_db::repositories::{self, Import};
use trued_model::ByteSize;
use trued_model::checksum::Checksum;
use trued_model::finding::Deferral;
use trued_model::fleet::{Fileserver, quorum};
use trued_model::id::FileserverId;
use trued_model::placement::{NewRepository, Placement};
use trued_model::rng::stable_hash;
use trued_runtime::clock;

/// Fewer replicas than the write quorum can be placed, or agree on the refs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NoQuorum {
    pub available: usize,
    pub replication_factor: u32,
    /// Why no further replica can be placed. `None` if placement is not what failed.
    pub cause: Option<Deferral>,
}

impl NoQuorum {
    /// Returns the write quorum.
    pub fn needed(&self) -> u32 {
        quorum(self.replication_factor)
    }
}

fn require_quorum(available: usize, replication_factor: u32) -> Result<(), NoQuorum> {
    if available < quorum(replication_factor) as usize {
        return Err(NoQuorum { available, replication_factor, cause: None });
    }
    Ok(())
}

/// Chooses and records the fileservers of one new repository.
#[derive(Debug)]
pub struct Creation<'a> {
    repository: NewRepository,
    placement: &'a dyn Placement,
    eligible: Vec<&'a Fileserver>,
}

impl<'a> Creation<'a> {
    pub fn new(
        repository: NewRepository,
        placement: &'a dyn Placement,
        fleet: &'a [Fileserver],
    ) -> Self {
        Self { repository, placement, eligible: fleet.iter().collect() }
    }

    /// Rules out fileservers for a reason that the database does not show, such as a disk that has
    /// just rejected a write.
    pub fn exclude(&mut self, is_excluded: impl Fn(&Fileserver) -> bool) {
        self.eligible.retain(|fileserver| !is_excluded(fileserver));
    }

    /// Chooses the fileservers, starting with `retained`. Records nothing.
    pub fn place(&self, retained: Vec<FileserverId>) -> Result<Vec<FileserverId>, NoQuorum> {
        // Randomness only breaks ties, so the name and the time are a sufficient seed.
        let seed = stable_hash(&self.repository.name) ^ clock::now().as_millis().unsigned_abs();
        let selection = self.placement.choose(&self.repository, &self.eligible, retained, seed);
        match require_quorum(selection.fileservers.len(), self.repository.replication_factor) {
            Ok(()) => Ok(selection.fileservers),
            Err(no_quorum) => Err(NoQuorum { cause: selection.shortfall, ..no_quorum }),
        }
    }

    /// Records the import. If the name already has one, returns that instead and adopts its
    /// replication factor. The caller must check that its object format fits.
    ///
    /// # Errors
    /// [`trued_db::DatabaseError::Rejected`] if the repository exists.
    pub async fn begin(
        &mut self,
        db: &Database,
        fileservers: &[FileserverId],
    ) -> trued_db::Result<Import> {
        let repository = &self.repository;
        let import = repositories::plan_import(
            db,
            &repository.name,
            repository.object_format,
            repository.replication_factor,
            repository.bytes,
            fileservers,
        )
        .await?;
        self.repository.replication_factor = import.replication_factor;
        Ok(import)
    }

    /// Returns new fileservers for an import if one of its own is excluded or not usable. The
    /// others are retained, because they may already have all the data. Records nothing.
    pub fn replace_unusable(
        &self,
        import: &Import,
        is_usable: impl Fn(&Fileserver) -> bool,
    ) -> Result<Option<Vec<FileserverId>>, NoQuorum> {
        let mut retained = import.fileservers.clone();
        retained.retain(|id| {
            self.eligible.iter().any(|fileserver| fileserver.id == *id && is_usable(fileserver))
        });
        if retained.len() == import.fileservers.len() {
            return Ok(None);
        }
        self.place(retained).map(Some)
    }
}

/// A replica that an agent has written for an import.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WrittenReplica {
    pub fileserver: FileserverId,
    pub checksum: Checksum,
    pub bytes: ByteSize,
}

/// A quorum of written replicas that have the same refs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Agreement {
    pub checksum: Checksum,
    /// Each replica's fileserver and its size.
    pub replicas: Vec<(FileserverId, ByteSize)>,
}

impl Agreement {
    /// Finds the largest group of replicas with one checksum.
    pub fn find(written: &[WrittenReplica], replication_factor: u32) -> Result<Self, NoQuorum> {
        let groups = written.iter().map(|&WrittenReplica { checksum, .. }| {
            let same = written.iter().filter(|replica| replica.checksum == checksum);
            let replicas = same.map(|replica| (replica.fileserver, replica.bytes)).collect();
            Self { checksum, replicas }
        });
        let Some(largest) = groups.max_by_key(|group| group.replicas.len()) else {
            return Err(NoQuorum { available: 0, replication_factor, cause: None });
        };
        require_quorum(largest.replicas.len(), replication_factor)?;
        Ok(largest)
    }
}
