//! Request and response types of the agent RPC protocol. Bodies are JSON unless noted. The agent
//! and its RPC client share only these types. All connections use mutual TLS.
//!
//! | Method and path | Grant | Response |
//! | --- | --- | --- |
//! | `GET /v1/status` | observe | [`AgentStatus`] |
//! | `GET /v1/trusted-keys` | observe | [`TrustedComponents`] |
//! | `PUT /v1/trusted-keys` (body [`SignedKeyList`]) | configure | 204 |
//! | `PUT /v1/quota-overrides` (body: list of [`QuotaOverride`](crate::traffic::QuotaOverride)) | configure | 204 |
//! | `GET /v1/inventory?since=G&after=ID&limit=N` | observe | [`InventoryPage`] |
//! | `GET /v1/traffic?since=REQUESTS&now=TIME` | observe | list of [`TrafficMinute`](super::traffic::TrafficMinute) |
//! | `POST /v1/repositories/{id}/checksum` (body [`ChecksumRequest`]) | verify | [`ChecksumResponse`] |
//! | `POST /v1/repositories/{id}/verify` (body [`ChecksumRequest`]) | verify | stream of [`StreamMessage`]`<`[`VerifyResponse`]`>` |
//! | `POST /v1/repositories/{id}/scrub` (body [`ChecksumRequest`]) | verify | stream of [`StreamMessage`]`<`[`VerifyResponse`]`>` |
//! | `POST /v1/repositories/{id}/repack` | repair | stream of [`StreamMessage`]`<`[`RepackResponse`]`>` |
//! | `POST /v1/repositories/{id}/prune` (body [`PruneRequest`]) | repair | stream of [`StreamMessage`]`<`[`PruneResponse`]`>` |
//! | `POST /v1/repositories/{id}/salvage` (body [`SalvageRequest`]) | repair | stream of [`StreamMessage`]`<`[`CopyResponse`]`>` |
//! | `POST /v1/repositories/{id}/resync` (body [`ResyncRequest`]) | repair, with source | stream of [`StreamMessage`]`<`[`CopyResponse`]`>` |
//! | `POST /v1/repositories/{id}/replicate` (body [`ReplicateRequest`]) | repair, with source | stream of [`StreamMessage`]`<`[`CopyResponse`]`>` |
//! | `POST /v1/repositories/{id}/quarantine` (body [`QuarantineRequest`]) | repair | [`QuarantineResponse`] |
//! | `POST /v1/repositories/{id}/purge` (body [`PurgeRequest`]) | repair | stream of [`StreamMessage`]`<`[`PurgeResponse`]`>` |
//! | `GET /v1/quarantine?after=PATH&limit=N` | observe | [`QuarantinePage`] |
//! | `PUT /v1/repositories/{id}/import/pack?object_format=F` (body: a pack; omitted for an empty repository) | import | [`PackResponse`] |
//! | `POST /v1/repositories/{id}/import` (body [`ImportRequest`]) | import | [`ImportResponse`] |
//! | `GET /v1/repositories/{id}/epochs` | observe | [`EpochsResponse`](super::contents::EpochsResponse) |
//! | `PUT /v1/repositories/{id}/removal` (body [`RemovalMarker`](super::contents::RemovalMarker)) | configure | 204 |
//! | `PUT /v1/repositories/{id}/identity` (body [`ReplicaIdentity`]) | repair | 204 |
//! | `GET /v1/contents?after=ID&limit=N` | observe | [`ContentsPage`](super::contents::ContentsPage) |
//! | `POST /v1/repositories/{id}/inspect` (body [`InspectRequest`](read::InspectRequest)) | read | [`InspectResponse`](read::InspectResponse) |
//! | `POST /v1/repositories/{id}/pushes` (body [`IngestRequest`](push::IngestRequest)) | push | stream of [`StreamMessage`]`<`[`IngestResponse`](push::IngestResponse)`>` |
//! | `PUT /v1/repositories/{id}/pushes/{ingest}/pack` (body: a pack, or empty) | push | stream of [`StreamMessage`]`<`[`IngestResult`](push::IngestResult)`>` |
//! | `POST /v1/repositories/{id}/pushes/{ingest}/prepare` (body [`PrepareRequest`](push::PrepareRequest)) | push, with epoch | stream of [`StreamMessage`]`<`[`Vote`](push::Vote)`>` |
//! | `POST /v1/repositories/{id}/pushes/{ingest}/renew` | push | 204 |
//! | `POST /v1/repositories/{id}/pushes/{ingest}/finish` (body [`FinishRequest`](push::FinishRequest)) | push, with epoch | stream of [`StreamMessage`]`<`[`FinishResponse`](push::FinishResponse)`>` |
//! | `DELETE /v1/repositories/{id}/pushes/{ingest}` | push | 204 |
//! | `POST /v1/repositories/{id}/fence` (body [`FenceRequest`](push::FenceRequest)) | recover-push, with epoch | stream of [`StreamMessage`]`<`[`FenceResponse`](push::FenceResponse)`>` |
//! | `POST /v1/repositories/{id}/catch-up` (body [`ResyncRequest`]) | recover-push, with source and epoch | stream of [`StreamMessage`]`<`[`CopyResponse`]`>` |
//! | `GET /v1/repositories/{id}/refs` | read | text, see below |
//! | `GET /v1/repositories/{id}/version` | read | [`RefState`](read::RefState) |
//! | `POST /v1/repositories/{id}/pins` | read | [`Manifest`] |
//! | `GET /v1/repositories/{id}/files/{path}` with `Range` | read | contents of a manifest file |
//! | `DELETE /v1/repositories/{id}/pins/{pin}`, with `?corrupt=true` if the data was corrupt | read | 204 |
//! | `GET /v1/repositories/{id}/git/info/refs?service=git-upload-pack`, `POST …/git/git-upload-pack`, `POST …/git/git-upload-archive` | read | Git smart HTTP, or [`read::Frame`]s |
//! | `POST /v1/repositories/{id}/read-failures` (body [`read::FailureReport`]) | read | empty |
//!
//! **Ref listings** start with `HEAD <oid>` or `HEAD ref:<target>`. Each ref follows as `<oid>
//! <name>` or `ref:<target> <name>`, sorted bytewise by name. Every line ends with a newline. Names
//! are raw bytes.
//!
//! **Long-running operations** respond with 200 immediately and then send one JSON
//! [`StreamMessage`] at least every second. The last line is `done` or `error`; a stream that ends
//! without either was interrupted. Disconnecting cancels the operation.
//!
//! **Deadlines**: a request may carry its remaining timeout in [`read::DEADLINE_HEADER`]. An
//! expired request is rejected before any work starts.
//!
//! **Errors** are an [`RpcError`] with a 4xx or 5xx status.

