//! The point-in-time snapshot from which assignments are made.
//!
//! A snapshot is small. It has all fileservers, of which there are hundreds, but only the
//! repositories involved in the round's findings.

use std::collections::{BTreeMap, BTreeSet};

use crate::per_id::PerId;
use trued_model::ByteSize;
use trued_model::base::{BaseId, SharedBase};
use trued_model::finding::Deferral;
use trued_model::fleet::{Fileserver, Health, Inodes, Replica, ReplicaState, Repository};
use trued_model::id::{FileserverId, FindingId, RepositoryId};
use trued_model::placement::{RuleResult, Shift};

/// The fleet snapshot for one dispatch round.
#[derive(Debug, Clone, Default)]
pub struct FleetView {
    pub fileservers: BTreeMap<FileserverId, Fileserver>,
    /// Repositories involved in findings.
    pub repositories: BTreeMap<RepositoryId, RepositoryView>,
    /// What each of their replicas stores besides its Git data. Omits those that store nothing.
    pub lfs_sizes: BTreeMap<RepositoryId, ByteSize>,
    /// Bytes that live attempts are transferring to each fileserver.
    pub arriving: PerId<FileserverId, ByteSize>,
    /// Bytes about to leave each fileserver: replicas that no longer count or are being moved.
    pub leaving: PerId<FileserverId, ByteSize>,
    /// The same two in inodes.
    pub inode_flows: PerId<FileserverId, InodeFlow>,
    /// Attempts that recently used each fileserver as their source; older attempts count less.
    pub recent_sources: PerId<FileserverId, u32>,
    /// Maximum disk utilization in percent.
    pub max_utilization: i64,
    /// Lowest replication factor that a repair may set.
    pub min_replication_factor: u32,
    /// Results of the row rules, for the repositories that may gain or lose a replica.
    pub rule_results: BTreeMap<RepositoryId, Vec<RuleResult>>,
    /// The names of the relational rules.
    pub relational_rules: BTreeSet<String>,
    /// The step that those rules chose for a finding, or why they accept none.
    pub rulings: BTreeMap<FindingId, Result<Shift, Deferral>>,
    /// The fileservers that store or are receiving each base that the repositories link.
    pub base_holders: BTreeMap<BaseId, BTreeSet<FileserverId>>,
}

/// Inodes that a fileserver's last report does not reflect yet.
#[derive(Debug, Clone, Copy, Default)]
pub struct InodeFlow {
    pub arriving: i64,
    pub leaving: i64,
}

/// One repository with its replicas.
#[derive(Debug, Clone)]
pub struct RepositoryView {
    pub repository: Repository,
    /// The replicas, in any state.
    pub replicas: Vec<Replica>,
}

impl FleetView {
    /// Returns the bytes available for placement: the smaller of the reported free space and the
    /// space below the utilization limit, minus incoming transfers.
    pub fn available_bytes(&self, fileserver: &Fileserver) -> ByteSize {
        let ceiling = widen(fileserver.capacity) * i128::from(self.max_utilization) / 100;
        let below_limit = ceiling - widen(fileserver.disk_used);
        let arriving = widen(self.arriving.get(fileserver.id));
        let available = below_limit.min(widen(fileserver.disk_free)) - arriving;
        ByteSize::from_i64(i64::try_from(available.max(0)).unwrap_or(i64::MAX))
    }

    /// Returns how many more replicas the inodes suffice for, within the utilization limit and the
    /// agent's own.
    pub fn replica_slots(&self, fileserver: &Fileserver) -> u64 {
        let arriving = self.inode_flows.get(fileserver.id).arriving;
        let Inodes { total, used } = fileserver.inodes.plus(arriving);
        if total == 0 {
            return u64::MAX;
        }
        let ceiling = total.saturating_mul(self.max_utilization) / 100;
        let admitted = total.saturating_sub_unsigned(Inodes::left_by_copies(total.unsigned_abs()));
        let available = ceiling.min(admitted).saturating_sub(used);
        u64::try_from(available / Inodes::PER_REPLICA).unwrap_or(0)
    }

    /// Returns the bytes used once all transfers in flight finish. Used for balancing but not for
    /// free space, because outgoing replicas still occupy the disk.
    pub fn projected_usage(&self, fileserver: &Fileserver) -> ByteSize {
        let with_arrivals = fileserver.disk_used + self.arriving.get(fileserver.id);
        with_arrivals.saturating_sub(self.leaving.get(fileserver.id))
    }

