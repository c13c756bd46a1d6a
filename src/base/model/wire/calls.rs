//! Every call of the agent protocol, declared once for the client and the agent.

use std::time::Duration;

use super::lfs::{
    CopyLfsRequest, LfsCopy, LfsSelection, LinkLfsRequest, StoredCopy, UploadReceipt,
};
use super::push::{
    FenceRequest, FenceResponse, FinishRequest, FinishResponse, IngestRequest, IngestResponse,
    IngestResult, PrepareRequest, RefSelection, Vote,
};
use super::query::{
    ContentsQuery, InventoryQuery, LfsQuery, PackQuery, PushPackQuery, QuarantineQuery,
    ReleaseQuery, ServiceQuery, TrafficQuery,
};
use super::read::{FailureReport, InspectRequest, InspectResponse, VersionResponse};
use super::route::Method::{Delete, Get, Post, Put};
use super::route::{Call, Empty, Progress, Raw, Route};
use super::{
    AgentStatus, ChecksumRequest, ChecksumResponse, ContentsPage, CopyResponse, DescriptionUpdate,
    EpochsResponse, ForkRequest, ForkResponse, ImportRequest, ImportResponse, InventoryPage,
    MAX_DESCRIPTION_BYTES, Manifest, PackResponse, PruneRequest, PruneResponse, PurgeRequest,
    PurgeResponse, QuarantinePage, QuarantineRequest, QuarantineResponse, ReadinessReport,
    RepackResponse, ReplicaIdentity, ReplicateRequest, ResyncRequest, RevocationExchange,
    RevocationPage, SalvageRequest, ScrubRequest, SignedKeyList, StoredVersion, TrustedComponents,
    VerifyResponse, scope,
};
use crate::grant::{Action, Endpoint};
use crate::id::RepositoryId;
use crate::lfs::LfsOid;
use crate::record::{PutRecordsResponse, SignedRecord};
use crate::traffic::{QuotaOverride, TrafficMinute};

/// Timeout for calls that measure a replica's size.
const DISK_SCAN_TIMEOUT: Duration = Duration::from_mins(2);
/// Fits one [`FailureReport`].
const MAX_FAILURE_REPORT_BYTES: usize = 1024;
/// Fits several hundred thousand commands of a push.
const MAX_COMMANDS_BYTES: usize = 64 * 1024 * 1024;
/// Fits a million long ref names.
const MAX_IMPORT_REFS_BYTES: usize = 512 * 1024 * 1024;

/// Carries many [batchable](Route::is_batchable) calls in one `POST`, in the format of
/// [`batch`](super::batch). The agent runs them concurrently, and a disconnect cancels them all.
///
/// It is not a [`Call`], because it has no grant: each member has its own. The agent reads a batch
/// only from a peer whose key it trusts.
#[derive(Debug)]
pub struct Batch;

impl Batch {
    pub const PATH: &str = "/v1/batch";

    pub fn url(agent: &Endpoint) -> String {
        format!("{}{}", agent.url.trim_end_matches('/'), Self::PATH)
    }
}

// Status and configuration

/// Reports the state of the agent and its disk, without disk I/O.
#[derive(Debug)]
pub struct GetStatus;

impl Call for GetStatus {
    const ROUTE: Route = Route::new(Get, "/v1/status", Action::Observe);
    type Scope = scope::Fileserver;
    type Request = Empty;
    type Response = AgentStatus;
}

/// Tells an agent that is catching up how many of its replicas are stale.
#[derive(Debug)]
pub struct PutReadiness;

impl Call for PutReadiness {
    const ROUTE: Route = Route::new(Put, "/v1/readiness", Action::Configure);
    type Scope = scope::Fileserver;
    type Request = ReadinessReport;
    type Response = Empty;
}

/// Lists the components that the agent trusts.
#[derive(Debug)]
pub struct GetTrustedKeys;