pub mod push;
pub mod read;

use serde::{Deserialize, Serialize};

use super::Timestamp;
use super::checksum::{Checksum, RefTarget};
use super::fleet::{DiskState, ObjectFormat};
use super::grant::{Component, SignedReceipt};
use super::id::RepositoryId;
use super::key::{self, PublicKey, SignatureError};
use crate::words;

words!(
    /// Machine-readable reason why an agent request failed.
    RpcErrorCode, "RPC error code" {
        /// The grant is missing, malformed, expired, from another fleet or insufficient.
        Forbidden = "forbidden",
        /// The agent has seen a higher epoch for this repository.
        StaleEpoch = "stale-epoch",
        /// The agent has no replica of this repository.
        NotFound = "not-found",
        /// The target path already exists.
        Exists = "exists",
        /// Not enough disk space.
        DiskFull = "disk-full",
        /// The disk is read-only or returned an I/O error.
        DiskFailing = "disk-failing",
        /// The limit on concurrent copies or git processes has been reached.
        Busy = "busy",
        /// The Git client has reached its share of a limit. The agent still serves other clients.
        OverShare = "over-share",
        /// The request is malformed.
        BadRequest = "bad-request",
        /// The pushed data was rejected. The message contains git's output.
        Rejected = "rejected",
        /// The local replica is corrupt.
        Corrupt = "corrupt",
        /// The source rejected the request or became unreachable.
        SourceFailed = "source-failed",
        /// The data from the source is corrupt. The source has been notified.
        SourceCorrupt = "source-corrupt",
        /// A newer epoch took over, or the agent is shutting down.
        Cancelled = "cancelled",
        /// The replica's journal has a higher version than the caller's, so the database was rolled
        /// back.
        DatabaseBehind = "database-behind",
        /// The request arrived after the caller's deadline.
        Expired = "expired",
        /// Any other failure. See the message.
        Failed = "failed",
    }
);

/// An agent's error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message} ({code})")]
pub struct RpcError {
    /// Machine-readable error code.
    pub code: RpcErrorCode,
    /// Human-readable message, including git's output if any.
    pub message: String,
}

impl RpcError {
    /// Creates an error from a code and a message.
    pub fn new(code: RpcErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }
}

