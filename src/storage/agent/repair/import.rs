//! Creates a replica from a client's stream: stages a pack, then writes the exact refs.
//!
//! Objects are not checked with fsck, because old histories contain malformed ones. The only
//! requirement is that everything reachable from a ref is present.

mod main_pack;

use super::ref_writer;
use super::small_copy::MAX_INFLATED;
use super::staging::{StagingDir, staging_path};
use crate::disk;
use crate::errors::{bad_request, cancelled, exists_error, upload_error};
use crate::replica::git::{self, GitContext};
use crate::replica::index_relay::Spool;
use crate::replica::space::Reservation;
use crate::replica::store::index_inbox::ExpectedOffer;
use crate::replica::store::{OperationContext, ReplicaStore};
use crate::replica::{git_dir, objects, packs};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;
use trued_git::pack::PackHeader;
use trued_git::refs::RefSnapshot;
use trued_git::{RunningGit, hash_kind};
use trued_model::ByteSize;
use trued_model::attempt::SMALL_REPOSITORY;
use trued_model::checksum::{Checksum, RefTarget};
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::wire::query::{IndexRole, PackQuery};
use trued_model::wire::scope::IMPORT_INGEST;
use trued_model::wire::{ImportRequest, ImportResponse, PackResponse, RpcError, RpcErrorCode};
use trued_pack::connectivity::{self, IndexedPack, PeeledTags};

/// Suffix of an import's staging directory.
const STAGING_SUFFIX: &str = "import";
/// Bytes copied to git at a time.
const BUFFER_SIZE: usize = 128 * 1024;
/// Git indexes a smaller pack in less time than the lead's index takes to arrive.
const MIN_RELAYED_SIZE: usize = 256 * 1024;
/// An import with a longer ref list keeps its transfer permit, which limits the memory of the
/// lists.
const MAX_SHARED_REFS_SIZE: usize = 64 * 1024;

/// Stages a streamed pack for an import, replacing any earlier one. Syncs the pack and its
/// index, and [`import_finish`] syncs the rest.
///
/// # Errors
/// Returns `Exists`, `DiskFull`, `Cancelled`, or `BadRequest` with git's message.
pub async fn import_pack(
    store: &ReplicaStore,
    id: RepositoryId,
    PackQuery { object_format: format, role }: PackQuery,
    pack: impl AsyncRead + Send + Unpin,
    work: &OperationContext,
) -> Result<PackResponse, RpcError> {
    if tokio::fs::symlink_metadata(store.layout.repository(id)).await.is_ok() {
        return Err(exists_error(id));
    }
    let staging = StagingDir::begin(store, id, STAGING_SUFFIX, format).await?;
    let indexed = match role {
        IndexRole::Lead => index_pack(store, &staging, &[], pack, work).await,
        IndexRole::Follower => {
            let offer = store.index_inbox.expect(id, IMPORT_INGEST);
            Box::pin(adopt_index(store, &staging, format, pack, offer, work)).await
        }
    };
    match indexed {
        Ok(bytes) => {
            let path = staging.path().to_path_buf();
            let objects = disk::blocking(move || packs::count_packed(&path)).await?;
            staging.keep();
            Ok(PackResponse { bytes, objects })
        }
        Err(error) => {
            staging.discard().await;
            Err(error)
        }
    }
}

/// Returns the directory of the pack that [`import_pack`] has staged.
pub(crate) fn staged_import_packs(store: &ReplicaStore, id: RepositoryId) -> PathBuf {
    staging_path(&store.layout, id, STAGING_SUFFIX).join("objects/pack")
}

/// Like [`index_pack`], but takes the index from the lead if it can.
async fn adopt_index(
    store: &ReplicaStore,
    staging: &StagingDir,
    format: ObjectFormat,
    mut pack: impl AsyncRead + Send + Unpin,
    offer: ExpectedOffer,
    work: &OperationContext,
) -> Result<ByteSize, RpcError> {
    let mut start = Vec::new();
    let mut limited = (&mut pack).take(MIN_RELAYED_SIZE as u64);
    let read = work.cancel.run_until_cancelled(limited.read_to_end(&mut start)).await;
    if read.ok_or_else(cancelled)?.map_err(|error| upload_error(&error))? < MIN_RELAYED_SIZE {
        drop(offer);
        return index_pack(store, staging, &[], start.as_slice(), work).await;
    }

    let mut reservation = store.reserve(ByteSize::ZERO)?;
    let mut bytes = ByteSize::ZERO;
    let adopt = async {
        let admit = |received| {
            bytes += received;
            reservation.reserve_and_record(received)
        };
        let packs = staging.path().join("objects/pack");
        let spool = Spool::fill(packs, start.as_slice().chain(pack), admit).await?;
        spool.adopt(offer, format, &store.space).await
    };
    match work.cancel.run_until_cancelled(adopt).await.ok_or_else(cancelled)?? {
        Some(rest) => {
            index_pack(store, staging, &[], start[..PackHeader::LEN].chain(rest), work).await
        }
        None => Ok(bytes),
    }
}