impl Call for GetTrustedKeys {
    const ROUTE: Route = Route::new(Get, "/v1/trusted-keys", Action::Observe);
    type Scope = scope::Fileserver;
    type Request = Empty;
    type Response = TrustedComponents;
}

/// Replaces the components that the agent trusts.
#[derive(Debug)]
pub struct PutTrustedKeys;

impl Call for PutTrustedKeys {
    const ROUTE: Route = Route::new(Put, "/v1/trusted-keys", Action::Configure);
    type Scope = scope::Fileserver;
    type Request = SignedKeyList;
    type Response = Empty;
}

/// Replaces all of the agent's quota overrides.
#[derive(Debug)]
pub struct PutQuotaOverrides;

impl Call for PutQuotaOverrides {
    const ROUTE: Route = Route::new(Put, "/v1/quota-overrides", Action::Configure);
    type Scope = scope::Fileserver;
    type Request = Vec<QuotaOverride>;
    type Response = Empty;
}

/// Reads the agent's copy of the fleet description from disk.
#[derive(Debug)]
pub struct GetDescription;

impl Call for GetDescription {
    const ROUTE: Route = Route::new(Get, "/v1/description", Action::Observe);
    type Scope = scope::Fileserver;
    type Request = Empty;
    type Response = Option<String>;
}

/// Durably replaces the agent's copy of the fleet description.
#[derive(Debug)]
pub struct PutDescription;

impl Call for PutDescription {
    // Escaping the text as a string can double its size.
    const ROUTE: Route = Route::new(Put, "/v1/description", Action::Configure)
        .max_request_bytes(2 * MAX_DESCRIPTION_BYTES);
    type Scope = scope::Fileserver;
    type Request = DescriptionUpdate;
    type Response = Empty;
}

/// Durably adds entries to the agent's log of revocations, and reads a page of it.
#[derive(Debug)]
pub struct ExchangeRevocations;

impl Call for ExchangeRevocations {
    const ROUTE: Route = Route::new(Post, "/v1/revocations", Action::Configure);
    type Scope = scope::Fileserver;
    type Request = RevocationExchange;
    type Response = RevocationPage;
}

/// Reports recent Git traffic by minute.
#[derive(Debug)]
pub struct ListTraffic;

impl Call for ListTraffic {
    const ROUTE: Route = Route::new(Get, "/v1/traffic", Action::Observe);
    type Scope = scope::Fileserver;
    type Request = TrafficQuery;
    type Response = Vec<TrafficMinute>;
}

// What the disk holds

/// Pages through the in-memory inventory. Unlike [`ListContents`], it reads nothing from disk.
#[derive(Debug)]
pub struct ListInventory;

impl Call for ListInventory {
    const ROUTE: Route = Route::new(Get, "/v1/inventory", Action::Observe);
    type Scope = scope::Fileserver;
    type Request = InventoryQuery;
    type Response = InventoryPage;
}

/// Reads from disk the last version that each of some replicas has committed.
#[derive(Debug)]
pub struct ReadVersions;

impl Call for ReadVersions {
    const ROUTE: Route = Route::new(Post, "/v1/versions", Action::Observe);
    type Scope = scope::Fileserver;
    type Request = Vec<RepositoryId>;
    type Response = Vec<StoredVersion>;
}

/// Pages through the replicas, and reads the identity, checksum and epochs of each from disk.
#[derive(Debug)]
pub struct ListContents;

impl Call for ListContents {
    const ROUTE: Route =
        Route::new(Get, "/v1/contents", Action::Observe).timeout(DISK_SCAN_TIMEOUT);
    type Scope = scope::Fileserver;
    type Request = ContentsQuery;
    type Response = ContentsPage;
}

/// Pages through the quarantined replicas.
#[derive(Debug)]
pub struct ListQuarantine;

impl Call for ListQuarantine {
    const ROUTE: Route = Route::new(Get, "/v1/quarantine", Action::Observe);
    type Scope = scope::Fileserver;
    type Request = QuarantineQuery;
    type Response = QuarantinePage;
}

