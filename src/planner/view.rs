//! The point-in-time snapshot from which plans are made.
//!
//! A snapshot is small. It has all fileservers, of which there are hundreds, but only the
//! repositories involved in the round's findings and live attempts.

use trued_model::fleet::{Fileserver, Health, Replica, ReplicaState, Repository};
use trued_model::id::{FileserverId, RackId, RepositoryId};
use trued_model::per_id::PerId;
use std::collections::BTreeMap;

/// The fleet snapshot for one dispatch round.
#[derive(Debug, Clone, Default)]
pub struct FleetView {
    /// All fileservers.
    pub fileservers: BTreeMap<FileserverId, Fileserver>,
    /// Repositories involved in findings or live attempts.
    pub repositories: BTreeMap<RepositoryId, RepositoryView>,
    /// Bytes that live attempts are transferring to each fileserver.
    pub arriving: PerId<FileserverId, i64>,
    /// Bytes about to leave each fileserver: replicas that no longer count or are being moved.
    pub leaving: PerId<FileserverId, i64>,
    /// Attempts that recently used each fileserver as their source; older attempts count less.
    pub recent_sources: PerId<FileserverId, u32>,
    /// Maximum disk utilization in percent.
    pub fill_limit: i64,
}

/// One repository with its replicas.
#[derive(Debug, Clone)]
pub struct RepositoryView {
    /// The repository.
    pub repository: Repository,
    /// The replicas, in any state.
    pub replicas: Vec<Replica>,
}

impl FleetView {
    /// Returns the bytes available for placement: the smaller of the reported free space and the
    /// space below the fill limit, minus incoming transfers. Never negative.
    #[must_use]
    pub fn available_bytes(&self, fileserver: &Fileserver) -> i64 {
        let ceiling = i128::from(fileserver.capacity) * i128::from(self.fill_limit) / 100;
        let below_limit = ceiling - i128::from(fileserver.disk_used);
        let arriving = self.arriving.get(fileserver.id);
        let available_bytes = below_limit.min(i128::from(fileserver.disk_free)) - i128::from(arriving);
        i64::try_from(available_bytes.max(0)).unwrap_or(i64::MAX)
    }

    /// Returns the bytes used once all transfers in flight finish. Used for balancing but not for
    /// free space, because outgoing replicas still occupy the disk.
    #[must_use]
    pub fn projected_usage(&self, fileserver: &Fileserver) -> i128 {
        let sum = |sums: &PerId<FileserverId, i64>| i128::from(sums.get(fileserver.id));
        (i128::from(fileserver.disk_used) + sum(&self.arriving) - sum(&self.leaving)).max(0)
    }

    /// Counts a repository's countable replicas per rack. A replica that no longer counts does not
    /// occupy its rack.
    #[must_use]
    pub fn replicas_per_rack(&self, repository: &RepositoryView) -> BTreeMap<RackId, u32> {
        let mut racks = BTreeMap::new();
        for replica in repository.replicas.iter().filter(|entry| entry.state == ReplicaState::Live) {
            if let Some(fileserver) = self.fileservers.get(&replica.fileserver_id).filter(|entry| entry.counts_for_replication) {
                *racks.entry(fileserver.rack_id).or_insert(0) += 1;
            }
        }
        racks
    }

    /// Returns a fileserver's display name.
    #[must_use]
    pub fn name(&self, id: FileserverId) -> String {
        self.fileservers.get(&id).map_or_else(|| id.to_string(), |entry| entry.name.clone())
    }
}

impl RepositoryView {
    /// Returns the replica on a fileserver.
    #[must_use]
    pub fn replica_on(&self, fileserver: FileserverId) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.fileserver_id == fileserver)
    }

    /// Returns whether a replica serves reads and has the authoritative checksum, and so can be a
    /// copy source.
    #[must_use]
    pub fn is_authoritative(&self, replica: &Replica) -> bool {
        replica.is_authoritative(&self.repository)
    }
}

/// Returns whether a fileserver is online and has its original root directory.
#[must_use]
pub fn is_available(fileserver: &Fileserver) -> bool {
    fileserver.health == Health::Online && fileserver.empty_since.is_none()
}
