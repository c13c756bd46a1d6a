//! API types for repositories and their replicas.

use crate::operation::{mutation, operations};
use crate::{BackupStatus, ChangeResponse, MirrorDetails, PageQuery, QuarantinedReplicaDetails};
use serde::{Deserialize, Serialize};
use trued_db::report::rows::LaggingReplicaRow;
use trued_model::backup_restore::ExistingRepository;
use trued_model::fleet::{Availability, ObjectFormat, ReplicaState};
use trued_model::id::RepositoryId;
use trued_model::labels::Labels;
use trued_model::{ByteSize, Timestamp};
use utoipa::ToSchema;

operations! {
    enum RepositoryOperation;

    ListRepositories {
        id: "repositories_list",
        summary: "List repositories by name",
        method: Get,
        path: "/repositories",
        role: Viewer,
        request: Query<RepositoryQuery>,
        response: RepositoryList,
    }

    GetRepository(name: String) {
        id: "repositories_show",
        summary: "Get a repository with its replicas",
        method: Get,
        path: "/repositories/{name}",
        role: Viewer,
        response: RepositoryDetails,
    }

    ListLaggingReplicas {
        id: "repositories_lagging",
        summary: "List out-of-sync replicas",
        method: Get,
        path: "/lagging-replicas",
        role: Viewer,
        request: Query<PageQuery>,
        response: LaggingReplicaList,
    }

    ScrubRepository(name: String) {
        id: "repositories_scrub",
        summary: "Scrub all replicas now",
        method: Post,
        path: "/repositories/{name}/scrub",
        role: Operator,
        request: Json<ScrubRequest>,
        response: ChangeResponse,
    }

    SetReplicationFactor(name: String) {
        id: "repositories_set_replication_factor",
        summary: "Set a repository's replication factor",
        method: Put,
        path: "/repositories/{name}/replication-factor",
        role: Operator,
        request: Json<SetReplicationFactorRequest>,
        response: ChangeResponse,
    }

}

/// Filter and pagination parameters of the repository list.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RepositoryQuery {
    /// The `next` value of the previous page. Empty for the first page.
    #[serde(default)]
    pub after: String,
    /// Maximum number of repositories to return.
    pub limit: Option<i64>,
    /// Return only under-replicated repositories.
    #[serde(default)]
    pub under_replicated: bool,
    /// Return removed repositories instead of active ones.
    #[serde(default)]
    pub removed: bool,
}

/// A page of repositories.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RepositoryList {
    /// Repositories, sorted by name, or by ID if filtered. A page of under-replicated repositories
    /// can be short or empty although more follow.
    pub repositories: Vec<RepositorySummary>,
    /// Value of `after` for the next page; null on the last page.
    pub next: Option<String>,
}

/// A page of replicas that are out of sync.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LaggingReplicaList {
    /// Replicas, sorted by repository ID and fileserver ID.
    pub replicas: Vec<LaggingReplicaRow>,
    /// Value of `after` for the next page; null on the last page.
    pub next: Option<String>,
}

/// Summary of a repository.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RepositorySummary {
    /// Repository ID.
    pub id: RepositoryId,
    /// Repository name.
    pub name: String,
    /// The repository's Git object format.
    pub object_format: ObjectFormat,
    /// Replication factor.
    pub replication_factor: u32,
    /// Number of replicas that count towards the replication factor.
    pub countable: u32,
    /// Number of those replicas that are in sync on an online fileserver.
    pub healthy: u32,
    /// Number of voters in a push.
    pub voter_count: u32,
    /// Incremented by each committed batch of pushes.
    pub version: i64,
    /// Size of one replica.
    pub bytes: ByteSize,
    /// The requests that it can serve; null if it was removed.
    #[serde(default)]
    pub availability: Option<Availability>,
    /// Whether `availability` is degraded or worse. An evacuation alone does not cause this.
    pub under_replicated: bool,
    /// When the repository was removed. Only in the list of removed repositories.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removed_at: Option<Timestamp>,
}