/// Reports the highest epochs that the agent has seen for a repository.
#[derive(Debug)]
pub struct GetEpochs;

impl Call for GetEpochs {
    const ROUTE: Route = Route::new(Get, "/v1/repositories/{id}/epochs", Action::Observe).retried();
    type Scope = RepositoryId;
    type Request = Empty;
    type Response = EpochsResponse;
}

/// Rewrites the identity stored next to a replica.
#[derive(Debug)]
pub struct PutIdentity;

impl Call for PutIdentity {
    const ROUTE: Route = Route::new(Put, "/v1/repositories/{id}/identity", Action::Repair);
    type Scope = scope::Epoch;
    type Request = ReplicaIdentity;
    type Response = Empty;
}

/// Stores records next to their replicas.
#[derive(Debug)]
pub struct PutRecords;

impl Call for PutRecords {
    const ROUTE: Route = Route::new(Put, "/v1/records", Action::Configure)
        .timeout(Duration::from_secs(10))
        .max_request_bytes(64 * 1024 * 1024);
    type Scope = scope::Fileserver;
    type Request = Vec<SignedRecord>;
    type Response = PutRecordsResponse;
}

// Checks and repairs

/// Sets the request's push fence, if any, and reads every ref. A million loose refs take minutes.
/// The grant needs no epoch, because the replica is not modified.
#[derive(Debug)]
pub struct ComputeChecksum;

impl Call for ComputeChecksum {
    const ROUTE: Route = Route::new(Post, "/v1/repositories/{id}/checksum", Action::Verify)
        .batchable()
        .retried()
        .timeout(Duration::from_mins(10));
    type Scope = RepositoryId;
    type Request = ChecksumRequest;
    type Response = ChecksumResponse;
}

/// Verifies a replica on disk. Checks every object only if the agent suspects corruption.
#[derive(Debug)]
pub struct Verify;

impl Call for Verify {
    const ROUTE: Route =
        Route::new(Post, "/v1/repositories/{id}/verify", Action::Verify).long_grant();
    type Scope = scope::Epoch;
    type Request = ChecksumRequest;
    type Response = Progress<VerifyResponse>;
}

/// Checks every object of a replica at low priority. This can take hours.
#[derive(Debug)]
pub struct Scrub;

impl Call for Scrub {
    const ROUTE: Route =
        Route::new(Post, "/v1/repositories/{id}/scrub", Action::Verify).long_grant();
    type Scope = scope::Epoch;
    type Request = ScrubRequest;
    type Response = Progress<VerifyResponse>;
}

/// Repacks a replica while pushes and reads continue.
#[derive(Debug)]
pub struct Repack;

impl Call for Repack {
    const ROUTE: Route = Route::new(Post, "/v1/repositories/{id}/repack", Action::Repair);
    type Scope = scope::Epoch;
    type Request = super::query::RepackQuery;
    type Response = Progress<RepackResponse>;
}

/// Permanently deletes a repository's unreachable objects and leftover copies.
#[derive(Debug)]
pub struct Prune;

impl Call for Prune {
    const ROUTE: Route = Route::new(Post, "/v1/repositories/{id}/prune", Action::Repair);
    type Scope = scope::Epoch;
    type Request = PruneRequest;
    type Response = Progress<PruneResponse>;
}

/// Creates a new replica from the source.
#[derive(Debug)]
pub struct Replicate;

impl Call for Replicate {
    const ROUTE: Route = Route::new(Post, "/v1/repositories/{id}/replicate", Action::Repair)
        .batchable()
        .long_grant();
    type Scope = scope::Transfer;
    type Request = ReplicateRequest;
    type Response = Progress<CopyResponse>;
}

/// Updates a replica to match the source.
#[derive(Debug)]
pub struct Resync;