/// Streams into `index-pack`, which hashes every object and writes the index.
pub(super) async fn index_pack(
    store: &ReplicaStore,
    staging: &StagingDir,
    options: &[&str],
    pack: impl AsyncRead + Send + Unpin,
    work: &OperationContext,
) -> Result<ByteSize, RpcError> {
    let arguments = ["index-pack", "--stdin"].iter().chain(options).map(OsString::from).collect();
    let mut git = store
        .git
        .command(Some(staging.path()), arguments)
        .spawn()
        .map_err(|error| git::process_error(&error))?;

    let feed_result = tokio::select! {
        biased;
        () = work.cancel.cancelled() => Err(cancelled()),
        feed_result = feed(store, &mut git, pack, work) => feed_result,
    };
    let (bytes, _reservation) = match feed_result {
        Ok(fed) => fed,
        Err(failure) => {
            git.terminate().await;
            return Err(failure);
        }
    };

    work.report_bytes("indexing", bytes, bytes);
    let output = git
        .finish(git::GIT_TIMEOUT, &work.cancel)
        .await
        .map_err(|error| git::process_error(&error))?;
    if output.ok() { Ok(bytes) } else { Err(git::exit_error(RpcErrorCode::BadRequest, &output)) }
}

/// Copies the pack to git's stdin. Returns its size and the space reserved for it.
async fn feed(
    store: &ReplicaStore,
    git: &mut RunningGit,
    mut pack: impl AsyncRead + Send + Unpin,
    work: &OperationContext,
) -> Result<(ByteSize, Reservation), RpcError> {
    let mut reservation = store.reserve(ByteSize::ZERO)?;
    let mut bytes = ByteSize::ZERO;
    let mut buffer = vec![0; BUFFER_SIZE];
    let Some(mut stdin) = git.stdin.take() else { return Ok((bytes, reservation)) };
    loop {
        let count = pack.read(&mut buffer).await.map_err(|error| upload_error(&error))?;
        if count == 0 {
            return Ok((bytes, reservation));
        }
        let received = ByteSize::from_usize(count);
        bytes += received;
        reservation.reserve_and_record(received)?;
        if stdin.write_all(&buffer[..count]).await.is_err() {
            // Git has exited. Its exit status carries the reason.
            return Ok((bytes, reservation));
        }
        work.report_bytes("receiving", bytes, ByteSize::ZERO);
    }
}

/// Writes HEAD and refs to a staged import and installs the replica. Releases the transfer
/// `permit` before it waits for a shared sync.
///
/// # Errors
/// Returns `Exists` if a replica with different content exists, `BadRequest` or `Failed`.
pub async fn import_finish(
    store: &ReplicaStore,
    id: RepositoryId,
    request: &ImportRequest,
    permit: Option<OwnedSemaphorePermit>,
) -> Result<ImportResponse, RpcError> {
    let format = request.identity.object_format;
    let exists = tokio::fs::symlink_metadata(store.layout.repository(id)).await.is_ok();
    // `BadRequest` tells the caller that there is no replica, so that it may abandon the import.
    let refs = decode_refs(&request.refs, &request.head, format)
        .map_err(|error| if exists { exists_error(id) } else { error })?;
    let checksum = refs.checksum(&store.key, format);
    if exists {
        return confirm_existing(store, id, checksum).await;
    }

    let staging = StagingDir::resume(store, id, STAGING_SUFFIX, format).await?;
    let is_small = request.refs.len() <= MAX_SHARED_REFS_SIZE;
    let is_written = main_pack::write_with_refs(store, &staging, &refs, format).await?
        || is_small && write_refs_without_git(&staging, &refs, format).await?;
    if !is_written {
        check_and_write_refs(store, &staging, &refs, format).await?;
    }
    // A first push may be waiting for an empty replica.
    if refs.list.is_empty() || !is_small {
        staging.publish(store, &request.identity).await?;
    } else {
        drop(permit);
        staging.publish_shared(store, &request.identity).await?;
    }
    store.record_write(id).await;
    build_response(store, id, checksum).await
}