/// A repository with its replicas.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RepositoryDetails {
    /// Repository ID.
    pub id: RepositoryId,
    /// Repository name.
    pub name: String,
    /// The requests that it can serve; null if it was removed.
    #[serde(default)]
    pub availability: Option<Availability>,
    /// Git clone URL; null if no router URL is configured or the repository was removed.
    #[serde(default)]
    pub clone_url: Option<String>,
    /// Clone URL for SSH; null if no SSH URL is configured or the repository was removed.
    #[serde(default)]
    pub ssh_url: Option<String>,
    /// Labels, for goals to select on.
    pub labels: Labels,
    /// Replication factor.
    pub replication_factor: u32,
    /// Number of voters in a push.
    pub voter_count: u32,
    /// Incremented by each committed batch of pushes.
    pub version: i64,
    /// The authoritative checksum, in display form.
    pub checksum: Option<String>,
    /// When the repository was created, or restored from a backup or from the disks.
    #[serde(default)]
    pub created_at: Option<Timestamp>,
    /// Time of the last push; null if none is known.
    #[serde(default)]
    pub last_pushed_at: Option<Timestamp>,
    /// Time of the last read by a client, up to an hour early; null if none is known.
    #[serde(default)]
    pub last_read_at: Option<Timestamp>,
    /// The latest of the creation, an undelete, a push and a read.
    #[serde(default)]
    pub last_used_at: Option<Timestamp>,
    /// When the repository was removed. Its replicas have not served requests since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removed_at: Option<Timestamp>,
    /// Why pushes are currently blocked; absent if they are not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub push_wait_reason: Option<String>,
    /// The upstream and the lag; absent unless the repository is a mirror.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mirror: Option<MirrorDetails>,
    /// The repository that it was forked from; absent unless it is a fork.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<ForkParent>,
    /// The largest `shared_bytes` of its replicas; absent if none has a base.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared_bytes: Option<ByteSize>,
    /// The state of its backup; absent if backups are disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupStatus>,
    /// The repository's replicas.
    pub replicas: Vec<ReplicaDetails>,
    /// Quarantined replicas, which serve no requests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub quarantined: Vec<QuarantinedReplicaDetails>,
}

impl From<RepositoryDetails> for ExistingRepository {
    fn from(details: RepositoryDetails) -> Self {
        Self {
            id: details.id,
            name: details.name,
            labels: details.labels,
            version: details.version,
            availability: details.availability,
            created_at: details.created_at,
            removed_at: details.removed_at,
        }
    }
}

/// The repository that a fork was made from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ForkParent {
    /// Repository ID.
    pub id: RepositoryId,
    /// Its current name; null if it was removed.
    pub name: Option<String>,
}

trued_model::keyword_enum!(
    /// Why no replica on a fileserver counts as healthy.
    ExclusionReason, "exclusion reason" {
        /// The fileserver is offline.
        Offline = "offline",
        /// The fileserver reports a different storage root, for example after a disk replacement.
        RootChanged = "root changed",
        /// The fileserver does not count towards the replication factor.
        NotCounted = "not counted",
    }
);

/// A replica of a repository.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ReplicaDetails {
    /// Name of the fileserver that stores it.
    pub fileserver: String,
    /// The fileserver's rack.
    pub rack: String,
    /// Why no replica on this fileserver counts as healthy. Absent otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub excluded_reason: Option<ExclusionReason>,
    /// Path on the fileserver.
    pub path: String,
    /// Lifecycle state.
    pub state: ReplicaState,
    /// Whether it has the authoritative checksum.
    pub in_sync: bool,
    /// The replica's checksum, in display form.
    pub checksum: Option<String>,
    /// When it was last verified against the disk.
    pub verified_at: Option<Timestamp>,
    /// When its objects were last checked; null if never, or while a requested scrub is pending.
    pub scrubbed_at: Option<Timestamp>,
    /// Whether a requested scrub has yet to complete.
    pub scrub_pending: bool,
    /// The corruption that a check found; null once the replica has been rebuilt.
    pub corruption: Option<String>,
    /// Size of its base, which its fileserver stores once for all forks; absent if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared_bytes: Option<ByteSize>,
    /// Number of the repository's LFS objects that it lacks; absent if it lacks none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing_lfs_objects: Option<i64>,
}

const HEALTHY: &str = "healthy";

impl ReplicaDetails {
    /// Whether the replica is healthy and counts towards the replication factor.
    pub fn is_healthy(&self) -> bool {
        self.health() == HEALTHY
    }

    /// Returns the [`replica_health`] of this replica.
    pub const fn health(&self) -> &'static str {
        replica_health(self.state, self.in_sync, self.excluded_reason)
    }
}

/// Returns `healthy`, or the most serious reason why a replica is not. The fileserver's state comes
/// first, because `in_sync` is only the last known value if the replica cannot be reached.
pub const fn replica_health(
    state: ReplicaState,
    in_sync: bool,
    excluded_reason: Option<ExclusionReason>,
) -> &'static str {
    match (excluded_reason, state, in_sync) {
        (None | Some(ExclusionReason::NotCounted), ReplicaState::Creating, _)
        | (None, ReplicaState::Leaving | ReplicaState::Removing, true) => state.as_str(),
        (None | Some(ExclusionReason::NotCounted), _, false) => "not in sync",
        (Some(reason), _, _) => reason.as_str(),
        (None, ReplicaState::Live, true) => HEALTHY,
    }
}

/// Maximum replication factor.
pub const MAX_REPLICATION_FACTOR: u32 = trued_model::revision::ReplicationPolicy::MAX_FACTOR;

mutation! {
    /// Request to change a repository's replication factor.
    pub struct SetReplicationFactorRequest {
        /// The new replication factor.
        pub replication_factor: u32,
    }
}

mutation! {
    /// Requests a scrub of every replica of a repository.
    pub struct ScrubRequest {}
}