impl Call for Resync {
    const ROUTE: Route =
        Route::new(Post, "/v1/repositories/{id}/resync", Action::Repair).long_grant();
    type Scope = scope::Transfer;
    type Request = ResyncRequest;
    type Response = Progress<CopyResponse>;
}

/// Adds the pack in the body to the staged input of the next [`Salvage`]. It may be thin, with
/// bases in the earlier ones. An invalid pack is a `BadRequest`.
#[derive(Debug)]
pub struct UploadBackupPack;

impl Call for UploadBackupPack {
    const ROUTE: Route = Route::new(Put, "/v1/repositories/{id}/salvage/pack", Action::Repair);
    type Scope = scope::Epoch;
    type Request = PackQuery;
    type Response = PackResponse;
}

/// Rebuilds a replica from the valid objects of several corrupt replicas. Reports corruption if
/// they are incomplete even together.
#[derive(Debug)]
pub struct Salvage;

impl Call for Salvage {
    const ROUTE: Route = Route::new(Post, "/v1/repositories/{id}/salvage", Action::Repair)
        .max_request_bytes(MAX_IMPORT_REFS_BYTES);
    type Scope = scope::Epoch;
    type Request = SalvageRequest;
    type Response = Progress<CopyResponse>;
}

/// Moves a replica into quarantine.
#[derive(Debug)]
pub struct Quarantine;

impl Call for Quarantine {
    const ROUTE: Route = Route::new(Post, "/v1/repositories/{id}/quarantine", Action::Repair)
        .batchable()
        .timeout(DISK_SCAN_TIMEOUT);
    type Scope = scope::Epoch;
    type Request = QuarantineRequest;
    type Response = QuarantineResponse;
}

/// Permanently deletes a replica.
#[derive(Debug)]
pub struct Purge;

impl Call for Purge {
    const ROUTE: Route = Route::new(Post, "/v1/repositories/{id}/purge", Action::Repair);
    type Scope = scope::Epoch;
    type Request = PurgeRequest;
    type Response = Progress<PurgeResponse>;
}

// Imports

/// Stages the pack in the body. Omitted for an empty repository.
#[derive(Debug)]
pub struct UploadImportPack;

impl Call for UploadImportPack {
    const ROUTE: Route = Route::new(Put, "/v1/repositories/{id}/import/pack", Action::Import);
    type Scope = RepositoryId;
    type Request = PackQuery;
    type Response = PackResponse;
}

/// Writes the refs of an import and publishes the replica. It is idempotent.
///
/// The timeout and retries apply to the empty replica of a new repository: the agent is busy while
/// a concurrent first push creates the same one. Any other waits longer, without retries.
#[derive(Debug)]
pub struct FinishImport;

impl Call for FinishImport {
    const ROUTE: Route = Route::new(Post, "/v1/repositories/{id}/import", Action::Import)
        .retried()
        .timeout(DISK_SCAN_TIMEOUT)
        .max_request_bytes(MAX_IMPORT_REFS_BYTES);
    type Scope = RepositoryId;
    type Request = ImportRequest;
    type Response = ImportResponse;
}

/// Creates a replica from another repository's replica on the same fileserver. It is idempotent.
///
/// Every role that may import may also read the source. Fails with `NotFound` if the source is not
/// here, and with `SourceFailed` if it cannot supply the objects.
#[derive(Debug)]
pub struct Fork;

impl Call for Fork {
    const ROUTE: Route = Route::new(Post, "/v1/repositories/{id}/fork", Action::Import)
        .max_request_bytes(MAX_IMPORT_REFS_BYTES);
    type Scope = RepositoryId;
    type Request = ForkRequest;
    type Response = Progress<ForkResponse>;
}

// Pushes and their recovery

/// Registers a push and its commands. If the request contains the pack, a successful result is
/// followed by the lines of an [`UploadPushPack`] response.
#[derive(Debug)]
pub struct BeginPush;