    /// Returns the fileservers of a repository's countable replicas. A replica that no longer
    /// counts does not occupy its zone or rack.
    pub fn countable_fileservers(&self, repository: &RepositoryView) -> Vec<&Fileserver> {
        let live = repository.replicas.iter().filter(|replica| replica.state == ReplicaState::Live);
        let fileservers = live.filter_map(|replica| self.fileservers.get(&replica.fileserver_id));
        fileservers.filter(|fileserver| fileserver.counts_for_replication).collect()
    }

    /// Returns the space that a replica takes, with its LFS objects.
    pub fn replica_bytes(&self, repository: &Repository) -> ByteSize {
        repository.bytes + self.lfs_sizes.get(&repository.id).copied().unwrap_or_default()
    }

    /// Returns the results of the placement rules for a repository.
    pub fn rules_for(&self, repository: &RepositoryView) -> &[RuleResult] {
        self.rule_results.get(&repository.repository.id).map_or(&[], Vec::as_slice)
    }

    /// Returns a fileserver's display name.
    pub fn name(&self, id: FileserverId) -> String {
        self.fileservers.get(&id).map_or_else(|| id.to_string(), |server| server.name.clone())
    }
}

/// Widens a size for arithmetic that may overflow 64 bits or go negative.
fn widen(size: ByteSize) -> i128 {
    size.as_u64().into()
}

impl RepositoryView {
    pub fn replica_on(&self, fileserver: FileserverId) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.fileserver_id == fileserver)
    }

    /// Returns whether a replica serves reads and has the authoritative checksum, and so can be a
    /// copy source.
    pub fn is_authoritative(&self, replica: &Replica) -> bool {
        replica.is_authoritative(&self.repository)
    }

    /// Returns the base that a new replica can get from a copy source.
    pub fn base(&self) -> Option<SharedBase> {
        let sources = self.replicas.iter().filter(|replica| self.is_authoritative(replica));
        sources.filter_map(|replica| replica.base).max_by_key(|base| (base.bytes, base.id))
    }
}

/// Returns whether a fileserver is online and has its original root directory.
pub fn is_available(fileserver: &Fileserver) -> bool {
    fileserver.health == Health::Online && fileserver.empty_since.is_none()
}

/// Work in flight for one repair, at one point in a dispatch round. The fleet snapshot excludes
/// attempts scheduled earlier in the same round. The scheduler exposes them through this trait, so
/// that assignments avoid fileservers at their limits when others are available.
pub trait InFlightLoad {
    /// Returns the bytes that this round has assigned to a fileserver, in addition to the snapshot.
    fn incoming_bytes(&self, id: FileserverId) -> ByteSize;

    /// Returns the number of transfers that bring those bytes.
    fn incoming_replicas(&self, _id: FileserverId) -> u32 {
        0
    }

    /// Returns the fileservers to which this round has assigned a copy that brings a base.
    fn base_receivers(&self, _base: BaseId) -> BTreeSet<FileserverId> {
        BTreeSet::new()
    }

    /// Returns the number of attempts of any repair that involve a fileserver.
    fn active_attempts(&self, id: FileserverId) -> u32;

    /// Live attempts, including this round's, that use a fileserver as their source.
    fn source_attempts(&self, _id: FileserverId) -> u32 {
        0
    }

    /// Returns the limit that keeps a fileserver from another attempt of this repair, if any.
    fn limit_deferral(&self, id: FileserverId) -> Option<Deferral>;

    /// Returns whether a fileserver is at a limit. Called for every fileserver in every assignment,
    /// so it need not build a deferral.
    fn is_at_limit(&self, fileserver: &Fileserver) -> bool {
        self.limit_deferral(fileserver.id).is_some()
    }
}

/// No work in flight.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoLoad;

impl InFlightLoad for NoLoad {
    fn incoming_bytes(&self, _: FileserverId) -> ByteSize {
        ByteSize::ZERO
    }

    fn active_attempts(&self, _: FileserverId) -> u32 {
        0
    }

    fn limit_deferral(&self, _: FileserverId) -> Option<Deferral> {
        None
    }
}
