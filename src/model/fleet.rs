//! Database records of racks, fileservers, repositories and replicas.

use super::checksum::Checksum;
use super::grant::Endpoint;
use super::id::{FileserverId, RackId, RepositoryId};
use super::key::PublicKey;
use super::{DurationMs, Timestamp};
use crate::words;
use serde::{Deserialize, Serialize};

words!(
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

words!(
    /// The observed state of a fileserver. Set only by heartbeats.
    Health, "health" {
        /// The last status request succeeded.
        Online = "online",
        /// One status request failed. The fileserver is polled every second.
        Suspect = "suspect",
        /// Three status requests failed.
        Offline = "offline",
    }
);

words!(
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

words!(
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

words!(
    /// The requests that a repository can serve. The view `repository_health` defines it.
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

words!(
    /// The hash algorithm of a repository's object IDs.
    ObjectFormat, "object format" {
        /// 20 bytes; Git's default.
        Sha1 = "sha1",
        /// 32 bytes.
        Sha256 = "sha256",
    }
);

/// Maximum replication factor that the database stores.
pub const MAX_REPLICATION_FACTOR: u32 = 64;

/// Maximum length of a repository name in bytes.
pub const MAX_REPOSITORY_NAME_LEN: usize = 512;

/// Returns whether `name` is a valid repository name. Rejects names that could be mistaken for a
/// file path, an ID or a location.
#[must_use]
pub fn is_repository_name(name: &str) -> bool {
    !name.is_empty()
        && name.len() <= MAX_REPOSITORY_NAME_LEN
        && name.split('/').all(|part| !part.is_empty() && part != "." && part != "..")
        && !name.chars().any(|c| c.is_control() || c == '@')
        && name.parse::<i64>().is_err()
}

impl ObjectFormat {
    /// Returns the length of an object ID in hexadecimal digits.
    #[must_use]
    pub const fn hex_len(self) -> usize {
        match self {
            Self::Sha1 => 40,
            Self::Sha256 => 64,
        }
    }
}

/// Returns the write quorum for a voter count `n`: ⌊n/2⌋ + 1.
#[must_use]
pub const fn quorum(voter_count: u32) -> u32 {
    voter_count / 2 + 1
}

/// The database record of a fileserver.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Fileserver {
    /// Fileserver ID.
    pub id: FileserverId,
    /// Name, unique in the fleet.
    pub name: String,
    /// Rack ID.
    pub rack_id: RackId,
    /// Rack name.
    pub rack: String,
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
    pub offline_ms: DurationMs,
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
    pub capacity: i64,
    /// Bytes of `capacity` in use.
    pub disk_used: i64,
    /// Bytes available for new replicas.
    pub disk_free: i64,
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
    /// Version of the agent.
    pub agent_version: Option<String>,
    /// Version of the agent's git.
    pub git_version: Option<String>,
    /// Highest inventory generation that was compared.
    pub inventory_generation: i64,
    /// When the last status was received.
    pub seen_at: Option<Timestamp>,
}

impl Fileserver {
    /// Returns the address and keys for calling the agent.
    #[must_use]
    pub fn endpoint(&self) -> Endpoint {
        Endpoint { name: self.name.clone(), url: self.url.clone(), keys: self.keys.clone() }
    }
}

/// The database record of a repository.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Repository {
    /// Repository ID.
    pub id: RepositoryId,
    /// User-visible name.
    pub name: String,
    /// Hash algorithm of its object IDs.
    pub object_format: ObjectFormat,
    /// Size of one replica in bytes, as last measured.
    pub bytes: i64,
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
    /// When the repository was removed.
    pub removed_at: Option<Timestamp>,
}

/// The database record of a replica: one repository on one fileserver.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Replica {
    /// Repository ID.
    pub repository_id: RepositoryId,
    /// Fileserver ID.
    pub fileserver_id: FileserverId,
    /// Lifecycle state.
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
    pub bytes: i64,
    /// Time of the last verification. `None` if it was never verified or has since been found
    /// faulty.
    pub verified_at: Option<Timestamp>,
    /// Corruption reported by git. The replica has no checksum until it is rebuilt.
    pub corruption: Option<String>,
    /// In state `creating`, the source fileserver from which an interrupted copy resumes.
    pub copied_from: Option<FileserverId>,
}

impl Replica {
    /// Whether the replica serves reads and has the authoritative refs of `repository`.
    ///
    /// The two rows come from separate queries. If a push committed between them, the replica has a
    /// newer version and the checksums are not comparable.
    #[must_use]
    pub fn is_authoritative(&self, repository: &Repository) -> bool {
        matches!(self.state, ReplicaState::Live | ReplicaState::Leaving)
            && self.in_sync
            && self.checksum.is_some()
            && (self.checksum == repository.checksum || self.version > Some(repository.version))
    }
}