/// One line in the response stream of a long-running operation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StreamMessage<T> {
    /// The operation is still running.
    Progress(OperationProgress),
    /// The operation succeeded.
    Done(T),
    /// The operation failed.
    Error(RpcError),
}

/// Progress of a long-running operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationProgress {
    /// Human-readable phase, such as `copying packs` or `checking connectivity`.
    pub phase: String,
    /// Bytes transferred so far.
    pub bytes: i64,
    /// Expected total bytes, or 0 if unknown.
    pub total: i64,
}

/// An agent's status report.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AgentStatus {
    /// Fileserver name.
    pub fileserver: String,
    /// An ID that changes each time the agent starts.
    pub start_id: String,
    /// An ID generated when the root directory was initialized. It changes if the disk is replaced.
    pub root_id: String,
    /// Absolute path of the root directory. For display only.
    pub root: String,
    /// Bytes that the agent may use.
    pub capacity: i64,
    /// Whether capacity and usage refer to the whole disk rather than only to repositories.
    #[serde(default)]
    pub whole_disk: bool,
    /// Bytes in use.
    pub disk_used: i64,
    /// Bytes available for new replicas.
    pub disk_free: i64,
    /// The condition of the disk. If it is failing, `self_test_error` has the cause.
    pub disk_state: DiskState,
    /// Load average over one minute, in thousandths.
    pub load: i64,
    /// Number of running git processes.
    pub processes: i64,
    /// Number of reads running for more than a minute.
    pub long_reads: i64,
    /// Version of the agent.
    pub agent_version: String,
    /// Version of git.
    pub git_version: String,
    /// Incremented for each change that the inventory detects.
    pub inventory_generation: i64,
    /// Whether the first inventory scan since startup is complete.
    pub inventory_complete: bool,
    /// Digest of the trusted component list. See [`TrustedComponents::digest`].
    pub components_digest: String,
    /// Version of that list. See [`KeyList::version`].
    pub components_version: u64,
    /// Digest of the quota overrides. See [`overrides_digest`](crate::traffic::overrides_digest).
    #[serde(default)]
    pub quotas_digest: String,
    /// The key that the agent uses.
    pub public_key: PublicKey,
    /// Stale git lock files removed since startup.
    #[serde(default)]
    pub locks_removed: i64,
    /// The limit on all replica transfers, `agent.bytes_per_second`. 0 means unlimited.
    #[serde(default)]
    pub bytes_per_second: i64,
    /// The highest repair epoch seen for any repository.
    #[serde(default)]
    pub highest_repair_epoch: i64,
    /// The highest push epoch seen for any repository.
    #[serde(default)]
    pub highest_push_epoch: i64,
    /// The highest repository ID ever stored, even if its replica has been deleted.
    #[serde(default)]
    pub highest_repository: RepositoryId,
    /// The self-test failure, if any, such as a failing sync or a missing root directory.
    pub self_test_error: Option<String>,
    /// The limit that last caused the rejection of a client's request, if within the last minute.
    pub saturation: Option<String>,
    /// Metrics of Git traffic, the fetch cache and admission control.
    #[serde(default)]
    pub traffic: crate::traffic::TrafficStatus,
}

/// The components that agents trust.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrustedComponents {
    /// All components that have not been revoked, sorted by ID.
    pub components: Vec<Component>,
}

impl TrustedComponents {
    /// Returns a digest for comparing two lists.
    #[must_use]
    pub fn digest(&self) -> String {
        let json = serde_json::to_vec(self).unwrap_or_default();
        blake3::hash(&json).to_hex().to_string()
    }
}

/// A controller's replacement of one agent's trusted components.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyList {
    /// ID of the controller that signs the list.
    pub controller: String,
    /// Name of the fileserver that the list is for.
    pub fileserver: String,
    /// One more than the version that the agent reported before the controller read the list from
    /// the database. The agent rejects any other version, so a delayed or replayed list cannot undo
    /// a revocation. Each agent counts separately, starting at 0 with its credentials file.
    pub version: u64,
    /// The new list.
    pub trusted: TrustedComponents,
}

/// A signed [`KeyList`], encoded like a grant header.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SignedKeyList(pub String);

impl KeyList {
    /// Signs the list.
    #[must_use]
    pub fn sign(&self, key: &ed25519_dalek::SigningKey) -> SignedKeyList {
        SignedKeyList(key::sign(self, key))
    }
}