/// Decodes the request's ref list and checks it against the request's HEAD.
pub(super) fn decode_refs(
    text: &[u8],
    head: &RefTarget,
    format: ObjectFormat,
) -> Result<RefSnapshot, RpcError> {
    let refs = RefSnapshot::parse(text, format).map_err(|error| bad_request(&error.to_string()))?;
    if refs.head == *head { Ok(refs) } else { Err(bad_request("HEAD does not match the ref list")) }
}

/// Returns `false`, having written nothing, if git must decide.
async fn write_refs_without_git(
    staging: &StagingDir,
    refs: &RefSnapshot,
    format: ObjectFormat,
) -> Result<bool, RpcError> {
    let path = staging.path().to_owned();
    let refs = refs.clone();
    disk::blocking(move || {
        let Some(peeled) = walk_small_pack(&path, &refs.tips(), format) else { return Ok(false) };
        ref_writer::clear_loose_refs(&path)?;
        ref_writer::write_peeled(&path, &refs, &peeled, format)?;
        Ok(true)
    })
    .await
}

/// Confirms that a small staged pack has everything that is reachable from `tips`. Blocks.
fn walk_small_pack(staged: &Path, tips: &[String], format: ObjectFormat) -> Option<PeeledTags> {
    if tips.is_empty() {
        return Some(PeeledTags::new());
    }
    let objects = packs::scan(staged).ok().filter(|objects| objects.bytes() <= SMALL_REPOSITORY)?;
    let stem = objects.packs.first()?;
    let hash = hash_kind(format);
    let read = |extension: &str| {
        let file = std::fs::read(staged.join(format!("objects/pack/{stem}.{extension}")));
        file.ok().filter(|file| connectivity::has_valid_checksum(file, hash))
    };
    let pack = read("pack")?;
    let index = read("idx")?;
    let indexed = IndexedPack { pack: &pack, index: &index };
    connectivity::check(&[indexed], tips, hash, MAX_INFLATED.as_u64()).ok()
}

async fn check_and_write_refs(
    store: &ReplicaStore,
    staging: &StagingDir,
    refs: &RefSnapshot,
    format: ObjectFormat,
) -> Result<(), RpcError> {
    // A disconnect does not cancel this. The next request would only have to redo the work.
    let cancel = CancellationToken::new();
    let context = GitContext {
        git: &store.git,
        repository: staging.path(),
        lock: None,
        cancel: &cancel,
        on_progress: None,
    };

    let tips = refs.tips();
    if !tips.is_empty()
        && let Err(error) = objects::check_connectivity(context, &tips).await
    {
        if error.code != RpcErrorCode::Corrupt {
            return Err(error);
        }
        let message = match objects::missing(context, &tips).await?.first() {
            Some(first) => format!("a ref points to object {first}, which was not sent"),
            None => format!("the uploaded pack is incomplete: {}", error.message),
        };
        return Err(bad_request(&message));
    }
    ref_writer::write_initial(context, refs, format).await
}

/// Handles a repeated import: succeeds if the existing replica has the same content.
pub(super) async fn confirm_existing(
    store: &ReplicaStore,
    id: RepositoryId,
    expected: Checksum,
) -> Result<ImportResponse, RpcError> {
    let replica = git_dir::open(store, id).await?;
    let path = replica.path;
    let format = replica.format;
    let found = disk::blocking(move || RefSnapshot::read(&path, format)).await?;
    if found.checksum(&store.key, format) != expected {
        // A replica that has received pushes is not an interrupted import, so its ID must not be
        // abandoned.
        super::quarantine::reject_if_ahead(&store.layout, id, Some(1))?;
        return Err(RpcError::new(
            RpcErrorCode::Exists,
            format!("repository {id} already exists on this fileserver with different content"),
        ));
    }

    // The agent may have crashed between the rename and the directory sync. Sync before confirming.
    let replica_path = store.layout.repository(id);
    disk::blocking(move || replica_path.parent().map_or(Ok(()), disk::sync)).await?;
    build_response(store, id, expected).await
}

async fn build_response(
    store: &ReplicaStore,
    id: RepositoryId,
    checksum: Checksum,
) -> Result<ImportResponse, RpcError> {
    let path = store.layout.repository(id);
    let bytes = disk::blocking(move || Ok(disk::usage(&path))).await?;
    Ok(ImportResponse { checksum, bytes })
}