impl Call for BeginPush {
    const ROUTE: Route = Route::new(Post, "/v1/repositories/{id}/pushes", Action::Push)
        .max_request_bytes(MAX_COMMANDS_BYTES);
    type Scope = RepositoryId;
    type Request = IngestRequest;
    type Response = Progress<IngestResponse>;
}

/// Stages and checks the pack in the body, which may be empty. An invalid pack is rejected with
/// git's message.
#[derive(Debug)]
pub struct UploadPushPack;

impl Call for UploadPushPack {
    const ROUTE: Route =
        Route::new(Put, "/v1/repositories/{id}/pushes/{ingest}/pack", Action::Push).long_grant();
    type Scope = scope::Ingest;
    type Request = PushPackQuery;
    type Response = Progress<IngestResult>;
}

/// Responds with the index of an accepted pack and with what git has added to the pack, or with
/// nothing. The ingest may be [`scope::IMPORT_INGEST`].
#[derive(Debug)]
pub struct DownloadIndex;

impl Call for DownloadIndex {
    const ROUTE: Route =
        Route::new(Get, "/v1/repositories/{id}/pushes/{ingest}/index", Action::Push);
    type Scope = scope::Ingest;
    type Request = Empty;
    type Response = Raw;
}

/// Hands the response of [`DownloadIndex`] to a follower's upload in progress. With an empty or
/// wrong body, the follower indexes the pack itself. Fails with `NotFound` if no upload waits.
#[derive(Debug)]
pub struct UploadIndex;

impl Call for UploadIndex {
    const ROUTE: Route =
        Route::new(Put, "/v1/repositories/{id}/pushes/{ingest}/index", Action::Push);
    type Scope = scope::Ingest;
    type Request = Raw;
    type Response = Empty;
}

/// Responds with the self-contained pack that is staged for a push, or with nothing if the push has
/// no objects. Fails with `NotFound` if the push is unknown and `BadRequest` if it is not staged.
#[derive(Debug)]
pub struct DownloadPushPack;

impl Call for DownloadPushPack {
    const ROUTE: Route =
        Route::new(Get, "/v1/repositories/{id}/pushes/{ingest}/pack", Action::Push);
    type Scope = scope::Ingest;
    type Request = Empty;
    type Response = Raw;
}

/// Prepares the accepted commands and returns the replica's vote. A call without a response may
/// still have taken effect.
#[derive(Debug)]
pub struct PreparePush;

impl Call for PreparePush {
    const ROUTE: Route =
        Route::new(Post, "/v1/repositories/{id}/pushes/{ingest}/prepare", Action::Push)
            .max_request_bytes(MAX_COMMANDS_BYTES);
    type Scope = scope::OpenPush;
    type Request = PrepareRequest;
    type Response = Progress<Vote>;
}

/// Tells the agent that the push is still running, so that it stays prepared.
#[derive(Debug)]
pub struct RenewPush;

impl Call for RenewPush {
    const ROUTE: Route =
        Route::new(Post, "/v1/repositories/{id}/pushes/{ingest}/renew", Action::Push);
    type Scope = scope::Ingest;
    type Request = Empty;
    type Response = Empty;
}

/// Commits or aborts a prepared push. A change reported as committed is durable. Callers may repeat
/// the call. Fails with `Cancelled` if the push already ended differently and `NotFound` if it is
/// unknown.
#[derive(Debug)]
pub struct FinishPush;

impl Call for FinishPush {
    const ROUTE: Route =
        Route::new(Post, "/v1/repositories/{id}/pushes/{ingest}/finish", Action::Push);
    type Scope = scope::OpenPush;
    type Request = FinishRequest;
    type Response = Progress<FinishResponse>;
}

/// Discards a push. Fails with `Busy` if it is prepared.
#[derive(Debug)]
pub struct DiscardPush;

