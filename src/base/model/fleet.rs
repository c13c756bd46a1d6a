//! Database records of racks, fileservers, repositories and replicas.

use crate::base::{BaseId, SharedBase};
use crate::checksum::Checksum;
use crate::grant::Endpoint;
use crate::id::{FileserverId, RackId, RepositoryId};
use crate::key::PublicKey;
use crate::sql::{AgentKeys, EngineRow};
use crate::{ByteSize, Millis, Timestamp, keyword_enum};
use serde::{Deserialize, Serialize};
use sqlx::FromRow;

pub use crate::object_format::ObjectFormat;

keyword_enum!(
    /// The desired state of a fileserver. Set only by operators.
    Intent, "intent" {
        /// Accepts new replicas, reads and pushes.
        Serve = "serve",
        /// Accepts no new replicas or long reads. Existing replicas remain and still count.
        Quiesce = "quiesce",
        /// Like quiesce, but the replicas no longer count. They are re-replicated elsewhere and
        /// then removed.
        Evacuate = "evacuate",
        /// Leave the fleet.
        Retire = "retire",
    }
);

keyword_enum!(
    /// The observed state of a fileserver. Set only by heartbeats.
    Health, "health" {
        /// The last status request succeeded.
        Online = "online",
        /// One status request failed. The fileserver is polled again shortly.
        Suspect = "suspect",
        /// Three status requests failed.
        Offline = "offline",
    }
);

keyword_enum!(
    /// The condition of a fileserver's disk, as its agent reports it.
    DiskState, "disk state" {
        /// Accepts writes and has space.
        Ok = "ok",
        /// Less than a tenth of its bytes or inodes is free.
        NearlyFull = "nearly-full",
        /// Has no bytes or no inodes left for new objects. Reads and ref deletions still work.
        Full = "full",
        /// Rejects writes for another reason, such as a read-only file system or an I/O error.
        Failing = "failing",
    }
);

keyword_enum!(
    /// Lifecycle state of a replica.
    ReplicaState, "replica state" {
        /// Being copied. Does not serve reads, vote or count towards the replication factor.
        Creating = "creating",
        /// Serves reads, accepts pushes, votes and counts towards the replication factor.
        Live = "live",
        /// Serves reads, accepts pushes and votes, but no longer counts.
        Leaving = "leaving",
        /// Being removed. No longer votes.
        Removing = "removing",
    }
);

keyword_enum!(
    /// The requests that a repository can serve. The view `repository_redundancy` defines it.
    Availability, "availability" {
        /// Has as many healthy replicas as its replication factor.
        Healthy = "healthy",
        /// Lacks a healthy replica, but accepts reads and pushes.
        Degraded = "degraded",
        /// Accepts reads, but fewer replicas than its write quorum can accept a push.
        ReadOnly = "read-only",
        /// Has no healthy replica.
        Unavailable = "unavailable",
    }
);

/// Maximum replication factor that the database stores.
pub const MAX_REPLICATION_FACTOR: u32 = 64;

/// Maximum length of a repository name in bytes.
pub const MAX_REPOSITORY_NAME_LEN: usize = 512;

/// Returns whether `name` is a valid repository name. Rejects names that could be mistaken for a
/// file path, an ID or a location.
pub fn is_repository_name(name: &str) -> bool {
    !name.is_empty()
        && name.len() <= MAX_REPOSITORY_NAME_LEN
        && name.split('/').all(|part| !part.is_empty() && part != "." && part != "..")
        && !name.chars().any(|c| c.is_control() || c == '@')
        && name.parse::<i64>().is_err()
}

/// The start of the URLs of the content API. Repositories that already have such a name keep it.
pub const RESERVED_NAME_PREFIX: &str = "api/";

/// Returns the write quorum for a voter count: a strict majority.
pub const fn quorum(voter_count: u32) -> u32 {
    voter_count / 2 + 1
}

