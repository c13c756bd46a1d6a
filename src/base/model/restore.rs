//! Decides whether a repository without a valid replica may be rebuilt without an admin.
//!
//! The result must have the authoritative checksum, so it loses no push that the database knows.
//! These checks cover the pushes that the database may not know.

use crate::id::FileserverId;

/// What is known about a replica after its agent was asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaReport {
    /// Exists, but may be damaged or have other refs. It last committed this version.
    Present {
        version: i64,
    },
    Missing,
    /// Its fileserver is offline and was declared lost.
    Lost,
    /// Its agent did not answer, or has another storage root. The replica may be intact.
    Unknown,
}

/// Why a repository is not rebuilt automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreObstacle {
    OpenPush,
    ReplicaAhead,
    BackupAhead,
    UnconfirmedRecovery,
    UnknownReplica(FileserverId),
}

/// The state of a repository, as far as the decision depends on it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreEvidence {
    /// The authoritative version.
    pub version: i64,
    pub has_open_push: bool,
    /// Whether a replica was found to be ahead earlier. It may have been lost since.
    pub is_database_behind: bool,
    /// Whether the fleet was recovered, and no admin has confirmed the result.
    pub is_unconfirmed: bool,
    pub replicas: Vec<(FileserverId, ReplicaReport)>,
}

impl RestoreEvidence {
    /// Checks that a replica may be rebuilt from what the replicas still have.
    pub fn check_salvage(&self) -> Result<(), RestoreObstacle> {
        if self.has_open_push {
            return Err(RestoreObstacle::OpenPush);
        }
        if self.is_database_behind || self.highest_version() > self.version {
            return Err(RestoreObstacle::ReplicaAhead);
        }
        Ok(())
    }

    /// Checks that a backup whose newest point has `backup_version` may be used as well.
    pub fn check_backup(&self, backup_version: i64) -> Result<(), RestoreObstacle> {
        self.check_salvage()?;
        let unknown = self.replicas.iter().find(|(_, report)| *report == ReplicaReport::Unknown);
        if let Some((fileserver, _)) = unknown {
            return Err(RestoreObstacle::UnknownReplica(*fileserver));
        }
        if self.is_unconfirmed {
            return Err(RestoreObstacle::UnconfirmedRecovery);
        }
        if backup_version > self.version {
            return Err(RestoreObstacle::BackupAhead);
        }
        Ok(())
    }

    /// Returns the version at which an admin's restore makes older refs authoritative. It skips
    /// one, because a replica that returns may have committed the push that the restore aborts.
    pub fn version_after_rewind(&self, backup_version: i64) -> i64 {
        self.highest_version().max(backup_version).saturating_add(2)
    }

    /// Returns the fileservers that have something to salvage, with their replicas' versions.
    pub fn present(&self) -> impl Iterator<Item = (FileserverId, i64)> {
        self.replicas.iter().filter_map(|(fileserver, report)| match report {
            ReplicaReport::Present { version } => Some((*fileserver, *version)),
            ReplicaReport::Missing | ReplicaReport::Lost | ReplicaReport::Unknown => None,
        })
    }

    fn highest_version(&self) -> i64 {
        self.present().map(|(_, version)| version).fold(self.version, i64::max)
    }
}