impl Call for DiscardPush {
    const ROUTE: Route = Route::new(Delete, "/v1/repositories/{id}/pushes/{ingest}", Action::Push);
    type Scope = scope::Ingest;
    type Request = Empty;
    type Response = Empty;
}

/// Fences a replica against earlier pushes and returns its state. The scope's epoch belongs to the
/// recovering process, and is rejected if another process has taken over the recovery.
#[derive(Debug)]
pub struct Fence;

impl Call for Fence {
    const ROUTE: Route = Route::new(Post, "/v1/repositories/{id}/fence", Action::RecoverPush);
    type Scope = scope::Epoch;
    type Request = FenceRequest;
    type Response = Progress<FenceResponse>;
}

/// Updates a fenced replica to match the source, under the recovery's epoch. A call without a
/// response may still have taken effect.
#[derive(Debug)]
pub struct CatchUp;

impl Call for CatchUp {
    const ROUTE: Route =
        Route::new(Post, "/v1/repositories/{id}/catch-up", Action::RecoverPush).long_grant();
    type Scope = scope::Transfer;
    type Request = ResyncRequest;
    type Response = Progress<CopyResponse>;
}

// LFS objects

/// Lists copies and purge markers, without reading content.
#[derive(Debug)]
pub struct ListLfsCopies;

impl Call for ListLfsCopies {
    const ROUTE: Route = Route::new(Post, "/v1/repositories/{id}/lfs/list", Action::Read);
    type Scope = RepositoryId;
    type Request = LfsSelection;
    type Response = Vec<LfsCopy>;
}

/// Verifies the object in the body and stores it durably. Wrong content is `Rejected`. Fails with
/// `NotFound` if the fileserver has no replica.
#[derive(Debug)]
pub struct UploadLfsObject;

impl Call for UploadLfsObject {
    const ROUTE: Route = Route::new(Put, "/v1/repositories/{id}/lfs/objects/{oid}", Action::Push);
    type Scope = scope::LfsObject;
    type Request = LfsQuery;
    type Response = StoredCopy;
}

/// Deletes the copy of an upload that failed elsewhere, unless another has replaced it since.
#[derive(Debug)]
pub struct DiscardLfsUpload;

impl Call for DiscardLfsUpload {
    const ROUTE: Route = Route::new(Post, "/v1/repositories/{id}/lfs/discard", Action::Push);
    type Scope = RepositoryId;
    type Request = UploadReceipt;
    type Response = Empty;
}

/// Responds with an object from an offset. Each block is verified before it is sent. A bad first
/// block is `Corrupt`, and a later one breaks the response.
#[derive(Debug)]
pub struct DownloadLfsObject;

impl Call for DownloadLfsObject {
    const ROUTE: Route = Route::new(Get, "/v1/repositories/{id}/lfs/objects/{oid}", Action::Read);
    type Scope = scope::LfsObject;
    type Request = LfsQuery;
    type Response = Raw;
}

/// Compares the copies of these objects with their IDs, and lists those that exist.
#[derive(Debug)]
pub struct CheckLfsCopies;

impl Call for CheckLfsCopies {
    const ROUTE: Route = Route::new(Post, "/v1/repositories/{id}/lfs/check", Action::Verify);
    type Scope = RepositoryId;
    type Request = Vec<LfsOid>;
    type Response = Progress<Vec<LfsCopy>>;
}

/// Copies objects from the source, and lists those that are now durable. Skips those that the
/// source fails to deliver.
#[derive(Debug)]
pub struct CopyLfsObjects;

impl Call for CopyLfsObjects {
    const ROUTE: Route =
        Route::new(Post, "/v1/repositories/{id}/lfs/copy", Action::Repair).long_grant();
    type Scope = scope::Transfer;
    type Request = CopyLfsRequest;
    type Response = Progress<Vec<LfsOid>>;
}

/// Gives a new fork hard links to intact copies, and lists those that are now durable.
#[derive(Debug)]
pub struct LinkLfsObjects;