/// The database record of a fileserver.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Fileserver {
    pub id: FileserverId,
    /// Name, unique in the fleet.
    pub name: String,
    pub rack_id: RackId,
    pub rack: String,
    /// The zone of its rack. Racks without one together form the unnamed zone.
    pub zone: Option<String>,
    /// Base URL of the agent, without a trailing slash.
    pub url: String,
    /// Keys that the agent may present: one, two during a rotation, or none if it was revoked.
    pub keys: Vec<PublicKey>,
    /// The state requested by the operator.
    pub intent: Intent,
    /// The last observed state.
    pub health: Health,
    /// When `health` last changed.
    pub health_since: Timestamp,
    /// Accumulated offline time, so that flapping does not reset the grace period.
    pub offline_ms: Millis,
    /// Whether its live replicas count towards the replication factor.
    pub counts_for_replication: bool,
    /// When its root directory was found to differ from the one that stored its replicas.
    pub empty_since: Option<Timestamp>,
    /// Start ID of the agent process whose inventory was last compared.
    pub compared_start_id: Option<String>,
    /// Start ID of the current agent process.
    pub start_id: Option<String>,
    /// ID of the agent's root directory, generated when the directory was initialized.
    pub root_id: Option<String>,
    /// Path of the root directory as reported by the agent. For display only.
    pub root: Option<String>,
    /// Bytes that the agent may use; 0 before the first status.
    pub capacity: ByteSize,
    /// Bytes of `capacity` in use.
    pub disk_used: ByteSize,
    /// Bytes available for new replicas.
    pub disk_free: ByteSize,
    pub inodes: Inodes,
    /// The last reported condition of its disk.
    pub disk_state: DiskState,
    /// The last reported self-test failure, if any.
    pub self_test_error: Option<String>,
    /// Load average over one minute, in thousandths.
    pub load: i64,
    /// Number of running git processes.
    pub processes: i64,
    /// Number of reads running for more than a minute.
    pub long_reads: i64,
    /// Placement weight in percent. 100 is normal.
    pub weight: i64,
    pub agent_version: Option<String>,
    /// Version of the agent's git.
    pub git_version: Option<String>,
    /// Highest inventory generation that was compared.
    pub inventory_generation: i64,
    /// Progress of the agent's first inventory scan, while it is unfinished.
    pub first_scan_percent: Option<i64>,
    /// When the last status was received.
    pub seen_at: Option<Timestamp>,
}

impl<R: EngineRow> FromRow<'_, R> for Fileserver {
    fn from_row(row: &R) -> sqlx::Result<Self> {
        Ok(Self {
            id: row.read("id")?,
            name: row.read("name")?,
            rack_id: row.read("rack_id")?,
            rack: row.read("rack")?,
            zone: row.read("zone")?,
            url: row.read("url")?,
            keys: AgentKeys::from_row(row)?.0,
            intent: row.read("intent")?,
            health: row.read("health")?,
            health_since: row.read("health_since")?,
            offline_ms: row.read("offline_ms")?,
            counts_for_replication: row.read("counts_for_replication")?,
            empty_since: row.read("empty_since")?,
            compared_start_id: row.read("compared_start_id")?,
            start_id: row.read("start_id")?,
            root_id: row.read("root_id")?,
            root: row.read("root")?,
            capacity: row.read("capacity")?,
            disk_used: row.read("disk_used")?,
            disk_free: row.read("disk_free")?,
            inodes: Inodes { total: row.read("inodes_total")?, used: row.read("inodes_used")? },
            disk_state: row.read("disk_state")?,
            self_test_error: row.read("self_test_error")?,
            load: row.read("load")?,
            processes: row.read("processes")?,
            long_reads: row.read("long_reads")?,
            weight: row.read("weight")?,
            agent_version: row.read("agent_version")?,
            git_version: row.read("git_version")?,
            inventory_generation: row.read("inventory_generation")?,
            first_scan_percent: row.read("first_scan_percent")?,
            seen_at: row.read("seen_at")?,
        })
    }
}

impl Fileserver {
    /// Returns the address and keys for calling the agent.
    pub fn endpoint(&self) -> Endpoint {
        Endpoint { name: self.name.clone(), url: self.url.clone(), keys: self.keys.clone() }
    }
}

/// The inodes of a fileserver. Both numbers are 0 if its file system has no limit on them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Inodes {
    /// Inodes that are in use or available.
    pub total: i64,
    /// Inodes in use.
    pub used: i64,
}

impl Inodes {
    /// The most that a new replica takes besides its object files: 7 directories and 3 files in it,
    /// 4 files beside it, 2 in the journal, and 4 shard directories.
    pub const WITHOUT_OBJECTS: i64 = 20;

    /// What plans assume for a replica, with 12 for a few packs and their indexes. It errs high,
    /// because too low a figure starts moves that cannot finish. Migrations are frozen, so the view
    /// `fileserver_flows` has a copy, which a test compares.
    pub const PER_REPLICA: i64 = Self::WITHOUT_OBJECTS + 12;

    /// Returns how many of `total` inodes an agent keeps for journals and locks.
    pub fn margin(total: u64) -> u64 {
        (total / 100).clamp(32, 10_000)
    }

    /// Returns how many of `total` inodes copies leave free. Pushes may use all but the margin.
    pub fn left_by_copies(total: u64) -> u64 {
        3 * Self::margin(total)
    }

    #[must_use]
    pub const fn plus(self, inodes: i64) -> Self {
        Self { used: self.used.saturating_add(inodes), ..self }
    }

    /// Returns the used share, from 0 to 100.
    pub fn percent(self) -> i64 {
        crate::units::percent(self.used, self.total)
    }

    /// Returns the utilization in percent of a disk with these inodes: that of its scarcer
    /// resource.
    pub fn utilization(self, used: ByteSize, capacity: ByteSize) -> i64 {
        used.percent_of(capacity).max(self.percent())
    }
}