impl SignedKeyList {
    /// Parses the list and verifies its signature with the named controller's keys.
    ///
    /// # Errors
    /// Fails if the list is malformed, the controller has no keys or the signature is invalid.
    pub fn verify(
        &self,
        lookup_keys: impl FnOnce(&str) -> Vec<PublicKey>,
    ) -> Result<KeyList, SignatureError> {
        key::verify(&self.0, |list: &KeyList| &list.controller, lookup_keys)
    }
}

/// The inventory record of one replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InventoryEntry {
    /// Repository ID.
    pub repository: RepositoryId,
    /// The generation at which the entry last changed.
    pub generation: i64,
    /// Whether the replica exists on disk.
    pub present: bool,
    /// Whether something other than the agent modified the replica since its last verification.
    pub changed: bool,
    /// Bytes on disk, as last measured.
    pub bytes: i64,
    /// The last committed version stored next to the replica, or 0 if unknown.
    #[serde(default)]
    pub version: i64,
}

/// One page of inventory entries with a generation above `since`, ordered by repository ID and
/// starting after `after`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InventoryPage {
    /// Start ID of the agent process. Pages with different start IDs must not be combined.
    pub start_id: String,
    /// The generation when the page was produced.
    pub generation: i64,
    /// The entries on this page.
    pub entries: Vec<InventoryEntry>,
    /// Whether more pages follow.
    pub more: bool,
}

/// Requests a checksum, optionally fencing pushes first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChecksumRequest {
    /// Pushes with this epoch or a lower one are rejected from now on.
    pub fence: Option<i64>,
}

/// A replica's checksum and basic metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChecksumResponse {
    /// The ref checksum.
    pub checksum: Checksum,
    /// Number of refs.
    pub refs: i64,
    /// The highest version in the replica's journal, or 0 if none.
    pub journal_version: i64,
}

/// The result of a verification or scrub.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifyResponse {
    /// The ref checksum, or `None` if the replica is corrupt or missing. See `problem`.
    pub checksum: Option<Checksum>,
    /// Description of the problem, if any.
    pub problem: Option<String>,
    /// The highest version in the replica's journal, or 0 if none.
    pub journal_version: i64,
    /// Bytes on disk.
    pub bytes: i64,
    /// Number of packs.
    pub packs: i64,
    /// Number of loose objects.
    pub loose: i64,
    /// Whether the replica has a bitmap and a commit-graph.
    #[serde(default)]
    pub indexed: bool,
    /// The inventory generation whose change flag this verification clears.
    pub generation: i64,
    /// Whether every object was checked. If so, `problem` is corruption that only a rebuild can
    /// fix.
    #[serde(default)]
    pub deep: bool,
}

/// A replica's storage statistics after a repack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepackResponse {
    /// Bytes on disk.
    pub bytes: i64,
    /// Number of packs.
    pub packs: i64,
    /// Number of loose objects.
    pub loose: i64,
    /// Whether the replica has a bitmap and a commit-graph.
    pub indexed: bool,
    /// Human-readable result.
    pub message: String,
}

/// Deletes a repository's unreachable objects and leftover copies from a fileserver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PruneRequest {
    /// Object IDs whose history is kept even if no ref reaches it. `None` if the database has no
    /// replica on this fileserver.
    pub keep: Option<Vec<String>>,
}

/// The result of a [`PruneRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PruneResponse {
    /// The replica's statistics, if one was pruned.
    pub repack: Option<RepackResponse>,
    /// Number of quarantined replicas that were deleted.
    pub quarantined: usize,
    /// Whether the fileserver has a replica although the database has none. It is left unchanged.
    pub orphan: bool,
}

/// Metadata stored next to a replica. Sufficient to rebuild the database from the disks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaIdentity {
    /// Repository ID.
    pub repository: RepositoryId,
    /// Repository name at the time of writing.
    pub name: String,
    /// Hash algorithm of the object IDs.
    pub object_format: ObjectFormat,
    /// The replication factor.
    pub replication_factor: u32,
    /// The highest version committed on this replica.
    pub version: i64,
}

/// Updates an existing replica from the source named in the grant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResyncRequest {
    /// The replica's identity.
    pub identity: ReplicaIdentity,
    /// Pushes with this epoch or a lower one are rejected from now on.
    pub fence: Option<i64>,
    /// Bandwidth limit. 0 means unlimited.
    pub bytes_per_second: i64,
    /// Whether to quarantine the replica and copy it in full instead of updating it in place.
    pub rebuild: bool,
    /// Checks connectivity only down to the replica's current refs. Set for catch-up passes, which
    /// follow a full check in the same attempt.
    #[serde(default)]
    pub incremental: bool,
}