impl Call for LinkLfsObjects {
    const ROUTE: Route = Route::new(Post, "/v1/repositories/{id}/lfs/link", Action::Import)
        .timeout(DISK_SCAN_TIMEOUT);
    type Scope = RepositoryId;
    type Request = LinkLfsRequest;
    type Response = Vec<LfsOid>;
}

/// Durably replaces copies with purge markers, also those of a quarantined replica.
#[derive(Debug)]
pub struct PurgeLfsObjects;

impl Call for PurgeLfsObjects {
    const ROUTE: Route = Route::new(Post, "/v1/repositories/{id}/lfs/purge", Action::Repair)
        .timeout(DISK_SCAN_TIMEOUT);
    type Scope = scope::Epoch;
    type Request = Vec<LfsOid>;
    type Response = Empty;
}

// Refs and objects

/// Responds with a [ref listing](super) of all refs.
#[derive(Debug)]
pub struct ListRefs;

impl Call for ListRefs {
    const ROUTE: Route = Route::new(Get, "/v1/repositories/{id}/refs", Action::Read);
    type Scope = RepositoryId;
    type Request = Empty;
    type Response = Raw;
}

/// Like [`ListRefs`], but omits damaged refs instead of failing. Only a salvage may use the result.
#[derive(Debug)]
pub struct ListReadableRefs;

impl Call for ListReadableRefs {
    const ROUTE: Route = Route::new(Get, "/v1/repositories/{id}/readable-refs", Action::Read);
    type Scope = RepositoryId;
    type Request = Empty;
    type Response = Raw;
}

/// Responds with the checksum and the refs that [`RefSelection`] describes.
#[derive(Debug)]
pub struct SelectRefs;

impl Call for SelectRefs {
    const ROUTE: Route = Route::new(Post, "/v1/repositories/{id}/refs", Action::Read)
        .max_request_bytes(MAX_COMMANDS_BYTES);
    type Scope = RepositoryId;
    type Request = RefSelection;
    type Response = Raw;
}

/// Reports the last version that a replica has committed.
#[derive(Debug)]
pub struct GetVersion;

impl Call for GetVersion {
    const ROUTE: Route = Route::new(Get, "/v1/repositories/{id}/version", Action::Read);
    type Scope = RepositoryId;
    type Request = Empty;
    type Response = VersionResponse;
}

/// Looks up objects and their ancestry. The timeout exceeds the time that an agent spends on
/// history walks.
#[derive(Debug)]
pub struct Inspect;

impl Call for Inspect {
    const ROUTE: Route = Route::new(Post, "/v1/repositories/{id}/inspect", Action::Read)
        .timeout(Duration::from_secs(15))
        .max_request_bytes(MAX_COMMANDS_BYTES);
    type Scope = RepositoryId;
    type Request = InspectRequest;
    type Response = InspectResponse;
}

/// Responds with those of the request's LFS object IDs that a pointer in the replica's history
/// names. It walks every object.
#[derive(Debug)]
pub struct FindLfsPointers;

impl Call for FindLfsPointers {
    const ROUTE: Route = Route::new(Post, "/v1/repositories/{id}/lfs-pointers", Action::Read)
        .timeout(Duration::from_hours(2))
        .max_request_bytes(MAX_COMMANDS_BYTES);
    type Scope = RepositoryId;
    type Request = Vec<String>;
    type Response = Vec<String>;
}

/// Responds with the refs and object files of a small replica, or with an empty body if the replica
/// must be transferred with [`PinFiles`].
///
/// The body consists of parts, each preceded by its length in four big-endian bytes: the object
/// format, the response of [`ListRefs`], and then the path and the contents of each file.
#[derive(Debug)]
pub struct ReadSmallReplica;

impl Call for ReadSmallReplica {
    const ROUTE: Route =
        Route::new(Get, "/v1/repositories/{id}/small-replica", Action::Read).batchable();
    type Scope = RepositoryId;
    type Request = Empty;
    type Response = Raw;
}