/// The database record of a repository.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Repository {
    pub id: RepositoryId,
    /// User-visible name.
    pub name: String,
    /// Hash algorithm of its object IDs.
    pub object_format: ObjectFormat,
    /// Size of one replica in bytes, as last measured.
    pub bytes: ByteSize,
    /// The replication factor: the desired number of countable replicas.
    pub replication_factor: u32,
    /// The voter count, from which the write quorum is computed.
    pub voter_count: u32,
    /// Incremented by each committed batch of pushes. Starts at 1.
    pub version: i64,
    /// The authoritative checksum, which every replica should match.
    pub checksum: Option<Checksum>,
    /// Highest epoch assigned to a push.
    pub push_epoch: i64,
    /// Highest epoch assigned to a repair.
    pub repair_epoch: i64,
    /// Pushes are rejected until this time.
    pub write_lock_until: Option<Timestamp>,
    /// Version of its [record](crate::record), or 0 if a rebuild found none.
    pub record_version: i64,
    /// When the repository was removed.
    pub removed_at: Option<Timestamp>,
}

impl Repository {
    /// Whether fewer of its `replicas` can serve reads and accept pushes than the replication
    /// factor demands. Unlike in goals, one that is being evacuated counts, because it does both.
    pub fn lacks_replicas<'a>(
        &self,
        replicas: &[Replica],
        fileserver: impl Fn(FileserverId) -> Option<&'a Fileserver>,
    ) -> bool {
        let is_usable = |host: &Fileserver| {
            host.health != Health::Offline
                && host.empty_since.is_none()
                && matches!(host.disk_state, DiskState::Ok | DiskState::NearlyFull)
        };
        let usable = replicas.iter().filter(|replica| {
            replica.is_authoritative(self)
                && fileserver(replica.fileserver_id).is_some_and(is_usable)
        });
        usable.count() < self.replication_factor as usize
    }
}

impl<R: EngineRow> FromRow<'_, R> for Repository {
    fn from_row(row: &R) -> sqlx::Result<Self> {
        Ok(Self {
            id: row.read("id")?,
            name: row.read("name")?,
            object_format: row.read("object_format")?,
            bytes: row.read("bytes")?,
            replication_factor: row.read_u32("replication_factor")?,
            voter_count: row.read_u32("voter_count")?,
            version: row.read("version")?,
            checksum: row.read_checksum("checksum")?,
            push_epoch: row.read("push_epoch")?,
            repair_epoch: row.read("repair_epoch")?,
            write_lock_until: row.read("write_lock_until")?,
            record_version: row.read("record_version")?,
            removed_at: row.read("removed_at")?,
        })
    }
}

/// The database record of a replica: one repository on one fileserver.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Replica {
    pub repository_id: RepositoryId,
    pub fileserver_id: FileserverId,
    pub state: ReplicaState,
    /// Last known version.
    pub version: Option<i64>,
    /// Last computed checksum, or `None` if it is unknown or the replica is corrupt.
    pub checksum: Option<Checksum>,
    /// Whether `checksum` matches the authoritative checksum.
    pub in_sync: bool,
    /// When the replica went out of sync.
    pub out_of_sync_since: Option<Timestamp>,
    /// Bytes on disk.
    pub bytes: ByteSize,
    /// Time of the last verification. `None` if it was never verified or has since been found
    /// faulty.
    pub verified_at: Option<Timestamp>,
    /// Corruption reported by git. The replica has no checksum until it is rebuilt.
    pub corruption: Option<String>,
    /// In state `creating`, the source fileserver from which an interrupted copy resumes.
    pub copied_from: Option<FileserverId>,
    /// The base that the replica links. `bytes` includes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<SharedBase>,
}

impl<R: EngineRow> FromRow<'_, R> for Replica {
    fn from_row(row: &R) -> sqlx::Result<Self> {
        let base_id: Option<BaseId> = row.read("base_id")?;
        let shared_bytes = row.read("shared_bytes")?;
        Ok(Self {
            repository_id: row.read("repository_id")?,
            fileserver_id: row.read("fileserver_id")?,
            state: row.read("state")?,
            version: row.read("version")?,
            checksum: row.read_checksum("checksum")?,
            in_sync: row.read("in_sync")?,
            out_of_sync_since: row.read("out_of_sync_since")?,
            bytes: row.read("bytes")?,
            verified_at: row.read("verified_at")?,
            corruption: row.read("corruption")?,
            copied_from: row.read("copied_from")?,
            base: base_id.map(|id| SharedBase { id, bytes: shared_bytes }),
        })
    }
}

impl Replica {
    /// Whether the replica serves reads and has the authoritative refs of `repository`.
    ///
    /// The two rows come from separate queries. If a push committed between them, the replica has a
    /// newer version and the checksums are not comparable.
    pub fn is_authoritative(&self, repository: &Repository) -> bool {
        matches!(self.state, ReplicaState::Live | ReplicaState::Leaving)
            && self.in_sync
            && self.checksum.is_some()
            && (self.checksum == repository.checksum || self.version > Some(repository.version))
    }
}