/// Rebuilds a replica from the valid objects of several corrupt replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SalvageRequest {
    /// The repository and its version in the database.
    pub identity: ReplicaIdentity,
    /// The authoritative checksum, which the result must match.
    pub checksum: Checksum,
    /// Pushes of this epoch or lower are rejected from now on.
    pub fence: i64,
    /// Download limit for all sources together; 0 means unlimited.
    pub bytes_per_second: i64,
    /// One signed repair grant per other replica, naming that replica as its source.
    pub source_grants: Vec<String>,
}

/// Creates a new replica from the source named in the grant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicateRequest {
    /// The replica's identity.
    pub identity: ReplicaIdentity,
    /// Bandwidth limit. 0 means unlimited.
    pub bytes_per_second: i64,
}

/// The result of copying to a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyResponse {
    /// The replica's resulting checksum.
    pub checksum: Checksum,
    /// Bytes transferred.
    pub moved: i64,
    /// Bytes on disk.
    pub bytes: i64,
    /// Number of refs created, updated or deleted.
    pub refs_changed: i64,
    /// Whether the replica was quarantined and rebuilt.
    pub rebuilt: bool,
    /// The inventory generation of this change. For a new or rebuilt replica, change flags up to it
    /// are cleared.
    #[serde(default)]
    pub generation: i64,
    /// Human-readable result.
    pub message: String,
}

/// The result of uploading an import pack. The pack stays in staging until the import finishes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackResponse {
    /// Bytes received.
    pub bytes: i64,
    /// Number of objects in the pack.
    pub objects: i64,
}

/// Finishes an import: writes `HEAD` and the refs, and publishes the replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportRequest {
    /// The replica's identity.
    pub identity: ReplicaIdentity,
    /// The target of `HEAD`.
    pub head: RefTarget,
    /// All refs in this module's listing format, base64-encoded because names are bytes.
    pub refs: String,
}

/// The result of an import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportResponse {
    /// The agent's signed receipt, for the API.
    pub receipt: SignedReceipt,
    /// The replica's checksum.
    pub checksum: Checksum,
    /// Whether an identical replica already existed.
    pub existed: bool,
}

/// The files needed to copy a replica, temporarily pinned against deletion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// Pin ID.
    pub pin: String,
    /// When the pin expires unless it is renewed.
    pub until: Timestamp,
    /// Hash algorithm of the object IDs.
    pub object_format: ObjectFormat,
    /// Packs, pack indexes, loose objects and the other allow-listed files. Excludes `shallow`.
    pub files: Vec<ManifestFile>,
}

/// One file of a manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestFile {
    /// Path relative to the repository, for example `objects/pack/pack-….pack`.
    pub path: String,
    /// File size.
    pub bytes: i64,
}

/// Moves a replica to quarantine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuarantineRequest {
    /// Human-readable reason.
    pub reason: String,
    /// The highest version known to the database. A replica with a higher version is left
    /// untouched.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<i64>,
}

/// The location of a quarantined replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuarantineResponse {
    /// Path relative to the root. If there is no active replica, this is the most recently
    /// quarantined one, which makes the request idempotent. `None` if neither exists.
    pub path: Option<String>,
    /// Bytes on disk.
    pub bytes: i64,
}

/// A quarantined replica, as described by its metadata file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuarantineEntry {
    /// Repository ID.
    pub repository: RepositoryId,
    /// Path relative to the root.
    pub path: String,
    /// When the replica was quarantined.
    pub since: Timestamp,
    /// Why the replica was quarantined.
    pub reason: String,
    /// Bytes on disk at that time.
    pub bytes: i64,
}

/// One page of quarantine entries, ordered bytewise by path and starting after a given path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuarantinePage {
    /// The entries on this page.
    pub entries: Vec<QuarantineEntry>,
    /// Whether more pages follow.
    pub more: bool,
}

/// Permanently deletes a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeRequest {
    /// The replica to delete.
    pub target: PurgeTarget,
    /// The highest version known to the database. A replica with a higher version is left
    /// untouched. `None` if the repository was permanently deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<i64>,
}

/// Selects the replica to purge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PurgeTarget {
    /// The replica at its normal path. It is quarantined first, so a partly deleted replica is
    /// never visible.
    Active {
        /// Human-readable reason.
        reason: String,
    },
    /// A quarantined replica.
    Quarantined {
        /// Path relative to the root.
        path: String,
    },
}

/// The result of a purge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeResponse {
    /// Whether the replica existed.
    pub existed: bool,
    /// Bytes freed.
    pub bytes: i64,
}