/// Lists a replica's object files and protects them from deletion during a transfer.
#[derive(Debug)]
pub struct PinFiles;

impl Call for PinFiles {
    const ROUTE: Route = Route::new(Post, "/v1/repositories/{id}/pins", Action::Read);
    type Scope = RepositoryId;
    type Request = Empty;
    type Response = Manifest;
}

/// Responds with a pinned file, or with the part that a `Range` header selects.
#[derive(Debug)]
pub struct DownloadFile;

impl Call for DownloadFile {
    const ROUTE: Route = Route::new(Get, "/v1/repositories/{id}/files/{*path}", Action::Read);
    type Scope = scope::File;
    type Request = Empty;
    type Response = Raw;
}

/// Ends the protection of [`PinFiles`] before it expires.
#[derive(Debug)]
pub struct ReleasePin;

impl Call for ReleasePin {
    const ROUTE: Route = Route::new(Delete, "/v1/repositories/{id}/pins/{pin}", Action::Read);
    type Scope = scope::Pin;
    type Request = ReleaseQuery;
    type Response = Empty;
}

// Git's smart HTTP protocol, with the headers and optional frames of `super::read`

/// Responds with the advertisement of `git upload-pack`.
#[derive(Debug)]
pub struct Advertise;

impl Call for Advertise {
    const ROUTE: Route = Route::new(Get, "/v1/repositories/{id}/git/info/refs", Action::Read);
    type Scope = RepositoryId;
    type Request = ServiceQuery;
    type Response = Raw;
}

/// Serves a clone, a fetch or a ref listing.
#[derive(Debug)]
pub struct UploadPack;

impl Call for UploadPack {
    const ROUTE: Route =
        Route::new(Post, "/v1/repositories/{id}/git/git-upload-pack", Action::Read);
    type Scope = RepositoryId;
    type Request = Raw;
    type Response = Raw;
}

/// Serves `git archive --remote`.
#[derive(Debug)]
pub struct UploadArchive;

impl Call for UploadArchive {
    const ROUTE: Route =
        Route::new(Post, "/v1/repositories/{id}/git/git-upload-archive", Action::Read);
    type Scope = RepositoryId;
    type Request = Raw;
    type Response = Raw;
}

/// Answers a [`ContentQuery`](super::content::ContentQuery).
#[derive(Debug)]
pub struct QueryContent;

impl Call for QueryContent {
    const ROUTE: Route = Route::new(Post, "/v1/repositories/{id}/content", Action::Read);
    type Scope = RepositoryId;
    type Request = Raw;
    type Response = Raw;
}

/// Like [`Advertise`], with a push's staged objects included, for pre-receive hooks.
#[derive(Debug)]
pub struct AdvertiseStaged;

impl Call for AdvertiseStaged {
    const ROUTE: Route =
        Route::new(Get, "/v1/repositories/{id}/pushes/{ingest}/git/info/refs", Action::Read);
    type Scope = scope::Ingest;
    type Request = ServiceQuery;
    type Response = Raw;
}

/// Like [`UploadPack`], with a push's staged objects included.
#[derive(Debug)]
pub struct UploadPackStaged;

impl Call for UploadPackStaged {
    const ROUTE: Route =
        Route::new(Post, "/v1/repositories/{id}/pushes/{ingest}/git/git-upload-pack", Action::Read);
    type Scope = scope::Ingest;
    type Request = Raw;
    type Response = Raw;
}

/// Reports that git failed on the agent's replica.
#[derive(Debug)]
pub struct ReportReadFailure;

impl Call for ReportReadFailure {
    const ROUTE: Route = Route::new(Post, "/v1/repositories/{id}/read-failures", Action::Read)
        .max_request_bytes(MAX_FAILURE_REPORT_BYTES);
    type Scope = RepositoryId;
    type Request = FailureReport;
    type Response = Empty;
}
